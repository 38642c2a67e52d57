//! Evictions, `PodMigration`s and claims.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use tests::kubernetes::Cluster;

/// The specification of a redis pod, without its braces.
pub const REDIS: &str = "runtimeClassName: migd, containers: [{name: redis, image: 'localhost/redis:1',
    readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1, timeoutSeconds: 5},
    volumeMounts: [{name: data, mountPath: /data}]}]";
const EMPTY_DIR: &str = "volumes: [{name: data, emptyDir: {}}]";
const SERVICE: &str =
    "{apiVersion: v1, kind: Service, metadata: {name: app}, spec: {selector: {app: app}, ports: [{port: 6379}]}}";

/// A cluster whose new pods start on node a, until [`drain`].
pub fn cluster() -> Cluster {
    let cluster = Cluster::without_chart(&[]);
    cluster.script(&["chart", "--set=migration.tokenGrace=3s,migration.schedulingTimeout=5s"]);
    cluster.script(&["load", "redis"]);
    cluster.kubectl(&["uncordon", "a"]);
    cluster.kubectl(&["cordon", "b"]);
    cluster
}

pub fn workload(kind: &str, fields: &str, pod: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: {kind}, metadata: {{name: app}}, spec: {{{fields}, selector: {{matchLabels: {{app: app}}}},
          template: {{metadata: {{labels: {{app: app}}}}, spec: {{{pod}}}}}}}}}"
    )
}

pub fn bare_pod(spec: &str) -> String {
    format!("{{apiVersion: v1, kind: Pod, metadata: {{name: app, labels: {{app: app}}}}, spec: {{{spec}}}}}")
}

/// The specification of a pod whose container `main` sleeps and has these further fields, without its braces.
pub fn idle(fields: &str) -> String {
    format!(
        "runtimeClassName: migd, terminationGracePeriodSeconds: 1,
         containers: [{{name: main, image: 'localhost/busybox:1', command: [sleep, '9999'], {fields}}}]"
    )
}

/// Runs a script in a pod's container `main`.
pub fn inside(cluster: &Cluster, pod: &str, script: &str) -> String {
    cluster.kubectl(&["exec", pod, "--container=main", "--", "sh", "-ec", script])
}

/// Runs kubectl with the words of a line.
pub fn kubectl(cluster: &Cluster, line: &str) -> String {
    cluster.kubectl(&Vec::from_iter(line.split(' ')))
}

fn try_drain(cluster: &Cluster, node: &str, option: &str) -> Result<(), String> {
    let output =
        cluster.try_kubectl(&["drain", node, "--force", "--delete-emptydir-data", "--pod-selector=app", option]);
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

pub fn drain(cluster: &Cluster, from: &str, to: &str) {
    cluster.kubectl(&["uncordon", to]);
    try_drain(cluster, from, "--timeout=3m").unwrap();
    // The old objects stay for their tokens, without processes and addresses.
    let left = || Vec::from_iter(items(cluster, "pods").into_iter().filter(|pod| pod["spec"]["nodeName"] == from));
    assert_eq!(left().iter().find(|pod| pod["metadata"]["annotations"]["migd.internal/hidden"].is_null()), None);
    await_migrations(cluster, "Succeeded");
    wait_until("the old objects are gone", || left().is_empty());
}

pub fn migrate(cluster: &Cluster, name: &str, spec: &str) {
    cluster.apply(&format!(
        "{{apiVersion: migd.internal/v1alpha1, kind: PodMigration, metadata: {{name: {name}}}, spec: {{{spec}}}}}"
    ));
}

pub fn await_migrations(cluster: &Cluster, phase: &str) {
    let condition = format!("--for=jsonpath={{.status.phase}}={phase}");
    cluster.kubectl(&["wait", "podmigrations", "--all", &condition, "--timeout=2m"]);
}

pub fn items(cluster: &Cluster, kind: &str) -> Vec<Value> {
    cluster.get(&[kind])["items"].as_array().unwrap().clone()
}

#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !holds() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        std::thread::sleep(Duration::from_millis(300));
    }
}

