//! The daemon's options, and the configuration file of `migd daemon --config FILE`.
//!
//! The file supplies options that the command line doesn't set. The remaining ones are detected: the cluster from the
//! state directory, and the node's address and uplink from its default route. The result is an ordinary command line,
//! so the rest of the daemon is unaware of the file. Without `--config`, nothing is detected.

mod addresses;
pub(crate) mod args;
pub(crate) mod errors;
mod file;
mod late_network;
pub(crate) mod limits;

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use addresses::{address_of, device_of};
use anyhow::{Context, bail};
use daemon_node::state_dir;
pub use errors::{InvalidSetting, NetworkNotReady};
use file::Setting;
pub use late_network::expand_when_online;

use crate::{BOOTSTRAP_FILE, ClusterFile};

/// The configuration file of the packaged service.
pub const FILE: &str = "/etc/migd/migd.toml";
/// The wanted number of store replicas.
const REPLICAS: &str = "3";
/// The default state directory with `--config`.
const STATE: &str = "/var/lib/migd";

/// The options of a daemon that runs with `--config`.
#[derive(Debug)]
pub struct Configuration {
    file: PathBuf,
    settings: Vec<Setting>,
    /// The command-line options, which override the file.
    given: Vec<OsString>,
}

/// Adds the options that `--config FILE` implies to the arguments of `migd daemon`. `daemon` is the index of that
/// subcommand in `arguments`.
///
/// # Errors
/// If the file is invalid, or lacks an option that can't be detected.
pub fn expand(mut arguments: Vec<OsString>, daemon: usize) -> anyhow::Result<Vec<OsString>> {
    if let Some(configuration) = Configuration::of_command_line(&arguments[daemon + 1..])? {
        arguments.extend(configuration.complete()?.into_iter().map(OsString::from));
    }
    Ok(arguments)
}

/// The address in `IP` or `IP:PORT`.
fn parse_ip(listen: &str) -> Option<IpAddr> {
    listen.parse::<SocketAddr>().map(|listen| listen.ip()).or_else(|_| listen.parse()).ok()
}

/// The value of an option on a command line. For a flag, the result shows only that it is present.
fn value(options: &[OsString], key: &str) -> Option<OsString> {
    let option = format!("--{key}");
    let assigned = format!("{option}=");
    options.iter().enumerate().find_map(|(at, text)| {
        if *text == *option {
            return Some(options.get(at + 1).unwrap_or(text).clone());
        }
        text.to_str()?.strip_prefix(&assigned).map(OsString::from)
    })
}

impl Configuration {
    /// Reads the file. The command-line options in `given` override it.
    ///
    /// # Errors
    /// If the file is unreadable or invalid.
    pub fn read(file: &Path, given: Vec<OsString>) -> anyhow::Result<Configuration> {
        Ok(Configuration { file: file.to_owned(), settings: file::read(file)?, given })
    }

    /// Reads the file that the daemon's options name, unless they ask for help.
    fn of_command_line(options: &[OsString]) -> anyhow::Result<Option<Configuration>> {
        let is_help = |option: &OsString| option == "--help" || option == "-h";
        let file = value(options, "config").filter(|_| !options.iter().any(is_help));
        file.map(|file| Configuration::read(Path::new(&file), options.to_vec())).transpose()
    }

    fn is_given(&self, key: &str) -> bool {
        file::spellings(key).iter().any(|name| value(&self.given, name).is_some())
    }

    /// The value of an option, wherever it is set.
    fn single(&self, key: &str) -> Option<String> {
        if let Some(value) = value(&self.given, key) {
            return value.into_string().ok();
        }
        self.settings.iter().find(|setting| setting.key == key)?.values.first().cloned()
    }

    /// The node's name.
    pub fn name(&self) -> String {
        self.single("name").unwrap_or_else(crate::host_name)
    }

    /// The state directory.
    pub fn state(&self) -> PathBuf {
        self.single("state").unwrap_or_else(|| STATE.into()).into()
    }

    /// The control socket.
    pub fn control(&self) -> PathBuf {
        self.single("control").map_or_else(|| Path::new(host::paths::DEFAULT_STATE).join("control.sock"), PathBuf::from)
    }

    /// This node's `cluster.json` and the directory that contains it, if the node has joined a cluster. Also looks in
    /// the control socket's directory, where a manually started daemon keeps its state.
    ///
    /// # Errors
    /// If the file is corrupt.
    pub fn cluster_file(&self) -> anyhow::Result<Option<(PathBuf, ClusterFile)>> {
        let control = self.control();
        for directory in [self.state().as_path()].into_iter().chain(control.parent()) {
            if let Some(saved) = ClusterFile::read(directory)? {
                return Ok(Some((directory.to_owned(), saved)));
            }
        }
        Ok(None)
    }

    /// Whether the file sets `create` or `join`.
    pub fn selects_cluster(&self) -> bool {
        !cluster_options(&self.settings).is_empty()
    }

