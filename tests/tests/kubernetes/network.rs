//! The paths between a job and the rest of the cluster through migrations, and NetworkPolicies.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};

use tests::kubernetes::Cluster;
use tests::python::{self, Python};
use tests::wait::{eventually, wait_until};

use crate::migration::{await_migrations, migrate};

const FLOWS: &str = include_str!("../../programs/flows.py");
/// Looks the API server up in the cluster's DNS, and connects to it.
const REACH_API_SERVER: &str = r"
query = b'\0\1\1\0\0\1\0\0\0\0\0\0\x0akubernetes\7default\3svc\7cluster\5local\0\0\1\0\1'
with connect(UDP, '10.96.0.10', 53) as dns: address = socket.inet_ntoa(dns.send(query) and dns.recv(512)[-4:])
connect(TCP, address, 443).getpeername()";

fn pod_address(cluster: &Cluster, pod: &str) -> IpAddr {
    cluster.wait_until_ready(&format!("pod/{pod}"));
    cluster.get(&["pod", pod])["status"]["podIP"].as_str().unwrap().parse().unwrap()
}

fn cluster_ip(cluster: &Cluster, service: &str) -> IpAddr {
    cluster.get(&["service", service])["spec"]["clusterIP"].as_str().unwrap().parse().unwrap()
}

/// Drives the Python at an address from a host.
fn drive(cluster: &Cluster, host: &str, address: IpAddr) -> Python {
    let control =
        eventually(|| cluster.connect(host, (address, python::PORT).into()).map_err(|it| format!("{address}: {it}")));
    let mut python = Python::over(host, control);
    python.run(FLOWS);
    python
}

/// Starts an ordinary pod on a node, and Python in its network namespace.
fn ordinary_pod(cluster: &Cluster, node: &str) -> (Python, IpAddr) {
    let command = format!("sleep 77777 {}", cluster.namespace().trim_start_matches(|it: char| !it.is_ascii_digit()));
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: peer-{node}, labels: {{peer: {node}}}}}, spec: {{nodeName: {node},
          terminationGracePeriodSeconds: 0, containers: [{{name: c, image: 'localhost/busybox:1', command: [sh, -c, exec {command}]}}]}}}}"
    ));
    let address = pod_address(cluster, &format!("peer-{node}"));
    cluster.sh(
        node,
        &format!("nsenter -n -t $(pgrep -xf '{command}') setsid -f python3 /run/kube/evaluate.py >/dev/null 2>&1"),
    );
    (drive(cluster, node, address), address)
}

