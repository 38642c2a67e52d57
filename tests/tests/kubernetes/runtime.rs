//! Pods behave under migd as under runc, also after a drain.

use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};
use tests::fixture::text;
use tests::kubernetes::Cluster;
use tests::wait::eventually;

const RUNTIMES: [&str; 2] = ["runc", "migd"];
const IDLE: &str = "trap 'echo bye; exit 3' TERM; echo up; sleep 10000 & wait";

const OBJECTS: &str = r#"
{apiVersion: v1, kind: ConfigMap, metadata: {name: config}, data: {a: one, b: two}}
---
{apiVersion: v1, kind: Secret, metadata: {name: secret}, stringData: {key: hidden}}"#;

/// The name, the pod's fields, those of its container `main`, and a script whose output must be the same.
fn cases() -> Vec<(&'static str, Value, Value, &'static str)> {
    let other = |name: &str, script: &str, more: Value| merge(container(name, script), more);
    let scratch = json!([{ "name": "v", "mountPath": "/v" }]);
    let privileges = "id; grep -E '^(Cap|NoNewPrivs)' /proc/1/status; umask";
    vec![
        (
            "plain",
            json!({ "hostname": "own", "hostAliases": [{ "ip": "192.0.2.1", "hostnames": ["alias"] }],
                    "dnsConfig": { "options": [{ "name": "ndots", "value": "2" }] } }),
            json!({ "workingDir": "/new/dir", "env": [{ "name": "A", "value": "x y" },
                    { "name": "B", "valueFrom": { "secretKeyRef": { "name": "secret", "key": "key" } } }] }),
            "hostname; cat /etc/hostname /etc/resolv.conf; grep alias /etc/hosts; pwd; env | sort; id; grep ^Cap /proc/1/status
             stat -fc %b /dev/shm; cat /proc/sys/net/ipv4/ip_unprivileged_port_start; pidof sleep | wc -w",
        ),
        (
            "restricted",
            json!({ "securityContext": { "runAsUser": 1000, "runAsGroup": 2000, "fsGroup": 3000, "supplementalGroups": [4000],
                    "seccompProfile": { "type": "RuntimeDefault" },
                    "sysctls": [{ "name": "net.ipv4.ip_local_port_range", "value": "20000 30000" }] },
                    "volumes": [{ "name": "v", "emptyDir": {} }, { "name": "s", "secret": { "secretName": "secret", "defaultMode": 256 } }] }),
            json!({ "securityContext": { "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false,
                    "capabilities": { "drop": ["ALL"], "add": ["NET_ADMIN"] } },
                    "volumeMounts": [scratch[0], { "name": "s", "mountPath": "/s" }] }),
            "id; grep -E '^(Cap|NoNewPrivs)' /proc/1/status; touch /tmp/x; touch /v/x; stat -Lc '%a %u %g' /v /v/x /s/key; cat /s/key
             unshare -U true; cat /proc/sys/net/ipv4/ip_local_port_range; echo >/dev/termination-log",
        ),
        (
            "capabilities",
            json!({}),
            json!({ "securityContext": { "capabilities": { "drop": ["CHOWN"], "add": ["SYS_PTRACE"] } } }),
            privileges,
        ),
        (
            "projections",
            json!({ "volumes": [{ "name": "c", "configMap": { "name": "config" } }, { "name": "v", "emptyDir": {} },
                    { "name": "p", "projected": { "sources": [
                        { "configMap": { "name": "config", "items": [{ "key": "b", "path": "deep/b", "mode": 448 }] } },
                        { "downwardAPI": { "items": [{ "path": "ns", "fieldRef": { "fieldPath": "metadata.namespace" } }] } }] } }] }),
            json!({ "volumeMounts": [{ "name": "c", "mountPath": "/c" }, { "name": "p", "mountPath": "/v/p" }, scratch[0],
                    { "name": "c", "mountPath": "/etc/one", "subPath": "a" }, { "name": "c", "mountPath": "/v/two", "subPath": "b" }] }),
            "ls /c /v /v/p /run/secrets/*/* /var/run/secrets/*/*; cat /c/* /etc/one /v/two /v/p/deep/b /v/p/ns; stat -Lc %a /v/p/deep/b; touch /c/a",
        ),
        (
            "sidecars",
            json!({ "volumes": [{ "name": "v", "emptyDir": {} }, { "name": "shm", "emptyDir": { "medium": "Memory", "sizeLimit": "128Mi" } }],
                    "initContainers": [
                        other("first", "mkdir /v/sub; echo once >>/v/sub/index.html", json!({ "volumeMounts": scratch })),
                        other("side", "echo started >>/v/sub/index.html; exec httpd -f -h /v/sub", json!({ "volumeMounts": scratch,
                            "restartPolicy": "Always", "startupProbe": { "tcpSocket": { "port": 80 }, "periodSeconds": 1 } })),
                        other("second", "wget -O /v/seen 127.0.0.1", json!({ "volumeMounts": scratch }))] }),
            json!({ "volumeMounts": [{ "name": "v", "mountPath": "/v", "readOnly": true }, { "name": "shm", "mountPath": "/dev/shm" },
                    { "name": "v", "mountPath": "/sub", "subPath": "sub" }],
                    "readinessProbe": { "httpGet": { "port": 80 }, "periodSeconds": 1 } }),
            "cat /v/seen /sub/*; wget -qO- localhost; pidof httpd; touch /v/x; stat -fc %b /dev/shm",
        ),
        (
            "hooks",
            json!({ "volumes": [{ "name": "v", "emptyDir": {} }] }),
            json!({ "volumeMounts": scratch, "tty": true, "stdin": true,
                    "lifecycle": { "postStart": { "exec": { "command": ["sh", "-c", "echo started >>/v/hooks"] } },
                                   "preStop": { "exec": { "command": ["sh", "-c", "echo stopping >>/v/hooks"] } } },
                    "livenessProbe": { "exec": { "command": ["test", "-s", "/v/hooks"] }, "periodSeconds": 1, "timeoutSeconds": 10 } }),
            "cat /v/hooks; readlink /proc/1/fd/0",
        ),
        ("shell", json!({}), json!({ "command": ["sh"], "stdin": true }), "stat -Lc %F /proc/1/fd/0 /proc/1/fd/1"),
    ]
}

