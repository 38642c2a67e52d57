//! Through a migration, others see one pod, and nothing restarts it.

use std::io::{Read, Write};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tests::kubernetes::Cluster;

use crate::migration::{
    await_migrations, cluster, drain, idle, inside, kubectl, migrate, settled_pods, wait_until, workload,
};

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn an_unready_pod_of_an_old_revision_keeps_its_metadata_and_its_lock() {
    let cluster = cluster();
    let probe = "{tcpSocket: {port: 80}, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 5}";
    let pod = idle(&format!(
        "startupProbe: {probe}, readinessProbe: {probe}, lifecycle: {{postStart: {{exec: {{command: [httpd]}}}}}}"
    ));
    cluster.apply(
        &workload("StatefulSet", "updateStrategy: {type: OnDelete}", &pod)
            .replace("labels: {", "labels: {role: replica, new: x, "),
    );
    kubectl(&cluster, "wait --for=create pod/app-0");
    cluster.wait_until_ready("pod/app-0");
    let before = cluster.get(&["pod/app-0"])["metadata"].take();
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: lock, ownerReferences: [{{apiVersion: v1, kind: Pod, name: app-0, uid: {}}}]}}}}",
        before["uid"]
    ));
    kubectl(&cluster, "label --overwrite pod/app-0 role=primary new-");
    kubectl(&cluster, "set env statefulset/app VERSION=2");
    inside(&cluster, "app-0", "touch /same; killall httpd");
    kubectl(&cluster, "wait --for=condition=Ready=false pod/app-0");
    for (from, to) in [("a", "b"), ("b", "a")] {
        std::thread::scope(|scope| {
            scope.spawn(|| drain(&cluster, from, to));
            wait_until("the phase Switching", || kubectl(&cluster, "get podmigrations").contains("Switching"));
            kubectl(&cluster, &format!("annotate --overwrite pod/app-0 on={to}"));
        });
        let pod = settled_pods(&cluster, 1, to).remove(0);
        let (metadata, labels) = (&pod["metadata"], &pod["metadata"]["labels"]);
        assert_eq!(
            [&labels["role"], &labels["new"], &metadata["annotations"]["on"]].map(|it| it.as_str()),
            [Some("primary"), None, Some(to)]
        );
        assert_eq!(labels["controller-revision-hash"], before["labels"]["controller-revision-hash"]);
        assert_eq!(cluster.get(&["configmap/lock"])["metadata"]["ownerReferences"][0]["uid"], metadata["uid"]);
        kubectl(&cluster, "wait --for=jsonpath={.status.containerStatuses[0].started}=true pod/app-0");
    }
    inside(&cluster, "app-0", "test -e /same");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_migrated_pod_outlives_its_old_object() {
    let cluster = cluster();
    cluster.apply(&workload("StatefulSet", "replicas: 1", &idle("")));
    cluster.wait_until_ready("statefulset/app");
    inside(&cluster, "app-0", "touch /same");
    kubectl(&cluster, "uncordon b");
    migrate(&cluster, "app", "podName: app-0, targetNode: b");
    await_migrations(&cluster, "Switching");
    kubectl(&cluster, "delete pod/app-0 --force --wait=false");
    kubectl(&cluster, "wait --for=condition=Succeeded podmigration/app --timeout=2m");
    settled_pods(&cluster, 1, "b");
    inside(&cluster, "app-0", "test -e /same");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn twenty_migrations_behind_traefik_cost_no_request() {
    let cluster = cluster();
    let server = idle("readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1, timeoutSeconds: 5}");
    cluster.apply(&workload("Deployment", "replicas: 1", &server.replace("sleep, '9999'", "httpd, -f, -h, /etc")));
    kubectl(&cluster, "expose deployment app --port=80");
    kubectl(&cluster, "create ingress app --rule=/*=app:80");
    cluster.wait_until_ready("deployment/app");
    kubectl(&cluster, "uncordon b");
    let proxy = format!(
        "traefik --global.checkNewVersion=false --entryPoints.web.address=127.0.0.1:8000 \
         --providers.kubernetesIngress.namespaces={} & read end; kill $!",
        cluster.namespace()
    );
    let proxy = cluster.command(&["on", "a", "sh", "-c", &proxy]).stdin(Stdio::piped()).spawn();
    // Waiting closes its input.
    let _proxy = scopeguard::guard(proxy.unwrap(), |mut proxy| drop(proxy.wait()));
    wait_until("Traefik has the route", || request(&cluster).is_ok_and(|it| it.contains("200 OK")));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let check = |_: &_| {
                let response = request(&cluster).unwrap();
                assert!(response.contains("200 OK"), "{response}");
                std::thread::sleep(Duration::from_millis(50));
                !is_done.load(Ordering::Relaxed)
            };
            println!("{} requests", (0..).take_while(check).count());
        });
        let _stop = scopeguard::guard((), |()| is_done.store(true, Ordering::Relaxed));
        for (round, [from, to]) in [["a", "b"], ["b", "a"]].into_iter().cycle().take(20).enumerate() {
            let pod = settled_pods(&cluster, 1, from).remove(0);
            migrate(&cluster, &format!("m{round}"), &format!("podName: {}, targetNode: {to}", pod["metadata"]["name"]));
            await_migrations(&cluster, "Succeeded");
        }
    });
}

fn request(cluster: &Cluster) -> std::io::Result<String> {
    let (mut stream, mut response) = (cluster.connect("a", ([127, 0, 0, 1], 8000).into())?, String::new());
    stream.write_all(b"GET /passwd HTTP/1.0\r\nHost: app\r\n\r\n")?;
    stream.read_to_string(&mut response).map(|_| response)
}
