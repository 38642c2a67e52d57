//! Startup probes in the form that the shim recognizes.
//!
//! The kubelet of each new pod probes the startup of containers that have long been running, and would restart one that
//! is merely unready. So those pods have the probe as a command, which succeeds unless the container has really started.

use k8s_openapi::api::core::v1::{Container, ExecAction, HTTPGetAction, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::hooks::{self, Action, Moment};

const PROGRAM: &str = "/.migd/startup-probe";
const TCP: &str = "tcpSocket";

/// What a probe tries.
#[derive(Debug, PartialEq, Eq)]
pub enum Check {
    Connect(u16),
    Act(Action),
}

/// A container's startup probe as a command; `None` if it has none, or one that the shim can't run.
pub fn wrap(container: &Container) -> Option<Probe> {
    let probe = container.startup_probe.clone()?;
    let words = match &probe {
        Probe { exec: Some(ExecAction { command: Some(argv) }), .. } if decode(argv).is_some() => return Some(probe),
        Probe { exec: Some(exec), .. } => hooks::encode(Moment::PostStart, Action::Exec(exec.command.clone()?)),
        Probe { http_get: Some(get), .. } => hooks::encode(Moment::PostStart, request(container, get)?),
        Probe { tcp_socket: Some(tcp), .. } if tcp.host.is_none() => {
            vec![TCP.to_owned(), port(container, &tcp.port)?.to_string()]
        }
        _ => return None,
    };
    let exec = Some(ExecAction { command: Some([vec![PROGRAM.to_owned()], words].concat()) });
    Some(Probe { exec, http_get: None, tcp_socket: None, ..probe })
}

/// The check of a command that [`wrap`] has made; `None` for any other.
pub fn decode(argv: &[String]) -> Option<Check> {
    match argv.split_first().filter(|(program, _)| *program == PROGRAM)?.1 {
        [kind, port] if kind == TCP => port.parse().ok().map(Check::Connect),
        hook => hooks::decode(hook).map(|(_, action)| Check::Act(action)),
    }
}

/// The request of a probe or a hook, if the shim can send it.
pub fn request(container: &Container, get: &HTTPGetAction) -> Option<Action> {
    let headers = get.http_headers.iter().flatten().map(|it| format!("{}: {}", it.name, it.value)).collect();
    let path = format!("/{}", get.path.as_deref().unwrap_or_default().trim_start_matches('/'));
    let is_plain = get.host.is_none() && get.scheme.as_deref() != Some("HTTPS");
    is_plain.then_some(Action::HttpGet { port: port(container, &get.port)?, path, headers })
}

fn port(container: &Container, port: &IntOrString) -> Option<u16> {
    let named = |name| container.ports.iter().flatten().find(|it| it.name.as_ref() == Some(name));
    match port {
        IntOrString::Int(number) => (*number).try_into().ok(),
        IntOrString::String(name) => named(name)?.container_port.try_into().ok(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_probe_is_wrapped_once_and_keeps_its_check() {
        let get = Action::HttpGet { port: 81, path: "/up".into(), headers: Vec::new() };
        for (probe, check) in [
            (json!({ "exec": { "command": ["true"] } }), Some(Check::Act(Action::Exec(vec!["true".into()])))),
            (json!({ "httpGet": { "port": "web", "path": "up" } }), Some(Check::Act(get))),
            (json!({ "tcpSocket": { "port": "web" } }), Some(Check::Connect(81))),
            (json!({ "httpGet": { "port": 443, "scheme": "HTTPS" } }), None),
            (json!({ "grpc": { "port": 81 } }), None),
        ] {
            let fields =
                json!({ "name": "c", "ports": [{ "name": "web", "containerPort": 81 }], "startupProbe": probe });
            let mut container: Container = serde_json::from_value(fields).unwrap();
            for _ in 0..2 {
                container.startup_probe = wrap(&container);
                assert_eq!(container.startup_probe.clone().and_then(|it| decode(&it.exec?.command?)), check);
            }
        }
    }
}
