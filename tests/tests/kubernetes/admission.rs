//! The webhooks and admission policies.

use std::process::Output;

use tests::kubernetes::Cluster;

use crate::migration::{idle, kubectl, workload};

fn pod(name: &str, fields: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, labels: {{app: {name}}}}}, spec: {{{fields}
          terminationGracePeriodSeconds: 0, containers: [{{name: main, image: 'localhost/pause:1'}}]}}}}"
    )
}

#[track_caller]
pub fn assert_refused(output: &Output, reason: &str) {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains(reason), "{errors}");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn unsupported_pods_and_services_are_refused_with_the_reason() {
    let cluster = Cluster::with_chart(&[]);
    assert_refused(&cluster.try_apply(&pod("host", "runtimeClassName: migd, hostPID: true,")), "support hostPID");
    cluster.apply(&pod("host", "hostPID: true,"));

    cluster.apply(
        "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: disk},
          spec: {storageClassName: other, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}",
    );
    let disk = "runtimeClassName: migd, volumes: [{name: data, persistentVolumeClaim: {claimName: disk}}],";
    assert_refused(&cluster.try_apply(&pod("disk", disk)), "another driver's ReadWriteOnce claim");

    let service = |name: &str| {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}},
              spec: {{internalTrafficPolicy: Local, selector: {{app: {name}}}, ports: [{{port: 80}}]}}}}"
        )
    };
    cluster.apply(&service("first"));
    assert_refused(&cluster.try_apply(&pod("first", "runtimeClassName: migd,")), "internalTrafficPolicy: Local");
    cluster.apply(&pod("second", "runtimeClassName: migd,"));
    assert_refused(&cluster.try_apply(&service("second")), "internalTrafficPolicy: Local");

    let takeover = cluster.try_kubectl(&["annotate", "pod/second", "migd.internal/job=pod-other"]);
    assert_refused(&takeover, "only migd's controller");
    cluster.kubectl(&["annotate", "pod/second", "migd.internal/on-obstacle=Evict"]);

    // The API server could find a successor a moment later.
    let eviction = r#"{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "absent"}}"#;
    let path = format!("/api/v1/namespaces/{}/pods/absent/eviction", cluster.namespace());
    let response = cluster.sh("cp", &format!("echo '{eviction}' | kubectl create --raw {path} -f - 2>&1 || :"));
    assert!(response.contains("NotFound") && response.contains("webhook"), "{response}");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn without_the_controller_only_the_pods_of_the_runtime_class_are_blocked() {
    let cluster = Cluster::with_chart(&[]);
    cluster.apply(&pod("ours", "runtimeClassName: migd, nodeName: a,"));
    let controller = |arguments: &[&str]| cluster.kubectl(&[&["--namespace=migd-system"], arguments].concat());
    controller(&["scale", "deployment/migd-controller", "--replicas=0"]);
    // A pod that its kubelet has rejected is never deleted.
    let selector = "--selector=app.kubernetes.io/component=controller";
    controller(&["wait", "--for=delete", "pods", selector, "--field-selector=status.phase!=Failed"]);

    assert_refused(&cluster.try_apply(&pod("new", "runtimeClassName: migd,")), "failed calling webhook");
    cluster.apply(&pod("other", "nodeName: a,"));
    let drain = |name: &str| cluster.try_kubectl(&["drain", "a", "--force", &format!("--pod-selector=app={name}")]);
    assert!(drain("other").status.success());
    assert_refused(&drain("ours"), "migd's controller doesn't respond");

    cluster.kubectl(&["uncordon", "a"]);
    controller(&["scale", "deployment/migd-controller", "--replicas=2"]);
    controller(&["rollout", "status", "deployment/migd-controller"]);
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn labels_select_the_pods_that_can_migrate() {
    let cluster = Cluster::with_chart(&[]);
    let labeled =
        |pod: String, value| pod.replace("labels: {", &format!("labels: {{migd.internal/migrate: '{value}', "));
    let warning = |manifest: &str| String::from_utf8(cluster.try_apply(manifest).stderr).unwrap();
    cluster.apply(&pod("a-unlabeled", ""));
    cluster.apply(&labeled(pod("b-labeled", ""), true));
    assert_refused(&cluster.try_apply(&labeled(pod("demanding", "hostPID: true,"), true)), "support hostPID");
    let owner = "ownerReferences: [{apiVersion: example.test/v1, kind: Database, name: db, uid: '1', controller: true}], labels:";
    let said = warning(&pod("c-owned", "runtimeClassName: migd,").replace("labels:", owner));
    assert!(said.contains("Database can't migrate, so a drain will wait"), "{said}");
    assert!(warning(&workload("StatefulSet", "replicas: 0", &idle(""))).contains("keeps its name"));

    kubectl(&cluster, &format!("label namespace {} migd.internal/migrate=true", cluster.namespace()));
    cluster.apply(&pod("d-selected", ""));
    cluster.apply(&labeled(pod("e-excluded", ""), false));
    let said = warning(&pod("f-unsupported", "hostPID: true,"));
    assert!(said.contains("default runtime") && said.contains("hostPID"), "{said}");
    let classes =
        kubectl(&cluster, "get pods --no-headers -o custom-columns=:.spec.runtimeClassName,:.spec.overhead.memory");
    let (ours, other) = (["migd", "20Mi"], ["<none>"; 2]);
    assert_eq!(Vec::from_iter(classes.split_whitespace()), [other, ours, ours, ours, other, other].concat());
    let said = warning(&workload("DaemonSet", "minReadySeconds: 0", &idle("").replace("runtimeClassName: migd,", "")));
    assert!(said.contains("default runtime") && said.contains("DaemonSet"), "{said}");
}
