//! The failures, one of which strikes in each round.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use fastrand::Rng;
use rustix::fs::{FallocateFlags, fallocate, syncfs};
use tests::Fixture;
use tests::wait::eventually;

use super::cluster::{Cluster, NODES};
use super::commands::{DOWN, Turn};
use super::copies;
use super::jobs::Job;

pub struct Failure {
    pub name: &'static str,
    /// The nodes that it can strike.
    pub nodes: &'static [&'static str],
    pub begin: fn(&mut Scene),
    /// The longest time between `begin` and `end`.
    pub longest_ms: u64,
    pub end: fn(&mut Scene),
    /// Follows the operators' commands.
    pub recover: fn(&mut Scene, &mut Rng),
    /// The most replicas of a store that it can strike.
    pub replicas_max: usize,
    /// Whether writes that weren't synced may be lost.
    pub cuts_power: bool,
}

const PLAIN: Failure = Failure {
    name: "",
    nodes: &NODES,
    begin: |_| {},
    longest_ms: 0,
    end: |_| {},
    recover: |_, _| {},
    replicas_max: NODES.len(),
    cuts_power: false,
};

pub struct Scene<'a> {
    pub fixture: &'a mut Fixture,
    pub cluster: &'a Cluster,
    pub jobs: &'a [Job],
    pub node: &'static str,
    /// See [`Cluster::follow_events`].
    pub follower: Option<Child>,
}

impl Drop for Scene<'_> {
    fn drop(&mut self) {
        self.follower.iter_mut().for_each(|follower| drop(follower.kill().and_then(|()| follower.wait())));
    }
}

/// A lab starts node A with `--create`, so A restores the store, and can't be reinstalled.
pub const FAILURES: &[Failure] = &[
    Failure { name: "power cut", end: reboot, cuts_power: true, ..PLAIN },
    Failure { name: "killed daemon", begin: kill_daemon, longest_ms: 3000, end: start_daemon, ..PLAIN },
    Failure { name: "partition", begin: disconnect, longest_ms: 12_000, end: reconnect, ..PLAIN },
    Failure { name: "slow link", begin: limit_rate, longest_ms: 15_000, end: lift_rate, ..PLAIN },
    Failure {
        name: "outage by partition",
        begin: |it| past_lease(it, disconnect),
        longest_ms: 8000,
        end: reconnect,
        ..PLAIN
    },
    Failure {
        name: "outage of a daemon",
        begin: |it| past_lease(it, kill_daemon),
        longest_ms: 8000,
        end: start_daemon,
        ..PLAIN
    },
    Failure {
        name: "outage of a machine",
        begin: |it| past_lease(it, cut_power),
        longest_ms: 8000,
        end: reboot,
        cuts_power: true,
        ..PLAIN
    },
    Failure { name: "rescue", nodes: &["B", "C"], begin: strand_job, recover: rescue, cuts_power: true, ..PLAIN },
    Failure { name: "full disk", begin: fill_disk, longest_ms: 8000, end: free_disk, ..PLAIN },
    Failure { name: "node forget", nodes: &["B", "C"], begin: disconnect, end: replace_node, ..PLAIN },
    Failure {
        name: "cluster expel",
        nodes: &["B", "C"],
        begin: expel,
        longest_ms: 2000,
        end: replace_expelled,
        ..PLAIN
    },
    Failure {
        name: "cluster restore",
        nodes: &["A"],
        begin: stop_store,
        longest_ms: 1000,
        end: restore_store,
        ..PLAIN
    },
    Failure {
        name: "takeover after a failover",
        nodes: &["B", "C"],
        begin: |it| {
            it.follower = Some(it.cluster.follow_events(it.fixture));
            past_lease(it, cut_power);
        },
        longest_ms: 12_000,
        end: take_over,
        replicas_max: 1,
        cuts_power: true,
        ..PLAIN
    },
];

/// Lets node A serve the embedded store again after a takeover.
pub fn return_store(scene: &mut Scene) {
    let cluster = scene.cluster;
    let nodes = eventually(|| cluster.list("A", "nodes"));
    let serves = |node: &&str| nodes.iter().any(|it| it["name"] == *node && it["directory"] == true);
    let Some(server) = NODES.into_iter().find(serves).filter(|server| *server != "A") else { return };
    cluster.migd(server, &format!("cluster backup {}", cluster.backup)).expect("a backup");
    scene.node = "A";
    scene.fixture.lab.kill_daemon(server).expect("the daemon runs");
    stop_store(scene);
    restore_store(scene);
    scene.fixture.lab.restart_daemon(server).expect("the daemon starts");
    eventually(|| cluster.check_whole());
    eventually(|| cluster.query("A", "volume prune --dry-run"));
    scene.jobs.iter().for_each(|job| job.known().is_store_restored = false);
}

/// Stops one of the node's jobs, which therefore doesn't fail over, and cuts the node's power.
fn strand_job(scene: &mut Scene) {
    let Scene { cluster, jobs, node, .. } = *scene;
    let is_there = |job: &&Job| job.find(cluster, node).is_ok_and(|row| row.is_some_and(|row| row["node"] == node));
    // An operator may be faster.
    let _ = jobs.iter().find(is_there).map(|job| Turn::new(cluster, node, job).migd("stop JOB", &[DOWN]));
    past_lease(scene, cut_power);
}

fn rescue(scene: &mut Scene, rng: &mut Rng) {
    copies::rescue(scene.cluster, scene.jobs, scene.node, rng);
    reboot(scene);
}

