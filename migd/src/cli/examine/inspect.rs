//! `migd inspect`.

use std::fmt::Write;
use std::process::ExitCode;

use serde_json::Value;

use super::listing::state;
use super::{run_command, sockets};
use crate::cli::Target;
use crate::cli::shared::duration::age;
use crate::cli::shared::failure;
use crate::cli::shared::output::{command_line, sanitize, size};
use api::added_containers::{ContainerState, ContainerStatus};
use api::{
    Capabilities, Client, GatewayConnections, JobInspection, JobState, JobStorage, Limits, Mount, Source, request,
    unix_ms,
};
use host::stdout::{print, print_json};

/// Arguments of `migd inspect`.
#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    pub job: String,
    /// More jobs
    #[arg(value_name = "JOB")]
    pub(crate) more: Vec<String>,
    /// List the job's sockets with their queues and TCP state, like `ss -tiem`
    #[arg(short, long)]
    pub sockets: bool,
    /// Print the `migd run` command that creates such a job, with the values of its environment
    #[arg(long, conflicts_with = "sockets")]
    pub(crate) run_command: bool,
    /// Print as JSON
    #[arg(long)]
    pub json: bool,
}

/// `migd inspect`.
pub async fn inspect(target: &Target, args: InspectArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let mut code = ExitCode::SUCCESS;
    for (index, job) in std::iter::once(&args.job).chain(&args.more).enumerate() {
        if index > 0 && !args.json {
            print("\n")?;
        }
        if let Err(error) = inspect_job(&client, job.clone(), &args).await {
            failure::show(&error);
            code = ExitCode::from(failure::GENERAL);
        }
    }
    Ok(code)
}

async fn inspect_job(client: &Client, job: String, args: &InspectArgs) -> anyhow::Result<()> {
    if args.run_command {
        return run_command::print(client, job).await;
    }
    if args.sockets {
        if !args.json && !args.more.is_empty() {
            print(&format!("{job}:\n"))?;
        }
        return sockets::list(client, job, args.json).await;
    }
    let inspection = client.call(&request::Inspect::new(job)).await?;
    Ok(if args.json { print_json(&inspection) } else { print(&describe(&inspection)) }?)
}

