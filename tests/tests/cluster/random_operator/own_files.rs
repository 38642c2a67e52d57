//! A job without a volume. It writes files and migrates during a round, and meets a conflict after it.

use std::sync::Weak;

use fastrand::Rng;
use tests::wait::eventually;

use super::cluster::{Cluster, NODES};
use super::jobs::unique_number;
use super::remedies;

pub const NAME: &str = "own-files";

/// A shell script that makes the job's next migration fail, and the code of that obstacle.
struct Conflict {
    is_on_target: bool,
    script: &'static str,
    code: &'static str,
}

/// The job has written `result`, removed `removed`, and read `input`.
const CONFLICTS: [Conflict; 4] = [
    Conflict { is_on_target: true, script: "echo foreign >result", code: "path_taken" },
    Conflict { is_on_target: true, script: "echo foreign >removed", code: "path_taken" },
    Conflict { is_on_target: true, script: "echo foreign >input", code: "file_differs" },
    Conflict { is_on_target: false, script: "echo foreign >>result", code: "file_contended" },
];

/// One run of the job, in a directory of its own.
pub struct Run {
    directory: String,
    /// The files whose creation was acknowledged.
    written: Vec<String>,
}

impl Run {
    fn start(cluster: &Cluster, node: &str) -> Result<Run, String> {
        let directory = format!("/srv/{NAME}-{}", unique_number());
        cluster.sh(node, &format!("mkdir {directory}; cd {directory}; echo own >input; echo own >removed"))?;
        cluster.migd(node, &format!("run -d --name {NAME} --stop-timeout 0 -w {directory} -- sleep 9999"))?;
        Ok(Run { directory, written: Vec::new() })
    }

    /// Writes files and migrates the job for as long as the `round` lasts. Any command may fail.
    pub fn play(cluster: &Cluster, round: &Weak<()>, rng: &mut Rng) -> Option<Run> {
        let mut any_node = || NODES[rng.usize(..NODES.len())];
        let mut run = Run::start(cluster, any_node()).ok()?;
        while round.strong_count() > 0 {
            let file = format!("{}/{}", run.directory, unique_number());
            run.written.extend(cluster.query(any_node(), &format!("exec {NAME} cp input {file}")).map(|_| file));
            let _ = cluster.migd(any_node(), &format!("move {NAME} {}", any_node()));
            std::thread::sleep(std::time::Duration::from_millis(500));
        }
        Some(run)
    }

    /// If the job has survived the round, it has all its files.
    pub fn check(self, cluster: &Cluster) {
        let is_running = |row: &serde_json::Value| row["name"] == NAME && row["state"] == "running";
        eventually(|| match cluster.list("A", "ps")?.iter().any(is_running) {
            true => cluster.query("A", &format!("exec {NAME} ls input {}", self.written.join(" "))).map(drop),
            false => Ok(()),
        });
    }
}

/// Plants a conflict, and follows its remedy. No file of either side may be lost. No other operator may be working.
pub fn follow_a_remedy(cluster: &Cluster, rng: &mut Rng) {
    let (mut nodes, conflict) = (NODES, &CONFLICTS[rng.usize(..CONFLICTS.len())]);
    rng.shuffle(&mut nodes);
    let [source, target, third] = nodes;
    let Run { directory, .. } = Run::start(cluster, source).expect("the job starts");
    let in_directory =
        |node, script: &str| cluster.sh(node, &format!("mkdir -p {directory}; cd {directory}; {script}"));
    for command in ["cp input result", "rm removed"] {
        cluster.migd(source, &format!("exec {NAME} {command}")).expect("the job runs");
    }
    let planted_on = if conflict.is_on_target { target } else { source };
    in_directory(planted_on, conflict.script).expect("the node is up");

    let line = format!("move {NAME} {target}");
    let said = cluster.migd(source, &line).expect_err("the migration is refused");
    assert!(said.contains(conflict.code), "{said}");
    remedies::paste(cluster, &said, rng).expect("the remedy works");
    eventually(|| cluster.migd(source, &format!("{line} --if-needed")));
    cluster.migd(third, &format!("fetch {NAME}")).expect("the results can be fetched");
    for node in [target, third] {
        in_directory(node, "grep -qx own result; test ! -e removed").expect("the node has the job's files");
    }
    in_directory(planted_on, "grep -rqx foreign .").expect("the other file is kept");
    cluster.migd(source, &format!("rm -f {NAME}")).expect("the job is removed");
}
