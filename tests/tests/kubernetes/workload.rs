//! A whole application through many drains, and the costs of the runtime.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tests::figures::sample;
use tests::fixture::text;
use tests::kubernetes::Cluster;
use tests::wait::eventually;

const DATABASE: &str = r#"
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {selector: {app: db}, ports: [{port: 5432}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: {storageClassName: migd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      runtimeClassName: migd
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999}
      containers:
      - name: db
        image: localhost/postgresql:1
        args: [start, -c, shared_buffers=16MB]
        volumeMounts: [{name: data, mountPath: /data}]
        readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 2, timeoutSeconds: 5}
"#;

/// Every container records its start. `held` writes on one connection, and `new` opens one for each row. Both exit at
/// their first error, and log the rows that the server has acknowledged.
const CLIENTS: &str = r#"
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: app}, spec: {minAvailable: 3, selector: {matchLabels: {app: app}}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: app}
spec:
  replicas: 3
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      runtimeClassName: migd
      terminationGracePeriodSeconds: 1
      volumes: [{name: acks, emptyDir: {}}]
      initContainers:
      - name: init
        image: localhost/postgresql:1
        command: [psql, -h, db, -U, postgres, -c, "insert into starts values ('init')"]
      - name: new
        restartPolicy: Always
        image: localhost/postgresql:1
        volumeMounts: [{name: acks, mountPath: /acks}]
        command:
        - sh
        - -ec
        - |
          sql() { psql -Atq -h $DB_SERVICE_HOST -U postgres -c "$1"; }
          sql "insert into starts values ('new')"
          for i in $(seq 100000); do sql "insert into rows values ('$HOSTNAME-new', $i) returning *"; sleep 0.5; done >/acks/new
      containers:
      - name: held
        image: localhost/postgresql:1
        volumeMounts: [{name: acks, mountPath: /acks}]
        command:
        - sh
        - -ec
        - |
          { echo "insert into starts values ('held');"
            for i in $(seq 100000); do echo "insert into rows values ('$HOSTNAME-held', $i) returning *; select from pg_sleep(0.1);"; done
          } | psql -Atq -v ON_ERROR_STOP=1 -h db -U postgres >/acks/held
"#;

fn sql(cluster: &Cluster, query: &str) -> String {
    cluster.kubectl(&["exec", "db-0", "--", "psql", "-Atq", "-U", "postgres", "-c", query])
}

/// The last number of each writer in lines of `WRITER|NUMBER`.
fn numbers(rows: &str) -> BTreeMap<String, u64> {
    rows.lines()
        .filter_map(|row| row.split_once('|'))
        .map(|(writer, it)| (writer.into(), it.parse().unwrap()))
        .collect()
}

/// Drains a node, and waits until only the successors are left.
fn drain(cluster: &Cluster, node: &str) {
    cluster.drain(node);
    eventually(|| {
        let phases = cluster.kubectl(&["get", "podmigrations", "--output=jsonpath={..status.phase}"]);
        if phases.split_whitespace().all(|phase| phase == "Succeeded") { Ok(()) } else { Err(phases) }
    });
}

