//! In each phase of a migration, a component or the target is killed, or the workload is changed.
//!
//! Every instance of a workload sends numbered heartbeats, so a second instance shows whatever migd and Kubernetes report.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use serde_json::Value;
use tests::kubernetes::Cluster;

use crate::migration::{Redis, delete_without_remains, items, migrate, wait_until};

const PHASES: [&str; 5] = ["Preparing", "Migrating", "Switching", "Replacing", "Finishing"];
const HEARTBEAT: &str = r#"id=$(cat /proc/sys/kernel/random/uuid); number=0
    while :; do number=$((number + 1)); echo $HOSTNAME $id $number | nc -w 2 10.99.0.101 7000; sleep 0.5; done"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Deployment,
    StatefulSet,
}

impl Kind {
    /// A ReplicaSet's pod has no successor.
    fn phases(self) -> &'static [&'static str] {
        if self == Kind::Deployment { &PHASES[..4] } else { &PHASES }
    }
}

/// The instances that had one host name, in the order of their starts, with their last heartbeats.
type Instances = Vec<(String, u64)>;

/// A cluster, and the heartbeats that its host `client` has received.
struct Lab {
    cluster: Cluster,
    instances: Arc<Mutex<BTreeMap<String, Instances>>>,
    violations: Arc<Mutex<Vec<String>>>,
}

