//! No command or failure deletes or hides a volume's data, and the printed remedies work.

use lab::Shaping;
use tests::cli::{assert_says, migd, retry};
use tests::fixture::text;
use tests::processes::kill_all_in;
use tests::wait::wait_until;
use tests::{Fixture, Setup};

const RUN_FAILED: i32 = 125;

/// Runs the commands that follow these words in a message, and returns their output.
fn follow(fixture: &Fixture, message: &str, words: &str) -> String {
    let (_, rest) = message.split_once(&format!("{words}: migd ")).unwrap_or_else(|| panic!("{words:?}: {message}"));
    let lines = rest.split([';', '\n']).next().expect("a command").split(" && migd ");
    lines.map(|line| migd(fixture, line, 0)).collect()
}

/// Starts a job, which creates `/srv/mnt/file`.
fn start(fixture: &Fixture, name: &str, options: &str) {
    migd(fixture, &format!("run -d --name {name} {options} sleep infinity"), 0);
    migd(fixture, &format!("exec {name} cp /etc/passwd /srv/mnt/file"), 0);
}

fn files(fixture: &Fixture, job: &str) -> String {
    retry(fixture, "A", &format!("exec {job} ls /srv/mnt"))
}

/// Restores a backup on node A, whose daemon is down, and starts that daemon.
fn restore_store(fixture: &mut Fixture, backup: &str) {
    let (binary, state) = (tests::fixture::binary(), fixture.lab.names().state("A"));
    fixture.sh("A", &format!("{} cluster restore {backup} --state {}", binary.display(), state.display()));
    fixture.lab.restart_daemon("A").unwrap();
}

fn stored_files(fixture: &Fixture, node: &str) -> String {
    fixture.sh(node, &format!("ls {} || true", fixture.lab.control(node).with_file_name("volumes").display()))
}

#[test]
fn a_stopped_job_keeps_its_volumes_and_a_drain_moves_them() {
    let fixture = Fixture::new();
    fixture.sh("A", "mkdir /srv/own; echo code >/srv/own/file");
    start(&fixture, "db", "-p 8080:80 -v data:/srv/mnt -v /srv/own");
    migd(&fixture, "run -d --node B -p 8080:80 -v new:/srv/mnt -v /srv/new/inner true", RUN_FAILED);
    assert_eq!(migd(&fixture, "volume ls -q", 0), "/srv/own\ndata\n");
    assert_eq!(stored_files(&fixture, "B") + &fixture.sh("B", "test ! -e /srv/new"), "");

    migd(&fixture, "stop db", 0);
    migd(&fixture, "volume create spare --size 16M", 0);
    let plan = ["would move stopped job db with volumes /srv/own, data to node B", "would move volume spare"];
    assert_says(&migd(&fixture, "drain A --dry-run", 0), &plan);
    assert_says(&migd(&fixture, "drain --shutdown", 0), &["spare stays on node A", "still has data"]);
    assert_says(&migd(&fixture, "drain A", 0), &["moved stopped job db", "moved volume spare", "is empty"]);

    assert_says(&migd(&fixture, "volume prune --force --dry-run", 0), &["would delete the stale copy of /srv/own"]);
    let pruned = migd(&fixture, "volume prune", 0);
    assert_says(&pruned, &["deleted the stale copy of data on node A"]);
    assert_eq!(fixture.sh("A", &format!("cat {}/file", fixture.await_retirement("A", "/srv/own"))), "code\n");
    follow(&fixture, &pruned, "to empty it");
    assert_eq!(fixture.sh("A", "ls /srv/own"), "");

    let refusal = migd(&fixture, "volume rm data", 1);
    assert_says(&refusal, &["belongs to job db"]);
    assert_says(&migd(&fixture, "volume rm --force --dry-run data", 0), &["would delete the current copy"]);
    migd(&fixture, "start db", 0);
    assert_eq!(files(&fixture, "db"), "file\n");
    migd(&fixture, "stop db", 0);
    follow(&fixture, &refusal, "anyway");
    assert_says(&migd(&fixture, "start db", 1), &["volume data", "was removed"]);
    migd(&fixture, "volume create data --size 16M", 0);
    migd(&fixture, "start db", 0);
    migd(&fixture, "stop db", 0);
    follow(&fixture, &refusal, "first run");
    migd(&fixture, "volume rm data", 0);
}

