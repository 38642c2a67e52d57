//! Writes the cluster's Services into the node's service table, from which the jobs' shims choose endpoints.
//!
//! The rules are those of kube-proxy for a client in a pod. The table stays as it is while the agent or the API server is down.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::Context;
use api::{ServicePort, ServiceTable};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;

use crate::mirror::{Mirror, transport};
use crate::paths;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The default of `sessionAffinityConfig`.
const AFFINITY_SECONDS: u32 = 10_800;

type Entries = BTreeMap<IpAddr, Vec<ServicePort>>;

/// Keeps the table of this node up to date, forever.
///
/// # Errors
/// If the table's directory is unreadable.
pub async fn run(client: kube::Client, node: &str) -> anyhow::Result<()> {
    let mut mirror = Mirror::new(client);
    let services = mirror.watch("!service.kubernetes.io/service-proxy-name", |_: &mut Service| {}).await?;
    let trim = |slice: &mut EndpointSlice| slice.endpoints.iter_mut().for_each(|endpoint| endpoint.target_ref = None);
    let slices = mirror.watch("!service.kubernetes.io/headless", trim).await?;
    let failure = || format!("can't update the service table {} on node {node}", paths::services().display());
    let table = ServiceTable::new(paths::services());
    // The content of a former agent's files is unknown, so it equals no entry.
    let mut written: Entries =
        table.addresses().with_context(failure)?.into_iter().map(|it| (it, Vec::new())).collect();
    let pass = || {
        let wanted = entries(&services.state(), &slices.state(), node);
        for gone in Vec::from_iter(written.keys().copied().filter(|address| !wanted.contains_key(address))) {
            table.write(gone, &[]).with_context(failure)?;
            written.remove(&gone);
        }
        for (address, ports) in wanted {
            if written.get(&address) != Some(&ports) {
                table.write(address, &ports).with_context(failure)?;
                written.insert(address, ports);
            }
        }
        Ok(())
    };
    mirror.follow(pass).await
}

fn entries(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>], node: &str) -> Entries {
    let mut by_service = HashMap::<_, Vec<&EndpointSlice>>::new();
    for slice in slices {
        by_service.entry((&slice.metadata.namespace, slice.labels().get(SERVICE_NAME_LABEL))).or_default().push(slice);
    }
    let mut entries = Entries::new();
    for (service, spec) in services.iter().filter_map(|service| Some((service, service.spec.as_ref()?))) {
        let slices = by_service.get(&(&service.metadata.namespace, service.metadata.name.as_ref()));
        let only_on = (spec.internal_traffic_policy.as_deref() == Some("Local")).then_some(node);
        let internal = spec.cluster_ips.iter().flatten().map(|address| (address, only_on));
        let addresses = internal.chain(external_addresses(service, spec).map(|address| (address, None)));
        // That of a headless Service is "None".
        for (address, only_on) in addresses.filter_map(|(address, only_on)| Some((address.parse().ok()?, only_on))) {
            for port in spec.ports.iter().flatten() {
                let (Some(transport), Ok(number)) = (transport(port.protocol.as_deref()), port.port.try_into()) else {
                    continue;
                };
                let name = port.name.as_deref().unwrap_or_default();
                let endpoints = endpoints(slices.map_or(&[], Vec::as_slice), name, address, only_on);
                let mut port = ServicePort::new(transport, number, endpoints);
                port.affinity_seconds = affinity_seconds(spec);
                entries.entry(address).or_default().push(port);
            }
        }
    }
    // Services may share an external address, and their order varies.
    entries.values_mut().for_each(|ports| ports.sort_by_key(|port| (port.transport, port.port)));
    entries
}

/// The addresses outside the Services' range that lead straight to the endpoints.
fn external_addresses<'a>(service: &'a Service, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a String> {
    let is_open = spec.load_balancer_source_ranges.as_ref().is_none_or(Vec::is_empty);
    let balancers = service.status.iter().flat_map(|status| &status.load_balancer).flat_map(|it| &it.ingress).flatten();
    let direct = balancers.filter(move |balancer| is_open && balancer.ip_mode.as_deref() != Some("Proxy"));
    spec.external_ips.iter().flatten().chain(direct.flat_map(|balancer| &balancer.ip))
}

