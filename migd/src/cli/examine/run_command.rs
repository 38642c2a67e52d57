//! `migd inspect --run-command`: the command that creates a job with the same definition.

use api::added_containers::{join_path, split_path};
use api::{
    ApiError, Capabilities, Client, ErrorKind, HIDDEN_VALUE, HealthOptions, JobDefinition, Lifecycle, LifecycleRequest,
    Probe, RequestedSource, RestartPolicy, VolumeList, VolumeRequest, VolumeView, request,
};

use crate::cli::shared::output::{self, command_line};

/// Prints the command of one job.
pub async fn print(client: &Client, job: String) -> anyhow::Result<()> {
    let report = client.call(&request::Lifecycle::new(job, LifecycleRequest::Describe)).await?;
    let (name, node) = (&report.job.name, &report.job.node);
    let definition = report.definition.ok_or_else(|| {
        ApiError::new(ErrorKind::Conflict, format!("job {name} on node {node} has no definition"))
            .hint(format!("it comes from an older release; for its command line: migd inspect {name}"))
    })?;
    let volumes = match definition.storage.mounts.is_empty() {
        true => VolumeList::default(),
        false => client.call(&request::Volumes::new(VolumeRequest::List { volume: None })).await?,
    };
    let added = definition.added.iter().map(|added| Some(added.name.as_str()));
    let all = definition.has_first().then_some(None).into_iter().chain(added);
    let lines = all.enumerate().map(|(index, container)| {
        let own = own_definition(&definition, container, index == 0);
        let Line { mut words, warnings } = Line::of(&own, &volumes.volumes);
        output::warn(&warnings);
        if index > 0 {
            words.splice(3..3, ["--job".to_owned(), name.clone()]);
        }
        words
    });
    let lines = Vec::from_iter(lines);
    let mut json = serde_json::json!({ "job": name, "command": lines[0] });
    if lines.len() > 1 {
        json["added_containers"] = lines[1..].into();
    }
    Ok(output::result(&json, &lines.iter().map(|words| command_line(words) + "\n").collect::<String>())?)
}

/// The definition of one container with its own mounts, as if it were a job. The other mounts stay for its aliases,
/// as those of added containers. With `creates_job`, it has the shared options too.
fn own_definition(job: &JobDefinition, container: Option<&str>, creates_job: bool) -> JobDefinition {
    let own = job.of_container(container).unwrap_or(job);
    let mut own = if creates_job && container.is_some() { job.with_first(own) } else { own.clone() };
    let relocate = |target: &str| match split_path(target) {
        (None, "/dev/shm") if creates_job => target.to_owned(),
        (owner, inner) if owner == container => inner.to_owned(),
        (owner, inner) => join_path(owner.unwrap_or("."), inner),
    };
    own.storage.mounts.clone_from(&job.storage.mounts);
    for mount in &mut own.storage.mounts {
        mount.target = relocate(&mount.target);
        if let RequestedSource::Alias(alias) = &mut mount.source {
            alias.of = relocate(&alias.of);
        }
    }
    own
}

/// The source of `-v` for an alias of the volume with this name.
pub fn aliased(alias: &api::Alias, volume: &str) -> String {
    format!("{volume}/{}", alias.path).trim_end_matches('/').to_owned()
}

fn volume_name(source: &RequestedSource, job: &JobDefinition, volumes: &[VolumeView]) -> Option<String> {
    match source {
        RequestedSource::Volume(id) => Some(volumes.iter().find(|volume| volume.id == *id)?.name.clone()),
        RequestedSource::Alias(alias) => {
            let first = job.storage.mounts.iter().find(|mount| mount.target == alias.of && mount.source != *source)?;
            Some(aliased(alias, &volume_name(&first.source, job, volumes)?))
        }
        _ => None,
    }
}

/// A command line, and what it can't express.
#[derive(Debug, Default)]
struct Line {
    words: Vec<String>,
    warnings: Vec<String>,
}

