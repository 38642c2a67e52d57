//! Claims outlast their nodes, and behave as other drivers' do.

use std::time::UNIX_EPOCH;

use tests::fixture::text;
use tests::kubernetes::Cluster;

use crate::installation::{converge, membership};
use crate::migration::{bare_pod, cluster, drain, idle, inside, items, kubectl, settled_pods, workload};

const MOUNT: &str = "volumeMounts: [{name: data, mountPath: /data}]";

fn claim(class: &str, mode: &str) -> String {
    format!(
        "metadata: {{name: data}}, spec: {{storageClassName: {class}, accessModes: [{mode}], resources: {{requests: {{storage: 64Mi}}}}}}"
    )
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn an_exclusive_claim_migrates_grows_and_rolls_out() {
    let cluster = cluster();
    cluster.apply(&format!("{{apiVersion: v1, kind: PersistentVolumeClaim, {}}}", claim("migd", "ReadWriteOncePod")));
    let pod = format!("{}, volumes: [{{name: data, persistentVolumeClaim: {{claimName: data}}}}]", idle(MOUNT));
    assert!(
        text(&cluster.try_apply(&workload("Deployment", "replicas: 1", &pod)).stderr).contains("the old pod first")
    );
    cluster.wait_until_ready("deployment/app");
    inside(&cluster, "deployment/app", "echo kept >/data/file; touch /same");
    let backup = cluster.try_script(&["on", "a", "sh", "-c", "tar -c /var/lib/kubelet/pods/*/volumes/*csi/*/mount"]);
    assert!(
        !backup.status.success() && text(&backup.stderr).contains("migd-volume-export"),
        "{}",
        text(&backup.stderr)
    );
    for (from, to) in [("a", "b"), ("b", "a")] {
        drain(&cluster, from, to);
        settled_pods(&cluster, 1, to);
    }
    inside(&cluster, "deployment/app", "test -e /same");

    kubectl(&cluster, "uncordon b");
    kubectl(&cluster, "rollout restart deployment/app");
    cluster.wait_until_ready("deployment/app");
    converge(1, || items(&cluster, "pods").len());
    settled_pods(&cluster, 1, "a");
    assert_eq!(inside(&cluster, "deployment/app", "cat /data/file"), "kept\n");
    converge(true, || {
        kubectl(&cluster, "get --raw /api/v1/nodes/a/proxy/metrics").contains("kubelet_volume_stats_used_bytes{")
    });

    // Without CAP_SYS_RESOURCE, a mounted volume can't grow.
    kubectl(&cluster, "scale deployment/app --replicas=0");
    kubectl(&cluster, r#"patch pvc/data -p {"spec":{"resources":{"requests":{"storage":"256Mi"}}}}"#);
    converge("256Mi", || kubectl(&cluster, "get pvc/data -o jsonpath={.status.capacity.storage}"));
    kubectl(&cluster, "scale deployment/app --replicas=1");
    cluster.wait_until_ready("deployment/app");
    inside(&cluster, "deployment/app", "fallocate -l 150M /data/large");
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster, and replaces its nodes"]
fn all_nodes_are_replaced_and_one_is_destroyed() {
    let cluster = Cluster::without_chart(&[("NODES", "3")]);
    cluster.script(&["chart", "--set=migration.tokenGrace=1s"]);
    cluster.apply(
        "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: protected}, provisioner: volumes.migd.internal,
          parameters: {standbyInterval: 5s}}",
    );
    // Each line has its number in the run and the time.
    let writer = "sh, -c, 'i=0; while sleep 0.5; do echo $((i += 1)) $(date +%s) >>/data/log; done'";
    let pod = format!("{}, automountServiceAccountToken: false", idle(MOUNT).replace("sleep, '9999'", writer));
    for (name, class) in [("running", "migd"), ("idle", "migd"), ("protected", "protected")] {
        let set =
            workload("StatefulSet", &format!("volumeClaimTemplates: [{{{}}}]", claim(class, "ReadWriteOnce")), &pod);
        cluster.apply(&set.replace(": app}", &format!(": {name}}}")));
        cluster.wait_until_ready(&format!("statefulset/{name}"));
    }
    let log = |name| inside(&cluster, &format!("{name}-0"), "cat /data/log");
    let before = ["running", "idle", "protected"].map(|name| (name, log(name)));
    kubectl(&cluster, "scale statefulset/idle --replicas=0");
    converge(["abc", "", "abc"], || membership(&cluster, "c"));

    // Two of the store's three nodes leave together.
    for (old, new, members) in [(&["a"][..], &["d"][..], "bcd"), (&["b", "c"], &["e", "f"], "def")] {
        for node in new {
            cluster.script(&["add", node]);
            converge(true, || {
                kubectl(&cluster, "get nodes -l migd.internal/runtime=true -o name").contains(&format!("/{node}"))
            });
        }
        kubectl(&cluster, &format!("drain --ignore-daemonsets --delete-emptydir-data --timeout=8m {}", old.join(" ")));
        old.iter().for_each(|node| destroy(&cluster, node));
        converge([members, "", members], || membership(&cluster, "d"));
    }
    kubectl(&cluster, "scale statefulset/idle --replicas=1");
    for (name, before) in before {
        cluster.wait_until_ready(&format!("statefulset/{name}"));
        let after = log(name);
        assert!(after.starts_with(&before), "{name}: {after}");
        assert!(name == "idle" || first_run(&after).len() == after.lines().count(), "{name}: {after}");
    }

    let annotation = |key| {
        kubectl(
            &cluster,
            &format!(r"get pvc/data-protected-0 -o jsonpath={{.metadata.annotations.migd\.internal/{key}}}"),
        )
    };
    let copy_time =
        || cluster.sh("cp", &format!("date -d '{}' +%s", annotation("copy-time"))).trim().parse::<u64>().unwrap();
    converge(true, || copy_time() + 20 > UNIX_EPOCH.elapsed().unwrap().as_secs());
    let (node, reported) = (annotation("node"), copy_time());
    let written = first_run(&log("protected"));
    destroy(&cluster, &node);
    converge(true, || cluster.try_kubectl(&["exec", "protected-0", "--", "true"]).status.success());
    let kept = first_run(&log("protected"));
    println!("the copy of {reported} has the writes until {:?}, of those until {:?}", kept.last(), written.last());
    assert!(kept.len() >= written.iter().filter(|time| **time + 1 < reported).count());
    assert!(kubectl(&cluster, "get events").contains("the claim continues with the copy"));
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn the_copy_for_a_restarted_pod_shows_its_progress() {
    let cluster = cluster();
    cluster.apply(&format!("{{apiVersion: v1, kind: PersistentVolumeClaim, {}}}", claim("migd", "ReadWriteOnce")));
    let start = |node| {
        let volume = "volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]";
        cluster.apply(&bare_pod(&format!("nodeName: {node}, {volume}, {}", idle(MOUNT))));
        cluster.wait_until_ready("pod/app");
    };
    start("a");
    let sum = inside(&cluster, "app", "head -c 40000000 /dev/urandom | tee /data/file | md5sum");
    kubectl(&cluster, "delete pod/app");
    cluster.sh("a", "tc qdisc add dev eth0 root tbf rate 10mbit burst 64k latency 20ms");
    let _link = scopeguard::guard((), |()| drop(cluster.sh("a", "tc qdisc del dev eth0 root")));
    start("b");
    assert_eq!(inside(&cluster, "app", "md5sum </data/file"), sum);
    let events = kubectl(&cluster, "get events --field-selector=reason=Copying");
    assert!(events.matches("from node a to node b").count() >= 2, "{events}");
}

fn destroy(cluster: &Cluster, node: &str) {
    cluster.script(&["poweroff", node]);
    cluster.kubectl(&["delete", "node", node]);
}

/// The times of a writer's lines, up to the first gap or restart.
fn first_run(log: &str) -> Vec<u64> {
    log.lines().zip(1..).map_while(|(line, number)| line.strip_prefix(&format!("{number} "))?.parse().ok()).collect()
}
