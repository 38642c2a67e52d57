//! Stopping, starting and restarting jobs.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use balance::placement::{Constraints, Label};
use host::Limits;
use serde::{Deserialize, Serialize};

/// How a job is stopped and restarted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lifecycle {
    /// The signal that asks the job to exit.
    pub stop_signal: i32,
    /// How long the job may take to exit before it is killed.
    pub stop_timeout_ms: u64,
    /// When the job's node restarts it. See [`JobDefinition::restart_policy`](crate::JobDefinition::restart_policy).
    pub(crate) restart: RestartPolicy,
    /// If set, the job is removed this long after it has exited.
    pub remove_after_ms: Option<u64>,
}

impl Default for Lifecycle {
    fn default() -> Lifecycle {
        Lifecycle {
            stop_signal: nix::libc::SIGTERM,
            stop_timeout_ms: 10_000,
            restart: RestartPolicy::No,
            remove_after_ms: None,
        }
    }
}

impl Lifecycle {
    /// How long the job may take to exit before it is killed.
    pub fn stop_timeout(&self) -> Duration {
        Duration::from_millis(self.stop_timeout_ms)
    }
}

/// When a job is restarted. With every policy but `No`, `migd node forget` restarts the job on another node. It is
/// serialized as the value of `--restart`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum RestartPolicy {
    /// Never.
    #[default]
    No,
    /// Only by `migd node forget`.
    OnNodeLoss,
    /// After any exit but status 0, at most this many times, and after a reboot.
    OnFailure(Option<u32>),
    /// After every exit, unless an operator has stopped the job.
    UnlessStopped,
    /// As `UnlessStopped`, and a stopped job is started when its node's daemon starts.
    Always,
}

impl RestartPolicy {
    /// Whether the job's own node restarts it.
    pub fn is_local(self) -> bool {
        !matches!(self, RestartPolicy::No | RestartPolicy::OnNodeLoss)
    }

    /// Whether it restarts a program that has exited on its own, after this many restarts.
    pub fn restarts_after(self, exit: crate::Exit, restarts: u32) -> bool {
        match self {
            RestartPolicy::OnFailure(most) => exit != crate::Exit::Code(0) && most.is_none_or(|most| restarts < most),
            policy => policy.is_local(),
        }
    }
}

impl FromStr for RestartPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<RestartPolicy, String> {
        match (text, text.strip_prefix("on-failure:").map(str::parse)) {
            ("no", _) => Ok(RestartPolicy::No),
            ("on-node-loss", _) => Ok(RestartPolicy::OnNodeLoss),
            ("unless-stopped", _) => Ok(RestartPolicy::UnlessStopped),
            ("always", _) => Ok(RestartPolicy::Always),
            // As in Docker, 0 means no limit.
            ("on-failure", _) | (_, Some(Ok(0))) => Ok(RestartPolicy::OnFailure(None)),
            (_, Some(Ok(most))) => Ok(RestartPolicy::OnFailure(Some(most))),
            _ => Err("expected no, on-node-loss, on-failure, on-failure:N, unless-stopped or always".to_owned()),
        }
    }
}

impl fmt::Display for RestartPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestartPolicy::No => f.write_str("no"),
            RestartPolicy::OnNodeLoss => f.write_str("on-node-loss"),
            RestartPolicy::OnFailure(None) => f.write_str("on-failure"),
            RestartPolicy::OnFailure(Some(most)) => write!(f, "on-failure:{most}"),
            RestartPolicy::UnlessStopped => f.write_str("unless-stopped"),
            RestartPolicy::Always => f.write_str("always"),
        }
    }
}

impl TryFrom<String> for RestartPolicy {
    type Error = String;

    fn try_from(text: String) -> Result<RestartPolicy, String> {
        text.parse()
    }
}

impl From<RestartPolicy> for String {
    fn from(policy: RestartPolicy) -> String {
        policy.to_string()
    }
}

