//! A spot node with unchanged workloads is drained, and loses power two minutes after the notice.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tests::kubernetes::Cluster;

use crate::installation::converge;
use crate::migration::{Redis, bare_pod, items, kubectl, settled_pods, workload};

const NOTICE: Duration = Duration::from_secs(120);
const WORKLOADS: usize = 20;

/// Serves as an outside database. Returns the last number of each connection, which must count up.
fn serve_counters(cluster: &Cluster) -> Arc<Mutex<BTreeMap<usize, u64>>> {
    let listener = cluster.network("client").run(|| TcpListener::bind("10.99.0.101:5432")).unwrap();
    let counters = Arc::<Mutex<BTreeMap<_, _>>>::default();
    let shared = Arc::clone(&counters);
    std::thread::spawn(move || {
        for (index, stream) in listener.incoming().flatten().enumerate() {
            let counters = Arc::clone(&shared);
            std::thread::spawn(move || {
                for (line, number) in BufReader::new(&stream).lines().map_while(Result::ok).zip(1..) {
                    assert_eq!(line, u64::to_string(&number));
                    counters.lock().unwrap().insert(index, number);
                    writeln!(&stream, "ok").unwrap();
                }
            });
        }
    });
    counters
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn no_process_restarts_and_no_connection_breaks() {
    let cluster = Cluster::without_chart(&[("PROFILE", "aws"), ("NODES", "3")]);
    kubectl(&cluster, "label node/c migd.internal/egress=true");
    cluster.script(&["load", "redis"]);
    cluster.script(&["chart"]);
    kubectl(&cluster, &format!("label namespace {} migd.internal/migrate=true", cluster.namespace()));
    kubectl(&cluster, "taint nodes c system:NoSchedule");
    kubectl(&cluster, "cordon b");
    let counters = serve_counters(&cluster);
    let script =
        |text| format!("containers: [{{name: main, image: 'localhost/busybox:1', command: [sh, -c, '{text}']}}]");
    let writer = script("nc 10.99.0.101 5432 -e sh -c \"while echo \\$((i += 1)) && read ack; do sleep 1; done\"");
    let compute = script("until test -e /end; do seq 20000 | md5sum >>/sums; sleep 0.2; done");
    let redis = "containers: [{name: main, image: 'localhost/redis:1'}]";
    let named = |manifest: String, name: &str| manifest.replace(": app}", &format!(": {name}}}"));
    let mut manifests = vec![
        named(workload("Deployment", "replicas: 1", &writer), "writer"),
        bare_pod(redis).replace("name: app", "name: redis"),
        format!(
            "{{apiVersion: batch/v1, kind: Job, metadata: {{name: compute}}, spec: {{template: {{spec: {{restartPolicy: Never, {compute}}}}}}}}}"
        ),
    ];
    for number in manifests.len()..WORKLOADS {
        let kind = if number % 5 == 0 { "StatefulSet" } else { "Deployment" };
        manifests.push(named(workload(kind, "replicas: 1", redis), &format!("redis{number}")));
    }
    cluster.apply(&manifests.join("\n---\n"));
    converge(WORKLOADS, || kubectl(&cluster, "get pods -l migd.internal/pod").matches("Running").count());
    settled_pods(&cluster, WORKLOADS, "a");
    let servers = items(&cluster, "pods")
        .into_iter()
        .filter(|pod| pod["metadata"]["name"].as_str().unwrap().starts_with("redis"));
    let mut clients = Vec::from_iter(servers.map(|pod| Redis::connect(&cluster, "c", &pod["status"]["podIP"])));
    let token = kubectl(&cluster, "exec deployment/writer -- cat /var/run/secrets/kubernetes.io/serviceaccount/token");
    kubectl(&cluster, "exec job/compute -- touch /same");
    // The nodes' router stands for a link-local server of the cloud.
    cluster.sh("cp", "ip address add 169.254.99.1 dev lo; busybox httpd -p 169.254.99.1:80 -h /etc");
    assert_eq!(kubectl(&cluster, "exec job/compute -- timeout 20 wget -qO- 169.254.99.1/hostname"), "cp\n");
    kubectl(&cluster, "uncordon b");

    std::thread::scope(|scope| {
        let cloud = scope.spawn(|| {
            let begun = Instant::now();
            kubectl(&cluster, &format!("drain a --ignore-daemonsets --force --timeout={}s", NOTICE.as_secs()));
            println!("the drain took {:.0?}", begun.elapsed());
            kubectl(&cluster, &format!("--kubeconfig=/dev/null -s https://10.99.0.102:6443 --insecure-skip-tls-verify --token={token} auth whoami"));
            std::thread::sleep(NOTICE.saturating_sub(begun.elapsed()));
            cluster.script(&["poweroff", "a"]);
            kubectl(&cluster, "delete node/a");
            kubectl(&cluster, "wait --timeout=5m --for=condition=Succeeded podmigrations --all");
        });
        for count in (1..).take_while(|_| !cloud.is_finished()) {
            clients.iter_mut().for_each(|redis| assert_eq!(redis.call("INCR count"), format!(":{count}")));
            std::thread::sleep(Duration::from_millis(500));
        }
    });
    settled_pods(&cluster, WORKLOADS, "b");
    let last = counters.lock().unwrap()[&0];
    converge([true], || Vec::from_iter(counters.lock().unwrap().values().map(|now| *now > last + 1)));
    cluster.try_kubectl(&["exec", "job/compute", "--", "mv", "/same", "/end"]);
    converge("1/", || kubectl(&cluster, "get job/compute -o jsonpath={.status.succeeded}/{.status.failed}"));
}