impl Line {
    fn of(job: &JobDefinition, volumes: &[VolumeView]) -> Line {
        let mut line = Line { words: ["migd", "run", "-d"].map(String::from).into(), warnings: Vec::new() };
        line.option("name", &job.request.name);
        line.option("restart", Some(job.restart_policy()).filter(|policy| *policy != RestartPolicy::No));
        line.flag("rm", job.lifecycle.remove_after_ms.is_some());
        line.duration(
            "stop-timeout",
            Some(job.lifecycle.stop_timeout_ms).filter(|ms| *ms != Lifecycle::default().stop_timeout_ms),
        );
        line.flag("tty", job.terminal);
        line.option("address", &job.request.address);
        line.option("publish", &job.network.publish);
        line.option("allow", &job.network.allow);
        line.option("net-threads", job.net_threads);
        line.option("possible-cpus", job.possible_cpus);
        line.option("tcp", job.tcp);
        line.option("require", job.constraints.require.iter());
        line.option("anti-affinity", &job.constraints.anti_affinity);
        line.flag("pin", job.constraints.pin);
        line.option("standby", job.standby.as_ref().map(|standby| standby.node.as_deref().unwrap_or("auto")));
        line.duration("standby-interval", job.standby.as_ref().map(|standby| standby.interval_ms));
        line.option("failover", Some(job.failover).filter(|failover| !failover.is_manual()));
        line.option("label", job.labels.iter().map(|(key, value)| format!("{key}={value}")));
        line.option("ulimit", &job.ulimits);
        line.option("sysctl", &job.sysctls);
        line.seccomp(job);
        line.isolation(job);
        line.storage(job, volumes);
        line.program(job);
        line
    }

    fn seccomp(&mut self, job: &JobDefinition) {
        match &job.seccomp {
            Some(api::Seccomp::Builtin) => self.option("security-opt", ["seccomp=builtin"]),
            Some(api::Seccomp::Unconfined) => self.option("security-opt", ["seccomp=unconfined"]),
            Some(_) => self.warnings.push("the job has a seccomp profile; add: --security-opt seccomp=FILE".to_owned()),
            // The container was created before the built-in profile became the default.
            None if job.storage.image.is_some() => self.warnings.push(
                "the container has no seccomp profile; to keep that, add: --security-opt seccomp=unconfined".into(),
            ),
            None => {}
        }
    }

    fn isolation(&mut self, job: &JobDefinition) {
        let api::Isolation { mut cap_drop, cap_add, no_new_privileges, multicast, limits } =
            job.request.isolation.clone();
        if job.container.is_some() && cap_drop != Capabilities::ALL {
            cap_drop.0 &= Capabilities::of_container().0;
        }
        self.option("cap-drop", Vec::<String>::from(cap_drop));
        self.option("cap-add", Vec::<String>::from(cap_add));
        self.flag("no-new-privileges", no_new_privileges);
        self.flag("multicast", multicast);
        self.option("memory", limits.memory_bytes);
        self.option("cpus", limits.milli_cpus.map(|milli| milli as f64 / 1000.0));
        self.option("pids", limits.pids);
    }

    fn storage(&mut self, job: &JobDefinition, volumes: &[VolumeView]) {
        for mount in job.storage.mounts.iter().filter(|mount| mount.place().0.is_none()) {
            let (target, mode) = (&mount.target, if mount.read_only { ":ro" } else { "" });
            match &mount.source {
                _ if mount.is_root() => self.flag("read-only", mount.read_only),
                RequestedSource::Bind(bind) => {
                    self.option("volume", [format!("{}:{target}{mode}", bind.path)]);
                    self.warnings.push(format!("{} is a path on node {}", bind.path, bind.node));
                }
                // --read-only implies it.
                RequestedSource::Tmpfs
                    if target == "/dev" && job.storage.mounts.iter().any(|it| it.target == "/" && it.read_only) => {}
                RequestedSource::Tmpfs => {
                    let options = [mount.tmpfs.to_string(), mode.trim_start_matches(':').to_owned()].join(",");
                    self.option("tmpfs", [format!("{target}:{}", options.trim_matches(',')).trim_end_matches(':')]);
                }
                source => match volume_name(source, job, volumes) {
                    Some(name) => self.option("volume", [format!("{name}:{target}{mode}")]),
                    None => self.warnings.push(format!("the volume at {target} was removed, and is left out")),
                },
            }
        }
        let files = job.container.iter().flat_map(|options| &options.files);
        for file in files.filter(|file| job.storage.mounts.iter().all(|mount| mount.target != file.path)) {
            self.warnings.push(format!("the origin of a mounted file is not recorded; add: -v FILE:{}:ro", file.path));
        }
        self.duration("allow-stale", job.storage.allow_stale_ms);
        self.flag("ship", job.storage.ship);
        self.flag("ignore-file-identity", job.storage.ignore_file_identity);
        self.flag("allow-lock-gap", job.storage.allow_lock_gap);
        self.option("close-socket", &job.storage.close_sockets);
        self.option("image", job.storage.image.as_ref().map(|image| image.name.as_ref().unwrap_or(&image.id)));
    }

