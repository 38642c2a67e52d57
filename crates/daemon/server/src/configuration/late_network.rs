//! Waits for the node's address and uplinks, which may appear after the service has started.
//!
//! `network-online.target` doesn't guarantee them: after a power failure, a machine may boot before its switch or its
//! DHCP server.

use std::ffi::OsString;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::errors::NetworkNotReady;
use super::{Configuration, addresses, file, parse_ip};

/// How long one run of the daemon waits. The service manager then restarts it, and meanwhile continues the boot.
const TIMEOUT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_millis(250);

/// As [`super::expand`], but first waits until the machine has the node's address and uplinks. `on_wait` is called once, with
/// the reason, if there is a delay.
///
/// # Errors
/// As [`super::expand`]; [`NetworkNotReady`] after 20 seconds.
pub fn expand_when_online(
    arguments: Vec<OsString>,
    daemon: usize,
    on_wait: impl FnOnce(&anyhow::Error),
) -> anyhow::Result<Vec<OsString>> {
    let (began, mut on_wait) = (Instant::now(), Some(on_wait));
    let Some(configuration) = Configuration::of_command_line(&arguments[daemon + 1..])? else { return Ok(arguments) };
    loop {
        let is_last = began.elapsed() > TIMEOUT;
        let checked = configuration.complete().and_then(|_| configuration.check_network());
        // An address that is still different at the end has changed permanently.
        match checked.and_then(|ip| if is_last { Ok(()) } else { configuration.check_unchanged(ip) }) {
            // The file may be a pipe, so it is not read again.
            Ok(()) => {
                return Ok(arguments
                    .into_iter()
                    .chain(configuration.complete()?.into_iter().map(Into::into))
                    .collect());
            }
            Err(error) if is_last || !error.is::<NetworkNotReady>() => return Err(error),
            Err(error) => on_wait.take().into_iter().for_each(|on_wait| on_wait(&error)),
        }
        std::thread::sleep(INTERVAL);
    }
}

impl Configuration {
    /// Checks that the machine has the node's address and uplinks, and returns the address. That is `None` if the
    /// command line has an invalid one.
    ///
    /// # Errors
    /// [`NetworkNotReady`].
    pub fn check_network(&self) -> anyhow::Result<Option<IpAddr>> {
        let (listen, uplinks) = self.listen_and_uplinks()?;
        let ip = parse_ip(&listen);
        if let Some(ip) = ip.filter(|ip| !ip.is_unspecified() && addresses::is_missing(*ip)) {
            return Err(self.missing("listen", &format!("no address {ip}; `ip address` lists its addresses")));
        }
        for uplink in uplinks.iter().flat_map(|uplinks| uplinks.split(',')) {
            if nix::net::if_::if_nametoindex(uplink).is_err() {
                return Err(self.missing("uplink", &format!("no interface {uplink}; `ip link` lists its interfaces")));
            }
        }
        Ok(ip)
    }

    /// Refuses a detected address that the cluster doesn't know. Another interface or IP version may have come up first.
    fn check_unchanged(&self, ip: Option<IpAddr>) -> anyhow::Result<()> {
        let known = self.cluster_file().ok().flatten().map(|(_, saved)| saved.nodes).unwrap_or_default();
        match ip.filter(|_| self.single("listen").is_none() && !known.is_empty()) {
            Some(ip) if known.iter().all(|node| node.ip() != ip) => {
                Err(NetworkNotReady(format!("node {} had another address than {ip} before", self.name())).into())
            }
            _ => Ok(()),
        }
    }

    /// The error for a setting that names something which the machine lacks.
    pub(super) fn missing(&self, key: &str, what: &str) -> anyhow::Error {
        let position = file::position(&self.file, &self.settings, key).filter(|_| !self.is_given(key));
        let position = position.unwrap_or_else(|| format!("--{key}"));
        NetworkNotReady(format!("{position}: node {} has {what}", self.name())).into()
    }
}
