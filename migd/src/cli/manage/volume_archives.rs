//! `migd volume export` and `migd volume import`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use api::Client;
use api::archive::ArchiveRequest;
use serde_json::json;
use shim::job_file::AtomicRename;

use crate::cli::shared::archive::{self, Session, unless_terminal};
use crate::cli::shared::output::{self, sanitize, size};

pub const EXPORT_HELP: &str = "\
The volumes of a running job are first copied on its node, which needs that much free space. The job is paused only for the last changes. \
The archive is what a power cut would leave if all writes had reached the disk; a database recovers from it.

Several volumes of one job are taken at the same point, each in a directory with its name.";

pub const IMPORT_HELP: &str = "\
A volume that doesn't exist is created as a managed volume on the local node. The volume changes only once the whole archive has arrived \
and its checksums are verified. Its node needs space for both the old and the new data. Stop its job first.";

/// Arguments of `migd volume export`.
#[derive(Debug, clap::Args)]
pub struct ExportArgs {
    /// Volume names, paths or ID prefixes
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// File to write; an existing file is replaced once the archive is complete [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Arguments of `migd volume import`.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    /// Volume name or path
    #[arg(value_name = "VOLUME")]
    volume: String,
    /// Tar archive, plain or compressed with gzip, zstd or xz [default: standard input]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Replace the data that the volume has, and keep that under another name
    #[arg(long)]
    replace: bool,
    /// Volume to take from an archive of several [default: the one with the same name]
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
    /// File system size, such as 20g [default: the volume's, or else the size of the node's disk]
    #[arg(long, value_name = "SIZE", value_parser = host::units::parse_size)]
    size: Option<u64>,
}

/// `migd volume export`.
pub async fn export(client: &Client, ExportArgs { volumes, output }: ExportArgs) -> anyhow::Result<()> {
    const HINT: &str = "give a file with -o, or redirect the output";
    let path = output.filter(|path| path != Path::new("-"));
    let name = path.as_ref().map_or("standard output".into(), |path| path.display().to_string());
    let in_file = || format!("can't write {name}");
    let (naming, mut file) = match &path {
        None => (None, unless_terminal(io::stdout(), &name, HINT)?),
        // A device or a FIFO, or a descriptor that the shell has opened.
        Some(path) if path.metadata().is_ok_and(|it| !it.is_file()) || is_descriptor(path) => {
            (None, unless_terminal(File::create(path).with_context(in_file)?, &name, HINT)?)
        }
        Some(path) => AtomicRename::begin(path).map(|(naming, file)| (Some(naming), file)).with_context(in_file)?,
    };
    let activity = format!("exporting {}", volumes.join(", "));
    let mut session = Session::open(client, ArchiveRequest::Export { volumes }, &activity).await?;
    let outcome = session.download(&mut file, &name)?;
    let Some(mut naming) = naming else { return Ok(()) };
    let path = naming.path().display().to_string();
    file.sync_all().and_then(|()| naming.name(&file)).and_then(|()| naming.keep()).with_context(in_file)?;
    let names = Vec::from_iter(outcome.volumes.iter().map(|volume| volume.name()));
    let paused = outcome.downtime_us.map(|us| format!("; the job was paused for {} ms", us.div_ceil(1000)));
    let text =
        format!("exported {} to {path} ({}){}", names.join(", "), size(session.bytes), paused.unwrap_or_default());
    let summary = json!({
        "volumes": names, "node": outcome.node, "file": path, "bytes": session.bytes, "downtime_us": outcome.downtime_us,
    });
    Ok(output::result(&summary, &(sanitize(&text) + "\n"))?)
}

/// `migd volume import`.
pub async fn import(client: &Client, args: ImportArgs) -> anyhow::Result<()> {
    const HINT: &str = "give a file, or redirect the input";
    let ImportArgs { volume, file, replace, from, size: size_bytes } = args;
    let path = file.filter(|path| path != Path::new("-"));
    let name = path.as_ref().map_or("standard input".into(), |path| path.display().to_string());
    let input = match path {
        None => unless_terminal(io::stdin(), &name, HINT)?,
        Some(path) => unless_terminal(File::open(path).with_context(|| format!("can't read {name}"))?, &name, HINT)?,
    };
    let total_bytes = input.metadata().ok().filter(|it| it.is_file()).map(|it| it.len());
    let activity = format!("importing {volume}");
    let mut session =
        Session::open(client, ArchiveRequest::Import { volume, from, size_bytes, replace }, &activity).await?;
    for volume in session.upload(total_bytes, move |output| archive::copy(input, &name, output))?.volumes {
        let summary = json!({ "name": volume.name(), "id": volume.id, "node": volume.node });
        output::result(&summary, &format!("imported {} on node {}\n", sanitize(volume.name()), volume.node))?;
    }
    Ok(())
}

fn is_descriptor(path: &Path) -> bool {
    ["/dev/stdout", "/dev/fd", "/proc"].iter().any(|prefix| path.starts_with(prefix))
}