fn container(name: &str, script: &str) -> Value {
    json!({ "name": name, "image": "localhost/busybox:1", "imagePullPolicy": "Never", "command": ["sh", "-c", script] })
}

fn merge(mut object: Value, more: Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

/// Creates `NAME-runc` on node b, and `NAME-migd` on any node.
fn create(cluster: &Cluster, name: &str, fields: &Value, main: &Value) {
    let pods = [json!({ "nodeName": "b" }), json!({ "runtimeClassName": "migd" })].into_iter().zip(RUNTIMES).map(|(own, runtime)| {
        let spec = json!({ "terminationGracePeriodSeconds": 5, "containers": [merge(container("main", IDLE), main.clone())] });
        let metadata = json!({ "name": format!("{name}-{runtime}") });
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

/// Migrates the pods of node a, and waits until only their successors are left.
fn drain(cluster: &Cluster, names: &[&str]) {
    cluster.kubectl(&["uncordon", "b"]);
    cluster.drain("a");
    cluster.kubectl(&["wait", "--timeout=5m", "--for=jsonpath={.status.phase}=Succeeded", "podmigrations", "--all"]);
    for name in names {
        cluster.wait_until_ready(&format!("pod/{name}-migd"));
        assert_eq!(cluster.get(&[&format!("pod/{name}-migd")])["spec"]["nodeName"], "b");
    }
    cluster.kubectl(&["uncordon", "a"]);
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn running_pods_look_as_under_runc_before_and_after_a_drain() {
    let (cluster, cases) = (Cluster::without_chart(&[]), cases());
    cluster.script(&["chart", "--set", "migration.tokenGrace=2s"]);
    cluster.apply(OBJECTS);
    cluster.kubectl(&["cordon", "b"]);
    cases.iter().for_each(|(name, fields, main, _)| create(&cluster, name, fields, main));
    cluster.kubectl(&["wait", "--timeout=3m", "--for=condition=Ready", "pods", "--all"]);
    let compare = || {
        let differences = cases.iter().filter_map(|(name, .., script)| {
            let [runc, migd] = RUNTIMES.map(|runtime| observe(&cluster, &format!("{name}-{runtime}"), script));
            assert!(runc.lines().count() > 2, "{name}: {runc}");
            (runc != migd).then(|| format!("--- {name} under runc: {runc}\n--- under migd: {migd}\n"))
        });
        let differences = String::from_iter(differences);
        assert!(differences.is_empty(), "{differences}");
        check_streams(&cluster);
    };
    compare();
    assert_eq!(cluster.kubectl(&["logs", "plain-migd"]), "up\n");
    let token = "cat /var/run/secrets/kubernetes.io/serviceaccount/token";
    let old_token = observe(&cluster, "plain-migd", token);
    observe(&cluster, "plain-migd", "echo kept >/layer");

    drain(&cluster, &Vec::from_iter(cases.iter().map(|(name, ..)| *name)));
    compare();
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
