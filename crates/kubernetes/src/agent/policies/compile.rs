//! Compiles the NetworkPolicies that select a pod into addresses and port numbers.
//!
//! Whatever can't be interpreted allows nothing. The result doesn't depend on the order of the objects.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use api::{PolicyRule, PortRange, Transport};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, Namespace, Pod, PodSpec, PodStatus};
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};

use crate::mirror::transport;

/// The objects on which policies depend.
#[derive(Debug)]
pub struct Cluster {
    pub policies: Vec<Arc<NetworkPolicy>>,
    pub namespaces: Vec<Arc<Namespace>>,
    pub pods: Vec<Arc<Pod>>,
}

impl Cluster {
    /// The union of the policies that select a pod.
    pub fn policy_of(&self, pod: &Pod) -> api::NetworkPolicy {
        let mut policies =
            Vec::from_iter(self.policies.iter().filter(|it| it.metadata.namespace == pod.metadata.namespace));
        policies.sort_by_key(|policy| &policy.metadata.name);
        let mut union = api::NetworkPolicy::default();
        for spec in policies.into_iter().flat_map(|policy| &policy.spec) {
            let selector = Selector::try_from(spec.pod_selector.clone().unwrap_or_default());
            if selector.as_ref().is_ok_and(|selector| !selector.matches(pod.labels())) {
                continue;
            }
            let (restricts_ingress, restricts_egress) = directions(spec);
            if restricts_ingress {
                let rules = spec.ingress.iter().flatten().filter(|_| selector.is_ok());
                let rules =
                    rules.flat_map(|rule| self.ingress(pod, list(rule.from.as_ref()), list(rule.ports.as_ref())));
                union.ingress.get_or_insert_default().extend(rules);
            }
            if restricts_egress {
                let rules = spec.egress.iter().flatten().filter(|_| selector.is_ok());
                let rules = rules.flat_map(|rule| self.egress(pod, list(rule.to.as_ref()), list(rule.ports.as_ref())));
                union.egress.get_or_insert_default().extend(rules);
            }
        }
        union
    }

    /// A named port is one of the pod's own.
    fn ingress(&self, pod: &Pod, peers: &[NetworkPolicyPeer], ports: &[NetworkPolicyPort]) -> Vec<PolicyRule> {
        let named = named_ports(ports, pod).into_iter().map(single);
        let ranges = (!ports.is_empty()).then(|| ports.iter().filter_map(numbered).chain(named).collect());
        with_ports(self.peers(pod, peers), ranges)
    }

    /// A named port is one of each destination's.
    fn egress(&self, pod: &Pod, peers: &[NetworkPolicyPeer], ports: &[NetworkPolicyPort]) -> Vec<PolicyRule> {
        let peers = api::NetworkPolicy::new(None, Some(self.peers(pod, peers)));
        let mut hosts_by_port = BTreeMap::<_, Vec<IpNet>>::new();
        for destination in &self.pods {
            for port in named_ports(ports, destination) {
                let hosts = addresses(destination).filter(|host| peers.allows_to(*host, None));
                hosts.for_each(|host| hosts_by_port.entry(port).or_default().push(host.into()));
            }
        }
        let ranges = (!ports.is_empty()).then(|| ports.iter().filter_map(numbered).collect());
        let named = hosts_by_port
            .iter()
            .map(|(port, hosts)| PolicyRule::new(IpNet::aggregate(hosts), Some(vec![single(*port)])));
        with_ports(peers.egress.unwrap_or_default(), ranges).into_iter().chain(named).collect()
    }

    /// Rules for all ports of these peers of a pod.
    fn peers(&self, pod: &Pod, peers: &[NetworkPolicyPeer]) -> Vec<PolicyRule> {
        if peers.is_empty() {
            return vec![PolicyRule::new(vec![IpNet::V4(<_>::default()), IpNet::V6(<_>::default())], None)];
        }
        let rule = |peer: &NetworkPolicyPeer| match &peer.ip_block {
            Some(block) => of_block(block),
            None => self.of_pods(pod, peer),
        };
        peers.iter().filter_map(rule).filter(|rule| !rule.networks.is_empty()).collect()
    }

    fn of_pods(&self, pod: &Pod, peer: &NetworkPolicyPeer) -> Option<PolicyRule> {
        let parse = |selector: &LabelSelector| Selector::try_from(selector.clone()).ok();
        let (namespaces, pods): (Vec<_>, _) = match (&peer.namespace_selector, &peer.pod_selector) {
            (None, pods) => (vec![&pod.metadata.namespace], parse(pods.as_ref()?)?),
            (Some(namespaces), pods) => {
                let selector = parse(namespaces)?;
                let selected = self.namespaces.iter().filter(|namespace| selector.matches(namespace.labels()));
                (
                    selected.map(|it| &it.metadata.name).collect(),
                    pods.as_ref().map_or(Some(Selector::default()), parse)?,
                )
            }
        };
        let selected =
            self.pods.iter().filter(|it| pods.matches(it.labels()) && namespaces.contains(&&it.metadata.namespace));
        Some(PolicyRule::new(
            IpNet::aggregate(&selected.flat_map(|pod| addresses(pod)).map(IpNet::from).collect()),
            None,
        ))
    }
}

