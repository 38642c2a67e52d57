//! `migd cluster backup` and `migd cluster restore`.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;

use super::service;
use crate::cli::Target;
use crate::cli::shared::output;
use api::{Backup, request};
use daemon::configuration::{self, Configuration};

/// No backup is larger, because its records fit into one response of a daemon.
const BACKUP_MAX_BYTES: u64 = 256 << 20;

/// Arguments of `migd cluster backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// Backup file to write, or `-` for standard output
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

/// Arguments of `migd cluster restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// File written by `migd cluster backup`, or `-` for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// State directory of a stopped daemon that systemd does not manage; start it with --create afterwards [default:
    /// the state directory of the migd service, which is stopped and restarted]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Configuration file of the migd service
    #[arg(long, value_name = "FILE", default_value = configuration::FILE, conflicts_with = "state")]
    config: PathBuf,
}

/// `migd cluster backup`.
pub async fn backup(target: &Target, args: BackupArgs) -> anyhow::Result<ExitCode> {
    let backup = target.client()?.call(&request::BackUp::new()).await?;
    let text = host::json::to_vec(&backup)?;
    if args.file == Path::new("-") {
        io::stdout().write_all(&text)?;
    } else {
        host::durable::replace(&args.file, &text).with_context(|| format!("can't write {}", args.file.display()))?;
        let (records, cluster, file) = (backup.records.len(), &backup.cluster, args.file.display().to_string());
        let saved = serde_json::json!({ "cluster": cluster, "records": records, "file": file });
        output::result(&saved, &format!("saved {records} records of cluster {cluster} to {file}\n"))?;
    }
    if backup.is_outdated {
        output::warning("the cluster store has no quorum, so the latest changes may be missing");
    }
    if backup.authority.is_none() {
        output::warning(
            "the backup lacks the CA key, so no node could join a cluster restored from it; \
             take the backup on a node that `migd nodes` lists with the role `directory`",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// `migd cluster restore`.
pub async fn restore(args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let from = args.file.display().to_string();
    let input: Box<dyn Read> = match args.file == Path::new("-") {
        true => Box::new(io::stdin()),
        false => Box::new(File::open(&args.file).with_context(|| format!("can't read {from}"))?),
    };
    let backup: Backup = serde_json::from_reader(BufReader::new(input.take(BACKUP_MAX_BYTES)))
        .with_context(|| format!("{from} is damaged, or is not a backup written by `migd cluster backup`"))?;
    let is_service = args.state.is_none() && service::is_systemd_managed(&args.config);
    let state = match args.state {
        Some(state) => state,
        None => Configuration::read(&args.config, Vec::new())?.state(),
    };
    if is_service {
        service::systemctl(&["stop", service::UNIT])?;
    }
    let restored = daemon::restore(&state, &backup).await;
    if is_service {
        // Also after a failure, which leaves the state unchanged.
        service::systemctl(&["start", service::UNIT])?;
    }
    restored?;
    let next =
        if is_service { "the other nodes will find it automatically" } else { "now start the daemon with --create" };
    let restored = serde_json::json!({ "cluster": backup.cluster, "started": is_service });
    output::result(&restored, &format!("restored the store of cluster {}; {next}\n", backup.cluster))?;
    Ok(ExitCode::SUCCESS)
}
