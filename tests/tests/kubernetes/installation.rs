//! The chart and the agent: installing, upgrading and uninstalling, and nodes that come and go.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::Value;
use tests::fixture::{REDIS_PORT, text};
use tests::kubernetes::Cluster;
use tests::{Load, load};

use crate::migration::{REDIS, await_migrations, settled_pods, workload};

const CONTAINERD_FILE: &str = "/etc/containerd/config.toml";
const DAEMON_PID: &str = "pgrep -f '^/var/lib/migd-kubernetes/bin/migd daemon'";
pub const UNINSTALL: [&str; 5] = ["helm", "uninstall", "migd", "--namespace=migd-system", "--wait"];

fn redis_pod(name: &str, node: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{runtimeClassName: migd, nodeName: {node},
          containers: [{{name: redis, image: 'localhost/redis:1', readinessProbe: {{tcpSocket: {{port: 6379}}, periodSeconds: 2}}}}]}}}}"
    )
}

/// Starts a redis pod on a node, and a client whose connection must not break.
fn serve(cluster: &Cluster, name: &str, node: &str) -> Load {
    cluster.apply(&redis_pod(name, node));
    connect(cluster, name)
}

/// As [`serve`]. The API server calls the controller on a failed node until Kubernetes has removed it from the Service.
fn serve_after_node_failure(cluster: &Cluster, name: &str, node: &str) -> Load {
    converge("", || {
        let output = cluster.try_apply(&redis_pod(name, node));
        let error = if output.status.success() { String::new() } else { text(&output.stderr) };
        assert!(error.is_empty() || error.contains("failed calling webhook"), "{error}");
        error
    });
    connect(cluster, name)
}

fn connect(cluster: &Cluster, name: &str) -> Load {
    let pod = format!("pod/{name}");
    cluster.wait_until_ready(&pod);
    let address = cluster.get(&[&pod])["status"]["podIP"].as_str().unwrap().parse().unwrap();
    let server = SocketAddr::new(address, REDIS_PORT);
    let load = Load::start(|| cluster.network("client"), 1, move |seed, shared| load::redis(server, seed, shared));
    load.must_progress();
    load
}

/// The nodes that respond to a node's daemon, those that don't, and those that hold the store.
pub fn membership(cluster: &Cluster, node: &str) -> [String; 3] {
    let list = cluster.try_script(&["on", node, "migd", "nodes", "--json"]).stdout;
    let list: Value = serde_json::from_slice(&list).unwrap_or_default();
    let nodes = list.as_array().cloned().unwrap_or_default();
    [("alive", true), ("alive", false), ("directory", true)].map(|(field, value)| {
        let names = nodes.iter().filter(|node| node[field] == value).filter_map(|node| node["name"].as_str());
        names.collect::<BTreeSet<_>>().into_iter().collect()
    })
}

/// Waits for a state that takes several of the agents' rounds.
#[track_caller]
pub fn converge<T: PartialEq<U> + std::fmt::Debug, U: std::fmt::Debug>(expected: U, mut observe: impl FnMut() -> T) {
    let deadline = Instant::now() + Duration::from_secs(300);
    loop {
        let found = observe();
        if found == expected {
            return;
        }
        assert!(Instant::now() < deadline, "{found:?} instead of {expected:?}");
        std::thread::sleep(Duration::from_secs(2));
    }
}

