//! The systemd service that the package installs.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use daemon::configuration;

/// The service's name.
pub const UNIT: &str = "migd.service";

/// Whether systemd is running (see sd_booted(3)) and `file` is the service's configuration file.
pub fn is_systemd_managed(file: &Path) -> bool {
    Path::new("/run/systemd/system").is_dir() && file == Path::new(configuration::FILE)
}

/// Runs systemctl.
///
/// # Errors
/// When it fails.
pub fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let command_line = || format!("systemctl {}", arguments.join(" "));
    let status = Command::new("systemctl").args(arguments).stdin(Stdio::null()).status().with_context(command_line)?;
    if !status.success() {
        bail!("{} failed", command_line());
    }
    Ok(())
}
