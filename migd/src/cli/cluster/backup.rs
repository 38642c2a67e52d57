//! `migd cluster backup` and `migd cluster restore`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;

use super::service;
use crate::cli::Target;
use api::stdout::print;
use api::{Backup, DaemonRequest};
use daemon::configuration::{self, Configuration};

/// Arguments of `migd cluster backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// The file to write; `-` is standard output
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

/// Arguments of `migd cluster restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// A file that `migd cluster backup` has written; `-` is standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// State directory of a daemon that is no service and is stopped; start it with --create afterwards [default: that of the service,
    /// which is stopped and started]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// The service's configuration
    #[arg(long, value_name = "FILE", default_value = configuration::FILE, conflicts_with = "state")]
    config: PathBuf,
}

/// `migd cluster backup`.
pub async fn backup(target: &Target, args: BackupArgs) -> anyhow::Result<ExitCode> {
    let backup: Backup = target.client()?.ask(&DaemonRequest::Backup).await?;
    let text = serde_json::to_vec(&backup)?;
    if args.file == Path::new("-") {
        io::stdout().write_all(&text)?;
    } else {
        write(&args.file, &text).with_context(|| format!("can't write {}", args.file.display()))?;
        print(&format!(
            "{} records of cluster {} are in {}\n",
            backup.records.len(),
            backup.cluster,
            args.file.display()
        ))?;
    }
    if backup.is_outdated {
        eprintln!("migd: warning: most nodes with the directory don't answer, so the newest changes may be missing");
    }
    if backup.authority.is_none() {
        eprintln!(
            "migd: warning: this node doesn't have the key of the cluster's authority, so no machine could join after a restoration from \
             this copy alone; `migd nodes` shows the nodes with the directory, which have it"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes a file that only its owner can read, all of it or nothing.
fn write(path: &Path, text: &[u8]) -> io::Result<()> {
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    name.push(".new");
    let new = path.with_file_name(name);
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(text)?;
    file.sync_all()?;
    fs::rename(new, path)
}

/// `migd cluster restore`.
pub async fn restore(args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let from = args.file.display().to_string();
    let text =
        if args.file == Path::new("-") { io::read_to_string(io::stdin()) } else { fs::read_to_string(&args.file) };
    let backup: Backup = serde_json::from_str(&text.with_context(|| format!("can't read {from}"))?)
        .with_context(|| format!("{from} is no copy that `migd cluster backup` has made"))?;
    let is_service = args.state.is_none() && service::is_served(&args.config);
    let state = match args.state {
        Some(state) => state,
        None => Configuration::read(&args.config, Vec::new())?.state(),
    };
    if is_service {
        service::systemctl(&["stop", service::UNIT])?;
    }
    let restored = daemon::restore(&state, &backup).await;
    if is_service {
        // Also after a failure: nothing was changed then.
        service::systemctl(&["start", service::UNIT])?;
    }
    restored?;
    let next =
        if is_service { "the other nodes find it here by themselves" } else { "now start the daemon with --create" };
    print(&format!("this node has the directory of cluster {} as it was; {next}\n", backup.cluster))?;
    Ok(ExitCode::SUCCESS)
}