#[test]
fn a_job_waits_for_its_disk_and_can_start_without_a_deleted_directory() {
    let fixture = Fixture::new();
    let mount = "mount --bind /srv/disk /srv/db";
    fixture.sh("A", &format!("mkdir /srv/disk /srv/db; touch /srv/db/beneath; {mount}"));
    start(&fixture, "db", "-v /srv/db:/srv/mnt -v /srv/cache");
    migd(&fixture, "stop db", 0);
    fixture.sh("A", "umount -l /srv/db");
    assert_says(&migd(&fixture, "start db", 1), &["no file system is mounted at /srv/db"]);
    assert_says(&migd(&fixture, "run --node B -v /srv/db true", RUN_FAILED), &["not mounted"]);
    fixture.sh("A", &format!("{mount}; rmdir /srv/cache"));
    follow(&fixture, &migd(&fixture, "start db", 1), "without the data");
    assert_eq!(files(&fixture, "db"), "file\n");
    assert_eq!(migd(&fixture, "volume ls -q", 0), "/srv/cache\n/srv/db\n");
    for _ in 0..2 {
        migd(&fixture, "run -v /srv/output touch /srv/output/file", 0);
        fixture.sh("A", "rm -r /srv/output");
    }
}

#[test]
#[ignore = "slow: waits until a node counts as down"]
fn lost_jobs_start_on_their_last_copies_or_empty() {
    let fixture = Fixture::with_nodes(3);
    for name in ["old", "empty"] {
        start(&fixture, name, &format!("--node C --restart=always -v {name}:/srv/mnt"));
        migd(&fixture, &format!("move {name} B"), 0);
    }
    start(&fixture, "stopped", "--node B --restart=always -v only:/srv/mnt");
    migd(&fixture, "stop stopped", 0);
    kill_all_in(&fixture.lab.namespace("B").expect("the node"));
    assert_says(&retry(&fixture, "A", "node forget B --dry-run"), &["job stopped would be lost", "node C has one"]);
    assert_says(&retry(&fixture, "A", "node forget B"), &["lost while stopped", "volume only of job stopped"]);
    assert_says(&migd(&fixture, "volume prune --force --diverged", 0), &["copy of old on node C is kept"]);

    follow(&fixture, &migd(&fixture, "start old --on A", 1), "later changes");
    follow(&fixture, &migd(&fixture, "start empty", 1), "without the data");
    migd(&fixture, "volume rm only", 0);
    follow(&fixture, &migd(&fixture, "start stopped", 1), "without the data");
    assert_eq!(["old", "empty", "stopped"].map(|job| files(&fixture, job)), ["file\n", "", ""]);
    let names = migd(&fixture, "volume ls -q", 0);
    let kept = names.lines().find(|name| name.starts_with("empty-")).expect("the old volume");
    assert_eq!(migd(&fixture, &format!("run --node C --allow-stale 1h -v {kept}:/srv/mnt ls /srv/mnt"), 0), "file\n");
}

#[test]
#[ignore = "slow: restarts daemons, and restores the store"]
fn only_a_removal_makes_a_copy_garbage() {
    let mut fixture = Fixture::new();
    migd(&fixture, "run --node B -v removed:/srv/mnt true", 0);
    fixture.lab.kill_daemon("B").unwrap();
    migd(&fixture, "volume rm --force removed", 0);
    fixture.rejoin("B");
    assert_says(&migd(&fixture, "volume prune", 0), &["copy of removed on node B"]);
    assert_eq!(stored_files(&fixture, "B"), "");

    let backup = fixture.path("backup");
    migd(&fixture, "volume create moved --size 16M", 0);
    migd(&fixture, &format!("cluster backup {backup}"), 0);
    migd(
        &fixture,
        "run --name writer --node B -v moved:/srv/mnt -v young:/srv/media touch /srv/mnt/one /srv/media/two",
        0,
    );
    migd(&fixture, "rm writer", 0);
    ["A", "B"].iter().for_each(|node| fixture.lab.kill_daemon(node).unwrap());
    restore_store(&mut fixture, &backup);
    wait_until("node B is missed", || migd(&fixture, "volume prune", 1).contains("node B has not registered"));
    fixture.rejoin("B");
    assert_says(&retry(&fixture, "A", "volume prune"), &["stale copy of moved on node A"]);
    migd(&fixture, "run -v moved:/srv/mnt -v young:/srv/media ls /srv/mnt/one /srv/media/two", 0);
}