/// An operation on a job. The reply to each is a [`LifecycleReport`](crate::LifecycleReport).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LifecycleRequest {
    /// Terminates the job, and replies once its name is free. Its addresses stay reserved.
    Stop(StopOptions),
    /// Terminates the job, and starts it again with a new shim. It keeps its name in between.
    Restart(StopOptions),
    /// Starts a job that has exited, from its definition.
    Start {
        /// The node to start it on; by default its last one.
        node: Option<String>,
    },
    /// Changes the job's limits or restart policy.
    Update(JobUpdate),
    /// As [`LifecycleRequest::Update`], and also changes the job's constraints.
    UpdateWithConstraints(JobUpdate, ConstraintUpdate),
    /// Starts a job although some of its data is unavailable.
    Recover {
        /// The node to start it on; by default its last one, or the best if that is lost.
        node: Option<String>,
        /// The data that it may start with instead.
        recovery: Recovery,
    },
    /// Changes nothing, and reports the job's definition and the volumes that its removal would delete.
    Describe,
    /// Copies a directory of the job into a new managed volume, which the job then has in its place. A running job is
    /// stopped meanwhile.
    Convert(crate::VolumeConversion),
    /// Changes the job's standby copy or failover.
    UpdateStandby(crate::StandbyUpdate),
    /// Gives a running job the present content of its read-only [binds](crate::Bind).
    Refresh,
    /// Adds a container to a running job, and starts it. The definition has its name and its mounts.
    AddContainer(Box<crate::JobDefinition>),
    /// Acts on the job's container with this name.
    Container(String, crate::jobs::added_containers::ContainerAction),
    /// Gives the read-only binds at these targets other origins, and their content. Unlike in
    /// [`LifecycleRequest::Refresh`], a copy always stays mounted, so the job's inotify watches see the changes.
    Redirect(BTreeMap<String, crate::Bind>),
    /// Changes nothing. Unlike [`LifecycleRequest::Describe`], this needs no store for a job that runs, so it can be polled.
    Report,
    /// Changes the job's labels.
    Relabel(Relabeling),
    /// Replaces the job's network policy, also while it runs.
    SetNetworkPolicy(crate::NetworkPolicy),
    /// Restarts the job on the copies that a node has set aside after a failover, and sets its present ones aside.
    Revert {
        /// The name of one of those copies. It is needed if several runs have left copies.
        copy: Option<String>,
    },
}

/// A compare-and-swap of a job's labels. Labels that it doesn't name stay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relabeling {
    /// The labels that the job must have. Otherwise the request fails with [`crate::ErrorKind::Conflict`].
    pub expected: BTreeMap<String, String>,
    /// The labels to add or replace.
    pub new: BTreeMap<String, String>,
}

/// The substitutes that one start may use for the volumes whose current copies are unavailable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovery {
    /// A stale copy of at most this age.
    pub allow_stale_ms: Option<u64>,
    /// An empty volume.
    pub empty_volumes: bool,
}

/// Overrides of a job's [`Lifecycle`] for one stop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StopOptions {
    /// See [`Lifecycle::stop_signal`].
    pub signal: Option<i32>,
    /// See [`Lifecycle::stop_timeout_ms`].
    pub timeout_ms: Option<u64>,
}

/// Changes to a job. `None` keeps a setting, and 0 removes a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobUpdate {
    /// See [`Limits::memory_bytes`].
    pub memory_bytes: Option<u64>,
    /// See [`Limits::milli_cpus`].
    pub milli_cpus: Option<u64>,
    /// See [`Limits::pids`].
    pub pids: Option<u64>,
    /// The restart policy.
    pub restart: Option<RestartPolicy>,
}

impl JobUpdate {
    /// The limits after this update.
    pub fn apply_to(&self, limits: Limits) -> Limits {
        let choose = |new: Option<u64>, old: Option<u64>| new.or(old).filter(|limit| *limit != 0);
        Limits {
            memory_bytes: choose(self.memory_bytes, limits.memory_bytes),
            milli_cpus: choose(self.milli_cpus, limits.milli_cpus),
            pids: choose(self.pids, limits.pids),
        }
    }
}

/// Changes to a job's constraints. Removals apply first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConstraintUpdate {
    /// The labels to require, each in place of a required one with its key.
    pub require: Vec<Label>,
    /// The labels to require no longer.
    pub require_rm: Vec<Label>,
    /// The jobs to avoid.
    pub anti_affinity: Vec<String>,
    /// The jobs to avoid no longer.
    pub anti_affinity_rm: Vec<String>,
    /// Whether the job is pinned; `None` keeps that as it is.
    pub pin: Option<bool>,
}

impl ConstraintUpdate {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == ConstraintUpdate::default()
    }

    /// Makes the changes.
    pub fn apply_to(&self, constraints: &mut Constraints) {
        constraints.require.change(&self.require, &self.require_rm);
        constraints.anti_affinity.retain(|job| !self.anti_affinity_rm.contains(job));
        constraints.anti_affinity.extend(self.anti_affinity.iter().cloned());
        constraints.pin = self.pin.unwrap_or(constraints.pin);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_are_parsed_as_in_docker() {
        for text in ["no", "on-node-loss", "on-failure", "on-failure:3", "unless-stopped", "always"] {
            assert_eq!(text.parse::<RestartPolicy>().unwrap().to_string(), text);
        }
        assert_eq!("on-failure:0".parse(), Ok(RestartPolicy::OnFailure(None)));
        for invalid in ["", "yes", "always:3", "on-failure:", "on-failure:-1", "on-failure:4294967296"] {
            assert!(invalid.parse::<RestartPolicy>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn an_update_keeps_sets_and_removes_limits() {
        let update = JobUpdate { milli_cpus: Some(500), pids: Some(0), ..JobUpdate::default() };
        let before = Limits { memory_bytes: Some(1 << 30), milli_cpus: None, pids: Some(9) };
        assert_eq!(update.apply_to(before), Limits { milli_cpus: Some(500), pids: None, ..before });
    }
}
