//! The service of the package, as systemd runs it.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use daemon::configuration;

/// The service's name.
pub const UNIT: &str = "migd.service";

/// Whether the package's service runs the daemon with this configuration. See sd_booted(3).
pub fn is_served(file: &Path) -> bool {
    Path::new("/run/systemd/system").is_dir() && file == Path::new(configuration::FILE)
}

/// Runs systemctl.
///
/// # Errors
/// When it fails.
pub fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let words = || format!("systemctl {}", arguments.join(" "));
    let status = Command::new("systemctl").args(arguments).stdin(Stdio::null()).status().with_context(words)?;
    if !status.success() {
        bail!("{} failed", words());
    }
    Ok(())
}
