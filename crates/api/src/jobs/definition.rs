//! A job's definition: everything that is needed to start it again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

use balance::placement::Constraints;
use host::paths::JobPaths;
use serde::{Deserialize, Serialize};

use crate::jobs::container::ContainerOptions;
use crate::jobs::lifecycle::{Lifecycle, RestartPolicy};
use crate::jobs::standby::{Failover, Standby, StandbyChoice, StandbyUpdate};
use crate::jobs::storage::{JobStorage, RequestedSource, StorageRequest};
use crate::net::network::NetworkRules;
use crate::net::tcp_engine::TcpEngine;
use crate::process::health::HealthCheck;
use crate::process::run_request::RunRequest;

/// Maximum number of jobs that one job has an anti-affinity to.
const ANTI_AFFINITY_MAX: usize = 256;

/// Maximum total size of a job's labels, which are part of each listing.
const LABEL_BYTES_MAX: usize = 4096;

/// How to start a job. It includes the values of the environment, so only root may read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDefinition {
    /// The command, environment, user and limits.
    pub request: RunRequest,
    /// The volumes and private directories.
    #[serde(default)]
    pub storage: StorageRequest,
    /// The published ports and access rules.
    #[serde(default)]
    pub network: NetworkRules,
    /// How the job is stopped and restarted.
    #[serde(default)]
    pub lifecycle: Lifecycle,
    /// How the job's health is checked.
    #[serde(default)]
    pub health: Option<HealthCheck>,
    /// Whether the job's standard streams are a terminal.
    #[serde(default)]
    pub terminal: bool,
    /// The initial size of that terminal.
    #[serde(default)]
    pub window: crate::process::exec::WindowSize,
    /// The client that reads the job's output in the foreground.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_reader: Option<crate::FirstReader>,
    /// Where the job may run.
    #[serde(default, skip_serializing_if = "Constraints::is_empty")]
    pub constraints: Constraints,
    /// The number of net threads, instead of the node's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub net_threads: Option<crate::NetThreads>,
    /// The number of CPUs that it knows as possible, instead of those of the node on which it starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub possible_cpus: Option<std::num::NonZeroU16>,
    /// The TCP engine. If a new job has none, its node fills in its default; see [`JobDefinition::tcp_engine`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<TcpEngine>,
    /// The second copy of its volumes and image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Standby>,
    /// What restarts the job when its node is down.
    #[serde(default, skip_serializing_if = "Failover::is_manual")]
    pub failover: Failover,
    /// The user's labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The resource limits with which its processes start. Of several for one resource, the last counts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ulimits: Vec<crate::Ulimit>,
    /// The sysctls to set in its namespaces, in this order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sysctls: Vec<crate::Sysctl>,
    /// The seccomp profile. If a new container has none, its node fills in its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seccomp: Option<crate::Seccomp>,
    /// The user's settings for a job that runs from [an image](StorageRequest::image).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Box<ContainerOptions>>,
    /// Its further containers, in the order in which they start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<crate::jobs::added_containers::AddedContainer>,
    /// The IDs of the volumes that the daemon has created for this job alone: writable layers and anonymous volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_volumes: Vec<String>,
    /// The lost job that this one has replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<cluster_addr::JobId>,
}

impl JobDefinition {
    /// A definition with defaults for everything but the request.
    pub fn new(request: RunRequest) -> JobDefinition {
        JobDefinition {
            request,
            storage: StorageRequest::default(),
            network: NetworkRules::default(),
            lifecycle: Lifecycle::default(),
            health: None,
            terminal: false,
            window: Default::default(),
            first_reader: None,
            constraints: Constraints::default(),
            net_threads: None,
            possible_cpus: None,
            tcp: None,
            standby: None,
            failover: Failover::Manual,
            labels: BTreeMap::new(),
            ulimits: Vec::new(),
            sysctls: Vec::new(),
            seccomp: None,
            container: None,
            added: Vec::new(),
            own_volumes: Vec::new(),
            replaces: None,
        }
    }

    /// The TCP engine of a job that has been created.
    pub fn tcp_engine(&self) -> TcpEngine {
        self.tcp.unwrap_or_default()
    }

    /// The host name, if it isn't the job's name.
    pub fn hostname(&self) -> Option<&str> {
        Some(self.container.as_ref()?.hostname.as_ref()?.as_str())
    }

