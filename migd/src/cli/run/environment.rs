//! The environment of a new job.
//!
//! It reaches the job's user, and with a restart policy other nodes' disks. So, as with sudo(8), only a few harmless
//! variables are inherited unless the user asks for more.

use std::collections::BTreeMap;
use std::env::{self, VarError};
use std::path::PathBuf;

use anyhow::bail;
use host::text::ShellWord;
use nix::unistd::{ROOT, User};

use crate::cli::shared::env_file;

/// The variables that a job inherits, besides those that start with `LC_`.
const HARMLESS: [&str; 6] = ["PATH", "LANG", "LANGUAGE", "TZ", "TERM", "COLORTERM"];
/// Variables that configure migd itself, and are never inherited.
const OWN: [&str; 4] = ["MIGD_SOCKET", "MIGD_NODE", "MIGD_LOG", "MIGD_LAB"];
/// Variables that describe the user account. With `--user`, the job's node sets them.
const ACCOUNT: [&str; 4] = ["HOME", "USER", "LOGNAME", "SHELL"];

/// The variables that a job without an image gets from this process, and those of its account if that is root's.
pub fn inherited(preserves_all: bool, has_user: bool) -> anyhow::Result<Vec<(String, String)>> {
    let is_inherited = |name: &str| match preserves_all {
        true => !(OWN.contains(&name) || has_user && ACCOUNT.contains(&name)),
        false => HARMLESS.contains(&name) || name.starts_with("LC_"),
    };
    let mut variables = if preserves_all || has_user { Vec::new() } else { account_of_root() };
    for (name, value) in env::vars_os().filter(|(name, _)| is_inherited(&name.to_string_lossy())) {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
            let name = ShellWord(name);
            bail!("the environment variable {name} is not UTF-8; unset it for the job: env -u {name} migd run ...");
        };
        variables.push((name.to_owned(), value.to_owned()));
    }
    Ok(variables)
}

fn account_of_root() -> Vec<(String, String)> {
    let [home, name, shell] = match User::from_uid(ROOT) {
        Ok(Some(root)) => [root.dir.display().to_string(), root.name, root.shell.display().to_string()],
        _ => ["/root", "root", "/bin/sh"].map(str::to_owned),
    };
    ACCOUNT.map(str::to_owned).into_iter().zip([home, name.clone(), name, shell]).collect()
}

/// Adds the variables of the files, then those of the options. Later values win.
pub fn build(
    inherited: Vec<(String, String)>,
    files: &[PathBuf],
    options: impl Iterator<Item = (String, Option<String>)>,
) -> anyhow::Result<Vec<(String, String)>> {
    let mut variables = BTreeMap::from_iter(inherited);
    let listed = files.iter().map(|file| env_file::read(file)).collect::<anyhow::Result<Vec<_>>>()?;
    for (name, value) in listed.into_iter().flatten().chain(options) {
        match value.map_or_else(|| env::var(&name), Ok) {
            Ok(value) => drop(variables.insert(name, value)),
            // As in Docker, a NAME without a value is skipped if it is unset in this process.
            Err(VarError::NotPresent) => {}
            Err(VarError::NotUnicode(_)) => bail!("the environment variable {name} is not UTF-8"),
        }
    }
    Ok(variables.into_iter().collect())
}