#[test]
#[ignore = "slow: DRAINS (20) drains of a Kubernetes cluster"]
fn an_application_with_a_database_notices_no_drain() {
    let cluster = Cluster::without_chart(&[("NODES", "3")]);
    cluster.script(&["load", "postgresql"]);
    cluster.script(&["chart", "--set", "migration.tokenGrace=2s"]);
    cluster.apply(DATABASE);
    cluster.wait_until_ready("statefulset/db");
    sql(&cluster, "create table starts (container text); create table rows (writer text, number int)");
    cluster.apply(CLIENTS);
    cluster.wait_until_ready("deployment/app");
    let started = sql(&cluster, "select pg_postmaster_start_time()");

    let mut acknowledged = BTreeMap::<String, u64>::new();
    for round in 0..std::env::var("DRAINS").map_or(20, |text| text.parse().unwrap()) {
        let selector = if round % 2 == 0 { "--selector=app=db" } else { "--selector=app=app" };
        let node = cluster.get(&["pods", selector])["items"][0]["spec"]["nodeName"].as_str().unwrap().to_owned();
        let began = Instant::now();
        drain(&cluster, &node);
        println!("round {round}: drained {node} in {:.0?}", began.elapsed());
        if round % 5 == 2 {
            cluster.script(&["reboot", &node]);
            cluster.wait_until_ready(&format!("node/{node}"));
            cluster.kubectl(&["--namespace=migd-system", "rollout", "status", "daemonset/migd-agent"]);
        }
        cluster.kubectl(&["uncordon", &node]);

        let before = std::mem::take(&mut acknowledged);
        acknowledged = eventually(|| {
            let pods = cluster.kubectl(&["get", "pods", "--selector=app=app", "--output=name"]);
            let last = |pod| cluster.try_kubectl(&["exec", pod, "-c", "held", "--", "sh", "-c", "grep -h . /acks/*"]);
            let now = numbers(&String::from_iter(pods.lines().map(|pod| text(&last(pod).stdout))));
            let progress = now.iter().filter(|(writer, number)| before.get(*writer) < Some(number)).count();
            if (pods.lines().count(), progress) == (3, 6) { Ok(now) } else { Err(format!("{pods}{now:?}")) }
        });
        let whole = "select writer, count(*) from rows group by 1 having count(*) = max(number) and count(*) = count(distinct number)";
        let stored = numbers(&sql(&cluster, whole));
        assert!(
            acknowledged.iter().all(|(writer, number)| stored.get(writer) >= Some(number)),
            "{stored:?} {acknowledged:?}"
        );
        assert_eq!(
            sql(&cluster, "select container, count(*) from starts group by 1 order by 1"),
            "held|3\ninit|3\nnew|3\n"
        );
        assert_eq!(sql(&cluster, "select pg_postmaster_start_time()"), started);
    }
    let migrations = cluster.get(&["podmigrations"])["items"].as_array().unwrap().len();
    println!("{migrations} migrations; acknowledged rows: {acknowledged:?}");
}

/// A pod with a redis.
fn redis(name: &str, runtime: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{{runtime} automountServiceAccountToken: false,
           containers: [{{name: redis, image: 'localhost/redis:1'}}]}}}}"
    )
}

/// The slowest of a client's requests during `action`.
fn stall(cluster: &Cluster, server: SocketAddr, action: impl FnOnce()) -> Duration {
    let (mut stream, is_done) = (cluster.connect("client", server).unwrap(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut slowest = Duration::ZERO;
            while !is_done.load(Ordering::Relaxed) {
                let began = Instant::now();
                stream.write_all(b"PING\r\n").and_then(|()| stream.read_exact(&mut [0; 7])).unwrap();
                slowest = slowest.max(began.elapsed());
                std::thread::sleep(Duration::from_millis(1));
            }
            slowest
        });
        let stop = scopeguard::guard((), |()| is_done.store(true, Ordering::Relaxed));
        action();
        drop(stop);
        client.join().unwrap()
    })
}

/// The sum of `Pss` of a host's processes that match a pattern, in MB.
fn memory_mb(cluster: &Cluster, host: &str, pattern: &str) -> f64 {
    let script = format!(
        "for pid in $(pgrep -f '{pattern}'); do cat /proc/$pid/smaps_rollup; done | awk '/^Pss:/ {{ kb += $2 }} END {{ print kb + 0 }}'"
    );
    cluster.sh(host, &script).trim().parse::<f64>().unwrap() * 1024.0 / 1e6
}

