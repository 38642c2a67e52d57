//! Jobs that run from an image, and requests about a node's images.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::net::host_names::{ExtraHost, HostName};
use crate::process::health::HealthOptions;
use crate::process::isolation::{Capabilities, names_only};

/// The image of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRef {
    /// The digest of its configuration, which determines all its content.
    pub id: String,
    /// The name by which it was chosen. The name may have moved to another image since.
    pub name: Option<String>,
}

impl fmt::Display for ImageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = self.id.trim_start_matches("sha256:");
        let short = digits.get(..12).unwrap_or(digits);
        match &self.name {
            Some(name) => write!(f, "{name} ({short})"),
            None => f.write_str(short),
        }
    }
}

/// The settings with which a user overrides an image's. The daemon derives the rest of a container's definition from
/// both, again for each new image.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerOptions {
    /// Replaces the entry point, and drops the image's command.
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's command, unless it is empty.
    pub command: Vec<String>,
    /// Variables to add or replace.
    pub env: Vec<(String, String)>,
    /// Replaces the working directory.
    pub workdir: Option<String>,
    /// Replaces the user: `USER[:GROUP]`, as names or IDs in the image.
    pub user: Option<String>,
    /// Replaces the stop signal.
    pub stop_signal: Option<i32>,
    /// Changes the health check.
    pub health: HealthOptions,
    /// Copies of the mounted files, for a start without their origin. One that isn't mounted is written to the root.
    pub files: Vec<ContainerFile>,
    /// Replaces the job's name as the host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<HostName>,
    /// More lines for `/etc/hosts`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub extra_hosts: Vec<ExtraHost>,
    /// Whether PID 1 is an init that forwards signals and reaps orphans.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    /// Replaces the user's supplementary groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<u32>>,
    /// Replaces Docker's default capability bounding set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capabilities: Option<Capabilities>,
    /// The `oom_score_adj` with which its programs start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oom_score_adjust: Option<i32>,
    /// Whether an added container runs in the PID namespace of the job's first.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shares_pids: bool,
}

impl fmt::Debug for ContainerOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ContainerOptions {
            entrypoint,
            command,
            env,
            workdir,
            user,
            stop_signal,
            health,
            files,
            hostname,
            extra_hosts,
            init,
            groups,
            capabilities,
            oom_score_adjust,
            shares_pids,
        } = self;
        f.debug_struct("ContainerOptions")
            .field("entrypoint", entrypoint)
            .field("command", command)
            .field("env", &names_only::hide(env))
            .field("workdir", workdir)
            .field("user", user)
            .field("stop_signal", stop_signal)
            .field("health", health)
            .field("files", &files.iter().map(|file| &file.path).collect::<Vec<_>>())
            .field("hostname", hostname)
            .field("extra_hosts", extra_hosts)
            .field("init", init)
            .field("groups", groups)
            .field("capabilities", capabilities)
            .field("oom_score_adjust", oom_score_adjust)
            .field("shares_pids", shares_pids)
            .finish()
    }
}

/// A copy of a file, such as a program's configuration. Its content may be secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerFile {
    /// Its absolute path in the container.
    pub path: String,
    /// Its content.
    #[serde(with = "crate::wire::base64_bytes")]
    pub content: Vec<u8>,
    /// Its user and group.
    pub owner: (u32, u32),
    /// Its permissions.
    pub mode: u32,
}

/// Which images to remove from a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageRemoval {
    /// Removes a name, and the image with its last one.
    Remove(String),
    /// Removes the images without a name that no job uses.
    Prune {
        /// Whether to remove those with a name too.
        all: bool,
    },
    /// Replies as a removal or a prune would, and changes nothing.
    DryRun(Box<ImageRemoval>),
    /// Lets a removal disregard the jobs that aren't on this node.
    Force(Box<ImageRemoval>),
}
