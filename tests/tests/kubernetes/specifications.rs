//! The pods that `runtime` compares under runc and migd.

use serde_json::{Value, json};

pub const OBJECTS: &str = r#"
{apiVersion: v1, kind: ConfigMap, metadata: {name: config}, data: {a: one, b: two}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: script}, data: {run: "exec 3<$0; sleep 10000 & wait"}}
---
{apiVersion: v1, kind: Service, metadata: {name: all}, spec: {clusterIP: None, selector: {app: app}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Secret, metadata: {name: secret}, stringData: {key: hidden}}"#;

/// The name, the pod's fields, those of its container `main`, and a script whose output must be the same.
pub type Case = (&'static str, Value, Value, &'static str);

/// Pods that combine several features.
pub fn combinations() -> Vec<Case> {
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
        (
            "shared-pids",
            json!({ "shareProcessNamespace": true, "initContainers": [
                other("first", "sleep 777 & echo '# edited' >>/etc/resolv.conf", json!({})),
                other("side", "echo side >/own; (sleep 8888 &); exec sleep 9999", json!({ "restartPolicy": "Always" }))] }),
            json!({}),
            "pid() { ps -o pid,args | awk -v it=$1 '$3 == it { print $1 }'; }
             ps -o args | grep ^sleep | sort; cat /proc/$(pid 8888)/root/own /own; tail -n 1 /etc/resolv.conf
             for it in 8888 9999 10000; do grep -h memory: /proc/$(pid $it)/cgroup; done | uniq -c | cut -c -8",
        ),
        ("shell", json!({}), json!({ "command": ["sh"], "stdin": true }), "stat -Lc %F /proc/1/fd/0 /proc/1/fd/1"),
    ]
}

pub fn settings() -> Vec<Case> {
    let pod = |name, fields, script| (name, fields, json!({}), script);
    let main = |name, fields, script| (name, json!({}), fields, script);
    let (score, resolver) = ("cat /proc/1/oom_score_adj /proc/self/oom_score_adj", "cat /etc/resolv.conf");
    let never = json!({ "exec": { "command": ["false"] }, "periodSeconds": 30 });
    let serve = json!(["httpd", "-f", "-h", "/etc"]);
    let startup = json!({ "httpGet": { "port": 80, "path": "/passwd" }, "periodSeconds": 3, "failureThreshold": 30 });
    let own_address = json!([{ "name": "IP", "valueFrom": { "fieldRef": { "fieldPath": "status.podIP" } } }]);
    let sysctls = json!([{ "name": "kernel.shm_rmid_forced", "value": "1" }, { "name": "net.ipv4.ping_group_range", "value": "0 9" }]);
    vec![
        main("best-effort", json!({}), score),
        main("burstable", json!({ "resources": { "requests": { "memory": "200Mi", "cpu": "10m" } } }), score),
        main("unready", json!({ "readinessProbe": never }), "pidof sleep | wc -w"),
        main("startup", json!({ "command": serve, "startupProbe": startup }), "wget -qO- 127.0.0.1/group"),
        main(
            "env-from",
            json!({ "envFrom": [{ "prefix": "C_", "configMapRef": { "name": "config" } }] }),
            "echo $C_a $C_b",
        ),
        main("address", json!({ "env": own_address }), "ip address | grep -cwF $IP; grep -cwF $IP /etc/hosts"),
        main("unknown-user", json!({ "securityContext": { "runAsUser": 12345 } }), "id; echo $HOME; touch /x"),
        main("known-user", json!({ "securityContext": { "runAsUser": 999 } }), "id; echo $HOME"),
        main("message", json!({ "terminationMessagePath": "/tmp/why" }), "stat -c '%F %a' /tmp/why"),
        main("limits", json!({}), "ulimit -n; ulimit -Hn; ulimit -s; nice"),
        main("kernel-files", json!({}), "cat /proc/keys /proc/timer_list; ls /dev /sys/firmware; touch /sys/x"),
        pod(
            "own-dns",
            json!({ "dnsPolicy": "None", "dnsConfig": { "nameservers": ["192.0.2.53"], "searches": ["a.test"] } }),
            resolver,
        ),
        pod("node-dns", json!({ "dnsPolicy": "Default" }), "wc -l /etc/resolv.conf"),
        pod(
            "subdomain",
            json!({ "hostname": "one", "subdomain": "all" }),
            "hostname; tail -n 1 /etc/hosts | cut -f 2-",
        ),
        pod("fqdn", json!({ "hostname": "two", "subdomain": "all", "setHostnameAsFQDN": true }), "hostname"),
        pod("no-token", json!({ "automountServiceAccountToken": false }), "ls /var/run/secrets"),
        pod(
            "sysctls",
            json!({ "securityContext": { "sysctls": sysctls } }),
            "sysctl kernel.shm_rmid_forced net.ipv4.ping_group_range",
        ),
        pod(
            "never-restarted",
            json!({ "restartPolicy": "Never", "initContainers": [container("first", "true")] }),
            "pidof sleep | wc -w",
        ),
    ]
}

