//! `migd inspect`.

use std::fmt::Write;
use std::process::ExitCode;

use serde_json::Value;

use super::duration::age;
use super::listing::state;
use super::output::sanitize;
use super::{Target, sockets};
use api::{
    Capabilities, DaemonRequest, GatewayConnections, JobInspection, JobState, JobStorage, Limits, Mount, Source,
    unix_ms,
};
use host::stdout::{print, print_json};

/// Arguments of `migd inspect`.
#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    pub job: String,
    /// List the job's sockets with their queues and TCP state, like `ss -tiem`
    #[arg(short, long)]
    pub sockets: bool,
    /// Print as JSON
    #[arg(long)]
    pub json: bool,
}

/// `migd inspect`.
pub async fn inspect(target: &Target, args: InspectArgs) -> anyhow::Result<ExitCode> {
    if args.sockets {
        return sockets::list(target, args.job, args.json).await;
    }
    let inspection: JobInspection = target.client()?.request(&DaemonRequest::Inspect { job: args.job }).await?;
    if args.json {
        print_json(&inspection)?;
    } else {
        print(&describe(&inspection))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn describe(inspection: &JobInspection) -> String {
    let JobInspection { job, spec, detail } = inspection;
    let now = unix_ms();
    let mut text = String::new();
    let mut line = |key: &str, value: &str| {
        let _ = writeln!(text, "{key:<10} {value}");
    };
    line("name", &job.name);
    line("id", &job.id);
    line("command", &sanitize(&job.argv.join(" ")));
    line("node", &job.node);
    line("address", &job.address.to_string());
    if let Some(address) = job.address6 {
        line("ipv6", &address.to_string());
    }
    line("state", &state(job, detail.as_ref().and_then(|detail| detail["pages_at"].as_str()), now));
    if let Some(release) = &job.shim_release {
        line("shim", &format!("release {release}; to upgrade it: migd move {} {}", job.name, job.node));
    }
    line("epoch", &job.epoch.to_string());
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
        // The typed obstacles repeat `stay_reasons`, and `pages_at` is part of the state.
        let [_, _, storage] = ["obstacles", "pages_at", "storage"]
            .map(|key| detail.as_object_mut().and_then(|detail| detail.remove(key)));
        let storage: JobStorage = storage.and_then(|storage| serde_json::from_value(storage).ok()).unwrap_or_default();
        for Mount { source, target, read_only, .. } in &storage.mounts {
            let (key, name) = match source {
                Source::Volume(volume) if volume.name() != target => ("volume", format!("{}:{target}", volume.name())),
                Source::Volume(_) => ("volume", target.clone()),
                Source::Tmpfs => ("tmpfs", target.clone()),
                _ => ("private", target.clone()),
            };
            line(key, &sanitize(&format!("{name}{}", if *read_only { ":ro" } else { "" })));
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
        outline(&mut text, &detail, 0);
    }
    text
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
        Value::String(text) => text.clone(),
        Value::Null => "-".into(),
        other => other.to_string(),
    }
}
