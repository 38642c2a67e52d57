//! `migd image`.
//!
//! This process reads the registries and archives, with its user's logins, and streams the layers to the daemon.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;

use api::{Client, ImageRemoval, Reply, request, unix_ms};
use daemon::image_error;
use host::stdout::print;
use images::{ImageInfo, Origin, Removed, Source, SourceOptions};

use crate::cli::Target;
use crate::cli::shared::duration::age;
use crate::cli::shared::failure;
use crate::cli::shared::output::{self, sanitize, size};
use crate::cli::shared::progress::Progress;
use crate::cli::shared::table::print_table;

/// The width of a progress bar, in characters.
const BAR_WIDTH: u64 = 30;

/// Arguments of `migd image`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each node has its own images, and these commands apply to the local node. A job's image follows \
                        it to other nodes automatically."
)]
pub struct ImageArgs {
    #[command(subcommand)]
    command: ImageCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ImageCommand {
    /// List images
    #[command(visible_alias = "list")]
    Ls {
        /// Print only image IDs
        #[arg(short, long)]
        quiet: bool,
    },
    /// Download an image from a registry, with the logins of Docker and podman
    Pull {
        /// Image name, such as redis:7. `docker-daemon:NAME` and `containers-storage:NAME` copy an image from Docker or
        /// podman on this machine
        #[arg(value_name = "IMAGE")]
        image: String,
        /// Allow a registry without TLS, or with an untrusted certificate
        #[arg(long)]
        insecure: bool,
    },
    /// Store an image from an OCI layout, an OCI archive, or an archive of `docker save`
    #[command(visible_alias = "load")]
    Import {
        /// The directory or file
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// Name for the image [default: the names in the archive]
        #[arg(value_name = "NAME")]
        name: Option<String>,
    },
    /// Remove one or more images that no job uses
    #[command(visible_alias = "remove")]
    Rm {
        /// Image names, IDs or unique ID prefixes. Removing one of several names keeps the image
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        /// Also remove the image of a job that is checkpointed, lost, or on a node that is down
        #[arg(short, long)]
        force: bool,
        /// Show what would be deleted, without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove the images that have no name and that no job uses
    Prune {
        /// Also remove unused images that have a name
        #[arg(short, long)]
        all: bool,
        /// Show what would be deleted, without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

/// `migd image`.
pub async fn image(target: &Target, args: ImageArgs) -> anyhow::Result<ExitCode> {
    let (client, mut options) = (target.client()?, SourceOptions::default());
    let origin = match args.command {
        ImageCommand::Ls { quiet } => return list(&client, quiet).await,
        ImageCommand::Prune { all, dry_run } => return remove(&client, [ImageRemoval::Prune { all }], dry_run).await,
        ImageCommand::Rm { images, force, dry_run } => {
            let qualify = |request| if force { ImageRemoval::Force(Box::new(request)) } else { request };
            return remove(&client, images.into_iter().map(ImageRemoval::Remove).map(qualify), dry_run).await;
        }
        ImageCommand::Pull { image, insecure } => {
            options.tls_verify = !insecure;
            image.parse()
        }
        ImageCommand::Import { path, name } => {
            options.name = name;
            Origin::of_path(&path)
        }
    };
    let image = store(&client, origin.map_err(image_error)?, options).await?;
    output::result(&image, &format!("{}\n", image.id))?;
    Ok(ExitCode::SUCCESS)
}

/// Has the daemon store an image, and shows the progress.
///
/// # Errors
/// If the image can't be read, is invalid, or can't be stored.
pub async fn store(client: &Client, origin: Origin, options: SourceOptions) -> anyhow::Result<ImageInfo> {
    let (ours, theirs) = UnixStream::pair()?;
    let ((), mut connection) = client.stream(&request::ReceiveImage::new()).await?;
    connection.send_with(&(), &[theirs.as_fd()]).await.map_err(|error| client.broken(error))?;
    drop(theirs);
    let sending = tokio::task::spawn_blocking(move || {
        let mut line = Progress::new();
        let mut shown = None;
        let sent = images::send(Source::open(&origin, &options)?, ours, &mut |progress| {
            let text = bar(progress);
            if shown.as_ref() != Some(&text) {
                line.show(shown.insert(text));
            }
            Ok(())
        });
        line.clear();
        sent
    });
    let sent = sending.await?;
    // After a failure too, the reply comes only when the daemon has cleaned up.
    let reply = connection.receive::<Reply<ImageInfo>>().await;
    sent.map_err(image_error)?;
    let reply = reply.and_then(|reply| reply.ok_or_else(|| std::io::ErrorKind::UnexpectedEof.into()));
    Ok(Result::from(reply.map_err(|error| client.broken(error))?)?)
}

fn bar(progress: &images::Progress) -> String {
    let images::Progress { layer, layers, digest, bytes, total_bytes, .. } = progress;
    let amount = match total_bytes.filter(|total| *total > 0) {
        Some(total) => {
            let done = (bytes.min(&total).saturating_mul(BAR_WIDTH) / total) as usize;
            format!("[{:<width$}] {} of {}", "=".repeat(done), size(*bytes), size(total), width = BAR_WIDTH as usize)
        }
        None => size(*bytes),
    };
    format!("layer {} of {layers}, {}: {amount}", layer + 1, digest.short())
}

async fn list(client: &Client, quiet: bool) -> anyhow::Result<ExitCode> {
    let images = client.call(&request::ListImages::new()).await?;
    if quiet || output::is_json() {
        output::result(&images, &images.iter().map(|image| format!("{}\n", image.id.short())).collect::<String>())?;
        return Ok(ExitCode::SUCCESS);
    }
    let rows = images.iter().flat_map(|image| {
        let created = image.created_ms.map_or("-".into(), |at| format!("{} ago", age(unix_ms().saturating_sub(at))));
        let names = image.names.iter().map(|name| sanitize(name)).chain(image.names.is_empty().then(|| "-".into()));
        let jobs = if image.jobs.is_empty() { "-".to_owned() } else { sanitize(&image.jobs.join(",")) };
        names
            .map(move |name| [name, image.id.short().to_owned(), created.clone(), size(image.size_bytes), jobs.clone()])
    });
    print_table(["NAME", "ID", "CREATED", "SIZE", "JOBS"].map(str::to_owned), rows)?;
    Ok(ExitCode::SUCCESS)
}

/// Sends requests that remove images. A failure of one doesn't stop the others.
async fn remove(
    client: &Client,
    requests: impl IntoIterator<Item = ImageRemoval>,
    dry_run: bool,
) -> anyhow::Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    let [untag, delete, free] =
        if dry_run { ["would untag", "would delete", "would free"] } else { ["untagged", "deleted", "freed"] };
    for request in requests {
        let request = if dry_run { ImageRemoval::DryRun(Box::new(request)) } else { request };
        match client.call(&request::RemoveImages::new(request)).await {
            Ok(removed) if output::is_json() => output::result(&removed, "")?,
            Ok(Removed { untagged, images, freed_bytes, .. }) => {
                let names = untagged.iter().map(|name| format!("{untag} {}\n", sanitize(name)));
                let images = images.iter().map(|id| format!("{delete} {id}\n"));
                let freed = (freed_bytes > 0).then(|| format!("{free} {}\n", size(freed_bytes)));
                print(&names.chain(images).chain(freed).collect::<String>())?;
            }
            Err(error) => {
                failure::show(&error.into());
                code = ExitCode::from(failure::GENERAL);
            }
        }
    }
    Ok(code)
}
