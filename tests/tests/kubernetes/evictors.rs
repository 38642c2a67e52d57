//! Small clients that evict as other tools do. Each reaches its goal, and then causes no further migration.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tests::kubernetes::Cluster;

use crate::installation::converge;
use crate::migration::{await_migrations, cluster, idle, inside, items, kubectl, settled_pods, wait_until, workload};

const STARTUP_TAINT: &str = "startup-taint.cluster-autoscaler.kubernetes.io/migd";

fn name(pod: &Value) -> &str {
    pod["metadata"]["name"].as_str().unwrap()
}

/// Returns the API server's error, if any.
fn evict(cluster: &Cluster, pod: &Value, user: &str, options: &Value) -> Option<String> {
    let (name, namespace) = (name(pod), pod["metadata"]["namespace"].as_str().unwrap());
    let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name }, "deleteOptions": options });
    let command = format!(
        "echo '{eviction}' | kubectl --as system:serviceaccount:kube-system:{user} --as-group system:masters \
         create --raw /api/v1/namespaces/{namespace}/pods/{name}/eviction -f - 2>&1 >/dev/null || :"
    );
    Some(cluster.sh("cp", &command)).filter(|error| !error.is_empty())
}

fn on_node(cluster: &Cluster, node: &str) -> Vec<Value> {
    let all = cluster.get(&["pods", "-A", &format!("--field-selector=spec.nodeName={node}")]);
    let all = all["items"].as_array().unwrap().iter().cloned();
    all.filter(|pod| pod["metadata"]["ownerReferences"][0]["kind"] != "DaemonSet").collect()
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn the_descheduler_moves_as_many_pods_as_it_wants_and_vpa_replaces_them() {
    let cluster = cluster();
    cluster.apply(&workload("Deployment", "replicas: 3", &idle("")));
    cluster.wait_until_ready("deployment/app");
    kubectl(&cluster, "uncordon b");
    // It wants two pods on node a, and goes on to the next pod after an eviction that doesn't count.
    let has =
        |pod: &Value, key| pod["metadata"]["annotations"][format!("descheduler.alpha.kubernetes.io/{key}")].is_string();
    let deschedule = || {
        let pods = Vec::from_iter(items(&cluster, "pods").into_iter().filter(|pod| pod["spec"]["nodeName"] == "a"));
        let staying = Vec::from_iter(
            pods.iter().filter(|it| !has(it, "eviction-in-progress") && it["metadata"]["deletionTimestamp"].is_null()),
        );
        let counts = |pod: &&&Value| {
            evict(&cluster, pod, "descheduler", &json!({})).is_none_or(|error| {
                has(pod, "request-evict-only")
                    && error.contains("TooManyRequests")
                    && error.contains("Eviction triggered evacuation")
            })
        };
        (pods.len(), staying.iter().filter(counts).take(staying.len().saturating_sub(2)).count())
    };
    assert_eq!(deschedule(), (3, 1));
    converge((2, 0), deschedule);
    await_migrations(&cluster, "Succeeded");
    assert_eq!(deschedule(), (2, 0));

    // VPA evicts the pods that lack the requests which admission now gives to new ones.
    cluster.apply("{apiVersion: v1, kind: LimitRange, metadata: {name: vpa}, spec: {limits: [{type: Container, defaultRequest: {cpu: 7m}}]}}");
    let outdated = || {
        let pods = items(&cluster, "pods").into_iter();
        Vec::from_iter(pods.filter(|pod| pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] != "7m"))
    };
    converge(0, || outdated().iter().inspect(|pod| drop(evict(&cluster, pod, "vpa-updater", &json!({})))).count());
    cluster.wait_until_ready("deployment/app");
    assert_eq!(items(&cluster, "podmigrations").len(), 1);
}