    /// The node's listen address and uplinks. Unless configured, they are taken from the default route, or from the
    /// only interface that has an address.
    ///
    /// # Errors
    /// If the address is neither configured nor detectable.
    pub fn listen_and_uplinks(&self) -> anyhow::Result<(String, Vec<String>)> {
        let uplinks =
            self.settings.iter().find(|setting| setting.key == "uplink").map(|setting| setting.values.clone());
        let uplinks = match value(&self.given, "uplink") {
            Some(uplink) => Some(vec![uplink.to_string_lossy().into_owned()]),
            None => uplinks,
        };
        let listen = match (self.single("listen"), uplinks.as_ref().and_then(|uplinks| uplinks.first())) {
            (Some(listen), _) => Some(listen),
            (None, Some(uplinks)) => {
                let uplink = uplinks.split(',').next().unwrap_or_default();
                let missing = || self.missing("uplink", &format!("no address on {uplink}; see `ip address`"));
                Some(address_of(uplink).ok_or_else(missing)?.to_string())
            }
            (None, None) => addresses::detect().map(|ip| ip.to_string()),
        };
        let Some(listen) = listen else {
            bail!(NetworkNotReady(format!(
                "can't detect this node's address, because it has neither a default route nor exactly one \
                 interface with an address: set `listen` and `uplink` in {}",
                self.file.display()
            )));
        };
        let uplinks = uplinks.unwrap_or_else(|| parse_ip(&listen).and_then(device_of).into_iter().collect());
        Ok((listen, uplinks))
    }

    /// The options that the command line lacks.
    fn complete(&self) -> anyhow::Result<Vec<String>> {
        let mut found = self.mode()?;
        let creates = self.is_given("create") || found.iter().any(|option| option == "--create");
        let (listen, uplinks) = self.listen_and_uplinks()?;
        let detected = |key: &str, values| Setting { key: key.into(), values, line: 0 };
        let mut settings = vec![
            detected("listen", vec![listen]),
            detected("uplink", uplinks),
            detected("state", vec![self.state().to_string_lossy().into_owned()]),
            detected("control", vec![self.control().to_string_lossy().into_owned()]),
            detected("replicas", vec![self.single("replicas").unwrap_or_else(|| REPLICAS.into())]),
        ];
        settings.extend(
            self.settings
                .iter()
                .filter(|setting| !["create", "join", "secured", "open"].contains(&&*setting.key))
                .cloned(),
        );
        for Setting { key, values, .. } in settings {
            let assigned = format!("--{key}=");
            let is_set = self.is_given(&key) || found.iter().any(|option| option.starts_with(&assigned));
            // The environment wins over the file, too.
            let is_elsewhere = key == "log" && std::env::var_os("MIGD_LOG").is_some();
            if !is_set && !is_elsewhere && (key != "prefix" || creates) {
                let option =
                    |value| if file::is_switch(&key) { format!("--{key}") } else { format!("{assigned}{value}") };
                found.extend(values.iter().map(option));
            }
        }
        Ok(found)
    }

    /// The options that select the cluster to create or join.
    fn mode(&self) -> anyhow::Result<Vec<String>> {
        if self.is_given("create") || self.is_given("join") {
            return Ok(Vec::new());
        }
        let configured = cluster_options(&self.settings);
        if !configured.is_empty() {
            let position = |key| file::position(&self.file, &self.settings, key);
            if let (Some(join), Some(other)) = (position("join"), position("create").or_else(|| position("prefix"))) {
                bail!(
                    "{other} is for the node that creates the cluster, and conflicts with {join}; remove one of them"
                );
            }
            return Ok(configured);
        }
        let choice = self.state().join(BOOTSTRAP_FILE);
        if choice.exists() {
            return Ok(cluster_options(&file::read(&choice)?));
        }
        let Some((directory, saved)) = self.cluster_file()? else {
            bail!(
                "this node is in no cluster yet: create one with `migd cluster init`, or join one with `migd \
                 cluster join HOST`"
            );
        };
        let is_own = device_of(saved.directory.ip()).is_some();
        // With --create, a node continues with the cluster in its state directory instead of creating a new one.
        if host::paths::StatePaths::new(directory).store_file().exists() || (is_own && saved.etcd.is_none()) {
            return Ok(vec!["--create".into()]);
        }
        let etcd = saved.etcd.map(|place| format!("--store={place}"));
        Ok([format!("--join={}", saved.directory)].into_iter().chain(etcd).collect())
    }
}

/// The options in `settings` that select the cluster to create or join.
fn cluster_options(settings: &[Setting]) -> Vec<String> {
    let values = |key| settings.iter().filter(move |setting| setting.key == key).flat_map(|setting| &setting.values);
    let mut mode: Vec<_> = values("join").map(|join| format!("--join={join}")).collect();
    mode.extend(values("create").map(|_| "--create".to_owned()));
    if !mode.is_empty() {
        for key in ["prefix", "store", "token"] {
            mode.extend(values(key).map(|value| format!("--{key}={value}")));
        }
        mode.extend(values("secured").map(|_| "--secured".to_owned()));
        let is_unsecured = settings.iter().any(|setting| setting.key == "secured" && setting.values.is_empty());
        if is_unsecured || values("open").next().is_some() {
            mode.push("--open".to_owned());
        }
    }
    mode
}

/// Writes the [`BOOTSTRAP_FILE`], which tells the daemon which cluster to create or join at its next start.
///
/// # Errors
/// If the file can't be written.
pub fn write_bootstrap_file(state: &Path, lines: &[String]) -> anyhow::Result<()> {
    state_dir::create(state)?;
    let (choice, text) = (state.join(BOOTSTRAP_FILE), lines.join("\n") + "\n");
    host::durable::replace(&choice, text.as_bytes()).with_context(|| format!("can't write {}", choice.display()))
}

#[cfg(test)]
mod tests;