fn describe(inspection: &JobInspection) -> String {
    let JobInspection { job, spec, detail } = inspection;
    let now = unix_ms();
    let mut text = String::new();
    let mut line = |key: &str, value: &str| {
        let _ = writeln!(text, "{key:<10} {}", sanitize(value));
    };
    line("name", &job.name);
    line("id", &job.id.to_string());
    line("command", &command_line(&job.argv));
    line("node", &job.node);
    line("address", &job.address.to_string());
    if let Some(address) = job.address6 {
        line("ipv6", &address.to_string());
    }
    if let Some(engine) = job.tcp {
        line("tcp", &engine.to_string());
    }
    line("state", &state(job, detail.as_ref().and_then(|detail| detail["pages_at"].as_str()), now));
    job.containers.iter().for_each(|status| line("container", &sanitize(&container(status))));
    if let Some(standby) = &job.standby {
        let copy =
            standby.since_ms.map_or("no copy yet".to_owned(), |at| format!("{} old", age(now.saturating_sub(at))));
        let parts = [standby.node.as_ref().map(|node| format!("node {node}")), Some(copy), standby.error.clone()];
        line("standby", &Vec::from_iter(parts.into_iter().flatten()).join(", "));
    }
    if !job.failover.is_manual() {
        line("failover", &format!("{}, witness: {}", job.failover, job.witness.as_deref().unwrap_or("none")));
    }
    if let Some(health) = &job.health {
        let checked = health.checked_ms.map(|at| format!(", checked {} ago", age(now.saturating_sub(at))));
        let failures = (health.failures > 0).then(|| format!(", {} failed in a row", health.failures));
        line("health", &format!("{}{}{}", health.state, checked.unwrap_or_default(), failures.unwrap_or_default()));
        health.output.lines().for_each(|text| line("check", &sanitize(text)));
    }
    if job.restart_policy != api::RestartPolicy::No || job.restarts > 0 {
        line("restart", &job.restart_policy.to_string());
        line("restarts", &job.restarts.to_string());
    }
    job.labels.iter().for_each(|(key, value)| line("label", &sanitize(&format!("{key}={value}"))));
    let constraints = &job.constraints;
    constraints.require.iter().for_each(|label| line("requires", &label.to_string()));
    constraints.anti_affinity.iter().for_each(|other| line("avoids", &sanitize(other)));
    if constraints.pin {
        line("pinned", "yes");
    }
    // The state has the exit of any other job that has exited.
    if let Some(exit) = if job.exit.is_some() { job.exit.filter(|_| job.stopped) } else { job.last_exit } {
        line("last run", &exit.to_string());
    }
    if let Some(error) = &job.start_error {
        line("error", &sanitize(error));
    }
    if let Some(release) = &job.shim_release {
        line("shim", &format!("release {release}; to upgrade it: migd move {} {}", job.name, job.node));
    }
    line("started", &format!("{} ago", age(now.saturating_sub(job.created_ms))));
    match job.pid {
        Some(pid) => line("pid", &pid.to_string()),
        None if job.state == JobState::Running => {
            line("pid", "none (the main process has exited; other processes are still running)")
        }
        None => {}
    }
    if let Some(spec) = spec {
        line("workdir", &sanitize(&spec.cwd));
        line("user", spec.user.as_ref().map_or("root", |user| &user.name));
        let isolation = &spec.isolation;
        for (key, set) in [("cap_drop", isolation.cap_drop), ("cap_add", isolation.cap_add)] {
            if set != Capabilities::default() {
                line(key, &format!("{set:?}"));
            }
        }
        if isolation.multicast {
            line("multicast", "enabled");
        }
        if isolation.limits != Limits::default() {
            line("limits", &isolation.limits.to_string());
        }
    }
    if let Some(mut detail) = detail.clone() {
        // The typed obstacles repeat `stay_reasons`, `pages_at` is part of the state, and `job.home` has the rest.
        let [storage, ..] = ["storage", "obstacles", "pages_at", "home", "home_bytes", "cpu_demand"]
            .map(|key| detail.as_object_mut().and_then(|detail| detail.remove(key)));
        let storage: JobStorage = storage.and_then(|storage| serde_json::from_value(storage).ok()).unwrap_or_default();
        storage.image.iter().for_each(|image| line("image", &sanitize(&image.to_string())));
        for mount @ Mount { source, read_only, .. } in &storage.mounts {
            let target = &match mount.place() {
                (Some(container), target) => format!("{target} in {container}"),
                (None, target) => target.to_owned(),
            };
            let (key, name) = match source {
                Source::Volume(volume) if mount.is_root() => ("layer", format!("{}{}", volume.name(), &target[1..])),
                Source::Volume(volume) if volume.name() != target => ("volume", format!("{}:{target}", volume.name())),
                Source::Volume(_) => ("volume", target.clone()),
                Source::Alias(alias) => (
                    "volume",
                    format!(
                        "{}:{target}",
                        super::run_command::aliased(alias, storage.volume_of(alias).map_or("", |it| it.name()))
                    ),
                ),
                Source::Bind(bind) => ("bind", format!("{}:{target}", bind.path)),
                Source::Tmpfs if mount.tmpfs.is_empty() => ("tmpfs", target.clone()),
                Source::Tmpfs => ("tmpfs", format!("{target}:{}", mount.tmpfs)),
                _ => ("private", target.clone()),
            };
            let origin = match source {
                Source::Bind(api::Bind { node, outdated: Some(cause), .. }) => {
                    format!(", an earlier copy from node {node}: {cause}")
                }
                Source::Bind(bind) if bind.copy.is_some() => format!(", a copy from node {}", bind.node),
                Source::Bind(bind) => format!(", on node {}", bind.node),
                _ => String::new(),
            };
            line(key, &sanitize(&format!("{name}{}{origin}", if *read_only { ":ro" } else { "" })));
        }
        if storage.ship {
            line("ship", "migrations copy the job's open files");
        }
        let mut take = |key| detail.as_object_mut().and_then(|detail| detail.remove(key)).unwrap_or_default();
        for key in ["publish", "allow"] {
            take(key).as_array().into_iter().flatten().for_each(|rule| line(key, &show(rule)));
        }
        for through in serde_json::from_value::<Vec<GatewayConnections>>(take("depends_on")).unwrap_or_default() {
            line("depends", &format!("on node {} for {}", through.node, through.counts));
        }
        storage.close_sockets.iter().for_each(|socket| line("closes", &sanitize(socket)));
        if let Some(home) = &job.home {
            let (node, relayed) = (&home.node, size(home.sent_bytes.saturating_add(home.received_bytes)));
            let state = home.lost.as_ref().map_or(format!("{relayed} relayed"), |error| format!("lost: {error}"));
            line("home", &format!("node {node}, {state}"));
        }
        for (key, title) in [("memory_bytes", "memory"), ("socket_memory_bytes", "sockmem")] {
            if let Some(bytes) = take(key).as_u64() {
                line(title, &size(bytes));
            }
        }
        if let Value::Object(counts) = take("sockets") {
            let counts: Vec<_> =
                counts.iter().map(|(state, count)| format!("{count} {}", socket_state(state))).collect();
            line("sockets", &if counts.is_empty() { "none".into() } else { counts.join(", ") });
        }
        if let Ok(threads) = serde_json::from_value::<api::NetThreadStatus>(take("net_threads"))
            && job.tcp != Some(api::TcpEngine::Kernel)
        {
            let api::NetThreadStatus { setting, running, .. } = threads;
            line(
                "network",
                &format!("{running} thread{} (--net-threads {setting})", if running == 1 { "" } else { "s" }),
            );
        }
        match (take("stay_reasons_error"), take("stay_reasons"), take("can_move_to")) {
            (Value::String(error), ..) => line("can move", &format!("unknown: {}", sanitize(&error))),
            (_, Value::Array(reasons), _) if !reasons.is_empty() => {
                line("can move", "no");
                reasons.iter().for_each(|reason| line("obstacle", &show(reason)));
            }
            (.., Value::String(node)) => line("can move", &format!("yes, to node {node}")),
            (_, Value::Array(_), _) => line("can move", "yes"),
            _ => {}
        }
        if let Some(rest) = detail.as_object_mut() {
            rest.retain(|_, value| !value.is_null());
        }
        outline(&mut text, &detail, 0);
    }
    text
}