    /// The definition of the added container with this name, or else the job's own.
    pub fn of_container(&self, name: Option<&str>) -> Option<&JobDefinition> {
        let Some(name) = name else { return Some(self) };
        self.added.iter().find(|added| added.name == name).map(|added| &added.definition)
    }

    /// Whether the job still has the container, or the program, with which it was created.
    pub fn has_first(&self) -> bool {
        self.storage.image.is_some() || self.added.is_empty()
    }

    /// Drops the settings that only the first container has. Its image and mounts are part of the job's storage.
    pub fn forget_first(&mut self) {
        let request = &mut self.request;
        (request.argv, request.env, request.user, request.isolation.limits) = Default::default();
        (self.health, self.ulimits, self.seccomp) = Default::default();
        if let Some(options) = &mut self.container {
            let ContainerOptions { files, hostname, extra_hosts, .. } = std::mem::take(&mut **options);
            **options = ContainerOptions { files, hostname, extra_hosts, ..ContainerOptions::default() };
        }
    }

    /// The definition of a job that has this one's [shared options](JobDefinition::job_option), and `own` as its first
    /// container.
    pub fn with_first(&self, own: &JobDefinition) -> JobDefinition {
        let (mut job, shared) = (self.clone(), &self.request);
        job.request = RunRequest { name: shared.name.clone(), address: shared.address.clone(), ..own.request.clone() };
        job.request.isolation.multicast = shared.isolation.multicast;
        job.lifecycle = Lifecycle { remove_after_ms: self.lifecycle.remove_after_ms, ..own.lifecycle.clone() };
        (job.terminal, job.ulimits, job.seccomp) = (own.terminal, own.ulimits.clone(), own.seccomp.clone());
        job.storage.image.clone_from(&own.storage.image);
        let shared = std::mem::replace(&mut job.container, own.container.clone()).unwrap_or_default();
        let options = job.container.get_or_insert_default();
        options.hostname = shared.hostname;
        options.extra_hosts.extend(shared.extra_hosts);
        job
    }

