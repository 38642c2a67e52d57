//! Pods behave under migd as under runc, also after a drain.

use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};
use tests::fixture::text;
use tests::kubernetes::Cluster;
use tests::wait::eventually;

use crate::migration::{items, kubectl, wait_until};
use crate::specifications::{self, Case, OBJECTS, container, merge};

const RUNTIMES: [&str; 2] = ["runc", "migd"];
const IDLE: &str = "trap 'echo bye; exit 3' TERM; echo up; sleep 10000 & wait";

/// Creates `NAME-runc` on node b, and `NAME-migd` on any node.
fn create(cluster: &Cluster, name: &str, fields: &Value, main: &Value) {
    let pods = [json!({ "nodeName": "b" }), json!({ "runtimeClassName": "migd" })].into_iter().zip(RUNTIMES).map(|(own, runtime)| {
        let spec = json!({ "terminationGracePeriodSeconds": 5, "containers": [merge(container("main", IDLE), main.clone())] });
        let metadata = json!({ "name": format!("{name}-{runtime}"), "labels": { "app": "app", "runtime": runtime } });
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": merge(merge(spec, own), fields.clone()) })
    });
    cluster.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": Vec::from_iter(pods) }).to_string());
}

/// Everything that `kubectl exec` shows of a script.
fn observe(cluster: &Cluster, pod: &str, script: &str) -> String {
    let output = cluster.try_kubectl(&["exec", pod, "--container=main", "--", "sh", "-c", script]);
    format!("{}\n{}{}", output.status, text(&output.stdout), text(&output.stderr))
}

fn expect(what: &str, expected: &str, mut seen: impl FnMut() -> String) {
    eventually(|| {
        Some(seen()).filter(|seen| !seen.contains(expected)).map_or(Ok(()), |it| Err(format!("{what}: {it}")))
    });
}

/// Migrates a node's migd pods, and waits until only their successors are left.
fn drain(cluster: &Cluster, from: &str, to: &str) {
    kubectl(cluster, &format!("uncordon {to}"));
    kubectl(cluster, &format!("drain {from} --pod-selector=runtime=migd --force --delete-emptydir-data --timeout=5m"));
    kubectl(cluster, "wait --timeout=5m --for=condition=Succeeded podmigrations --all");
    wait_until("the former pods are gone", || kubectl(cluster, "get pods -l migd.internal/migration").is_empty());
    assert_eq!(kubectl(cluster, &format!("get pods -l runtime=migd --field-selector=spec.nodeName!={to}")), "");
}

fn cluster() -> Cluster {
    let cluster = crate::migration::cluster();
    cluster.apply(OBJECTS);
    cluster
}

fn start(cluster: &Cluster, cases: &[Case]) {
    cases.iter().for_each(|(name, fields, main, _)| create(cluster, name, fields, main));
    kubectl(cluster, "wait --timeout=3m --for=jsonpath={.status.containerStatuses[0].started}=true pods --all");
}