fn all_paths_survive_migrations(settings: &[(&str, &str)]) {
    let cluster = Cluster::with_chart(settings);
    std::fs::write(cluster.directory().join("evaluate.py"), python::SOURCE).unwrap();
    let mut pods = ["a", "b"].map(|node| ordinary_pod(&cluster, node));
    // This host has no route to the jobs.
    cluster.sh("client", "ip route flush 10.77.0.0/16; setsid -f python3 /run/kube/evaluate.py >/dev/null 2>&1");
    let _outside = drive(&cluster, "client", [10, 99, 0, 101].into());
    cluster.sh("a", "migd run -d -w / --name paths --tcp user -- python3 -c \"$(cat /run/kube/evaluate.py)\"");
    let listing = cluster.sh("a", "migd ps | grep -w paths");
    let address: IpAddr = listing.split_whitespace().find_map(|word| word.parse().ok()).unwrap();
    let mut job = drive(&cluster, "a", address);
    let ports = "ports: [{name: tcp, port: 7000}, {name: udp, port: 7000, protocol: UDP}]";
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: peer}}, spec: {{selector: {{peer: b}}, {ports}}}}}\n---
         {{apiVersion: v1, kind: Service, metadata: {{name: job}}, spec: {{type: NodePort, {ports}}}}}\n---
         {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: job, labels: {{kubernetes.io/service-name: job}}}},
          addressType: IPv4, {ports}, endpoints: [{{addresses: [{address}], nodeName: a}}]}}"
    ));
    let [peer_service, job_service] = ["peer", "job"].map(|service| cluster_ip(&cluster, service));
    let node_port =
        u16::try_from(cluster.get(&["service/job"])["spec"]["ports"][0]["nodePort"].as_u64().unwrap()).unwrap();

    let from_job = format!("['{}', '{}', '{peer_service}', '{job_service}', '10.99.0.101']", pods[0].1, pods[1].1);
    let from_pods = format!("['{address}', '{job_service}']");
    let from_nodes =
        ["a", "b"].into_iter().flat_map(|node| [address, job_service].map(|to| (node, SocketAddr::new(to, 7000))));
    let from_hosts =
        Vec::from_iter(from_nodes.chain([1, 2].map(|node| ("client", ([10, 99, 0, node], node_port).into()))));
    let mut clients = vec![(&mut job, &from_job)];
    clients.extend(pods.iter_mut().map(|(pod, _)| (pod, &from_pods)));
    for (client, servers) in &mut clients {
        let attempts = format!("held = []\n{{attempt(TCP, host, 7000, 1) for host in {servers}}}");
        wait_until(&format!("{servers} respond"), || client.run(&attempts) == "{'works'}");
    }

    let mut held = Vec::new();
    for migration in ["", "b", "a --tcp kernel", "b", "a --tcp user"] {
        if !migration.is_empty() {
            cluster.sh("a", &format!("migd move paths {migration}"));
        }
        for (client, servers) in &mut clients {
            client
                .run(&format!("held += [connect(kind, host, 7000, 10) for host in {servers} for kind in (TCP, UDP)]"));
            client.run("for flow in held: exchange(flow)");
        }
        held.extend(from_hosts.iter().map(|(host, server)| (host, server, cluster.connect(host, *server).unwrap())));
        for (host, server, stream) in &mut held {
            let echoed = stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0]));
            echoed.unwrap_or_else(|error| panic!("{host} to {server} after `{migration}`: {error}"));
        }
        assert_eq!(clients[0].0.run(REACH_API_SERVER), "('10.96.0.1', 443)");
    }
    let peers = |python: &mut Python| python.run("os.popen('ss -Htn sport = 7000').read()");
    let seen_by_job = cluster.sh("a", "migd inspect --sockets paths");
    for (pod, own) in &mut pods {
        assert!(
            peers(pod).contains(&format!("{address}:")) && seen_by_job.contains(&format!("{own}:")),
            "{seen_by_job}"
        );
    }
    cluster.sh("a", "migd rm -f paths");
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn paths_survive_with_iptables_and_a_routed_pod_network() {
    all_paths_survive_migrations(&[("PROXY_MODE", "iptables"), ("POD_NETWORK", "routed")]);
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn paths_survive_with_iptables_and_vxlan() {
    all_paths_survive_migrations(&[("PROXY_MODE", "iptables"), ("POD_NETWORK", "vxlan"), ("CNI", "bridge")]);
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn paths_survive_with_nftables_and_a_routed_pod_network() {
    all_paths_survive_migrations(&[("PROXY_MODE", "nftables"), ("POD_NETWORK", "routed"), ("CNI", "bridge")]);
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn paths_survive_with_nftables_and_vxlan() {
    all_paths_survive_migrations(&[("PROXY_MODE", "nftables"), ("POD_NETWORK", "vxlan")]);
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn network_policies_apply_from_the_start_and_follow_migrations_and_changes() {
    let cluster = Cluster::with_chart(&[]);
    std::fs::write(cluster.directory().join("evaluate.py"), python::SOURCE).unwrap();
    let [(mut friend, friend_address), (mut stranger, stranger_address)] =
        ["a", "b"].map(|node| ordinary_pod(&cluster, node));
    cluster.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: friend}, spec: {selector: {peer: a}, ports: [{port: 80, targetPort: 7000}]}}\n---
         {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: guarded}, spec: {podSelector: {matchLabels: {app: guarded}},
          ingress: [{from: [{podSelector: {matchLabels: {peer: a}}}], ports: [{port: echo}]}],
          egress: [{to: [{podSelector: {matchLabels: {peer: a}}}], ports: [{port: 7000}]}]}}",
    );
    // The container's first act is to try a forbidden connection.
    let reach = |host: IpAddr, port| format!("echo reached | timeout 2 nc {host} {port} || true");
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: guarded, labels: {{app: guarded}}}}, spec: {{runtimeClassName: migd, nodeName: a,
          automountServiceAccountToken: false, terminationGracePeriodSeconds: 0, containers: [{{name: c, image: 'localhost/busybox:1', ports: [{{name: echo, containerPort: 7000}}],
          command: [sh, -c, '{}; exec nc -ll -p 7000 -e cat'], readinessProbe: {{tcpSocket: {{port: echo}}, periodSeconds: 1}}}}]}}}}",
        reach(stranger_address, 7000)
    ));
    let (address, service) = (pod_address(&cluster, "guarded"), cluster_ip(&cluster, "friend"));
    assert!(!cluster.kubectl(&["logs", "guarded"]).contains("reached"));
    let job = format!("pod-{}", cluster.get(&["pod/guarded"])["metadata"]["uid"].as_str().unwrap());
    let attempt = format!("attempt(TCP, '{address}', 7000, 1)");
    let reaches =
        |host, port| cluster.kubectl(&["exec", "guarded", "--", "sh", "-c", &reach(host, port)]).contains("reached");
    for is_migrated in [false, true] {
        if is_migrated {
            migrate(&cluster, "guarded", "podName: guarded, targetNode: b");
            await_migrations(&cluster, "Succeeded");
        }
        assert_eq!([friend.run(&attempt), stranger.run(&attempt)], ["works", "TimeoutError"]);
        assert!(reaches(service, 80) && reaches(friend_address, 7000) && !reaches(stranger_address, 7000));
    }

    cluster.kubectl(&["label", "--overwrite", "pod/peer-b", "peer=a"]);
    wait_until("the new peer is admitted", || stranger.run(&attempt) == "works");
    assert!(reaches(stranger_address, 7000));
    cluster.kubectl(&["label", "--overwrite", "pod/peer-a", "peer=former"]);
    wait_until("the former peer is dropped", || friend.run(&attempt) == "TimeoutError");
    cluster.kubectl(&["delete", "networkpolicy/guarded"]);
    wait_until("the pod is open", || friend.run(&attempt) == "works");
    assert!(!cluster.sh("a", &format!("migd inspect --json {job}")).contains("network_policy"));
}
