//! A Kubernetes cluster for one test, made by `tests/kubernetes/cluster`.
//!
//! If `KUBE_REUSE` names a running cluster, tests use that one as it is, and leave it running.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use sys::namespaces::netns::NetNamespace;

use crate::fixture::{binary, text};

/// The tests' clusters have this name and the number of their slot in nextest. The tests of one slot take turns, so the
/// next one can remove what a killed one has left.
const LAB: &str = "test";

/// Nodes `a`, `b`, ..., the control plane `cp` and the outside host `client`, with a namespace for the test.
///
/// Methods panic if their command fails, unless their names start with `try_`.
#[derive(Debug)]
pub struct Cluster {
    lab: String,
    namespace: String,
    is_reused: bool,
    _turn: std::fs::File,
}

#[allow(clippy::missing_panics_doc, clippy::must_use_candidate)]
impl Cluster {
    /// Starts a cluster with the script's settings, such as `("NODES", "3")`, and installs the chart.
    pub fn with_chart(settings: &[(&str, &str)]) -> Cluster {
        let cluster = Cluster::without_chart(settings);
        if !cluster.is_reused {
            cluster.script(&["chart"]);
        }
        cluster
    }

    /// Starts a cluster with the script's settings.
    pub fn without_chart(settings: &[(&str, &str)]) -> Cluster {
        let reused = std::env::var("KUBE_REUSE").ok();
        let is_reused = reused.is_some();
        let lab =
            reused.unwrap_or_else(|| LAB.to_owned() + &std::env::var("NEXTEST_TEST_GLOBAL_SLOT").unwrap_or_default());
        let turn = std::fs::File::create(format!("/run/kube-{lab}.lock")).expect("the tests run as root");
        turn.lock().expect("a lock");
        let cluster = Cluster { lab, namespace: format!("test-{}", nanoseconds()), is_reused, _turn: turn };
        if !is_reused {
            cluster.script(&["down"]);
            let mut up = cluster.command(&["up"]);
            up.env("BINARIES", binary().parent().expect("a directory")).envs(settings.iter().copied());
            succeed("cluster up", &up.output().expect("the script starts"));
        }
        cluster.kubectl(&["create", "namespace", &cluster.namespace]);
        let defaults = ["get", "serviceaccount/default", "configmap/kube-root-ca.crt"];
        crate::wait::wait_until("the namespace is ready", || cluster.try_kubectl(&defaults).status.success());
        cluster
    }

    /// The namespace in which [`Cluster::kubectl`] works by default.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The script with these arguments, for a command that runs in the background.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("kubernetes/cluster"));
        command.env("LAB", &self.lab).args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs a command of the script, such as `["reboot", "a"]` or `["load", "redis"]`, and returns its output.
    pub fn script(&self, arguments: &[&str]) -> String {
        succeed(&arguments.join(" "), &self.try_script(arguments))
    }

    /// As [`Cluster::script`].
    pub fn try_script(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("the script starts")
    }

    /// Runs kubectl, and returns its output.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        succeed(&arguments.join(" "), &self.try_kubectl(arguments))
    }

    /// As [`Cluster::kubectl`].
    pub fn try_kubectl(&self, arguments: &[&str]) -> Output {
        self.try_script(&[&["kubectl", "--namespace", &self.namespace], arguments].concat())
    }

    /// Applies manifests in YAML or JSON.
    pub fn apply(&self, manifests: &str) {
        succeed(manifests, &self.try_apply(manifests));
    }

    /// As [`Cluster::apply`].
    pub fn try_apply(&self, manifests: &str) -> Output {
        let mut command = self.command(&["kubectl", "--namespace", &self.namespace, "apply", "--filename=-"]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.expect("the script starts");
        // Without the separator, kubectl takes YAML that starts with a brace for JSON.
        write!(child.stdin.take().expect("a pipe"), "---\n{manifests}").expect("kubectl reads");
        child.wait_with_output().expect("its output")
    }

    /// The result of `kubectl get`, such as that of `["pod/web"]`.
    pub fn get(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.kubectl(&[&["get", "--output=json"], arguments].concat())).expect("JSON")
    }

    /// The pods of the chart's `agent` or `controller`. A pod that its kubelet has rejected is replaced but remains, and
    /// is left out.
    pub fn pods_of(&self, component: &str) -> Vec<Value> {
        let selector = format!("--selector=app.kubernetes.io/component={component}");
        let list = self.get(&["pods", "--namespace=migd-system", &selector, "--field-selector=status.phase!=Failed"]);
        list["items"].as_array().expect("a list").clone()
    }

    /// Waits until an object such as `pod/web` or `deployment/web` is ready.
    pub fn wait_until_ready(&self, object: &str) {
        match object.split_once('/') {
            Some(("pod" | "node", _)) => self.kubectl(&["wait", "--timeout=3m", "--for=condition=Ready", object]),
            _ => self.kubectl(&["rollout", "status", "--timeout=3m", object]),
        };
    }

    /// Drains a node, which stays cordoned.
    pub fn drain(&self, node: &str) {
        self.kubectl(&["drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--force", "--timeout=5m"]);
    }

    /// Runs a shell script (`sh -e`) on a host, and returns its output. On a node, `migd` connects to its daemon.
    pub fn sh(&self, host: &str, script: &str) -> String {
        self.script(&["on", host, "sh", "-ec", script])
    }

    /// The network namespace of a host, until it reboots.
    pub fn network(&self, host: &str) -> NetNamespace {
        NetNamespace::open_named(&format!("kube-{}-{host}", self.lab)).expect("the host runs")
    }

    /// Opens a TCP connection from a host.
    ///
    /// # Errors
    /// As connect(2).
    pub fn connect(&self, host: &str, server: SocketAddr) -> std::io::Result<TcpStream> {
        let stream = self.network(host).run(|| TcpStream::connect_timeout(&server, Duration::from_secs(3)))?;
        // Far longer than any migration: a timeout means that the connection is lost.
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// The cluster's directory. Hosts see it as `/run/kube`, and `HOST/SERVICE.log` are their logs.
    pub fn directory(&self) -> PathBuf {
        self.script(&["directory"]).trim_end().into()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for objects in ["pods", "events"] {
                let list = self.try_kubectl(&["get", objects, "--all-namespaces", "--output=wide"]);
                eprintln!("{}", text(&list.stdout));
            }
            let logs = ["logs", "--namespace=migd-system", "--selector=app.kubernetes.io/name=migd", "--tail=40"];
            eprintln!("{}", text(&self.try_kubectl(&[&logs[..], &["--prefix", "--all-containers"]].concat()).stdout));
        }
        let removal = if self.is_reused {
            self.try_kubectl(&["delete", "namespace", &self.namespace, "--wait=false"])
        } else {
            self.try_script(&["down"])
        };
        eprint!("{}", text(&removal.stderr));
    }
}

fn nanoseconds() -> u128 {
    std::time::UNIX_EPOCH.elapsed().expect("a time after 1970").as_nanos()
}

#[track_caller]
fn succeed(what: &str, output: &Output) -> String {
    let (out, errors) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{what}: {}\n{out}{errors}", output.status);
    out
}