/// Waits until only these pods are left, and checks that they are ordinary ones and have never restarted.
#[track_caller]
pub fn settled_pods(cluster: &Cluster, count: usize, node: &str) -> Vec<Value> {
    let is_marked = |pod: &Value| !pod["metadata"]["labels"]["migd.internal/migration"].is_null();
    wait_until("the former pods are gone", || !items(cluster, "pods").iter().any(is_marked));
    let pods = items(cluster, "pods");
    assert_eq!(pods.len(), count);
    for pod in &pods {
        assert_eq!(pod["spec"]["nodeName"], node);
        assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
    }
    pods
}

pub fn delete_without_remains(cluster: &Cluster, objects: &str) {
    cluster.kubectl(&["delete", objects, "--all"]);
    wait_until("migd has nothing of the pods", || {
        let remains = cluster.sh("a", "migd ps -a --json; migd addr ls --json; migd volume ls --json");
        !remains.contains("\"pod-") && !remains.contains("\"pvc-")
    });
    wait_until("the pods are gone", || items(cluster, "pods").is_empty());
}

/// Kills the controller's processes, and replaces their pods, which would restart them with a growing delay.
fn kill_controllers(cluster: &Cluster) {
    let containers = r#"ctr -n k8s.io containers ls -q 'labels."io.kubernetes.container.name"==controller'"#;
    for node in ["a", "b"] {
        cluster.sh(node, &format!("for id in $({containers}); do ctr -n k8s.io tasks kill -s KILL $id || true; done"));
    }
    let selector = "--selector=app.kubernetes.io/component=controller";
    cluster.kubectl(&["delete", "pods", "--namespace=migd-system", selector, "--force", "--wait=false"]);
}

pub struct Redis(BufReader<TcpStream>);

impl Redis {
    pub fn connect(cluster: &Cluster, host: &str, address: &Value) -> Redis {
        let server = SocketAddr::new(address.as_str().unwrap().parse().unwrap(), 6379);
        Redis(BufReader::new(
            cluster.connect(host, server).unwrap_or_else(|error| panic!("{host} to {server}: {error}")),
        ))
    }

    pub fn call(&mut self, command: &str) -> String {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes()).unwrap();
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }
}

