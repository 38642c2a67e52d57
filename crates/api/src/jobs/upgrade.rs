//! Upgrades, which replace the processes of a running job without refusing a connection.
//!
//! The job's shim conducts an upgrade, so it goes on if the client or a daemon disappears. A client starts it with
//! [`crate::request::Upgrade`], and follows it through [`crate::request::Ask`].

use std::{fs, io};

use host::durable;
use host::paths::JobPaths;
use serde::{Deserialize, Serialize};

use crate::PartId;
use crate::jobs::container::ImageRef;
use crate::jobs::definition::JobDefinition;
use crate::jobs::storage::StorageFile;
use crate::wire::reply::ApiError;

/// The value of `NOTIFY_SOCKET` in the environment of a job whose shim is to receive sd_notify(3) messages.
pub const NOTIFY_SOCKET: &str = "@migd/notify";

/// The file in a job's directory with the change whose version has clients, until the daemon has stored it.
const CHANGE_FILE: &str = "upgrade.json";

/// The differences between a job's new version and its old one.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VersionChange {
    /// The new program and its arguments.
    pub argv: Option<Vec<String>>,
    /// Environment variables to add or replace.
    pub env: Vec<(String, String)>,
    /// The new working directory.
    pub cwd: Option<String>,
    /// For a container, the daemon replaces the other fields with this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<Box<ContainerVersion>>,
}

/// The new version of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerVersion {
    pub definition: JobDefinition,
    /// Its storage, if it has another image and writable layer.
    pub storage: Option<StorageFile>,
}

impl VersionChange {
    /// Whether the new version is started exactly like the old one.
    pub fn is_empty(&self) -> bool {
        *self == VersionChange::default()
    }

    /// Applies the change to a job's definition.
    pub fn apply_to(&self, definition: &mut JobDefinition) {
        let request = &mut definition.request;
        self.apply(&mut request.argv, &mut request.env, &mut request.cwd);
        if let Some(new) = self.container.as_ref().map(|version| version.definition.clone()) {
            (request.argv, request.env, request.cwd) = (new.request.argv, new.request.env, new.request.cwd);
            (definition.container, definition.storage, definition.health) = (new.container, new.storage, new.health);
            definition.lifecycle.stop_signal = new.lifecycle.stop_signal;
        }
    }

    /// Saves the change in a job's directory, durably, unless it is empty.
    ///
    /// # Errors
    /// If the file can't be written.
    pub fn save(&self, job: &JobPaths) -> io::Result<()> {
        if self.is_empty() {
            Ok(())
        } else {
            durable::replace(&job.root().join(CHANGE_FILE), &host::json::to_vec(self)?)
        }
    }

    /// Reads the saved change, if there is one.
    ///
    /// # Errors
    /// If the file is unreadable.
    pub fn read(job: &JobPaths) -> io::Result<Option<VersionChange>> {
        match fs::read(job.root().join(CHANGE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => crate::wire::frame::decode(&bytes?).map(Some),
        }
    }

    /// Deletes the saved change, if there is one.
    ///
    /// # Errors
    /// If the file system fails.
    pub fn delete(job: &JobPaths) -> io::Result<()> {
        let path = job.root().join(CHANGE_FILE);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| durable::sync_entry(&path)),
        }
    }

    /// Applies the change to a command, its environment and its working directory.
    pub fn apply(&self, argv: &mut Vec<String>, env: &mut Vec<(String, String)>, cwd: &mut String) {
        self.argv.iter().for_each(|new| argv.clone_from(new));
        self.cwd.iter().for_each(|new| cwd.clone_from(new));
        for (name, value) in &self.env {
            env.retain(|(old, _)| old != name);
            env.push((name.clone(), value.clone()));
        }
    }
}

impl std::fmt::Debug for VersionChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let VersionChange { argv, env, cwd, container } = self;
        let env = crate::process::isolation::names_only::hide(env);
        f.debug_struct("VersionChange")
            .field("argv", argv)
            .field("env", &env)
            .field("cwd", cwd)
            .field("container", container)
            .finish()
    }
}

/// The parameters of an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeOptions {
    /// The new version.
    pub change: VersionChange,
    /// The new image of a container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageRef>,
    /// Whether to stop the old version first, and hold new connections until the new one is ready.
    pub hold: bool,
    /// Whether both versions may run at once although the job writes data. Otherwise its daemon sets `hold` for it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub side_by_side: bool,
    /// Whether the user has chosen `grace_ms`, so that it also applies if the daemon sets `hold`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_grace_chosen: bool,
    /// How long the old version may take to finish its connections, once it gets no new ones.
    pub grace_ms: u64,
    /// How long the new version may take to become ready.
    pub timeout_ms: u64,
    /// How long the new version must have run to be ready. By default that is a second, or no time with `hold` if the
    /// job has a port, a health check or a notification socket.
    pub min_uptime_ms: Option<u64>,
    /// The TCP ports on which the new version must accept connections; by default those of the old one.
    pub ports: Option<Vec<u16>>,
    /// Replaces the job's stop timeout.
    pub stop_timeout_ms: Option<u64>,
}

impl UpgradeOptions {
    /// The default of `grace_ms` with `hold`. It is short, because new connections wait meanwhile.
    pub const GRACE_WITH_HOLD_MS: u64 = 1000;

    /// Sets `hold` for a job that can't run twice.
    pub fn impose_hold(&mut self) {
        if !std::mem::replace(&mut self.hold, true) && !self.is_grace_chosen {
            self.grace_ms = self.grace_ms.min(Self::GRACE_WITH_HOLD_MS);
        }
    }
}

/// Response to [`crate::request::Upgrade`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeBegun {
    /// The job's name.
    pub job: String,
    pub id: PartId,
    pub node: String,
    /// The upgrade's first status, or the reason why the job can only be restarted with a new shim.
    pub status: Result<UpgradeStatus, ApiError>,
}

/// A stage of an upgrade.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeStage {
    /// The new version runs, and isn't ready yet.
    #[default]
    Starting,
    /// The old version gets no new connections, and finishes its open ones.
    Draining,
    /// The old version has got its stop signal.
    Stopping,
    /// The new version has failed, and is being stopped.
    Discarding,
    /// The old version's command was started again, and isn't ready yet.
    RollingBack,
    /// The new version serves, and the daemon has yet to store its command.
    Recording,
    /// The upgrade is over.
    Finished,
}

/// The progress and outcome of an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeStatus {
    /// The time at which the upgrade began, in milliseconds since the Unix epoch.
    pub begun_ms: u64,
    /// Why mounts were not refreshed. Only the daemon's first response has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Why the daemon has set [`UpgradeOptions::hold`]. Only its first response has this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold_reason: Option<String>,
    /// The current stage.
    pub stage: UpgradeStage,
    /// The offset in the job's output at which the new version was started.
    pub output_from: Option<u64>,
    /// The offset at which it had exited after a failure.
    pub output_until: Option<u64>,
    /// How long the new version took to become ready, in milliseconds.
    pub ready_after_ms: Option<u64>,
    /// How long new connections were held, in milliseconds.
    pub held_ms: Option<u64>,
    /// The number of connections that the old version had open when it got its stop signal.
    pub unfinished_connections: usize,
    /// The number of stored descriptors that the new version inherited.
    pub inherited_descriptors: usize,
    /// Whether the old version had to be killed.
    pub killed: bool,
    /// The reason why the upgrade has failed.
    pub error: Option<ApiError>,
}