/// Spells out a state that ss(8) abbreviates.
fn socket_state(state: &str) -> String {
    match state {
        "LISTEN" => "listening".into(),
        "ESTAB" => "established".into(),
        "UNCONN" => "unconnected".into(),
        other => other.to_lowercase(),
    }
}

/// Formats JSON as an indented outline, with one line per scalar and per object in an array.
fn outline(text: &mut String, value: &Value, depth: usize) {
    let indent = "  ".repeat(depth);
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                match value {
                    Value::Object(_) | Value::Array(_) => {
                        let _ = writeln!(text, "{indent}{key}:");
                        outline(text, value, depth + 1);
                    }
                    plain => {
                        let _ = writeln!(text, "{indent}{key:<10} {}", show(plain));
                    }
                }
            }
        }
        Value::Array(items) => {
            if items.is_empty() {
                let _ = writeln!(text, "{indent}none");
            }
            for item in items {
                match item {
                    Value::Object(map) => {
                        let fields: Vec<_> = map.iter().map(|(key, value)| format!("{key}={}", show(value))).collect();
                        let _ = writeln!(text, "{indent}{}", fields.join(" "));
                    }
                    other => {
                        let _ = writeln!(text, "{indent}{}", show(other));
                    }
                }
            }
        }
        plain => {
            let _ = writeln!(text, "{indent}{}", show(plain));
        }
    }
}

fn show(value: &Value) -> String {
    match value {
        Value::String(text) => sanitize(text),
        Value::Null => "-".into(),
        other => other.to_string(),
    }
}

/// One of a job's several containers.
fn container(status: &ContainerStatus) -> String {
    let state = match status.state {
        ContainerState::Running => "running",
        ContainerState::Restarting => "restarting",
        ContainerState::Exited => "exited",
        _ => "created",
    };
    let exit = status.exit.as_ref().filter(|_| status.state != ContainerState::Running);
    let details = [
        exit.map(|ended| ended.exit.to_string()),
        exit.filter(|ended| ended.out_of_memory).map(|_| "out of memory".to_owned()),
        (status.restarts > 0).then(|| format!("restarts: {}", status.restarts)),
        status.image.as_ref().map(|image| format!("image {image}")),
    ];
    details.into_iter().flatten().fold(format!("{}: {state}", status.name), |text, detail| format!("{text}, {detail}"))
}