/// Adds a node for a pending pod if Karpenter would, given a NodePool with the guide's label and startup taint.
fn provision(cluster: &Cluster, node: &str, reason: &str) -> bool {
    let is_pending = |pod: &Value| pod["status"]["conditions"][0]["reason"] == "Unschedulable";
    let Some(pod) = items(cluster, "pods").into_iter().find(is_pending) else { return false };
    assert_eq!(pod["spec"]["affinity"]["nodeAffinity"], Value::Null);
    assert_eq!(pod["spec"]["nodeSelector"], json!({ "migd.internal/runtime": "true", "pool": "own" }));
    let object =
        json!({ "kind": "Pod", "namespace": cluster.namespace(), "name": name(&pod), "uid": pod["metadata"]["uid"] });
    cluster.apply(&json!({ "apiVersion": "v1", "kind": "Event", "metadata": { "name": node }, "reason": reason, "involvedObject": object }).to_string());
    let mut add = cluster.command(&["add", node]);
    add.env("LABELS", r#""migd.internal/runtime": "true", "pool": "own""#);
    assert!(
        add.env("TAINTS", json!({ "key": STARTUP_TAINT, "effect": "NoSchedule" }).to_string())
            .status()
            .unwrap()
            .success()
    );
    true
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster, and replaces its nodes"]
fn autoscalers_add_a_node_for_a_clone_and_remove_the_old_one() {
    let cluster = Cluster::without_chart(&[]);
    kubectl(&cluster, "label node/a stable=");
    kubectl(&cluster, "label node/b pool=own");
    cluster.script(&["chart", "--set=store.nodeLabel=stable,migration.schedulingTimeout=15s,migration.tokenGrace=15s"]);
    let pod = format!("{}, nodeSelector: {{pool: own}}, volumes: [{{name: v, emptyDir: {{}}}}]", idle(""));
    cluster.apply(&workload("Deployment", "replicas: 1", &pod));
    cluster.wait_until_ready("deployment/app");
    inside(&cluster, "deployment/app", "touch /same");
    let remove = |node| {
        cluster.script(&["poweroff", node]);
        cluster.kubectl(&["delete", "node", node]);
        await_migrations(&cluster, "Succeeded");
    };

    // cluster-autoscaler skips a node with local storage. It lists the pods once, evicts each for two minutes, and then
    // waits until they are gone.
    let mut pods = on_node(&cluster, "b");
    for pod in &pods {
        let is_safe = pod["metadata"]["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict"] == "true";
        assert!(
            is_safe || !["emptyDir", "hostPath"].iter().any(|it| pod["spec"]["volumes"].to_string().contains(it)),
            "{pod}"
        );
    }
    kubectl(&cluster, "taint node b ToBeDeletedByClusterAutoscaler=1:NoSchedule");
    let (begun, mut has_node) = (Instant::now(), false);
    wait_until("cluster-autoscaler has evicted all pods", || {
        pods.retain(|pod| {
            evict(&cluster, pod, "cluster-autoscaler", &json!({})).is_some_and(|it| !it.contains("NotFound"))
        });
        has_node = has_node || provision(&cluster, "c", "TriggeredScaleUp");
        std::thread::sleep(Duration::from_secs(1));
        pods.is_empty()
    });
    println!("the evictions took {:.0?}", begun.elapsed());
    converge(0, || on_node(&cluster, "b").len());
    remove("b");

    // Karpenter names the UID, and keeps evicting the node's pods that don't tolerate its taint.
    kubectl(&cluster, "taint node c karpenter.sh/disrupted:NoSchedule");
    let mut has_node = false;
    converge(BTreeSet::new(), || {
        let pods = on_node(&cluster, "c")
            .into_iter()
            .filter(|it| !it["spec"]["tolerations"].to_string().contains("karpenter.sh"));
        let pods = pods.inspect(|it| {
            drop(evict(&cluster, it, "karpenter", &json!({ "preconditions": { "uid": it["metadata"]["uid"] } })))
        });
        let left = BTreeSet::from_iter(pods.map(|pod| name(&pod).to_owned()));
        has_node = has_node || provision(&cluster, "d", "Nominated");
        left
    });
    remove("c");
    settled_pods(&cluster, 1, "d");
    inside(&cluster, "deployment/app", "test -e /same");
    assert_eq!(items(&cluster, "podmigrations").len(), 2);
    assert!(!kubectl(&cluster, "get events").contains("MigrationFailed"));
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_drain_that_follows_another_at_once_also_moves_the_successor() {
    let cluster = cluster();
    cluster.script(&["chart", "--set=migration.tokenGrace=10s,migration.schedulingTimeout=5s"]);
    cluster.apply(&workload("StatefulSet", "replicas: 1", &idle("")));
    cluster.wait_until_ready("statefulset/app");
    inside(&cluster, "app-0", "touch /same");
    for (from, to) in [("a", "b"), ("b", "a")] {
        kubectl(&cluster, &format!("uncordon {to}"));
        kubectl(&cluster, &format!("drain {from} --pod-selector=app --timeout=3m"));
        assert_eq!(cluster.sh(from, "pgrep -fx 'sleep 9999' || :"), "");
    }
    await_migrations(&cluster, "Succeeded");
    settled_pods(&cluster, 1, "a");
    inside(&cluster, "app-0", "test -e /same");
}
