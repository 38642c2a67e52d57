//! What a tenant and a node can't do.

use tests::fixture::text;
use tests::kubernetes::Cluster;

use crate::admission::assert_refused;
use crate::migration::{await_migrations, bare_pod, cluster, drain, idle, inside, kubectl, migrate};

fn component(cluster: &Cluster, name: &str) -> serde_json::Value {
    cluster.pods_of(name).into_iter().find(|pod| pod["metadata"]["deletionTimestamp"].is_null()).unwrap()
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn the_webhooks_serve_only_clients_with_their_path_and_certificate() {
    let cluster = Cluster::with_chart(&[]);
    let ask = |path: &str, options: &str| {
        let address = component(&cluster, "controller")["status"]["podIP"].as_str().unwrap().to_owned();
        let client = format!("openssl s_client -quiet -connect {address}:8443 {options}");
        cluster.sh("cp", &format!("cd /run/kube/pki; printf 'POST {path} HTTP/1.0\\r\\n\\r\\n' | {client} || :"))
    };
    let hooks = cluster.get(&["mutatingwebhookconfiguration/migd"]);
    let secret = hooks["webhooks"][0]["clientConfig"]["service"]["path"].as_str().unwrap();
    for path in ["/evictions", "/new-pods/", &secret.replace("new-pods", "evictions")] {
        assert!(ask(path, "").contains("403"), "{path}");
    }
    assert!(ask(secret, "").contains("EOF while parsing"));
    assert!(ask("/metrics", "").contains(r#"migd_controller_reviews_total{code="403"} 3"#));

    cluster.script(&["chart", "--set-file=webhooks.clientCA=/run/kube/pki/ca.crt"]);
    assert!(ask(secret, "").contains("403"));
    assert!(ask(secret, "-cert cp.crt -key cp.key").contains("EOF while parsing"));
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn an_agent_changes_only_the_label_of_its_node() {
    let cluster = Cluster::with_chart(&[]);
    let agent = component(&cluster, "agent");
    let [name, own] = [&agent["metadata"]["name"], &agent["spec"]["nodeName"]].map(|it| it.as_str().unwrap());
    let token = kubectl(
        &cluster,
        &format!("-n migd-system create token migd-agent --bound-object-kind=Pod --bound-object-name={name}"),
    );
    let login = "--kubeconfig=/dev/null --server=https://10.99.0.102:6443 --certificate-authority=/run/kube/pki/ca.crt";
    let run = |line: String| {
        cluster
            .try_kubectl(&Vec::from_iter(format!("{login} --token={token} {line} --dry-run=server").split_whitespace()))
    };
    let label = |node| run(format!("label --overwrite node {node} migd.internal/runtime=false"));
    assert!(label(own).status.success(), "{:?}", label(own));
    assert_refused(&label(if own == "a" { "b" } else { "a" }), "only its own Node");
    for change in [
        "label node NODE trusted=true",
        "label node NODE kubernetes.io/os-",
        "taint node NODE a=b:NoSchedule",
        r#"patch node NODE -p {"spec":{"unschedulable":true}}"#,
        r#"patch node NODE --subresource=status -p {"status":{"capacity":{"cpu":"99"}}}"#,
        r#"patch node NODE --subresource=status -p {"status":{"conditions":[{"type":"Ready","status":"False"}]}}"#,
    ] {
        assert_refused(&run(change.replace("NODE", own)), "only the label");
    }
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_pod_needs_an_allowed_namespace_and_bypasses_no_mesh() {
    let (cluster, pod) = (Cluster::without_chart(&[]), bare_pod(&idle("")));
    cluster.script(&["chart", "--set=runtimeClass.namespaceLabel=allowed"]);
    let label = |labels| kubectl(&cluster, &format!("label namespace {} {labels}", cluster.namespace()));
    let forged = pod.replace("labels: {", "labels: {migd.internal/migration: x, ");
    assert_refused(&cluster.try_apply(&forged), "only namespaces with the label allowed");
    label("allowed= istio.io/dataplane-mode=ambient");
    assert_refused(&cluster.try_apply(&pod), "bypass the mesh");
    label("istio.io/dataplane-mode-");
    assert_refused(
        &cluster.try_apply(&pod.replace("labels:", "annotations: {linkerd.io/proxy-version: x}, labels:")),
        "mesh",
    );

    cluster.script(&["load", "nft"]);
    let rules = "initContainers: [{name: rules, image: 'localhost/nft:1', securityContext: {capabilities: {add: [NET_ADMIN]}},
        command: [nft, 'table ip t { chain c { type nat hook prerouting priority 0; tcp dport 80 redirect to 81; }; }']}]";
    assert!(text(&cluster.try_apply(&bare_pod(&format!("{}, {rules}", idle("")))).stderr).contains("netfilter rules"));
    cluster.wait_until_ready("pod/app");
    inside(&cluster, "app", "echo proxy >/tmp/index.html; httpd -p 81 -h /tmp; httpd -p 80 -h /data");
    let address = kubectl(&cluster, "get pod/app -o jsonpath={.status.podIP}");
    assert_eq!(cluster.sh("client", &format!("busybox wget -qO- {address}")), "proxy\n");
    assert_refused(
        &cluster.try_kubectl(&["annotate", "pod/app", "migd.internal/node-affinity=1"]),
        "only migd's controller",
    );
}

/// The kubelet checks the path that the new pod's name gives, but the job has that of the first pod.
#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_subpath_that_becomes_a_link_shows_no_file_of_a_node() {
    let cluster = cluster();
    let name = cluster.namespace();
    std::fs::create_dir(cluster.directory().join(name)).unwrap();
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}}}, spec: {{capacity: {{storage: 64Mi}},
          accessModes: [ReadWriteMany], local: {{path: /run/kube/{name}}}, nodeAffinity: {{required: {{nodeSelectorTerms: [
            {{matchExpressions: [{{key: kubernetes.io/hostname, operator: Exists}}]}}]}}}}}}}}\n---
         {{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: shared}},
          spec: {{volumeName: {name}, accessModes: [ReadWriteMany], resources: {{requests: {{storage: 64Mi}}}}}}}}"
    ));
    let mounts = idle(
        "env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}],
         volumeMounts: [{name: v, mountPath: /all}, {name: v, mountPath: /own, subPathExpr: $(POD)}]",
    );
    cluster
        .apply(&bare_pod(&format!("{mounts}, volumes: [{{name: v, persistentVolumeClaim: {{claimName: shared}}}}]")));
    cluster.wait_until_ready("pod/app");
    drain(&cluster, "a", "b");
    inside(&cluster, "app", "touch /own/mine; mv /all/$POD /all/old; ln -s /etc /all/$POD");
    // A new token or ConfigMap makes the shim replace the job's mounts in the same way.
    let job = kubectl(&cluster, r"get pod/app -o jsonpath={.metadata.annotations.migd\.internal/job}");
    assert!(cluster.sh("b", &format!("migd refresh {job} 2>&1 || :")).contains(&job));
    assert_eq!(inside(&cluster, "app", "ls /own"), "mine\n");
    kubectl(&cluster, "delete podmigrations --all");
    kubectl(&cluster, "uncordon a");
    migrate(&cluster, "back", "podName: app");
    await_migrations(&cluster, "Failed");
    assert_eq!(inside(&cluster, "app", "ls /own"), "mine\n");
}