pub fn volumes() -> Vec<Case> {
    let case = |name, source, mount, command: &str, script| {
        let mounts = [merge(json!({ "name": "v", "mountPath": "/v" }), mount)];
        let main = json!({ "volumeMounts": mounts, "env": [{ "name": "PART", "value": "a/b" }],
                           "command": ["sh", "-c", format!("{command}; exec sleep 10000")] });
        (name, json!({ "volumes": [merge(json!({ "name": "v" }), source)] }), main, script)
    };
    let (disk, whole) = (|| json!({ "emptyDir": {} }), || json!({}));
    let label = json!([{ "path": "app", "fieldRef": { "fieldPath": "metadata.labels['app']" } }]);
    let token = json!([{ "serviceAccountToken": { "path": "token", "audience": "other" } }]);
    vec![
        case(
            "memory",
            json!({ "emptyDir": { "medium": "Memory", "sizeLimit": "8Mi" } }),
            whole(),
            "exec >/v/open; ls -i /v/open >/inode; cp /bin/busybox /v; exec /v/busybox sleep 10000",
            "echo more >>/proc/1/fd/1; cat /v/open; stat -fc '%T %b' /v /dev/shm; stat -c %a /v
             ls -i /v/open | cmp - /inode; grep -c ' /v/busybox' /proc/1/maps",
        ),
        case(
            "script",
            json!({ "configMap": { "name": "script" } }),
            whole(),
            "exec sh /v/run",
            "test /proc/1/fd/3 -ef /v/run && cat /v/run",
        ),
        case(
            "optional",
            json!({ "secret": { "secretName": "absent", "optional": true } }),
            whole(),
            ":",
            "ls /v; touch /v/x",
        ),
        case(
            "secret-file",
            json!({ "secret": { "secretName": "secret" } }),
            json!({ "subPath": "key" }),
            "exec </v",
            "cat /v /proc/1/fd/0",
        ),
        case("label", json!({ "downwardAPI": { "items": label } }), whole(), ":", "cat /v/app"),
        case(
            "token",
            json!({ "projected": { "sources": token } }),
            whole(),
            ":",
            "stat -Lc %a /v/token; stat -fc %T /v",
        ),
        case(
            "expression",
            disk(),
            json!({ "subPathExpr": "$(PART)" }),
            "cd /v",
            "echo more >>/v/f; cat /proc/1/cwd/f; stat -c %a /v",
        ),
        case(
            "special-files",
            disk(),
            whole(),
            "cd /v; mkfifo p; exec 3<>p 4>gone; rm gone; ln p q; ln -s p r",
            "stat -c '%N %F %h' /v/*",
        ),
    ]
}

pub fn container(name: &str, script: &str) -> Value {
    json!({ "name": name, "image": "localhost/busybox:1", "imagePullPolicy": "Never", "command": ["sh", "-c", script] })
}

pub fn merge(mut object: Value, more: Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}