/// Removes most of a pod's specification and status, but nothing that a policy depends on or that says where it runs.
pub fn trim(pod: &mut Pod) {
    let only_ports = |containers: Vec<Container>| {
        Vec::from_iter(containers.into_iter().map(|it| Container { ports: it.ports, ..Container::default() }))
    };
    pod.spec = pod.spec.take().map(|spec| PodSpec {
        node_name: spec.node_name,
        runtime_class_name: spec.runtime_class_name,
        host_network: spec.host_network,
        containers: only_ports(spec.containers),
        init_containers: spec.init_containers.map(only_ports),
        ..PodSpec::default()
    });
    pod.status = pod.status.take().map(|it| PodStatus {
        phase: it.phase,
        pod_ips: it.pod_ips,
        host_ip: it.host_ip,
        ..PodStatus::default()
    });
}

/// Whether a pod will never run again. Another may have its address by now.
pub fn has_ended(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
}

/// Whether a policy restricts ingress, and whether it restricts egress.
fn directions(spec: &NetworkPolicySpec) -> (bool, bool) {
    match list(spec.policy_types.as_ref()) {
        [] => (true, !list(spec.egress.as_ref()).is_empty()),
        types => (types.iter().any(|it| it == "Ingress"), types.iter().any(|it| it == "Egress")),
    }
}

/// The addresses that only this pod has.
fn addresses(pod: &Pod) -> impl Iterator<Item = IpAddr> {
    let has_own = !has_ended(pod) && pod.spec.as_ref().is_none_or(|spec| spec.host_network != Some(true));
    let listed = pod.status.iter().filter(move |_| has_own).flat_map(|status| &status.pod_ips).flatten();
    listed.filter_map(|address| address.ip.parse().ok())
}

fn of_block(block: &IPBlock) -> Option<PolicyRule> {
    let mut rule = PolicyRule::new(vec![block.cidr.parse().ok()?], None);
    rule.except = block.except.iter().flatten().map(|network| network.parse().ok()).collect::<Option<_>>()?;
    Some(rule)
}

fn with_ports(mut rules: Vec<PolicyRule>, ports: Option<Vec<PortRange>>) -> Vec<PolicyRule> {
    rules.retain(|_| ports.as_ref().is_none_or(|ports| !ports.is_empty()));
    rules.iter_mut().for_each(|rule| rule.ports.clone_from(&ports));
    rules
}

fn numbered(port: &NetworkPolicyPort) -> Option<PortRange> {
    let range = match port.port {
        None => 0..=u16::MAX,
        Some(IntOrString::Int(first)) => first.try_into().ok()?..=port.end_port.unwrap_or(first).try_into().ok()?,
        Some(IntOrString::String(_)) => return None,
    };
    Some((transport(port.protocol.as_deref())?, range))
}

/// The ports of a pod that `ports` name.
fn named_ports(ports: &[NetworkPolicyPort], pod: &Pod) -> Vec<(Transport, u16)> {
    let resolve = |port: &NetworkPolicyPort| {
        let (Some(IntOrString::String(name)), Some(spec)) = (&port.port, &pod.spec) else { return None };
        let wanted = transport(port.protocol.as_deref())?;
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut declared = containers.flat_map(|container| &container.ports).flatten();
        let found =
            declared.find(|it| it.name.as_ref() == Some(name) && transport(it.protocol.as_deref()) == Some(wanted))?;
        Some((wanted, found.container_port.try_into().ok()?))
    };
    ports.iter().filter_map(resolve).collect()
}

fn single((transport, port): (Transport, u16)) -> PortRange {
    (transport, port..=port)
}