#[test]
#[ignore = "slow: needs a long post-copy phase"]
fn a_source_that_dies_after_the_commit_has_a_stale_copy() {
    let mut fixture = Fixture::new();
    let mut job = tests::python::Python::start(&fixture, "B", "db", &["-v", "/srv/db"]);
    job.run("open('/srv/db/file', 'w').write('x'); data = bytearray(os.urandom(8 << 20)); import threading, time");
    job.run("def dirty():\n while data: data[::4096] = os.urandom(2048); time.sleep(0.1)");
    job.run("threading.Thread(target=dirty).start()");
    fixture.sh("B", "tc qdisc replace dev eth0 root tbf rate 10mbit burst 64k latency 50ms");
    let mut moving = fixture.migd("A", &["move", "db", "A", "--post-copy"]).spawn().unwrap();
    wait_until("the migration commits", || migd(&fixture, "volume inspect /srv/db", 0).contains("node       A"));
    assert_says(&migd(&fixture, "volume inspect /srv/db", 0), &["B:/srv/db (stale"]);
    fixture.lab.kill_daemon("B").unwrap();
    assert!(!moving.wait().unwrap().success(), "the migration has ended before the daemon");
    fixture.sh("B", "tc qdisc del dev eth0 root");
    fixture.rejoin("B");
    assert_says(&migd(&fixture, "volume inspect /srv/db", 0), &["B:/srv/db (stale"]);
    retry(&fixture, "A", "move db B");
}

#[test]
fn a_stale_copy_in_the_way_of_another_volume_can_be_pruned() {
    let fixture = Fixture::with_nodes(3);
    start(&fixture, "old", "--node B -v /srv/db:/srv/mnt");
    migd(&fixture, "move old C", 0);
    fixture.sh("A", "mkdir /srv/db; touch /srv/db/file");
    start(&fixture, "new", "-v /srv/db:/srv/mnt");
    follow(&fixture, &migd(&fixture, "move new B", 3), "as stale");
    migd(&fixture, "move new B", 0);
    assert_eq!(["old", "new"].map(|job| files(&fixture, job)), ["file\n", "file\n"]);
}

#[test]
#[ignore = "slow: waits until a node counts as down, and restores the store"]
fn a_lost_directory_gives_way_to_its_replacement_also_after_an_older_backup() {
    let mut fixture = Fixture::with_nodes(3);
    start(&fixture, "db", "--node C --restart=always -v /srv/db:/srv/mnt");
    migd(&fixture, "move db B", 0);
    kill_all_in(&fixture.lab.namespace("B").expect("the node"));
    retry(&fixture, "A", "node forget B");
    let backup = fixture.path("backup");
    migd(&fixture, &format!("cluster backup {backup}"), 0);

    migd(&fixture, "start db --on A --empty-volumes", 0);
    let pruned = follow(&fixture, &migd(&fixture, "move db C", 3), "as stale");
    follow(&fixture, &pruned, "to discard the volume");
    migd(&fixture, "move db C", 0);

    fixture.lab.kill_daemon("A").unwrap();
    restore_store(&mut fixture, &backup);
    retry(&fixture, "A", "move db A");
    wait_until("the path names one volume", || retry(&fixture, "A", "volume ls -q") == "/srv/db\n");
}

#[test]
fn the_lost_volumes_of_a_checkpointed_job_can_be_discarded() {
    let fixture = Fixture::with_nodes(3);
    let root = fixture.path("root");
    fixture.sh("A", &format!("mkdir -p {root}/bin; cp /bin/busybox {root}/bin"));
    migd(&fixture, &format!("run -d --name db --node C --rootfs {root} -v data:/srv/mnt -- busybox sleep 9999"), 0);
    migd(&fixture, "move db B", 0);
    migd(&fixture, &format!("checkpoint db -o {}", fixture.path("saved")), 0);
    kill_all_in(&fixture.lab.namespace("B").expect("the node"));
    retry(&fixture, "A", "node forget B");

    // Both the volume and the writable layer outlast the job, because its file can still be restored.
    for words in ["first stop its job", "to discard the volume", "to discard the volume"] {
        follow(&fixture, &migd(&fixture, "volume prune", 0), words);
    }
    assert_eq!(migd(&fixture, "volume ls -q", 0) + &stored_files(&fixture, "C"), "");
}