/// What the API, the EndpointSlices and the kubelets' resource metrics show of each pod, by its name.
fn outside_views(cluster: &Cluster) -> Value {
    let metrics =
        ["a", "b"].map(|node| kubectl(cluster, &format!("get --raw /api/v1/nodes/{node}/proxy/metrics/resource")));
    let slices = items(cluster, "endpointslices");
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let view = |pod: Value| {
        let (name, status) = (pod["metadata"]["name"].as_str().unwrap(), &pod["status"]);
        let containers = [list(&status["initContainerStatuses"]), list(&status["containerStatuses"])].concat();
        let endpoints =
            slices.iter().flat_map(|it| list(&it["endpoints"])).filter(|it| it["addresses"][0] == status["podIP"]);
        let labels = format!(r#"{{container="main",namespace="{}",pod="{name}"}}"#, cluster.namespace());
        let series = metrics.iter().flat_map(|it| it.lines()).filter_map(|line| Some(line.split_once(&labels)?.0));
        let view = json!({
            "status": [status["phase"], status["qosClass"]],
            "conditions": Value::from_iter(list(&status["conditions"]).iter().map(|it| json!([it["type"], it["status"]]))),
            "containers": Value::from_iter(containers.iter().map(|it| json!([it["name"], it["ready"], it["started"], it["restartCount"]]))),
            "endpoints": Value::from_iter(endpoints.map(|it| json!([it["conditions"], it["hostname"]]))),
            "metrics": Value::from_iter(series.filter(|name| !name.contains("swap"))),
        });
        (name.to_owned(), view)
    };
    items(cluster, "pods").into_iter().map(view).collect()
}

fn differences(cases: &[Case], view: impl Fn(&str, &str) -> String) -> String {
    let of_case = |(name, .., script): &Case| {
        let [runc, migd] = RUNTIMES.map(|runtime| view(&format!("{name}-{runtime}"), script));
        (runc != migd).then(|| format!("--- {name} under runc: {runc}\n--- under migd: {migd}\n"))
    };
    cases.iter().filter_map(of_case).collect()
}

/// Returns how the pods differ from the inside, once they look the same from the outside.
fn compare(cluster: &Cluster, cases: &[Case]) -> String {
    eventually(|| {
        let views = outside_views(cluster);
        Some(differences(cases, |pod, _| views[pod].to_string())).filter(|it| !it.is_empty()).map_or(Ok(()), Err)
    });
    differences(cases, |pod, script| {
        let seen = observe(cluster, pod, script);
        assert!(pod.ends_with("migd") || seen.lines().count() > 1, "{pod}: {seen}");
        seen
    })
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn running_pods_look_as_under_runc_before_and_after_two_drains() {
    let (cluster, mut found) = (cluster(), String::new());
    for cases in
        [specifications::volumes(), specifications::settings(), specifications::combinations()].concat().chunks(11)
    {
        start(&cluster, cases);
        found += &compare(&cluster, cases);
        for (from, to) in [("a", "b"), ("b", "a")] {
            drain(&cluster, from, to);
            found += &compare(&cluster, cases).replace("under migd", &format!("after leaving {from}"));
        }
        kubectl(&cluster, "delete pods --all");
    }
    assert!(found.is_empty(), "{found}");
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn streams_tokens_updates_and_hooks_work_after_a_drain() {
    let cluster = cluster();
    start(&cluster, &specifications::combinations());
    check_streams(&cluster);
    assert_eq!(cluster.kubectl(&["logs", "plain-migd"]), "up\n");
    let token = "cat /var/run/secrets/kubernetes.io/serviceaccount/token";
    let old_token = observe(&cluster, "plain-migd", token);
    observe(&cluster, "plain-migd", "echo kept >/layer");

    drain(&cluster, "a", "b");
    check_streams(&cluster);
    expect("the writable layer", "kept", || observe(&cluster, "plain-migd", "cat /layer; echo later >/proc/1/fd/2"));
    expect("the log", "later", || cluster.kubectl(&["logs", "plain-migd"]));
    let new_token = cluster.kubectl(&["exec", "plain-migd", "--", "sh", "-c", token]);
    assert!(!old_token.contains(&new_token));
    let whoami = cluster.try_kubectl(&[
        "--kubeconfig=/dev/null",
        "--server=https://10.99.0.102:6443",
        "--insecure-skip-tls-verify",
        "--token",
        &new_token,
        "auth",
        "whoami",
    ]);
    assert!(text(&whoami.stdout).contains("plain-migd"), "{whoami:?}");

    // A change of the pod makes the kubelet read the ConfigMap at once.
    cluster.kubectl(&["patch", "configmap/config", "--patch", r#"{"data": {"a": "changed"}}"#]);
    expect("the ConfigMap", "changedone", || {
        cluster.kubectl(&["annotate", "--overwrite", "pod/projections-migd", &format!("at={}", api::unix_ms())]);
        observe(&cluster, "projections-migd", "cat /c/a /etc/one")
    });

    // The first real restart runs both hooks.
    observe(&cluster, "hooks-migd", "rm /v/hooks");
    expect("the hooks", "stopping\nstarted\n", || observe(&cluster, "hooks-migd", "cat /v/hooks"));
    // The pod's status names the previous container only after the hook has returned.
    expect("the last log", "bye", || text(&cluster.try_kubectl(&["logs", "--previous", "hooks-migd"]).stdout));
}

/// Checks input, a terminal, attaching, port forwarding and statistics.
fn check_streams(cluster: &Cluster) {
    let namespace = cluster.namespace();
    let mut command =
        cluster.command(&["kubectl", "--namespace", namespace, "exec", "-i", "plain-migd", "--", "wc", "-c"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(&vec![b'x'; 3_000_000]).unwrap();
    assert_eq!(text(&child.wait_with_output().unwrap().stdout), "3000000\n");
    let terminal = format!("script -qc 'kubectl -n {namespace} exec -it plain-migd -- tty' /dev/null");
    assert!(cluster.sh("cp", &terminal).contains("/dev/pts/"));
    let attach = format!("(echo 'echo $((6 * 7))'; sleep 2) | kubectl -n {namespace} attach -qi shell-migd");
    expect("the attached shell", "42\n", || cluster.sh("cp", &attach));
    let forward = format!(
        "kubectl -n {namespace} port-forward sidecars-migd 18080:80 >/dev/null & trap \"kill $!\" EXIT
         timeout 30 sh -c 'until busybox wget -qO- 127.0.0.1:18080; do sleep 0.2; done'"
    );
    assert_eq!(cluster.sh("cp", &forward), "once\nstarted\n");
    let node = cluster.get(&["pod/plain-migd"])["spec"]["nodeName"].as_str().unwrap().to_owned();
    eventually(|| {
        let metrics = cluster.kubectl(&["get", "--raw", &format!("/api/v1/nodes/{node}/proxy/metrics/resource")]);
        let own = format!(
            r#"container_memory_working_set_bytes{{container="main",namespace="{namespace}",pod="plain-migd"}} "#
        );
        let bytes = metrics.lines().find_map(|line| line.strip_prefix(&own)?.split(' ').next()?.parse::<f64>().ok());
        bytes.filter(|bytes| (1e4..1e7).contains(bytes)).ok_or(format!("it has {bytes:?} bytes"))
    });
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn pods_end_as_under_runc() {
    let cluster = Cluster::with_chart(&[]);
    let script = |script: &str| json!({ "command": ["sh", "-c", script] });
    let cases = [
        ("success", script("echo out; cat")),
        ("failure", script("echo err >&2; echo why >/dev/termination-log; exit 7")),
        ("log", merge(script("echo last; exit 1"), json!({ "terminationMessagePolicy": "FallbackToLogsOnError" }))),
        ("missing", json!({ "command": ["/nonexistent"] })),
        (
            "unhealthy",
            json!({ "livenessProbe": { "exec": { "command": ["false"] }, "failureThreshold": 1, "periodSeconds": 2 } }),
        ),
        (
            "stubborn",
            merge(
                script("exec sleep 1000"),
                json!({ "livenessProbe": { "tcpSocket": { "port": 1 }, "failureThreshold": 1, "periodSeconds": 2 } }),
            ),
        ),
        ("output", script("seq 200000")),
    ];
    cases.iter().for_each(|(name, main)| create(&cluster, name, &json!({ "restartPolicy": "Never" }), main));
    for (name, _) in cases {
        let [runc, migd] = RUNTIMES.map(|runtime| {
            let pod = format!("pod/{name}-{runtime}");
            let status = eventually(|| {
                let status = cluster.get(&[&pod])["status"].clone();
                if status["phase"] == "Succeeded" || status["phase"] == "Failed" {
                    Ok(status)
                } else {
                    Err(status.to_string())
                }
            });
            let end = &status["containerStatuses"][0]["state"]["terminated"];
            let message = if end["reason"] == "StartError" {
                end["message"].to_string().contains("/nonexistent").into()
            } else {
                end["message"].clone()
            };
            let log = cluster.kubectl(&["logs", &pod]);
            json!([status["phase"], end["exitCode"], end["reason"], message, log.len(), log.lines().last()])
        });
        assert_eq!(runc, migd, "{name}");
    }
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_pod_outlasts_containerd_and_the_daemon_but_not_its_shim() {
    let cluster = Cluster::with_chart(&[]);
    let main = json!({ "command": ["sh", "-c", "echo run >>/v/runs; i=0; while sleep 0.05; do echo $((i += 1)); done"],
                       "volumeMounts": [{ "name": "v", "mountPath": "/v" }] });
    create(&cluster, "count", &json!({ "nodeName": "a", "volumes": [{ "name": "v", "emptyDir": {} }] }), &main);
    cluster.wait_until_ready("pod/count-migd");
    let pod = cluster.get(&["pod/count-migd"]);
    let runs = || observe(&cluster, "count-migd", "cat /v/runs; pidof sh | wc -w");
    for service in ["containerd", "kubelet"] {
        cluster.script(&["kill", "a", service]);
        cluster.script(&["start", "a", service]);
        expect(service, "0\nrun\n2\n", runs);
    }
    // The agent restarts the daemon.
    cluster.sh("a", "kill -9 $(cat /run/migd-kubernetes/daemon.pid)");
    expect("the daemon", "running", || text(&cluster.try_script(&["on", "a", "migd", "ps"]).stdout));
    expect("the daemon", "0\nrun\n2\n", runs);
    let lines =
        || Vec::from_iter(cluster.kubectl(&["logs", "count-migd"]).lines().map(|line| line.parse::<usize>().unwrap()));
    let before = lines().len();
    let all =
        eventually(|| Some(lines()).filter(|all| all.len() > before + 20).ok_or("the log has stopped".to_owned()));
    assert!(all.iter().copied().eq(1..=all.len()), "{all:?}");

    // The next sandbox has the same address and emptyDir.
    let uid = pod["metadata"]["uid"].as_str().unwrap();
    cluster.sh("a", &format!("for shim in $(pgrep -f 'migd.* -namespace'); do ! grep -qs {uid} /proc/$shim/cwd/running || kill -9 $shim; done"));
    expect("a new run", "0\nrun\nrun\n2\n", runs);
    assert_eq!(cluster.get(&["pod/count-migd"])["status"]["podIP"], pod["status"]["podIP"]);
}