    /// Adds the settings that a container has only where they override its image's.
    fn program(&mut self, job: &JobDefinition) {
        let options = job.container.as_deref().cloned().unwrap_or_else(|| as_overrides(job));
        self.option("entrypoint", options.entrypoint.map(|words| words.concat()));
        self.flag("init", options.init);
        self.option("hostname", options.hostname);
        self.option("add-host", options.extra_hosts);
        self.option("user", options.user);
        self.option("workdir", options.workdir);
        self.option("stop-signal", options.stop_signal);
        self.health(options.health);
        if options.env.iter().any(|(_, value)| value == HIDDEN_VALUE) {
            self.warnings
                .push("the values of the job's environment were lost with its node; yours are used".to_owned());
        }
        let variable = |(name, value)| if value == HIDDEN_VALUE { name } else { format!("{name}={value}") };
        self.option("env", options.env.into_iter().map(variable));
        self.flag("", !options.command.is_empty());
        self.words.extend(options.command);
    }

    fn health(&mut self, health: HealthOptions) {
        match health.probe {
            Some(Probe::Command(command)) if command == HIDDEN_VALUE => {
                return self.warnings.push("the job's health check was lost with its node, and is left out".to_owned());
            }
            Some(Probe::Command(command)) => self.option("health-cmd", [command]),
            Some(Probe::Exec(argv)) => self.option("health-cmd", [command_line(&argv)]),
            Some(Probe::Tcp(port)) => self.option("health-tcp", [port]),
            Some(Probe::Http(target)) => self.option("health-http", [target]),
            _ => {}
        }
        self.duration("health-interval", health.interval_ms);
        self.duration("health-timeout", health.timeout_ms);
        self.duration("health-start-period", health.start_period_ms.filter(|ms| *ms > 0));
        self.option("health-retries", health.retries);
        self.flag("health-restart", health.restart);
        self.flag("no-healthcheck", health.is_disabled);
    }

    fn flag(&mut self, name: &str, is_set: bool) {
        self.words.extend(is_set.then(|| format!("--{name}")));
    }

    fn option(&mut self, name: &str, values: impl IntoIterator<Item: std::fmt::Display>) {
        self.words.extend(values.into_iter().map(|value| format!("--{name}={value}")));
    }

    fn duration(&mut self, name: &str, ms: Option<u64>) {
        self.option(name, ms.map(|ms| if ms % 1000 == 0 { format!("{}s", ms / 1000) } else { format!("{ms}ms") }));
    }
}

/// The settings of a job without an image, in the form that a container keeps them in.
fn as_overrides(job: &JobDefinition) -> api::ContainerOptions {
    let (mut options, request) = (api::ContainerOptions::default(), job.request.clone());
    (options.command, options.env) = (request.argv, request.env);
    (options.user, options.workdir) = (request.user, Some(request.cwd));
    options.stop_signal = Some(job.lifecycle.stop_signal).filter(|signal| *signal != Lifecycle::default().stop_signal);
    if let (health, Some(check)) = (&mut options.health, job.health.clone()) {
        (health.probe, health.retries, health.restart) = (Some(check.probe), Some(check.retries), check.restart);
        (health.interval_ms, health.timeout_ms) = (Some(check.interval_ms), Some(check.timeout_ms));
        health.start_period_ms = Some(check.start_period_ms);
    }
    options
}
