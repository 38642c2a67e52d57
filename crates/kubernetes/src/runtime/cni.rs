//! The CNI plug-in. It creates no interface, because the job has its own: it only reports the job's addresses.

use std::collections::HashMap;
use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::Context;
use api::{Client, request};
use ipnet::IpNet;
use serde_json::{Value, json};

use super::identity::Identity;
use super::pod::explain;
use crate::paths::NodeSettings;

const VERSIONS: [&str; 3] = ["0.4.0", "1.0.0", "1.1.0"];
/// The first error code that the specification leaves to plug-ins.
const FAILED: u32 = 100;

/// Handles one call of containerd.
pub async fn run() -> ExitCode {
    let config: Value = serde_json::from_reader(std::io::stdin()).unwrap_or_default();
    let result = match std::env::var("CNI_COMMAND").unwrap_or_default().as_str() {
        "ADD" => add(&config).await,
        "VERSION" => Ok(json!({ "supportedVersions": VERSIONS })),
        // The address stays reserved for the pod's next sandbox and its successors.
        _ => return ExitCode::SUCCESS,
    };
    let code = if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    let mut reply = result.unwrap_or_else(|error| json!({ "code": FAILED, "msg": explain(&error) }));
    reply["cniVersion"] = config.get("cniVersion").cloned().unwrap_or(VERSIONS[1].into());
    println!("{reply}");
    code
}

async fn add(config: &Value) -> anyhow::Result<Value> {
    let arguments = std::env::var("CNI_ARGS").unwrap_or_default();
    let arguments = HashMap::<_, _>::from_iter(arguments.split(';').filter_map(|pair| pair.split_once('=')));
    let argument = |name| arguments.get(name).copied().with_context(|| format!("containerd has passed no {name}"));
    let annotations = &config["runtimeConfig"]["io.kubernetes.cri.pod-annotations"];
    let annotations = serde_json::from_value(annotations.clone()).unwrap_or_default();
    let (namespace, name) = (argument("K8S_POD_NAMESPACE")?, argument("K8S_POD_NAME")?);
    let pod = Identity::new(argument("K8S_POD_UID")?, namespace, name, &annotations)?;
    let daemon = Client::new(NodeSettings::read()?.socket);
    let addresses = reserve(&daemon, &pod.find_job(&daemon).await?).await?;
    let describe = |address| json!({ "interface": 0, "address": IpNet::from(address) });
    let (name, sandbox) = (std::env::var("CNI_IFNAME")?, std::env::var("CNI_NETNS")?);
    let ips = Vec::from_iter(addresses.into_iter().map(describe));
    Ok(json!({ "interfaces": [{ "name": name, "sandbox": sandbox }], "ips": ips }))
}

/// The addresses of the reservation with this name, which is created if it is missing.
async fn reserve(daemon: &Client, name: &str) -> anyhow::Result<Vec<IpAddr>> {
    let error = match daemon.call(&request::Reserve::new(name.to_owned(), Vec::new())).await {
        Ok(reservation) => return Ok(reservation.addresses),
        Err(error) => error,
    };
    let all = daemon.call(&request::Addresses::new()).await?.reservations;
    Ok(all.into_iter().find(|reservation| reservation.name == name).ok_or(error)?.addresses)
}
