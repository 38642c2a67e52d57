//! The options of `migd run` and `migd upgrade` that concern a job's image.

use std::path::PathBuf;

use api::{
    ApiError, Client, ContainerOptions, ErrorKind, ExtraHost, HostName, ImageRef, JobDefinition, Mount,
    RequestedSource, request,
};
use clap::ArgGroup;
use daemon::image_error;
use host::text::ShellWord;
use images::{Origin, SourceOptions};

use crate::cli::shared::output;

/// The heading of these options in the help.
pub const HEADING: &str = "Container";
/// The group of the options that name an image.
pub const GROUP: &str = "container";

/// The choice of an image.
#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new(GROUP).args(["image", "rootfs"])))]
pub struct ImageChoice {
    /// Container image: a name such as redis:7, an ID, oci:DIR[:TAG], oci-archive:FILE or docker-archive:FILE
    #[allow(rustdoc::broken_intra_doc_links, reason = "this is help text")]
    #[arg(long, value_name = "IMAGE", help_heading = HEADING)]
    image: Option<String>,
    /// Use a copy of this directory as the image
    #[arg(long, value_name = "DIR", help_heading = HEADING)]
    rootfs: Option<PathBuf>,
    /// When to pull the image from its registry [default: missing]
    #[arg(long, value_name = "WHEN", requires = "image", help_heading = HEADING)]
    pull: Option<Pull>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Pull {
    Always,
    Missing,
    Never,
}

impl ImageChoice {
    /// Whether an image was chosen.
    pub fn is_given(&self) -> bool {
        self.image.is_some() || self.rootfs.is_some()
    }

    /// Finds the image on the daemon's node, or stores it there.
    ///
    /// # Errors
    /// If it can't be had.
    pub async fn resolve(&self, client: &Client) -> anyhow::Result<Option<ImageRef>> {
        let origin = match (&self.image, &self.rootfs) {
            (Some(image), _) => image.parse::<Origin>(),
            (None, Some(directory)) => Origin::rootfs(directory),
            (None, None) => return Ok(None),
        };
        let name = origin.as_ref().ok().and_then(Origin::name);
        // An ID may look like a name, or like nothing else.
        if let Some(text) = self.image.as_ref().filter(|_| name.is_some() || origin.is_err())
            && self.pull != Some(Pull::Always)
        {
            let found = client.call(&request::FindImage::new(text.clone())).await?;
            if let Some(found) = found {
                let name = name.filter(|name| name.contains('@') || found.names.contains(name));
                return Ok(Some(ImageRef { id: found.id.to_string(), name }));
            }
            if self.pull == Some(Pull::Never) {
                let error = ApiError::new(ErrorKind::NotFound, format!("the local node has no image {text}"));
                return Err(error.hint(format!("get it first: migd image pull {}", ShellWord(text))).into());
            }
        }
        let origin = origin.map_err(image_error)?;
        name.iter().for_each(|name| output::inform(&format!("pulling {name}")));
        let stored = crate::cli::manage::images::store(client, origin, SourceOptions::default()).await?;
        Ok(Some(ImageRef { id: stored.id.to_string(), name }))
    }
}

/// The options of `migd run`.
#[derive(Debug, clap::Args)]
pub struct ContainerArgs {
    /// The image.
    #[command(flatten)]
    pub choice: ImageChoice,
    /// Program to run instead of the image's entry point and command; an empty one runs PROGRAM directly
    #[arg(long, value_name = "PROGRAM", requires = GROUP, help_heading = HEADING)]
    entrypoint: Option<String>,
    /// Make the container's root file system read-only
    #[arg(long, requires = GROUP, help_heading = HEADING)]
    read_only: bool,
    /// Host name of the container, also as -h NAME [default: the job's name]
    #[arg(long, value_name = "NAME", requires = GROUP, help_heading = HEADING)]
    hostname: Option<HostName>,
    /// Add a line to the container's /etc/hosts (repeatable)
    #[arg(long, value_name = "NAME:IP", requires = GROUP, help_heading = HEADING)]
    add_host: Vec<ExtraHost>,
    /// Run an init as PID 1, which forwards signals and reaps orphans
    #[arg(long, requires = GROUP, help_heading = HEADING)]
    init: bool,
}

impl ContainerArgs {
    /// Turns a definition into that of a container, if an image was chosen. Its command, environment and user then
    /// override the image's, as do the other `options`.
    ///
    /// # Errors
    /// If the image can't be had, or a job without an image has an anonymous volume.
    pub async fn apply(
        self,
        client: &Client,
        job: &mut JobDefinition,
        mut options: ContainerOptions,
    ) -> anyhow::Result<()> {
        if !self.choice.is_given() {
            let anonymous = job.storage.mounts.iter().find(|mount| mount.source == RequestedSource::Anonymous);
            let Some(Mount { target, .. }) = anonymous else { return Ok(()) };
            let error = ApiError::new(ErrorKind::Invalid, "only a container can have an anonymous volume");
            return Err(error.hint(format!("name the volume: --mount source=NAME,target={target}")).into());
        }
        let request = &mut job.request;
        options.entrypoint = self.entrypoint.map(|program| Vec::from_iter((!program.is_empty()).then_some(program)));
        (options.command, options.env) = (std::mem::take(&mut request.argv), std::mem::take(&mut request.env));
        options.user = request.user.take();
        (options.hostname, options.extra_hosts) = (self.hostname, self.add_host);
        options.init = self.init;
        let mut layer = Mount::new(RequestedSource::Anonymous, "/");
        layer.read_only = self.read_only;
        job.storage.mounts.push(layer);
        job.storage.image = self.choice.resolve(client).await?;
        job.container = Some(Box::new(options));
        Ok(())
    }
}