impl Lab {
    fn new(nodes: &str) -> Lab {
        let cluster = Cluster::without_chart(&[("NODES", nodes)]);
        cluster.script(&["load", "redis"]);
        cluster.script(&["chart", "--set=migration.tokenGrace=3s"]);
        let listener = cluster.network("client").run(|| TcpListener::bind("0.0.0.0:7000")).unwrap();
        let lab = Lab { cluster, instances: Arc::default(), violations: Arc::default() };
        let (instances, violations) = (Arc::clone(&lab.instances), Arc::clone(&lab.violations));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                stream.set_read_timeout(Some(std::time::Duration::from_secs(1))).unwrap();
                let line = BufReader::new(stream).lines().next().and_then(Result::ok).unwrap_or_default();
                let [host, id, number] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
                let (mut instances, number) = (instances.lock().unwrap(), number.parse().unwrap());
                let known = instances.entry(host.to_owned()).or_default();
                match known.iter().position(|(own, _)| own == id) {
                    None => known.push((id.to_owned(), number)),
                    Some(at) if at + 1 == known.len() && known[at].1 < number => known[at].1 = number,
                    Some(_) => violations.lock().unwrap().push(format!("{line} after {known:?}")),
                }
            }
        });
        lab
    }

    /// Starts a workload with one pod, which prefers node a, and returns that pod.
    fn start(&self, kind: Kind, name: &str) -> Value {
        self.cluster.apply(&format!(
            "{{apiVersion: apps/v1, kind: {kind:?}, metadata: {{name: {name}}}, spec: {{selector: {{matchLabels: {{app: {name}}}}},
              template: {{metadata: {{labels: {{app: {name}}}}}, spec: {{runtimeClassName: migd, terminationGracePeriodSeconds: 2,
                affinity: {{nodeAffinity: {{preferredDuringSchedulingIgnoredDuringExecution: [{{weight: 100,
                  preference: {{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [a]}}]}}}}]}}}},
                containers: [{{name: redis, image: 'localhost/redis:1'}},
                  {{name: heartbeat, image: 'localhost/redis:1', command: [sh, -c, '{}']}}]}}}}}}}}",
            HEARTBEAT.replace('\n', ";")
        ));
        self.cluster.wait_until_ready(&format!("{kind:?}/{name}"));
        let pod = self.pods(name).remove(0);
        // Enough memory for the phase Migrating to last.
        assert_eq!(self.connect(&pod).call("SETRANGE large 50000000 x"), ":50000001");
        wait_until("the first heartbeat", || !self.instances_of(&pod).is_empty());
        pod
    }

    fn connect(&self, pod: &Value) -> Redis {
        Redis::connect(&self.cluster, "client", &pod["status"]["podIP"])
    }

    fn pods(&self, name: &str) -> Vec<Value> {
        self.cluster.get(&["pods", &format!("--selector=app={name}")])["items"].as_array().unwrap().clone()
    }

    fn instances_of(&self, pod: &Value) -> Instances {
        self.instances.lock().unwrap().get(pod["metadata"]["name"].as_str().unwrap()).cloned().unwrap_or_default()
    }

    /// Migrates a pod to node b, and calls `disrupt` when each of the phases has begun. Returns the final status.
    fn migrate(&self, name: &str, pod: &Value, phases: &[&str], disrupt: impl Fn()) -> Value {
        let object = format!("podmigration/{name}");
        let (selector, output) =
            (format!("--field-selector=metadata.name={name}"), r#"--output=jsonpath={.status.phase}{"\n"}"#);
        let watch = ["kubectl", "-n", self.cluster.namespace(), "get", "podmigrations", "--watch", &selector, output];
        let mut watch =
            self.cluster.command(&watch).arg("--request-timeout=8m").stdout(Stdio::piped()).spawn().unwrap();
        migrate(&self.cluster, name, &format!("podName: {}, targetNode: b", pod["metadata"]["name"]));
        let rank = |phase: &str| PHASES.iter().position(|own| *own == phase);
        let mut due = phases.iter().peekable();
        for phase in BufReader::new(watch.stdout.take().unwrap()).lines().map_while(Result::ok) {
            if due.next_if(|due| rank(due) <= rank(&phase)).is_some() {
                disrupt();
            } else if ["Succeeded", "Failed"].contains(&phase.as_str()) {
                break;
            }
        }
        let status = self.cluster.get(&[&object])["status"].take();
        println!("{name}: {} {} {}", status["phase"], status["reason"], status["message"]);
        assert!(status["phase"] == "Succeeded" || status["phase"] == "Failed", "{name}: {status}");
        assert_eq!(due.next(), None, "{name}: {status}");
        // kubectl exits when it can't print the deletion.
        self.cluster.kubectl(&["delete", &object]);
        watch.wait().unwrap();
        status
    }

    /// Waits until a workload has this many ready pods and no others.
    fn settle(&self, name: &str, replicas: usize) {
        wait_until(&format!("{name} has {replicas} ordinary pods"), || {
            let is_ordinary = |pod: &Value| {
                let (metadata, containers) = (&pod["metadata"], pod["status"]["containerStatuses"].as_array());
                metadata["labels"]["migd.internal/migration"].is_null()
                    && metadata["annotations"]["migd.internal/observer"].is_null()
                    && metadata["deletionTimestamp"].is_null()
                    && containers.is_some_and(|all| all.iter().all(|container| container["ready"] == true))
            };
            let pods = self.pods(name);
            pods.len() == replicas && pods.iter().all(is_ordinary)
        });
    }

    /// Checks that the pod's first instance is the only one, and still runs.
    fn assert_undisturbed(&self, pod: &Value) {
        let before = self.instances_of(pod);
        wait_until("the next heartbeat", || self.instances_of(pod) != before);
        assert_eq!(self.instances_of(pod).len(), 1, "{} has restarted", pod["metadata"]["name"]);
    }

    /// Checks that each pod has one job, on its node, and that deleting the workloads leaves nothing.
    fn conclude(&self) {
        wait_until("the jobs are those of the pods", || {
            let jobs: Vec<Value> = serde_json::from_str(&self.cluster.sh("a", "migd ps --json")).unwrap();
            let pods = items(&self.cluster, "pods");
            let has_job = |pod: &Value| {
                let is_held = |job: &&Value| job["labels"]["kubernetes.holder"] == pod["metadata"]["uid"];
                jobs.iter().find(is_held).is_some_and(|job| job["node"] == pod["spec"]["nodeName"])
            };
            jobs.len() == pods.len() && pods.iter().all(has_job)
        });
        delete_without_remains(&self.cluster, "deployments,statefulsets");
        for node in ["a", "b"] {
            wait_until("no process is left", || self.cluster.sh(node, "pgrep -x redis-server || true").is_empty());
        }
        assert_eq!(*self.violations.lock().unwrap(), [""; 0]);
    }
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_migration_succeeds_although_kubelets_or_containerd_are_killed_in_every_phase() {
    let lab = Lab::new("2");
    for service in ["kubelet", "containerd"] {
        for kind in [Kind::Deployment, Kind::StatefulSet] {
            let name = format!("{service}-{kind:?}").to_lowercase();
            let pod = lab.start(kind, &name);
            let mut held = lab.connect(&pod);
            let status = lab.migrate(&name, &pod, kind.phases(), || {
                for action in ["kill", "start"] {
                    for node in ["a", "b"] {
                        lab.cluster.script(&[action, node, service]);
                    }
                }
            });
            assert_eq!(status["phase"], "Succeeded");
            lab.settle(&name, 1);
            lab.assert_undisturbed(&pod);
            assert_eq!(held.call("STRLEN large"), ":50000001");
        }
    }
    lab.conclude();
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_target_that_loses_power_in_any_phase_leaves_one_instance() {
    let lab = Lab::new("3");
    for phase in PHASES {
        let name = phase.to_lowercase();
        let pod = lab.start(Kind::StatefulSet, &name);
        let status = lab.migrate(&name, &pod, &[phase], || drop(lab.cluster.script(&["reboot", "b"])));
        lab.settle(&name, 1);
        // The downtime is set once the processes run on the target.
        if phase == "Preparing" || status["reason"] == "Interrupted" && status["downtime"].is_null() {
            lab.assert_undisturbed(&pod);
        }
        assert_eq!(lab.connect(&lab.pods(&name)[0]).call("PING"), "+PONG");
        lab.cluster.kubectl(&["--namespace=migd-system", "rollout", "status", "daemonset/migd-agent"]);
        lab.conclude();
    }
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_workload_can_be_scaled_rolled_out_or_deleted_in_every_phase() {
    let lab = Lab::new("2");
    let changes = [("scale --replicas=2", 2), ("scale --replicas=0", 0), ("rollout restart", 1), ("delete", 0)];
    for (number, (command, replicas)) in changes.into_iter().enumerate() {
        let case = |kind: Kind, phase: &str| {
            let name = format!("{kind:?}-{phase}-{number}").to_lowercase();
            let (pod, workload) = (lab.start(kind, &name), format!("{kind:?}/{name}"));
            let change = Vec::from_iter(command.split(' ').chain([workload.as_str()]));
            let status = lab.migrate(&name, &pod, &[phase], || drop(lab.cluster.kubectl(&change)));
            if replicas > 0 {
                lab.cluster.wait_until_ready(&workload);
            }
            lab.settle(&name, replicas);
            match replicas {
                1 => assert!(lab.pods(&name)[0].to_string().contains("restartedAt"), "{name} was not rolled out"),
                2 => {
                    assert_eq!(status["phase"], "Succeeded", "{name}");
                    lab.assert_undisturbed(&pod);
                }
                _ => {}
            }
        };
        for kind in [Kind::Deployment, Kind::StatefulSet] {
            std::thread::scope(|scope| {
                kind.phases().iter().for_each(|phase| drop(scope.spawn(move || case(kind, phase))));
            });
            lab.conclude();
        }
    }
}