/// The store's node fails too, and the failed node returns with a backup that may be older than the failovers.
fn take_over(scene: &mut Scene) {
    let Scene { cluster, jobs, .. } = *scene;
    scene.fixture.lab.cut_power("A").expect("the node is up");
    for job in jobs {
        let mut known = job.known();
        known.is_store_restored = true;
        known.history.allow(DOWN);
    }
    reboot(scene);
    eventually(|| cluster.migd("B", "cluster takeover").or_else(|_| cluster.migd("C", "cluster takeover")));
    scene.fixture.reboot("A");
}

fn limit_rate(scene: &mut Scene) {
    scene.fixture.sh(scene.node, "tc qdisc replace dev eth0 root tbf rate 8mbit burst 4000 latency 50ms");
}

fn lift_rate(scene: &mut Scene) {
    scene.fixture.sh(scene.node, "tc qdisc del dev eth0 root");
}

/// Lets a failure last until the leases expire, so that its end races with the failovers or follows them.
fn past_lease(scene: &mut Scene, begin: fn(&mut Scene)) {
    begin(scene);
    std::thread::sleep(Duration::from_secs(15));
}

fn cut_power(scene: &mut Scene) {
    scene.fixture.lab.cut_power(scene.node).expect("the node is up");
}

fn reboot(scene: &mut Scene) {
    scene.fixture.reboot(scene.node);
}

fn kill_daemon(scene: &mut Scene) {
    scene.fixture.lab.kill_daemon(scene.node).expect("the daemon runs");
}

fn start_daemon(scene: &mut Scene) {
    scene.fixture.lab.restart_daemon(scene.node).expect("the daemon starts");
}

fn disconnect(scene: &mut Scene) {
    set_link(scene, "down");
}

fn reconnect(scene: &mut Scene) {
    set_link(scene, "up");
}

/// Sets the switch's end of the link, so that the node keeps its routes.
fn set_link(scene: &Scene, state: &str) {
    let switch = scene.cluster.names.namespace("switch");
    let set = std::process::Command::new("ip").args(["-n", &switch, "link", "set", "dev", scene.node, state]).status();
    assert!(set.expect("ip is installed").success());
}

/// The mount point of the node's own disk.
fn disk(scene: &Scene) -> PathBuf {
    let lab = scene.cluster.names.root();
    let disk = lab.join("disks").join(scene.node);
    let [own, host] = [&disk, &lab].map(|path| path.metadata().expect("the lab is up").dev());
    assert_ne!(own, host, "node {} has no disk of its own", scene.node);
    disk
}

/// Allocates without writing, so that the disk's sparse image doesn't grow.
fn fill_disk(scene: &mut Scene) {
    let (filler, mut length) = (File::create(disk(scene).join("filler")).expect("the disk has room"), 0);
    for step in [1 << 30, 1 << 20, 1 << 12] {
        while fallocate(&filler, FallocateFlags::empty(), length, step).is_ok() {
            length += step;
        }
    }
}

fn free_disk(scene: &mut Scene) {
    fs::remove_file(disk(scene).join("filler")).expect("the disk was filled");
    syncfs(File::open(disk(scene)).expect("the disk is mounted")).expect("the disk works");
}

fn expel(scene: &mut Scene) {
    eventually(|| scene.cluster.migd("A", &format!("cluster expel {}", scene.node)));
}

/// An expelled node keeps running its jobs, so it is taken off the network before it is forgotten.
fn replace_expelled(scene: &mut Scene) {
    disconnect(scene);
    replace_node(scene);
}

/// Forgets the node, and lets an empty one join under its name.
fn replace_node(scene: &mut Scene) {
    let Scene { cluster, jobs, node, .. } = *scene;
    kill_daemon(scene);
    let (rows, volumes) = eventually(|| Ok((cluster.list("A", "ps -a")?, cluster.list("A", "volume ls")?)));
    let mut there = Vec::from_iter(rows.iter().chain(&volumes));
    there.retain(|it| it["node"] == node && it["replaced"] != true);
    for job in jobs {
        let mut known = job.known();
        let names = [job.name, job.volume, known.converted.as_deref().unwrap_or(job.volume)];
        // An interrupted restore may have fetched only the writable layer.
        known.is_lost = there.iter().any(|it| it["job"] == job.name || names.iter().any(|name| it["name"] == *name));
    }
    eventually(|| cluster.migd("A", &format!("node forget {node}")));
    let state = cluster.names.state(node).display().to_string();
    let unprotect = copies::unprotect("/srv/ledgers");
    // The node's jobs still create files. Without `identity`, the lab would issue a certificate.
    tests::wait::wait_until("the node is empty", || {
        let wipe = format!(
            "{unprotect}; rm -rf --one-file-system /srv/ledgers {state}/*; mkdir -m 700 {state}/identity; sync -f {state}"
        );
        scene.fixture.try_sh(node, &wipe).status.success()
    });
    let invitation = eventually(|| cluster.query("A", "cluster token"));
    let options = scene.fixture.path(&format!("migd.{node}"));
    fs::write(&options, format!("--token {}", invitation["token"].as_str().expect("a token"))).expect("a file");
    reboot(scene);
    fs::remove_file(options).expect("it was written");
    // An older backup would have the key of the former machine.
    eventually(|| cluster.back_up());
}

fn stop_store(scene: &mut Scene) {
    for node in &NODES[..scene.cluster.replicas] {
        scene.fixture.lab.kill_daemon(node).expect("the daemon runs");
    }
}

fn restore_store(scene: &mut Scene) {
    let Scene { cluster, jobs, node, .. } = *scene;
    jobs.iter().for_each(|job| job.known().is_store_restored = true);
    let (migd, state) = (tests::fixture::binary(), cluster.names.state(node));
    scene
        .fixture
        .sh(node, &format!("{} cluster restore {} --state {}", migd.display(), cluster.backup, state.display()));
    for node in &NODES[..cluster.replicas] {
        scene.fixture.lab.restart_daemon(node).expect("the daemon starts");
    }
}