#[test]
#[ignore = "benchmark: make bench-kubernetes"]
fn bench_costs_of_the_runtime() {
    const ROUNDS: usize = 5;
    const PODS: usize = 30;
    let cluster = Cluster::without_chart(&[]);
    cluster.script(&["load", "redis"]);
    cluster.script(&["chart"]);
    let start = |name: String, runtime| {
        let began = Instant::now();
        cluster.apply(&redis(&name, runtime));
        cluster.wait_until_ready(&format!("pod/{name}"));
        began.elapsed().as_secs_f64()
    };
    for round in 0..ROUNDS {
        sample("Until a pod is ready with runc, s", start(format!("runc-{round}"), ""));
        sample("The same with migd, s", start(format!("migd-{round}"), "runtimeClassName: migd,"));
    }

    let pod = cluster.get(&["pod/migd-0"]);
    let server = SocketAddr::new(pod["status"]["podIP"].as_str().unwrap().parse().unwrap(), 6379);
    let job = format!("pod-{}", pod["metadata"]["uid"].as_str().unwrap());
    for round in 0..ROUNDS {
        let node = cluster.get(&["pod/migd-0"])["spec"]["nodeName"].as_str().unwrap().to_owned();
        let by_controller = stall(&cluster, server, || {
            let kind = "apiVersion: migd.internal/v1alpha1, kind: PodMigration";
            cluster.apply(&format!("{{{kind}, metadata: {{name: m{round}}}, spec: {{podName: migd-0}}}}"));
            cluster.kubectl(&[
                "wait",
                "--timeout=2m",
                "--for=jsonpath={.status.phase}=Succeeded",
                "podmigrations",
                "--all",
            ]);
        });
        let other = if node == "a" { "b" } else { "a" };
        let by_command = stall(&cluster, server, || drop(cluster.sh("a", &format!("migd move {job} {node}"))));
        cluster.sh("a", &format!("migd move {job} {other}"));
        sample("Client stall with a PodMigration, ms", by_controller.as_secs_f64() * 1e3);
        sample("Client stall of the same pod with `migd move`, ms", by_command.as_secs_f64() * 1e3);
    }
    cluster.kubectl(&["delete", "pods,podmigrations", "--all"]);

    cluster.kubectl(&["cordon", "b"]);
    let own = || memory_mb(&cluster, "a", "^[^ ]*(migd|exe)[^ ]* (-namespace|shim|init|daemon)");
    let idle_mb = own();
    cluster.apply(&format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: small}}, spec: {{replicas: {PODS}, selector: {{matchLabels: {{app: small}}}},
          template: {{metadata: {{labels: {{app: small}}}}, spec: {{runtimeClassName: migd, containers: [{{name: redis, image: 'localhost/redis:1'}}]}}}}}}}}"
    ));
    cluster.wait_until_ready("deployment/small");
    sample("Added memory per pod, MB", (own() - idle_mb) / PODS as f64);
    cluster.kubectl(&["uncordon", "b"]);
    let began = Instant::now();
    cluster.drain("a");
    sample(&format!("Drain of {PODS} pods, s"), began.elapsed().as_secs_f64());
    sample("Memory of both controller replicas, MB", memory_mb(&cluster, "b", "^migd-kubernetes controller"));
    let phases =
        cluster.kubectl(&["get", "events", "--field-selector=involvedObject.kind=PodMigration", "--output=json"]);
    let phases: serde_json::Value = serde_json::from_str(&phases).unwrap();
    for phase in ["Preparing", "Migrating", "Switching"] {
        let is_own = |it: &&serde_json::Value| {
            it["reason"] == phase && it["involvedObject"]["name"].to_string().contains("small")
        };
        let times = phases["items"].as_array().unwrap().iter().filter(is_own).filter_map(|it| it["eventTime"].as_str());
        println!("{phase} began between {} and {}", times.clone().min().unwrap(), times.max().unwrap());
    }

    // No scheduler takes these pods. The collector reads them all when the Deployment is deleted.
    let other = |number| {
        let env =
            Vec::from_iter((0..20).map(|it| serde_json::json!({ "name": format!("V{it}"), "value": "x".repeat(60) })));
        let spec = serde_json::json!({ "schedulerName": "none", "containers": [{ "name": "c", "image": "none", "env": env }] });
        serde_json::json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": format!("other-{number}") }, "spec": spec }).to_string()
    };
    std::fs::write(cluster.directory().join("others.json"), String::from_iter((0..5000).map(other))).unwrap();
    cluster.kubectl(&["create", "--namespace=default", "--validate=false", "--filename=/run/kube/others.json"]);
    cluster.kubectl(&["wait", "--timeout=5m", "--for=condition=Succeeded", "podmigrations", "--all"]);
    crate::migration::delete_without_remains(&cluster, "deployments");
    for program in ["controller", "agent"] {
        let peaks =
            format!("for pid in $(pgrep -f '^migd-kubernetes {program}'); do grep VmHWM /proc/$pid/status; done");
        for kib in cluster.sh("b", &peaks).split_whitespace().filter_map(|word| word.parse::<f64>().ok()) {
            sample(&format!("Peak memory of each {program} with 5,000 other pods, MB"), kib * 1024.0 / 1e6);
        }
    }
}