#[test]
#[ignore = "slow: restarts daemons"]
fn a_start_that_is_interrupted_before_its_claim_leaves_no_volume_behind() {
    let mut fixture = Fixture::with_nodes(3);
    migd(&fixture, "run --node C -v held:/srv/mnt true", 0);
    // The start marks the directory, and then waits for its second volume.
    fixture.sh("C", "ip link set eth0 down");
    let run = ["run", "-v", "/srv/db:/srv/media", "-v", "held:/srv/mnt", "true"];
    let mut running = fixture.migd("B", &run).spawn().unwrap();
    let is_marked = "python3 -c 'import os; exit(not os.listxattr(\"/srv/db\"))'";
    wait_until("the directory is marked", || fixture.try_sh("B", is_marked).status.success());
    fixture.reboot("B");
    assert!(!running.wait().unwrap().success());

    start(&fixture, "db", "-v /srv/db:/srv/mnt");
    migd(&fixture, "rm -f db", 0);
    assert_eq!(retry(&fixture, "A", "run --node B -v /srv/db:/srv/mnt ls /srv/mnt"), "file\n");
}

#[test]
#[ignore = "slow: restores the store"]
fn checkpoints_and_their_successors_outlast_an_older_backup() {
    let mut fixture = Fixture::new();
    let (backup, root) = (fixture.path("backup"), fixture.path("root"));
    fixture.sh("A", &format!("mkdir -p {root}/bin; cd {root}/bin; cp /bin/busybox .; ln -s busybox ls"));
    let run = |name: &str| {
        fixture.sh("A", &format!("touch {root}/{name}"));
        migd(&fixture, &format!("run -d --name {name} --rootfs {root} -v {name}:/srv/mnt -- busybox sleep 9999"), 0);
        migd(&fixture, &format!("exec {name} busybox touch /layer /srv/mnt/file"), 0);
    };
    run("older");
    start(&fixture, "replaced", "-v replaced:/srv/mnt");
    migd(&fixture, &format!("checkpoint replaced -o {}", fixture.path("replaced")), 0);
    migd(&fixture, &format!("cluster backup {backup}"), 0);
    for line in ["rm -f replaced", "run -d --name replaced -v replaced:/srv/mnt sleep infinity", "stop replaced"] {
        migd(&fixture, line, 0);
    }
    run("younger");
    run("unwanted");
    for name in ["older", "younger", "unwanted"] {
        migd(&fixture, &format!("checkpoint {name} -o {}", fixture.path(name)), 0);
    }
    fixture.lab.kill_daemon("A").unwrap();
    restore_store(&mut fixture, &backup);
    retry(&fixture, "A", "volume prune");
    migd(&fixture, "start replaced", 0);
    assert_eq!(files(&fixture, "replaced"), "file\n");
    assert_says(&migd(&fixture, "image prune --all", 1), &["migd restore FILE"]);
    for name in ["older", "younger"] {
        retry(&fixture, "A", &format!("restore {} --node B", fixture.path(name)));
        migd(&fixture, &format!("exec {name} ls /{name} /layer /srv/mnt/file"), 0);
    }
    follow(&fixture, &migd(&fixture, "image prune --all", 1), "its files");
    migd(&fixture, "image prune --all", 0);
}

#[test]
#[ignore = "slow: restores the store"]
fn a_restore_that_fails_together_with_the_store_leaves_the_job_in_its_file() {
    let mut fixture = Fixture::new();
    let (backup, file) = (fixture.path("backup"), fixture.path("db.checkpoint"));
    let mut job = tests::python::Python::start(&fixture, "B", "db", &["--restart=always", "-v", "data:/srv/mnt"]);
    job.run("data = os.urandom(8 << 20)");
    migd(&fixture, &format!("cluster backup {backup}"), 0);
    migd(&fixture, &format!("checkpoint db -o {file}"), 0);
    fixture.sh("A", "tc qdisc replace dev eth0 root tbf rate 1mbit burst 64k latency 50ms");
    let mut restore = fixture.migd("A", &["restore", &file, "--node", "B"]).spawn().unwrap();
    wait_until("the restore begins", || fixture.state_logs().contains("receiving the job"));
    ["B", "A"].iter().for_each(|node| fixture.lab.kill_daemon(node).unwrap());
    restore.kill().unwrap();
    restore.wait().unwrap();
    fixture.sh("A", "tc qdisc del dev eth0 root");
    wait_until("the shim fails", || fixture.state_logs().contains("the job does not run here"));
    restore_store(&mut fixture, &backup);
    fixture.rejoin("B");
    // This waits until all nodes have registered their jobs.
    retry(&fixture, "A", "volume prune");
    assert_eq!(migd(&fixture, "ps -aq", 0), "");
    retry(&fixture, "A", &format!("restore {file} --node B"));
    assert_eq!(job.run("len(data) >> 20"), "8");
}