/// The ready endpoints of a port for a virtual address. If there are none, those that serve while they terminate.
fn endpoints(slices: &[&EndpointSlice], port_name: &str, address: IpAddr, only_on: Option<&str>) -> Vec<SocketAddr> {
    let (mut ready, mut terminating) = (Vec::new(), Vec::new());
    for slice in slices {
        let port = slice.ports.iter().flatten().find(|port| port.name.as_deref().unwrap_or_default() == port_name);
        let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else { continue };
        for endpoint in slice.endpoints.iter().filter(|it| only_on.is_none() || it.node_name.as_deref() == only_on) {
            let host = endpoint.addresses.first().and_then(|host| host.parse::<IpAddr>().ok());
            let target =
                host.filter(|host| host.is_ipv4() == address.is_ipv4()).map(|host| SocketAddr::new(host, port));
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if conditions.ready != Some(false) {
                ready.extend(target);
            } else if conditions.serving != Some(false) && conditions.terminating == Some(true) {
                terminating.extend(target);
            }
        }
    }
    if ready.is_empty() { terminating } else { ready }
}

fn affinity_seconds(spec: &ServiceSpec) -> Option<u32> {
    let timeout = || spec.session_affinity_config.as_ref()?.client_ip.as_ref()?.timeout_seconds?.try_into().ok();
    (spec.session_affinity.as_deref() == Some("ClientIP")).then(|| timeout().unwrap_or(AFFINITY_SECONDS))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The table on node a, for the Service `web` with these fields and endpoints.
    fn table(mut service: Value, endpoints: &Value) -> Vec<String> {
        service["metadata"] = json!({"namespace": "shop", "name": "web"});
        service["spec"]["ports"] = json!([{"name": "http", "port": 80}, {"name": "x", "port": 9, "protocol": "SCTP"}]);
        let slices =
            [("shop", endpoints), ("other", &json!([{"addresses": ["10.244.9.9"]}]))].map(|(namespace, endpoints)| {
                let metadata = json!({"namespace": namespace, "labels": {SERVICE_NAME_LABEL: "web"}});
                let ports = json!([{"name": "x", "port": 1}, {"name": "http", "port": 8080}]);
                let slice =
                    json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
                Arc::new(serde_json::from_value(slice).unwrap())
            });
        let entries = entries(&[Arc::new(serde_json::from_value(service).unwrap())], &slices, "a");
        let ports = entries.iter().flat_map(|(address, ports)| ports.iter().map(move |port| (address, port)));
        ports
            .map(|(address, it)| format!("{address} {} {:?} {:?}", it.port, it.endpoints, it.affinity_seconds))
            .collect()
    }

    #[test]
    fn terminating_endpoints_serve_only_if_none_is_ready() {
        let service = json!({"spec": {"clusterIPs": ["10.96.0.5", "fd96::5"]}});
        let mut endpoints = json!([
            {"addresses": ["10.244.1.1"]},
            {"addresses": ["10.244.1.2"], "conditions": {"ready": false, "serving": false}},
            {"addresses": ["10.244.1.3"], "conditions": {"ready": false, "serving": true, "terminating": true}},
        ]);
        assert_eq!(table(service.clone(), &endpoints), ["10.96.0.5 80 {10.244.1.1:8080} None", "fd96::5 80 {} None"]);
        endpoints[0] = endpoints[1].clone();
        assert_eq!(table(service, &endpoints)[0], "10.96.0.5 80 {10.244.1.3:8080} None");
        assert!(table(json!({"spec": {"clusterIPs": ["None"]}}), &endpoints).is_empty());
    }

    #[test]
    fn only_the_cluster_ip_follows_the_internal_traffic_policy() {
        let spec =
            json!({"clusterIPs": ["10.96.0.5"], "internalTrafficPolicy": "Local", "sessionAffinity": "ClientIP"});
        let balancers = json!([{"ip": "192.0.2.1"}, {"ip": "192.0.2.2", "ipMode": "Proxy"}]);
        let service = json!({"spec": spec, "status": {"loadBalancer": {"ingress": balancers}}});
        let endpoints =
            json!([{"addresses": ["10.244.1.1"], "nodeName": "a"}, {"addresses": ["10.244.2.1"], "nodeName": "b"}]);
        let expected = [
            "10.96.0.5 80 {10.244.1.1:8080} Some(10800)",
            "192.0.2.1 80 {10.244.1.1:8080, 10.244.2.1:8080} Some(10800)",
        ];
        assert_eq!(table(service, &endpoints), expected);
    }
}