/// In a policy, a missing list means the same as an empty one.
fn list<T>(items: Option<&Vec<T>>) -> &[T] {
    items.map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The namespace, the label `app`, the address and the port `http` of each pod. The first one is examined.
    const PODS: [(&str, &str, &str, u16); 6] = [
        ("shop", "web", "10.77.0.1", 8080),
        ("shop", "db", "10.244.0.2", 8082),
        ("ops", "db", "10.244.0.3", 8083),
        ("ops", "probe", "10.244.0.4", 8084),
        ("shop", "ended", "10.244.0.5", 8085),
        ("shop", "on-host", "10.244.0.6", 8086),
    ];

    fn compile(policies: &[(&str, Value)]) -> api::NetworkPolicy {
        fn parse<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
            Arc::new(serde_json::from_value(value).unwrap())
        }
        let pods = PODS.map(|(namespace, app, address, port)| {
            let containers = json!([{"name": "c", "ports": [{"name": "http", "containerPort": port}]}]);
            let mut pod = parse(json!({
                "metadata": {"namespace": namespace, "labels": {"app": app}},
                "spec": {"hostNetwork": app == "on-host", "containers": containers},
                "status": {"phase": if app == "ended" { "Succeeded" } else { "Running" }, "podIPs": [{"ip": address}]},
            }));
            trim(Arc::make_mut(&mut pod));
            pod
        });
        let namespaces =
            ["shop", "ops"].map(|name| parse(json!({"metadata": {"name": name, "labels": {"team": name}}})));
        let policies =
            policies.iter().map(|(namespace, spec)| parse(json!({"metadata": {"namespace": namespace}, "spec": spec})));
        Cluster { policies: policies.collect(), namespaces: namespaces.into(), pods: pods.to_vec() }.policy_of(&pods[0])
    }

    /// The last byte of each pod's address that passes the test.
    fn passing(test: impl Fn(IpAddr) -> bool) -> Vec<u8> {
        (1..).zip(PODS).filter(|(_, pod)| test(pod.2.parse().unwrap())).map(|(number, _)| number).collect()
    }

    #[test]
    fn a_policy_restricts_its_own_pods_in_its_own_directions() {
        for (namespace, spec, expected) in [
            ("ops", json!({}), (false, false)),
            ("shop", json!({"podSelector": {"matchLabels": {"app": "db"}}}), (false, false)),
            ("shop", json!({"egress": []}), (true, false)),
            ("shop", json!({"egress": [{"ports": [{"port": 1}]}]}), (true, true)),
            ("shop", json!({"policyTypes": ["Egress"]}), (false, true)),
            ("shop", json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{}]}), (false, true)),
        ] {
            let (policy, host) = (compile(&[(namespace, spec.clone())]), [192, 0, 2, 1].into());
            assert_eq!((!policy.allows_from(host, None), !policy.allows_to(host, None)), expected, "{spec}");
        }
    }

    #[test]
    fn peers_are_selected_by_pod_namespace_and_address() {
        let (db, ops) = (json!({"matchLabels": {"app": "db"}}), json!({"matchLabels": {"team": "ops"}}));
        let not_db = json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["db"]}]});
        for (peers, expected) in [
            (json!([]), &[1, 2, 3, 4, 5, 6][..]),
            (json!([{"podSelector": {}}]), &[1, 2]),
            (json!([{"podSelector": db}]), &[2]),
            (json!([{"podSelector": {"matchLabels": {"app": "none"}}}]), &[]),
            (json!([{"namespaceSelector": ops, "podSelector": db}]), &[3]),
            (json!([{"namespaceSelector": ops}, {"podSelector": db}]), &[2, 3, 4]),
            (json!([{"namespaceSelector": {}, "podSelector": not_db}]), &[1, 4]),
            (json!([{"ipBlock": {"cidr": "10.244.0.0/16", "except": ["10.244.0.4/31"]}}]), &[2, 3, 6]),
            (json!([{"ipBlock": {"cidr": "10.244.0.0/16", "except": ["invalid"]}}]), &[]),
        ] {
            // The empty policy adds nothing to the union.
            let policy = compile(&[
                ("shop", json!({"ingress": [{"from": peers}], "egress": [{"to": peers}]})),
                ("shop", json!({})),
            ]);
            assert_eq!(passing(|host| policy.allows_from(host, None)), expected, "{peers}");
            assert_eq!(passing(|host| policy.allows_to(host, None)), expected, "{peers}");
        }
    }

    #[test]
    fn a_named_port_is_that_of_the_destination() {
        let ports = json!([{"port": "http"}, {"port": 100, "endPort": 110}, {"port": "http", "protocol": "UDP"}]);
        let to_db = json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "db"}}}]);
        let egress = json!([{"to": to_db, "ports": ports}, {"ports": [{"protocol": "SCTP"}]}]);
        let policy = compile(&[(
            "shop",
            json!({"ingress": [{"ports": ports}, {"ports": [{"protocol": "UDP"}]}], "egress": egress}),
        )]);
        let allows_from = |transport, port| policy.allows_from([192, 0, 2, 1].into(), Some((transport, port)));
        assert_eq!([8080, 8082, 110, 111].map(|port| allows_from(Transport::Tcp, port)), [true, false, true, false]);
        assert!(allows_from(Transport::Udp, 53));
        let reached = |transport, port| passing(|host| policy.allows_to(host, Some((transport, port))));
        assert_eq!([8082, 8083, 8084, 100].map(|port| reached(Transport::Tcp, port)), [&[2][..], &[3], &[], &[2, 3]]);
        assert!(reached(Transport::Udp, 8082).is_empty());
    }
}