    /// An option that applies to a whole job, so that an added container can't have it, for use in messages.
    pub fn job_option(&self) -> Option<&'static str> {
        let health = self.container.as_ref().map(|options| &options.health);
        let options = [
            (self.request.node.is_some(), "--node"),
            (self.request.address.is_some(), "--address"),
            (self.request.isolation.multicast, "--multicast"),
            (!self.network.is_empty(), "--publish or --allow"),
            (self.hostname().is_some(), "--hostname"),
            (!self.sysctls.is_empty(), "--sysctl"),
            (!self.labels.is_empty(), "--label"),
            (self.tcp.is_some() || self.net_threads.is_some(), "--tcp or --net-threads"),
            (self.possible_cpus.is_some(), "--possible-cpus"),
            (self.standby.is_some() || !self.failover.is_manual(), "--standby or --failover"),
            (!self.constraints.is_empty(), "--require, --anti-affinity or --pin"),
            (self.lifecycle.remove_after_ms.is_some(), "--rm"),
            (health.is_some_and(|health| health.probe.is_some()), "a health check"),
            (self.storage.mounts.iter().any(crate::Mount::is_shared), "--shm-size"),
            (self.storage.ship || !self.storage.close_sockets.is_empty(), "an option of migrations"),
            (self.storage.ignore_file_identity, "--ignore-file-identity"),
            (self.storage.allow_lock_gap, "--allow-lock-gap"),
        ];
        options.into_iter().find_map(|(is_set, option)| is_set.then_some(option))
    }

    /// Whether this container, or one that was added to it, has [`crate::ContainerOptions::shares_pids`].
    pub fn shares_pids(&self) -> bool {
        self.container.iter().any(|it| it.shares_pids) || self.added.iter().any(|it| it.definition.shares_pids())
    }

    /// When the job is restarted.
    pub fn restart_policy(&self) -> RestartPolicy {
        match self.lifecycle.restart {
            RestartPolicy::No if self.request.restart => RestartPolicy::OnNodeLoss,
            policy => policy,
        }
    }

    /// Sets when the job is restarted.
    pub fn set_restart_policy(&mut self, policy: RestartPolicy) {
        self.request.restart = policy != RestartPolicy::No;
        self.lifecycle.restart = if policy.is_local() { policy } else { RestartPolicy::No };
    }

    /// Gives a job with automatic failover the policy `on-node-loss`, if it has none. Only with a policy does the
    /// cluster store have its whole definition.
    pub fn imply_restart_policy(&mut self) {
        self.request.restart |= !self.failover.is_manual();
    }

    /// Changes the standby copy and the failover.
    ///
    /// # Errors
    /// If an interval is given for a job without a standby copy.
    pub fn update_standby(&mut self, changes: &StandbyUpdate) -> Result<(), String> {
        match &changes.node {
            Some(StandbyChoice::None) => self.standby = None,
            Some(StandbyChoice::Auto) => self.standby.get_or_insert_default().node = None,
            Some(StandbyChoice::Node(name)) => self.standby.get_or_insert_default().node = Some(name.clone()),
            None => {}
        }
        if let Some(interval_ms) = changes.interval_ms {
            self.standby.as_mut().ok_or("--standby-interval needs --standby")?.interval_ms = interval_ms;
        }
        self.failover = changes.failover.unwrap_or(self.failover);
        self.imply_restart_policy();
        self.storage.allow_stale_ms = changes.allow_stale_ms.or(self.storage.allow_stale_ms);
        Ok(())
    }

    /// Replaces the requested storage with the storage that the job has now.
    pub fn set_storage(&mut self, storage: &JobStorage) {
        self.storage = StorageRequest { allow_stale_ms: self.storage.allow_stale_ms, ..storage.to_request() };
    }

    /// Checks that the options are valid and compatible.
    ///
    /// # Errors
    /// A message that describes the first problem.
    pub fn check(&self) -> Result<(), String> {
        if self.lifecycle.remove_after_ms.is_some() && self.restart_policy().is_local() {
            return Err(format!("a job with --rm can't have the restart policy {}", self.restart_policy()));
        }
        if !self.failover.is_manual() && self.restart_policy() == RestartPolicy::No {
            return Err("--failover auto needs a restart policy; first set --failover manual".to_owned());
        }
        if !(1..=nix::libc::SIGRTMAX()).contains(&self.lifecycle.stop_signal) {
            return Err(format!("{} is not a valid stop signal", self.lifecycle.stop_signal));
        }
        if self.storage.has_images() != self.storage.mounts.iter().any(crate::Mount::is_root) {
            return Err("/ can't be a volume or a private directory".to_owned());
        }
        if let Some(mount) = self.storage.mounts.iter().find(|mount| {
            mount.target == crate::jobs::added_containers::ROOTS || self.of_container(mount.place().0).is_none()
        }) {
            return Err(format!("{} is reserved for a job's further containers", mount.target));
        }
        if let Some(standby) = &self.standby {
            if self.storage.mounts.iter().all(|mount| mount.source == RequestedSource::Tmpfs) {
                return Err("--standby needs a volume or an image".to_owned());
            }
            let is_written = |it: &&crate::Mount<_>| matches!(it.source, RequestedSource::Bind(_)) && !it.read_only;
            if let Some(mount) = self.storage.mounts.iter().find(is_written) {
                return Err(format!("--standby can't copy the writable file {}; mount its directory", mount.target));
            }
            if standby.interval() < Standby::INTERVAL_MIN {
                return Err(format!("--standby-interval must be at least {:?}", Standby::INTERVAL_MIN));
            }
        }
        if let Some(Err(problem)) = self.seccomp.as_ref().map(crate::Seccomp::check) {
            return Err(format!("can't use the seccomp profile: {problem}"));
        }
        if self.labels.contains_key("") {
            return Err("a --label needs a key".to_owned());
        }
        if self.labels.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > LABEL_BYTES_MAX {
            return Err(format!("a job's labels are limited to {LABEL_BYTES_MAX} bytes together"));
        }
        let Constraints { require, anti_affinity, .. } = &self.constraints;
        require.check()?;
        if anti_affinity.len() > ANTI_AFFINITY_MAX {
            return Err(format!("a job can have an anti-affinity to at most {ANTI_AFFINITY_MAX} jobs"));
        }
        for job in anti_affinity {
            cluster_addr::cluster::check_name(job).map_err(|error| format!("--anti-affinity: {error}"))?;
        }
        if self.request.isolation.multicast && self.network.policy.egress.is_some() {
            return Err("an egress policy can't restrict a job with --multicast".to_owned());
        }
        self.network.check()
    }

    /// The file in which the job's node keeps the definition.
    pub fn path(job: &JobPaths) -> PathBuf {
        job.root().join("definition.json")
    }

    /// Reads that file. A job has none if release 0.1 or 0.2 has started it.
    ///
    /// # Errors
    /// The file is unreadable.
    pub fn read(job: &JobPaths) -> io::Result<Option<JobDefinition>> {
        match fs::read(JobDefinition::path(job)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}