/// Meanwhile, counts over one connection to each pod, and keeps connecting to their Service from both nodes.
fn under_load(cluster: &Cluster, action: impl FnOnce()) {
    cluster.apply(SERVICE);
    let service = cluster.get(&["service/app"])["spec"]["clusterIP"].clone();
    let probe = format!("echo PING | busybox nc -w 1 {} 6379 || true", service.as_str().unwrap());
    wait_until("the Service works", || ["a", "b"].iter().all(|node| cluster.sh(node, &probe).contains("PONG")));
    let connect = |pod: &Value| Redis::connect(cluster, "client", &pod["status"]["podIP"]);
    let mut held = Vec::from_iter(items(cluster, "pods").iter().map(connect));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for count in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                held.iter_mut().for_each(|redis| assert_eq!(redis.call("INCR count"), format!(":{count}")));
                for node in ["a", "b"] {
                    assert_eq!(Redis::connect(cluster, node, &service).call("PING"), "+PONG");
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        let _stop = scopeguard::guard((), |()| is_done.store(true, Ordering::Relaxed));
        action();
    });
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_deployment_migrates_although_its_budget_allows_no_disruption() {
    let cluster = cluster();
    cluster.apply(&workload("Deployment", "replicas: 3", &format!("{REDIS}, {EMPTY_DIR}")));
    cluster.apply(
        "{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: app},
          spec: {minAvailable: 3, selector: {matchLabels: {app: app}}}}",
    );
    cluster.wait_until_ready("deployment/app");
    under_load(&cluster, || {
        for (from, to) in [("a", "b"), ("b", "a")] {
            drain(&cluster, from, to);
            let pods = settled_pods(&cluster, 3, to);
            assert!(pods.iter().all(|pod| pod["metadata"]["ownerReferences"][0]["kind"] == "ReplicaSet"));
        }
    });
    let migrations = items(&cluster, "podmigrations");
    assert_eq!(migrations.iter().filter(|it| it["status"]["downtime"].is_string()).count(), 6);
    delete_without_remains(&cluster, "deployments");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn the_pod_of_a_stateful_set_keeps_its_name_and_claim() {
    let cluster = cluster();
    let claims = "volumeClaimTemplates: [{metadata: {name: data},
        spec: {storageClassName: migd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}]";
    let apart = "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [
        {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: app}}}]}}";
    cluster.apply(&workload("StatefulSet", claims, &format!("{REDIS}, {apart}")));
    cluster.wait_until_ready("statefulset/app");
    cluster.kubectl(&["exec", "app-0", "--", "sh", "-c", "echo kept >/data/file"]);
    under_load(&cluster, || {
        drain(&cluster, "a", "b");
        assert_eq!(settled_pods(&cluster, 1, "b")[0]["metadata"]["name"], "app-0");
    });
    assert_eq!(items(&cluster, "podmigrations").len(), 1, "the drain's retry has evicted the successor");

    // A new pod on the other node gets the volume too.
    cluster.kubectl(&["uncordon", "a"]);
    cluster.kubectl(&["cordon", "b"]);
    cluster.kubectl(&["delete", "pod/app-0"]);
    cluster.kubectl(&["wait", "--for=create", "pod/app-0"]);
    cluster.wait_until_ready("pod/app-0");
    assert_eq!(cluster.kubectl(&["exec", "app-0", "--", "cat", "/data/file"]), "kept\n");

    cluster.kubectl(&["delete", "statefulset/app", "--cascade=foreground"]);
    cluster.apply(&bare_pod(
        "containers: [{name: runc, image: 'localhost/pause:1', volumeMounts: [{name: data, mountPath: /data}]}],
         volumes: [{name: data, persistentVolumeClaim: {claimName: data-app-0}}]",
    ));
    wait_until("the mount fails", || cluster.kubectl(&["get", "events"]).contains("`runtimeClassName: migd`"));
    delete_without_remains(&cluster, "pods,persistentvolumeclaims");
    wait_until("the PersistentVolume is gone", || items(&cluster, "persistentvolumes").is_empty());
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_shared_claim_stays_in_place_and_a_retained_volume_outlasts_its_claim() {
    let cluster = cluster();
    let shared = cluster.directory().join("shared");
    std::fs::create_dir_all(&shared).unwrap();
    let claim = |name: &str, fields: &str| {
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}},
              spec: {{resources: {{requests: {{storage: 64Mi}}}}, {fields}}}}}"
        ));
    };
    cluster.apply(
        "{apiVersion: v1, kind: PersistentVolume, metadata: {name: shared}, spec: {capacity: {storage: 64Mi},
          accessModes: [ReadWriteMany], local: {path: /run/kube/shared},
          nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}",
    );
    claim("shared", "storageClassName: '', accessModes: [ReadWriteMany]");
    claim("own", "storageClassName: migd, accessModes: [ReadWriteOnce]");
    cluster.apply(&bare_pod(
        "runtimeClassName: migd, terminationGracePeriodSeconds: 0, containers: [{name: writer, image: 'localhost/busybox:1',
            command: [sh, -c, 'echo kept >>/own/file; i=0; while sleep 0.1; do echo $((i += 1)); done >/shared/count'],
            volumeMounts: [{name: shared, mountPath: /shared}, {name: own, mountPath: /own}]}],
         volumes: [{name: shared, persistentVolumeClaim: {claimName: shared}}, {name: own, persistentVolumeClaim: {claimName: own}}]",
    ));
    cluster.wait_until_ready("pod/app");
    let count = || std::fs::read_to_string(shared.join("count")).unwrap();
    for (from, to) in [("a", "b"), ("b", "a")] {
        drain(&cluster, from, to);
        settled_pods(&cluster, 1, to);
        let before = count().len();
        wait_until("the pod writes to its open file", || count().len() > before);
    }
    assert!(count().lines().zip(1..).all(|(line, number)| line.parse() == Ok(number)), "{}", count());

    let name = cluster.get(&["persistentvolumeclaim/own"])["spec"]["volumeName"].as_str().unwrap().to_owned();
    let volume = format!("persistentvolume/{name}");
    let change = |spec: &str| cluster.kubectl(&["patch", &volume, "--patch", &format!("spec: {{{spec}}}")]);
    change("persistentVolumeReclaimPolicy: Retain");
    cluster.kubectl(&["delete", "pod/app", "persistentvolumeclaim/own"]);
    cluster.kubectl(&["wait", "--for=jsonpath={.status.phase}=Released", &volume]);
    change("claimRef: null");
    claim("again", &format!("storageClassName: migd, accessModes: [ReadWriteOnce], volumeName: {name}"));
    cluster.apply(&bare_pod(
        "runtimeClassName: migd, restartPolicy: Never, volumes: [{name: own, persistentVolumeClaim: {claimName: again}}],
         containers: [{name: reader, image: 'localhost/busybox:1', command: [cat, /own/file], volumeMounts: [{name: own, mountPath: /own}]}]",
    ));
    cluster.kubectl(&["wait", "--timeout=3m", "--for=jsonpath={.status.phase}=Succeeded", "pod/app"]);
    assert_eq!(cluster.kubectl(&["logs", "app"]), "kept\n");

    change("persistentVolumeReclaimPolicy: Delete");
    delete_without_remains(&cluster, "pods,persistentvolumeclaims");
    cluster.kubectl(&["delete", "persistentvolume/shared"]);
    assert!(!cluster.sh("a", "cat /proc/mounts").contains("migd-kubernetes/shared"));
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_bare_pod_stays_without_a_target_and_migrates_on_request() {
    let cluster = cluster();
    cluster.apply(&bare_pod(&format!("{REDIS}, {EMPTY_DIR}")));
    cluster.wait_until_ready("pod/app");
    under_load(&cluster, || {
        try_drain(&cluster, "a", "--dry-run=server").unwrap();
        assert_eq!(items(&cluster, "podmigrations").len(), 0);

        migrate(&cluster, "cordoned", "podName: app");
        await_migrations(&cluster, "Failed");
        assert_eq!(cluster.get(&["podmigration/cordoned"])["status"]["reason"], "NoTarget");
        settled_pods(&cluster, 1, "a");
        cluster.kubectl(&["delete", "podmigration/cordoned"]);

        cluster.kubectl(&["uncordon", "b"]);
        for node in ["b", "a"] {
            migrate(&cluster, node, &format!("podName: app, targetNode: {node}"));
            await_migrations(&cluster, "Succeeded");
            assert_eq!(settled_pods(&cluster, 1, node)[0]["metadata"]["name"], "app");
        }
    });
    delete_without_remains(&cluster, "pods");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn an_obstacle_blocks_the_drain_until_the_policy_allows_the_eviction() {
    let cluster = cluster();
    cluster.apply(&bare_pod(
        "runtimeClassName: migd, terminationGracePeriodSeconds: 1, containers: [{name: main, image: 'localhost/busybox:1',
         command: [sh, -c, 'exec 4</dev/null; exec 3</proc/self/fdinfo/4; exec sleep 9999 4<&-']}]",
    ));
    cluster.wait_until_ready("pod/app");
    cluster.kubectl(&["uncordon", "b"]);
    wait_until("the drain names the remedy", || {
        try_drain(&cluster, "a", "--timeout=1s").unwrap_err().contains("migd.internal/on-obstacle=Evict")
    });
    let status = &items(&cluster, "podmigrations")[0]["status"];
    assert!(status["obstacles"][0]["message"].as_str().unwrap().contains("fdinfo"), "{status}");
    settled_pods(&cluster, 1, "a");
    cluster.kubectl(&["exec", "app", "--", "true"]);

    cluster.kubectl(&["annotate", "pod/app", "migd.internal/on-obstacle=Evict"]);
    try_drain(&cluster, "a", "--timeout=2m").unwrap();
    assert_eq!(items(&cluster, "pods").len(), 0);
    delete_without_remains(&cluster, "podmigrations");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_new_controller_continues_from_every_phase() {
    let cluster = cluster();
    cluster.apply(&workload("StatefulSet", "replicas: 1", &format!("{REDIS}, {EMPTY_DIR}")));
    cluster.wait_until_ready("statefulset/app");
    // Enough memory for the phase Migrating to be seen.
    let mut redis = Redis::connect(&cluster, "client", &cluster.get(&["pod/app-0"])["status"]["podIP"]);
    assert_eq!(redis.call("SETRANGE large 200000000 x"), ":200000001");
    cluster.kubectl(&["uncordon", "b"]);
    under_load(&cluster, || {
        migrate(&cluster, "app", "podName: app-0");
        for phase in ["Preparing", "Migrating", "Switching", "Replacing", "Finishing"] {
            await_migrations(&cluster, phase);
            kill_controllers(&cluster);
        }
        await_migrations(&cluster, "Succeeded");
        assert_eq!(settled_pods(&cluster, 1, "b")[0]["metadata"]["name"], "app-0");
    });
    delete_without_remains(&cluster, "statefulsets");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_new_controller_continues_a_migration_that_is_copying_a_claim() {
    let cluster = Cluster::without_chart(&[]);
    // The copy outlasts the controller's lease.
    cluster.script(&["chart", "--set=migration.tokenGrace=3s,daemon.bandwidth=1MB"]);
    cluster.script(&["load", "redis"]);
    cluster.kubectl(&["cordon", "b"]);
    let spec = "{storageClassName: migd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 128Mi}}}";
    let claims = format!("volumeClaimTemplates: [{{metadata: {{name: data}}, spec: {spec}}}]");
    cluster.apply(&workload("StatefulSet", &claims, REDIS));
    cluster.wait_until_ready("statefulset/app");
    let mut redis = Redis::connect(&cluster, "client", &cluster.get(&["pod/app-0"])["status"]["podIP"]);
    let inside = |script| cluster.kubectl(&["exec", "app-0", "--", "sh", "-ec", script]);
    let sum = inside("head -c 45000000 /dev/urandom >/data/file; md5sum /data/file");

    cluster.kubectl(&["uncordon", "b"]);
    migrate(&cluster, "app", "podName: app-0");
    wait_until("the job migrates", || cluster.sh("a", "migd history").contains("in progress"));
    kill_controllers(&cluster);
    await_migrations(&cluster, "Succeeded");
    settled_pods(&cluster, 1, "b");
    assert_eq!(redis.call("PING"), "+PONG");
    assert_eq!(inside("md5sum /data/file"), sum);
}

/// The layers belong to containerd, and have other inode numbers on each node.
#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn python_loads_new_libraries_after_each_migration() {
    let cluster = cluster();
    cluster.script(&["load", "python"]);
    cluster.apply(&bare_pod(
        "runtimeClassName: migd, terminationGracePeriodSeconds: 0, containers: [{name: main, image: 'localhost/python:1',
         readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1, timeoutSeconds: 5}}]",
    ));
    cluster.wait_until_ready("pod/app");
    let inside = |script| inside(&cluster, "app", script);
    let mut known = std::collections::HashMap::new();
    for (from, to) in [("a", "b"), ("b", "a"), ("a", "b")] {
        drain(&cluster, from, to);
        settled_pods(&cluster, 1, to);
        assert_eq!(inside("wget -qO- http://127.0.0.1/load").split(' ').count(), 2);
        for line in inside("find /usr -type f -exec stat -c '%i %n' {} +").lines() {
            let (number, path) = line.split_once(' ').unwrap();
            assert_eq!(known.entry(number.to_owned()).or_insert_with(|| path.to_owned()), path);
        }
    }
}