pub fn label(cluster: &Cluster, node: &str) -> Value {
    cluster.get(&["node", node])["metadata"]["labels"]["migd.internal/runtime"].take()
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn upgrading_and_uninstalling_with_systemd() {
    pods_survive_an_upgrade_and_uninstalling_restores_the_nodes("systemd");
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn upgrading_and_uninstalling_without_systemd() {
    pods_survive_an_upgrade_and_uninstalling_restores_the_nodes("none");
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster, and needs the programs and the chart of release 0.5.0"]
fn the_pods_of_the_last_release_survive_its_upgrade_and_drains() {
    let release = std::env::var("MIGD_FIFTH").expect("MIGD_FIFTH names the binary of release 0.5.0");
    let release = release.strip_suffix("/migd").unwrap();
    let cluster = Cluster::without_chart(&[("BINARIES", release)]);
    assert!(cluster.command(&["chart"]).env("CHART", format!("{release}/chart")).status().unwrap().success());
    cluster.script(&["load", "redis"]);
    let spec = "{storageClassName: migd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}";
    cluster.apply(&workload(
        "StatefulSet",
        &format!("volumeClaimTemplates: [{{metadata: {{name: data}}, spec: {spec}}}]"),
        REDIS,
    ));
    let loads = [serve(&cluster, "bare", "a"), connect(&cluster, "app-0")];

    cluster.script(&["update", tests::fixture::binary().parent().unwrap().to_str().unwrap()]);
    cluster.script(&["chart", "--set=migration.tokenGrace=2s"]);
    for node in ["a", "b"] {
        cluster.drain(node);
        await_migrations(&cluster, "Succeeded");
        cluster.kubectl(&["uncordon", node]);
    }
    cluster.kubectl(&["wait", "--for=condition=Succeeded", "podmigrations", "--all"]);
    settled_pods(&cluster, 2, "a");
    for load in loads {
        load.must_progress();
        load.stop().unwrap();
    }
}

fn pods_survive_an_upgrade_and_uninstalling_restores_the_nodes(init: &str) {
    let cluster = Cluster::without_chart(&[("INIT", init)]);
    cluster.script(&["load", "redis"]);
    // Node a keeps version 2 of the format.
    cluster.sh(
        "b",
        &format!("containerd config migrate >/tmp/new; grep -x 'version = 3' /tmp/new; cp /tmp/new {CONTAINERD_FILE}"),
    );
    let on_both = |script: &str| ["a", "b"].map(|node| cluster.sh(node, script));
    let files = || {
        on_both(&format!("cat {CONTAINERD_FILE}; ls -R /etc/containerd /opt/cni/bin; find /etc/systemd -name 'migd*'"))
    };
    let original = files();
    cluster.script(&["chart"]);
    let load = serve(&cluster, "redis", "b");

    let pids = || (on_both("pgrep -x containerd"), on_both(DAEMON_PID));
    let before = pids();
    // A further section makes it another binary.
    cluster.sh("a", "cd /run/kube/bin; objcopy --add-section .upgraded=/etc/hostname migd new; mv new migd");
    cluster.script(&["update"]);
    cluster.script(&["chart", "--set=cpuBaseline=x86-64-v2"]);
    on_both(&format!("objdump -h /proc/$({DAEMON_PID})/exe | grep -F .upgraded"));
    assert_eq!(pids().0, before.0, "containerd was restarted");
    assert!(pids().1.iter().zip(&before.1).all(|(new, old)| new != old));

    let refusal = cluster.try_script(&UNINSTALL);
    let message = text(&refusal.stdout) + &text(&refusal.stderr);
    assert!(!refusal.status.success() && message.contains(&format!("{}/redis", cluster.namespace())), "{message}");
    load.must_progress();
    load.stop().unwrap();
    assert_eq!(cluster.get(&["pod/redis"])["status"]["containerStatuses"][0]["restartCount"], 0);

    cluster.sh("a", "migd volume create kept");
    cluster.kubectl(&["delete", "pod/redis"]);
    cluster.script(&UNINSTALL);
    assert_eq!(files(), original);
    assert_eq!(on_both("pgrep -a -x 'migd|etcd' || ls -d /var/lib/migd*"), ["/var/lib/migd\n"; 2]);
    assert_eq!([label(&cluster, "a"), label(&cluster, "b")], [Value::Null, Value::Null]);

    cluster.script(&["chart"]);
    assert!(cluster.sh("b", "migd volume ls").contains("kept"));
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn a_configuration_with_which_containerd_fails_is_rolled_back() {
    let cluster = Cluster::without_chart(&[]);
    cluster.sh("b", &format!("sed -i '1i grep -q migd {CONTAINERD_FILE} && exit 1' /run/kube/b/services/containerd"));
    let file = || cluster.sh("b", &format!("cat {CONTAINERD_FILE}"));
    let original = file();
    cluster.script(&["chart", "--wait=hookOnly"]);
    let logs = ["logs", "--namespace=migd-system", "--selector=app.kubernetes.io/component=agent", "--tail=-1"];
    converge(true, || text(&cluster.try_kubectl(&logs).stdout).contains("delete that file to retry"));
    assert_eq!(file(), original);
    cluster.sh("b", "ctr version");
    assert_eq!([label(&cluster, "a"), label(&cluster, "b")], ["true", "false"]);
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn nodes_with_the_store_reboot_and_are_replaced() {
    let cluster = Cluster::with_chart(&[("NODES", "3"), ("INIT", "systemd")]);
    cluster.script(&["load", "redis"]);
    converge(["abc", "", "abc"], || membership(&cluster, "c"));

    cluster.script(&["poweroff", "a"]);
    let load = serve_after_node_failure(&cluster, "while-a-is-down", "c");
    cluster.script(&["reboot", "a"]);
    converge(["abc", "", "abc"], || membership(&cluster, "a"));
    serve_after_node_failure(&cluster, "after-the-reboot", "a").stop().unwrap();

    cluster.script(&["poweroff", "b"]);
    cluster.kubectl(&["delete", "node/b"]);
    cluster.script(&["add", "d"]);
    converge(["acd", "", "acd"], || membership(&cluster, "c"));
    converge("true", || label(&cluster, "d"));

    // The machine is reinstalled, and keeps its Node.
    cluster.script(&["poweroff", "a"]);
    std::fs::remove_dir_all(cluster.directory().join("a/var/lib/migd")).unwrap();
    cluster.script(&["reboot", "a"]);
    converge(["acd", "", "acd"], || membership(&cluster, "a"));
    load.must_progress();
    load.stop().unwrap();
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn the_only_node_with_the_store_is_deleted_and_returns() {
    let cluster = Cluster::with_chart(&[]);
    cluster.script(&["load", "redis"]);
    let [_, _, founder] = membership(&cluster, "a");
    let other = if founder == "a" { "b" } else { "a" };
    let load = serve(&cluster, "before", other);
    let controllers = cluster.pods_of("controller");
    let node = |replica: usize| &controllers[replica]["spec"]["nodeName"];
    assert_ne!(node(0), node(1), "the controller's replicas share a node");

    cluster.script(&["poweroff", &founder]);
    cluster.kubectl(&["delete", "node", &founder]);
    converge([other, "", other], || membership(&cluster, other));
    serve_after_node_failure(&cluster, "after", other).stop().unwrap();

    cluster.script(&["reboot", &founder]);
    converge(["ab", "", other], || membership(&cluster, other));
    cluster.sh(&founder, "test -e /var/lib/migd.former-*/cluster.json");
    load.must_progress();
    load.stop().unwrap();
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn the_store_stays_on_the_chosen_nodes() {
    let cluster = Cluster::without_chart(&[("NODES", "3")]);
    cluster.kubectl(&["label", "node/c", "stable="]);
    cluster.script(&["chart", "--set=store.nodeLabel=stable"]);
    assert_eq!(membership(&cluster, "a"), ["abc", "", "c"]);
    for node in ["a", "b"] {
        cluster.sh(node, "! ls /var/lib/migd-kubernetes/bin/etcd && ! ls /var/lib/migd/store-backup.json");
    }
}
