//! The kubelet weighs, limits and measures a pod as under runc. `tests/kubernetes/on-vms` covers cgroup v2.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tests::fixture::text;
use tests::kubernetes::Cluster;

use crate::installation::converge;
use crate::migration::{
    await_migrations, bare_pod, cluster, delete_without_remains, drain, idle, inside, items, kubectl, migrate,
    settled_pods, workload,
};

/// It holds 40 MB of its own, and 20 in a memory emptyDir.
const HOG: &str = "terminationGracePeriodSeconds: 1, volumes: [{name: v, emptyDir: {medium: Memory}}],
    containers: [{name: main, image: 'localhost/busybox:1', resources: {requests: {cpu: 250m}},
        volumeMounts: [{name: v, mountPath: /v}],
        command: [sh, -c, 'head -c 20000000 /dev/urandom >/v/f; dd if=/dev/urandom bs=40M | sleep 9999']}]";

/// The figures of the one pod whose name has this prefix.
fn figures(cluster: &Cluster, prefix: &str) -> Option<Value> {
    let pod =
        items(cluster, "pods").into_iter().find(|it| it["metadata"]["name"].as_str().unwrap().starts_with(prefix))?;
    let (name, node) = (pod["metadata"]["name"].as_str()?, pod["spec"]["nodeName"].as_str()?);
    let read = |path| kubectl(cluster, &format!("get --raw /api/v1/nodes/{node}/proxy/{path}"));
    let summary: Value = serde_json::from_str(&read("stats/summary")).unwrap();
    let own = summary["pods"].as_array()?.iter().find(|it| it["podRef"]["uid"] == pod["metadata"]["uid"])?;
    let metrics = read("metrics/cadvisor");
    let lines =
        metrics.lines().filter(|it| it.contains(&format!(r#"pod="{name}""#)) && it.contains(r#"container="main""#));
    let shares = lines.clone().find(|line| line.starts_with("container_spec_cpu_shares"))?.rsplit(' ').next();
    let series =
        lines.filter_map(|line| line.split('{').next()).filter(|it| !it.contains("_fs_") && !it.contains("blkio"));
    Some(json!({
        "has its memory": (60_000_000..80_000_000).contains(&own["memory"]["workingSetBytes"].as_u64()?),
        "shares": shares,
        "series": BTreeSet::from_iter(series),
    }))
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn the_kubelets_figures_follow_a_pod() {
    let cluster = cluster();
    cluster.apply(&format!("{{apiVersion: v1, kind: Pod, metadata: {{name: runc}}, spec: {{{HOG}}}}}"));
    let spec = format!("runtimeClassName: migd, {HOG}");
    cluster.apply(&workload("Deployment", "replicas: 1", &spec));
    let named = bare_pod(&spec).replace(": app", ": named");
    assert!(text(&cluster.try_apply(&named).stderr).contains("pod totals omit it"));
    converge(true, || figures(&cluster, "runc").is_some_and(|it| it["has its memory"] == true));
    let expected = figures(&cluster, "runc");
    kubectl(&cluster, "delete pod/runc");
    ["app", "named"].into_iter().for_each(|pod| converge(expected.clone(), || figures(&cluster, pod)));
    for (from, to) in [("a", "b"), ("b", "a")] {
        drain(&cluster, from, to);
        converge(expected.clone(), || figures(&cluster, "app"));
        let twin = "cd /sys/fs/cgroup/cpu/kubepods/burstable/migd_twin_*; cat cpu.shares; wc -l <$(echo k8s_main_named_*)/tasks";
        assert_eq!(cluster.sh(to, twin), "256\n3\n");
    }
    delete_without_remains(&cluster, "deployments,pods");
    converge(["", ""], || ["a", "b"].map(|node| cluster.sh(node, "find /sys/fs/cgroup -name 'migd_*' || true")));
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_pod_that_exceeds_its_ephemeral_storage_is_evicted() {
    let cluster = cluster();
    let main = idle("resources: {limits: {ephemeral-storage: 20Mi}}, volumeMounts: [{name: v, mountPath: /v}]");
    let pod = bare_pod(&format!("{main}, volumes: [{{name: v, emptyDir: {{sizeLimit: 5Mi}}}}]"));
    let cases = [("modest", "/f", 18), ("layer", "/f", 22), ("volume", "/v/f", 6)];
    cases.iter().for_each(|(name, ..)| cluster.apply(&pod.replace("name: app", &format!("name: {name}"))));
    kubectl(&cluster, "wait --timeout=3m --for=condition=Ready pods --all");
    drain(&cluster, "a", "b");
    for (name, file, size) in cases {
        inside(&cluster, name, &format!("fallocate -l {size}M {file}"));
    }
    let status = |name| {
        let fields = "{.status.phase}/{.status.reason}/{.status.containerStatuses[0].state.terminated.exitCode}";
        kubectl(&cluster, &format!("get pod/{name} -o jsonpath={fields}"))
    };
    converge(["Running//", "Failed/Evicted/137", "Failed/Evicted/137"], || cases.map(|(name, ..)| status(name)));
    assert!(kubectl(&cluster, "get events").contains("EmptyDir volume v exceeds"));
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn links_in_the_pause_container_do_not_lead_to_the_nodes_files() {
    let cluster = cluster();
    cluster.sh("a", "mkdir -p /srv/private");
    cluster.apply(&bare_pod(&format!("shareProcessNamespace: true, {}", idle(""))));
    cluster.wait_until_ready("pod/app");
    inside(&cluster, "app", "cd /proc/1/root/pod; mv messages old; ln -s /srv/private messages");
    cluster.try_kubectl(&["exec", "app", "--", "killall", "sleep"]);
    converge(true, || kubectl(&cluster, "get pod/app -o jsonpath={.status.containerStatuses}").contains("StartError"));
    assert_eq!(cluster.sh("a", "ls /srv/private"), "");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_pod_that_keeps_its_name_waits_for_a_node_with_room() {
    let cluster = cluster();
    cluster.script(&["chart", "--set=migration.tokenGrace=3s"]);
    let memory = kubectl(&cluster, "get node/b -o jsonpath={.status.allocatable.memory}");
    let share = memory.trim_end_matches("Ki").parse::<u64>().unwrap() * 2 / 5;
    let spec = idle(&format!("resources: {{requests: {{memory: {share}Ki}}}}"));
    cluster.apply(&bare_pod(&spec));
    cluster.apply(&bare_pod(&spec.replace("runtimeClassName: migd", "nodeName: b")).replace(": app", ": other"));
    cluster.wait_until_ready("pod/app");
    kubectl(&cluster, "uncordon b");
    migrate(&cluster, "m", "podName: app");
    converge(true, || kubectl(&cluster, "get podmigration/m -o wide").contains("Insufficient memory"));
    kubectl(&cluster, "delete pod/other");
    await_migrations(&cluster, "Succeeded");
    settled_pods(&cluster, 1, "b");
}