#[test]
#[ignore = "slow: restores the store"]
fn a_backup_revives_no_checkpoint_that_was_restored_or_removed() {
    let mut fixture = Fixture::new();
    for name in ["kept", "removed", "finished", "running", "stopped"] {
        start(&fixture, name, &format!("-v {name}:/srv/mnt"));
        migd(&fixture, &format!("checkpoint {name} -o {}", fixture.path(name)), 0);
    }
    let backup = fixture.path("backup");
    migd(&fixture, &format!("cluster backup {backup}"), 0);
    for name in ["finished", "running", "stopped"] {
        migd(&fixture, &format!("restore {}", fixture.path(name)), 0);
        migd(&fixture, &format!("move {name} B"), 0);
    }
    migd(&fixture, "rm -f removed finished", 0);
    migd(&fixture, "stop stopped", 0);
    fixture.lab.kill_daemon("A").unwrap();
    restore_store(&mut fixture, &backup);
    // This waits until all nodes have registered their jobs.
    retry(&fixture, "A", "volume prune");
    assert_eq!(migd(&fixture, "ps -aq", 0).lines().count(), 3, "{}", migd(&fixture, "ps -a", 0));
    migd(&fixture, "start stopped", 0);
    migd(&fixture, &format!("restore {}", fixture.path("kept")), 0);
    assert_eq!(["kept", "running", "stopped"].map(|job| files(&fixture, job)), ["file\n"; 3]);
}

#[test]
fn prune_keeps_the_standby_copy_of_a_stopped_job() {
    let fixture = Fixture::with_nodes(3);
    migd(&fixture, "run --rm --node B -v data:/srv/mnt true", 0);
    start(&fixture, "db", "-v data:/srv/mnt --standby C --standby-interval 1s");
    wait_until("node C has a copy", || migd(&fixture, "volume ls", 0).contains("C (standby, "));
    migd(&fixture, "stop -t 0 db", 0);
    wait_until("the refreshes have ended", || !migd(&fixture, "volume ls", 0).contains("C (standby"));
    let said = migd(&fixture, "volume prune --diverged", 0);
    assert_says(&said, &["data on node B", "the standby copy of data on node C is kept"]);
    assert!(migd(&fixture, "volume ls", 0).contains("C (stale"));
    follow(&fixture, &said, "to release it");
    migd(&fixture, "volume prune", 0);
    assert!(!migd(&fixture, "volume ls", 0).contains("C (stale"));
}

#[test]
fn a_repeated_fetch_waits_for_the_running_one() {
    let fixture = Setup::default().links(Shaping::new(16, 2)).up();
    migd(&fixture, "run --rm -v data:/srv/mnt dd if=/dev/urandom of=/srv/mnt/file bs=1M count=4", 0);
    let sum = migd(&fixture, "run --rm -v data:/srv/mnt cksum /srv/mnt/file", 0);
    let line = ["run", "--rm", "-w", "/", "-v", "data:/srv/mnt", "cksum", "/srv/mnt/file"];
    let outputs = std::thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(|| fixture.try_migd("B", &line))).map(|run| run.join().unwrap())
    });
    for output in outputs {
        let error = text(&output.stderr);
        assert!(text(&output.stdout) == sum || error.contains("in use") || error.contains("meanwhile"), "{error}");
    }
    assert_says(&migd(&fixture, "volume ls", 0), &["A (stale"]);
    assert_eq!(retry(&fixture, "A", "run --rm --node B -w / -v data:/srv/mnt cksum /srv/mnt/file"), sum);
}
