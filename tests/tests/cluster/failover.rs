//! Jobs with `--failover auto` restart on another node, and never run twice.
//!
//! Node A serves the embedded store, so a job on node B has node C as its witness.

use std::collections::HashSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::Child;
use std::thread::sleep;
use std::time::{Duration, Instant};

use api::{Event, JobState, JobView, request, unix_ms};
use lab::{Spec, call, unique_name};
use serde_json::Value;
use tests::cli::{output_on, succeeds};
use tests::fixture::{REDIS_PORT, text};
use tests::nodes::nft;
use tests::postgresql::{self, query};
use tests::processes;
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Setup};

const JOB: &str = "db";
/// The longest time from a power cut until the job serves again.
const RECOVERY: Duration = Duration::from_secs(30);
/// Long enough for a lease to expire, and for a witness to act on that.
const EXPIRY: Duration = Duration::from_secs(20);
const REDIS: &str = "redis-server --protected-mode no --appendonly yes --appendfsync always";

fn cluster() -> Fixture {
    Setup::default().nodes(3).short_timing().up()
}

/// Both output streams of a command that may fail.
fn said(fixture: &Fixture, node: &str, line: &str) -> String {
    let output = fixture.try_migd(node, &Vec::from_iter(line.split_whitespace()));
    text(&output.stdout) + &text(&output.stderr)
}

/// Waits until node `via` lists the job as running, and the condition holds.
fn await_job(fixture: &Fixture, via: &str, holds: impl Fn(&JobView) -> bool) -> JobView {
    eventually(|| {
        let listing = call(&fixture.lab.control(via), &request::Jobs::new(false)).map_err(|error| error.to_string())?;
        let found = listing.jobs.iter().find(|job| job.name == JOB && job.state == JobState::Running && holds(job));
        found.cloned().ok_or_else(|| format!("{listing:?}\n{}", fixture.state_logs()))
    })
}

fn await_witness(fixture: &Fixture, node: &str) -> JobView {
    await_job(fixture, "A", |job| job.node == node && job.witness.is_some())
}

/// Waits for `count` events with this action of the job with this ID.
fn await_events(fixture: &Fixture, via: &str, action: &str, id: &str, count: usize) -> Vec<Event> {
    eventually(|| {
        let lines = said(fixture, via, &format!("events --since 1h --json --filter event={action}"));
        let all = lines.lines().filter_map(|line| serde_json::from_str::<Event>(line).ok());
        let events = Vec::from_iter(all.filter(|event| event.job_id.as_deref() == Some(id)));
        if events.len() >= count { Ok(events) } else { Err(format!("no {action}: {lines}\n{}", fixture.state_logs())) }
    })
}

/// Sends a command to redis until it responds with a number.
fn redis(fixture: &Fixture, address: Ipv4Addr, command: &str) -> u64 {
    eventually(|| {
        let exchange = || {
            let mut stream = fixture.connect(SocketAddr::new(address.into(), REDIS_PORT))?;
            stream.write_all(format!("{command}\r\n").as_bytes())?;
            BufReader::new(stream).lines().next().transpose()
        };
        let line = exchange().map_err(|error| format!("{error}\n{}", fixture.state_logs()))?.unwrap_or_default();
        line.strip_prefix(':').and_then(|number| number.parse().ok()).ok_or(line.clone())
    })
}

/// Starts a redis that has the key `early` in a stale copy on node C, and runs on node B.
fn start_redis(fixture: &Fixture, options: &str, directory: &str) -> JobView {
    let options = format!("{options} --failover auto -p {REDIS_PORT}");
    output_on(fixture, "C", &format!("run -d --name {JOB} -w / {options} -- {REDIS} --dir {directory}"));
    redis(fixture, await_job(fixture, "A", |_| true).address, "INCR early");
    fixture.move_job(JOB, "C", "B");
    await_witness(fixture, "B")
}

/// Returns the name under which node B has kept its copy.
fn fail_over_and_return(fixture: &mut Fixture, volume: &str, directory: &str, is_migrating: bool) -> String {
    let old =
        start_redis(fixture, &format!("-v {volume} --standby C --standby-interval 2m --allow-stale 5m"), directory);
    redis(fixture, old.address, "INCR late");
    let migration =
        is_migrating.then(|| fixture.migd("A", &["move", JOB, "A", "--bandwidth", "100k"]).spawn().unwrap());
    let volumes = fixture.file_on("B", fixture.lab.control("B").with_file_name("volumes"));
    let is_leaving = |entry: std::fs::DirEntry| entry.path().extension().is_some_and(|it| it == "leaving");
    wait_until("the copy begins", || !is_migrating || std::fs::read_dir(&volumes).unwrap().flatten().any(is_leaving));
    let cut = Instant::now();
    fixture.lab.cut_power("B").unwrap();
    if let Some(mut client) = migration {
        client.kill().and_then(|()| client.wait()).unwrap();
    }
    let new = await_job(fixture, "A", |job| job.id != old.id);
    assert_eq!((&*new.node, new.address), ("C", old.address));
    assert_eq!(redis(fixture, new.address, "EXISTS early"), 1);
    assert_eq!(redis(fixture, fixture.lab.layout().member("A").unwrap().address, "EXISTS early"), 1);
    println!("served again after {:?}", cut.elapsed());
    let event = await_events(fixture, "A", "failover", &new.id.to_string(), 1).remove(0);
    assert!(event.attributes["data_age_ms"].parse::<u64>().unwrap() > 6000, "{event:?}");

    fixture.reboot("B");
    let event = await_events(fixture, "A", "set_aside", &old.id.to_string(), 1).remove(0);
    assert_eq!(fixture.shims("B"), [0; 0]);
    assert!(said(fixture, "A", "ps -a").contains("replaced, lost"));
    assert_eq!(await_witness(fixture, "C").id, new.id);
    fixture.move_job(JOB, "C", "B");
    assert_eq!(redis(fixture, new.address, "EXISTS early"), 1);
    event.attributes["kept_as"].clone()
}

#[test]
fn a_job_fails_over_and_its_node_keeps_the_newer_data() {
    let mut fixture = cluster();
    for (options, remedy) in [
        ("", "--standby auto"),
        ("--standby C", "--allow-stale 2m"),
        ("--standby C --allow-stale 30s", "may be 41 s old"),
    ] {
        let refusal = said(&fixture, "B", &format!("run -d -v data:/mnt --failover auto {options} -- sleep 1000"));
        assert!(refusal.contains(remedy), "{refusal}");
    }
    let kept = fail_over_and_return(&mut fixture, "data:/mnt", "/mnt", false);
    output_on(&fixture, "B", &format!("run --rm -w / -v {kept}:/mnt:ro -- grep -r late /mnt"));
    output_on(&fixture, "A", &format!("volume rm {kept}"));
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_replaced_run_is_listed_but_has_lost_its_name() {
    let mut fixture = cluster();
    output_on(&fixture, "B", &format!("run -d --name {JOB} -w / --failover auto -- sleep 1000"));
    let old = await_witness(&fixture, "B");
    fixture.lab.cut_power("B").unwrap();
    await_job(&fixture, "A", |job| job.id != old.id);
    fixture.reboot("B");
    wait_until("the old run is listed", || said(&fixture, "A", "ps -a").contains("replaced, lost"));
    output_on(&fixture, "A", &format!("rm -f {JOB}"));
    assert!(said(&fixture, "A", &format!("stop {JOB}")).contains("there is no job"));
    output_on(&fixture, "A", &format!("rm {}", old.id));
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_node_that_fails_during_a_migration_keeps_the_newer_data() {
    let mut fixture = cluster();
    let kept = fail_over_and_return(&mut fixture, "data:/mnt", "/mnt", true);
    output_on(&fixture, "B", &format!("run --rm -w / -v {kept}:/mnt:ro -- grep -r late /mnt"));
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_superseded_directory_is_renamed() {
    let mut fixture = cluster();
    let kept = fail_over_and_return(&mut fixture, "/srv/redis", "/srv/redis", false);
    fixture.sh("B", &format!("grep -r late {kept}"));
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_container_fails_over_with_its_writable_layer() {
    let mut fixture = cluster();
    let script = "echo ran >>/runs; /busybox sync /runs /; exec /busybox sleep 1000";
    fixture.sh("B", &format!("mkdir /srv/root; cp /bin/busybox /srv/root; echo '{script}' >/srv/root/start"));
    let options = "--standby C --standby-interval 1s --allow-stale 5m --failover auto";
    let (binary, control) = (tests::fixture::binary(), fixture.lab.control("B"));
    let client = format!("{} --socket {}", binary.display(), control.display());
    fixture.sh("B", &format!("{client} run -d --name {JOB} {options} --rootfs /srv/root -- /busybox sh /start"));
    let await_layer = |fixture: &Fixture, count| {
        let runs = || said(fixture, "A", &format!("exec {JOB} /busybox cat /runs"));
        eventually(|| Some(runs()).filter(|runs| *runs != "ran\n".repeat(count)).map_or(Ok(()), Err));
    };
    await_layer(&fixture, 1);
    let written_ms = Some(unix_ms());
    await_job(&fixture, "A", |job| job.standby.as_ref().is_some_and(|it| it.since_ms > written_ms));
    let old = await_witness(&fixture, "B");
    fixture.lab.cut_power("B").unwrap();
    await_job(&fixture, "A", |job| job.id != old.id);
    await_layer(&fixture, 2);
    fixture.reboot("B");
    await_events(&fixture, "A", "set_aside", &old.id.to_string(), 1);
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_job_waits_if_its_copies_are_too_old() {
    let mut fixture = Fixture::with_nodes(4);
    fixture.lab.kill_daemon("D").unwrap();
    let old = start_redis(&fixture, "-v data:/mnt --standby D --standby-interval 1s --allow-stale 21s", "/mnt");
    sleep(Duration::from_secs(6));
    fixture.lab.cut_power("B").unwrap();
    for command in ["ps", "doctor"] {
        eventually(|| {
            let output = said(&fixture, "A", command);
            (output.contains("can't fail over") && output.contains("--allow-stale")).then_some(()).ok_or(output)
        });
    }
    output_on(&fixture, "A", &format!("start {JOB} --allow-stale 5m"));
    assert_eq!(redis(&fixture, old.address, "EXISTS early"), 1);
}

/// A job that keeps appending a word of its own to a file on shared storage, which no partition prevents.
struct Writer(String);

impl Writer {
    fn start(fixture: &Fixture, node: &str, name: &str, options: &str) -> Writer {
        Writer::with_command(fixture, node, name, &format!("run -d --name {name} -w / {options}"))
    }

    fn with_command(fixture: &Fixture, node: &str, name: &str, command: &str) -> Writer {
        let file = fixture.path(name);
        let script = format!(
            "memory=$(seq 500000); read word </proc/sys/kernel/random/uuid; while sleep 0.1; do echo $word >>{file}; done"
        );
        let line = format!("{command} -- sh -c");
        let _ = fixture.migd_output(node, &Vec::from_iter(line.split_whitespace().chain([&*script])));
        let writer = Writer(file);
        writer.await_write();
        writer
    }

    fn read(&self) -> String {
        std::fs::read_to_string(&self.0).unwrap_or_default()
    }

    fn await_write(&self) {
        let before = self.read().len();
        wait_until("the job writes", || self.read().len() > before);
    }

    /// Checks that the job runs, and has had this many instances, one after the other.
    fn assert_instances(&self, count: usize) {
        (0..10).for_each(|_| self.await_write());
        let content = self.read();
        let mut words = Vec::from_iter(content.lines());
        words.dedup();
        assert_eq!((words.len(), HashSet::<&&str>::from_iter(&words).len()), (count, count));
    }
}

fn drop_packets(fixture: &Fixture, hooks: &[&str]) {
    let chain = |hook| format!("chain {hook} {{ type filter hook {hook} priority -400; policy drop; }}\n");
    nft(fixture, "B", &format!("table inet partition {{\n{}}}\n", String::from_iter(hooks.iter().map(chain))));
}

fn pass_packets(fixture: &mut Fixture) {
    nft(fixture, "B", "delete table inet partition\n");
}

/// Isolates node B after `prepare` has brought the job there.
fn never_runs_twice(prepare: fn(&mut Fixture) -> Writer, begin: fn(&mut Fixture), end: fn(&mut Fixture)) {
    let mut fixture = cluster();
    let writer = prepare(&mut fixture);
    let (old, began) = (await_witness(&fixture, "B"), Instant::now());
    begin(&mut fixture);
    let new = await_job(&fixture, "A", |job| job.id != old.id);
    println!("ran again after {:?}", began.elapsed());
    writer.assert_instances(2);
    end(&mut fixture);
    wait_until("node B has given the job up", || {
        let refusal = said(&fixture, "B", &format!("start {}", old.id));
        // Nothing is left of a job that was migrating.
        refusal.contains("replaced") || refusal.contains("there is no job")
    });
    writer.assert_instances(2);
    assert_eq!(await_job(&fixture, "B", |_| true).id, new.id);
}

fn on_b(fixture: &mut Fixture) -> Writer {
    Writer::start(fixture, "B", JOB, "--failover auto")
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_node_that_receives_nothing_stops_its_job() {
    never_runs_twice(on_b, |fixture| drop_packets(fixture, &["input"]), pass_packets);
}

#[test]
fn a_node_that_sends_nothing_stops_a_job_that_has_migrated_to_it() {
    let migrated = |fixture: &mut Fixture| {
        let writer = Writer::start(fixture, "C", JOB, "--failover auto --restart=always");
        await_witness(fixture, "C");
        fixture.move_job(JOB, "C", "B");
        writer
    };
    never_runs_twice(migrated, |fixture| drop_packets(fixture, &["output"]), pass_packets);
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_stopped_daemon_loses_a_job_that_got_the_option_later() {
    let updated = |fixture: &mut Fixture| {
        let writer = Writer::start(fixture, "B", JOB, "");
        output_on(fixture, "A", &format!("update --failover auto {JOB}"));
        writer
    };
    never_runs_twice(updated, |it| processes::stop(it.daemon("B")), |it| processes::go_on(it.daemon("B")));
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_killed_daemon_loses_its_job() {
    never_runs_twice(on_b, |fixture| fixture.lab.kill_daemon("B").unwrap(), |fixture| fixture.rejoin("B"));
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_stopped_shim_loses_a_job_that_runs_without_it() {
    // The writer needs its shim for nothing, and node B hears nothing that could make it act.
    let with_kernel_tcp = |fixture: &mut Fixture| Writer::start(fixture, "B", JOB, "--failover auto --tcp kernel");
    let stop = |fixture: &mut Fixture| {
        fixture.shims("B").into_iter().for_each(processes::stop);
        drop_packets(fixture, &["input", "output"]);
    };
    never_runs_twice(with_kernel_tcp, stop, pass_packets);
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_job_keeps_a_lease_through_post_copy_and_an_upgrade() {
    let changed = |fixture: &mut Fixture| {
        output_on(fixture, "C", &format!("run -d --name {JOB} -w / --failover auto -- sleep 1000"));
        await_witness(fixture, "C");
        output_on(fixture, "A", &format!("move {JOB} B --post-copy"));
        await_witness(fixture, "B");
        Writer::with_command(fixture, "B", JOB, &format!("upgrade --hold {JOB}"))
    };
    never_runs_twice(changed, |fixture| drop_packets(fixture, &["input", "output"]), pass_packets);
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_job_is_killed_during_a_migration_that_is_stuck() {
    let stuck = |fixture: &mut Fixture| {
        let mut command = fixture.migd("B", &["move", JOB, "A", "--bandwidth", "100kB"]);
        let mut moving = command.spawn().unwrap();
        wait_until("the job migrates", || said(fixture, "B", "ps").contains("moving"));
        processes::stop(fixture.daemon("B"));
        moving.kill().and_then(|()| moving.wait()).unwrap();
    };
    never_runs_twice(on_b, stuck, |fixture| processes::go_on(fixture.daemon("B")));
}

#[test]
#[ignore = "slow: outlasts three leases"]
fn a_job_survives_the_loss_of_the_store_or_its_witness_and_a_restart_of_its_daemon() {
    // A daemon's restart must fit into the lease that users have.
    let mut fixture = Fixture::with_nodes(3);
    let (writer, beside_store) = (on_b(&mut fixture), Writer::start(&fixture, "A", "other", "--failover auto"));
    assert_eq!(await_witness(&fixture, "B").witness.as_deref(), Some("C"));
    assert!(said(&fixture, "A", "doctor").contains("no witness"));
    fixture.lab.kill_daemon("A").unwrap();
    fixture.lab.kill_daemon("B").unwrap();
    fixture.lab.restart_daemon("B").unwrap();
    sleep(EXPIRY);
    fixture.rejoin("A");
    [&writer, &beside_store].into_iter().for_each(|writer| writer.assert_instances(1));

    fixture.lab.cut_power("C").unwrap();
    sleep(EXPIRY);
    writer.assert_instances(1);
    fixture.reboot("C");
    await_witness(&fixture, "B");

    output_on(&fixture, "A", &format!("update --failover manual {JOB}"));
    await_job(&fixture, "A", |job| job.witness.is_none());
    fixture.lab.kill_daemon("B").unwrap();
    sleep(EXPIRY);
    writer.assert_instances(1);
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_job_that_was_not_replaced_restarts_on_its_node() {
    let mut fixture = cluster();
    output_on(&fixture, "A", "node label B disk=fast");
    let writer = Writer::start(&fixture, "B", JOB, "--failover auto --require disk=fast");
    let old = await_witness(&fixture, "B");
    drop_packets(&fixture, &["input", "output"]);
    wait_until("the job waits", || said(&fixture, "A", "ps").contains("can't fail over"));
    assert_eq!(fixture.shims("B"), [0; 0]);
    pass_packets(&mut fixture);
    await_witness(&fixture, "B");
    await_events(&fixture, "A", "fence", &old.id.to_string(), 1);
    writer.assert_instances(2);
}

/// Adds a line to the file `runs` in its volume at each start, and otherwise does nothing.
const IDLER: &str = "echo ran >>/mnt/runs; sync /mnt/runs /mnt; exec sleep 1000";
const PROTECTED: &str = "--standby C --standby-interval 1s --allow-stale 5m --failover auto";

/// Starts [`IDLER`] on node B with a volume of its name, and waits until node C has a copy of its line.
fn start_idler(fixture: &Fixture, name: &str, options: &str) {
    let line = format!("run -d --name {name} -w / --stop-timeout 0 -v {name}:/mnt {options} -- sh -c");
    let _ = fixture.migd_output("B", &Vec::from_iter(line.split_whitespace().chain([IDLER])));
    await_runs(fixture, name, 1);
    await_refresh(fixture, name);
}

/// Waits until the standby copy has all that a job on node B has written.
fn await_refresh(fixture: &Fixture, name: &str) {
    let written_ms = Some(unix_ms());
    wait_until("the job has a standby copy", || {
        let jobs = call(&fixture.lab.control("B"), &request::Jobs::new(false)).unwrap().jobs;
        jobs.iter().any(|job| job.name == name && job.standby.as_ref().is_some_and(|it| it.since_ms > written_ms))
    });
}

fn await_runs(fixture: &Fixture, name: &str, count: usize) {
    eventually(|| {
        let runs = said(fixture, "A", &format!("exec {name} cat /mnt/runs"));
        (runs == "ran\n".repeat(count)).then_some(()).ok_or_else(|| runs + &fixture.state_logs())
    });
}

fn await_output(fixture: &Fixture, node: &str, line: &str, words: &str) {
    eventually(|| Some(said(fixture, node, line)).filter(|output| !output.contains(words)).map_or(Ok(()), Err));
}

/// The file's new timestamps are lost with the power, because fdatasync(2) doesn't save them.
#[test]
#[ignore = "slow: waits for a lease"]
fn a_synced_overwrite_right_before_a_power_cut_is_kept() {
    let mut fixture = cluster();
    let shell = |fixture: &Fixture, node, line: &str, script| {
        drop(fixture.migd_output(node, &Vec::from_iter(line.split_whitespace().chain(["sh", "-ec", script]))));
    };
    shell(&fixture, "A", "run --rm -w / -v wal:/mnt -v unused:/media --", "echo early | tee /mnt/log /media/log");
    let volumes = "-v wal:/mnt -v unused:/media:ro";
    output_on(&fixture, "B", &format!("run -d --name {JOB} -w / {volumes} {PROTECTED} -- sleep 1000"));
    let old = await_witness(&fixture, "B");
    await_refresh(&fixture, JOB);
    // Otherwise a refresh could copy the write, or save its timestamps.
    output_on(&fixture, "B", &format!("update {JOB} --standby-interval 2m"));
    // So would fdatasync, if ext4 had loaded the inode during the transaction that is still open.
    shell(
        &fixture,
        "B",
        &format!("exec {JOB}"),
        "sync -f /mnt/log; echo later | dd of=/mnt/log conv=notrunc,fdatasync",
    );
    fixture.lab.cut_power("B").unwrap();
    await_job(&fixture, "A", |job| job.id != old.id);

    fixture.reboot("B");
    let kept = &await_events(&fixture, "A", "set_aside", &old.id.to_string(), 1)[0].attributes["kept_as"];
    output_on(&fixture, "B", &format!("run --rm -w / -v {kept}:/mnt:ro -- grep later /mnt/log"));
    fixture.move_job(JOB, "C", "B");
    assert!(!said(&fixture, "A", "volume ls").contains("superseded-unused"));
}

#[test]
fn a_node_that_responds_takes_its_lost_job_back() {
    let mut fixture = cluster();
    let old = start_redis(&fixture, "-v data:/mnt --standby C --standby-interval 2m --allow-stale 5m", "/mnt");
    redis(&fixture, old.address, "INCR late");
    // Node B responds, but reaches neither its witness nor the store.
    let chain = "chain output { type filter hook output priority -400; tcp dport 7700 drop; }";
    nft(&fixture, "B", &format!("table inet partition {{\n{chain}\n}}\n"));
    await_events(&fixture, "C", "lost", &old.id.to_string(), 1);
    pass_packets(&mut fixture);
    assert_eq!(await_witness(&fixture, "B").id, old.id);
    assert_eq!(redis(&fixture, old.address, "EXISTS late"), 1);
}

#[test]
#[ignore = "slow: waits for a lease"]
fn another_node_stops_removes_and_starts_the_jobs_of_a_node_that_is_cut_off() {
    // The commands must begin within the lease that users have.
    let mut fixture = Fixture::with_nodes(3);
    start_idler(&fixture, "idle", "--standby C --standby-interval 1s --restart unless-stopped");
    output_on(&fixture, "A", "stop idle");
    assert!(!said(&fixture, "A", "doctor").contains("--standby auto idle"));
    output_on(&fixture, "B", "run -d --name web -w / --failover auto -- sleep 1000");
    start_idler(&fixture, JOB, PROTECTED);
    let old = await_witness(&fixture, "B");
    wait_until("both jobs have witnesses", || !said(&fixture, "B", "doctor").contains("no witness"));
    drop_packets(&fixture, &["input", "output"]);
    std::thread::scope(|scope| {
        let mut removal = fixture.migd("C", &["rm", "-f", "web"]);
        scope.spawn(move || assert!(removal.status().unwrap().success()));
        output_on(&fixture, "A", &format!("stop {JOB}"));
    });
    assert_eq!(fixture.shims("B"), [0; 0]);
    output_on(&fixture, "A", "start idle --allow-stale 5m");
    await_runs(&fixture, "idle", 2);

    pass_packets(&mut fixture);
    eventually(|| {
        let jobs = call(&fixture.lab.control("A"), &request::Jobs::new(true)).unwrap().jobs;
        let running = Vec::from_iter(jobs.iter().filter(|job| job.state != JobState::Exited).map(|job| &*job.name));
        let is_back = jobs.iter().any(|job| job.id == old.id && job.stopped);
        (is_back && running == ["idle"]).then_some(()).ok_or(format!("{jobs:?}"))
    });
    output_on(&fixture, "A", &format!("start {JOB}"));
    assert_eq!(await_witness(&fixture, "B").id, old.id);
}

#[test]
fn jobs_leave_a_node_whose_disk_has_failed() {
    let fixture = cluster();
    start_idler(&fixture, "manual", "--standby C --standby-interval 1s");
    start_idler(&fixture, JOB, PROTECTED);
    let old = await_witness(&fixture, "B");
    let disks = fixture.lab.control("B").parent().unwrap().with_file_name("disks");
    let disk = std::fs::File::open(disks.join("B")).unwrap();
    assert_ne!(disk.metadata().unwrap().dev(), disks.metadata().unwrap().dev(), "node B has no disk of its own");
    sys::fs::loop_device::shut_down_without_sync(disk.as_fd()).unwrap();
    drop(disk);
    assert_eq!(await_job(&fixture, "A", |job| job.id != old.id).address, old.address);
    await_runs(&fixture, JOB, 2);

    output_on(&fixture, "A", "stop manual");
    // The job counts as lost during each attempt, which must not change the result of another.
    std::thread::scope(|scope| {
        for node in ["A", "B", "C"] {
            let fixture = &fixture;
            scope.spawn(move || {
                for refusal in (0..3).map(|_| said(fixture, node, "start manual --on C")) {
                    assert!(refusal.contains("--allow-stale"), "on node {node}: {refusal}");
                }
            });
        }
    });
    output_on(&fixture, "A", "start manual --on C --allow-stale 5m");
    await_runs(&fixture, "manual", 2);
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_job_that_its_node_cant_restart_is_handed_over_with_all_its_data() {
    let fixture = cluster();
    fixture.sh("B", "cp /bin/sh /srv/sh");
    fixture.sh("C", "cp /bin/sh /srv/sh");
    let options = "--restart always --standby C --standby-interval 2m --allow-stale 5m --failover auto";
    let line = format!("run -d --name {JOB} -w / -v data:/mnt -v /srv/more {options} -- /srv/sh -c");
    let _ = fixture.migd_output("B", &Vec::from_iter(line.split_whitespace().chain([IDLER])));
    let old = await_job(&fixture, "A", |job| job.standby.as_ref().is_some_and(|it| it.since_ms.is_some()));
    output_on(&fixture, "A", &format!("exec {JOB} touch /mnt/late /srv/more/late"));
    fixture.sh("B", "rm /srv/sh");
    output_on(&fixture, "A", &format!("kill -s HUP {JOB}"));
    assert_eq!(await_job(&fixture, "A", |job| job.id != old.id).node, "C");
    output_on(&fixture, "A", &format!("exec {JOB} ls /mnt/late /srv/more/late"));
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_container_fails_over_before_its_new_layer_has_a_copy() {
    let mut fixture = Setup::default().nodes(4).short_timing().up();
    fixture.lab.kill_daemon("D").unwrap();
    let (binary, control) = (tests::fixture::binary(), |node| fixture.lab.control(node));
    for (node, options) in
        [("C", "--name seed".to_owned()), ("B", format!("--name {JOB} --standby D --allow-stale 5m --failover auto"))]
    {
        let client = format!("{} --socket {}", binary.display(), control(node).display());
        fixture.sh(node, "mkdir /srv/root; cp /bin/busybox /srv/root; touch -d @0 /srv/root/busybox /srv/root");
        fixture.sh(node, &format!("{client} run -d {options} --rootfs /srv/root -- /busybox sleep 1000"));
    }
    let old = await_witness(&fixture, "B");
    fixture.lab.cut_power("B").unwrap();
    let new = await_job(&fixture, "A", |job| job.id != old.id);
    assert!(await_events(&fixture, "A", "failover", &new.id.to_string(), 1)[0].attributes.contains_key("data_age_ms"));
}

#[test]
fn doctor_predicts_why_a_job_would_not_fail_over() {
    let mut fixture = cluster();
    fixture.sh("B", "echo 'exec sleep 1000' >/srv/script");
    output_on(&fixture, "B", &format!("run -d --name {JOB} -w / -v data:/mnt {PROTECTED} -- sh -e /srv/script"));
    await_output(&fixture, "A", "doctor B", "would not fail over: node C lacks the job's script /srv/script");
    fixture.sh("C", "touch /srv/script");
    let await_ready = || wait_until("the job is ready", || !said(&fixture, "B", "doctor").contains("fail over"));
    await_ready();
    output_on(&fixture, "A", "node label B ssd");
    output_on(&fixture, "A", &format!("update --require ssd {JOB}"));
    await_output(&fixture, "B", "doctor", "migd node label C ssd");
    output_on(&fixture, "A", "node label C ssd");
    await_ready();
    output_on(&fixture, "A", "drain C");
    await_output(&fixture, "B", "doctor", "would not fail over: node C is drained");

    output_on(&fixture, "B", "run -d --name web -w / --failover auto -- sleep 1000");
    fixture.sh("B", "mkdir /srv/web");
    for (options, remedy) in
        [("--volume /srv/web", "migd update --standby auto"), ("--sockets home", "--failover manual")]
    {
        let refusal = said(&fixture, "B", &format!("move web A {options}"));
        assert!(refusal.contains(remedy), "{refusal}");
    }

    let old = await_witness(&fixture, "B");
    fixture.sh("C", "rm /srv/script");
    fixture.lab.cut_power("B").unwrap();
    await_output(&fixture, "A", "ps", "can't fail over: node C is drained");
    output_on(&fixture, "A", "undrain C");
    await_output(&fixture, "A", &format!("start {JOB}"), "lacks the job's script");
    fixture.sh("C", "echo 'exec sleep 1000' >/srv/script");
    // Both commands succeed, whether one of them or the witness starts the job.
    std::thread::scope(|scope| {
        for node in ["A", "C"] {
            let fixture = &fixture;
            scope.spawn(move || output_on(fixture, node, &format!("start {JOB}")));
        }
    });
    assert_eq!(await_job(&fixture, "A", |job| job.node == "C").address, old.address);
}

#[test]
fn a_restart_starts_a_lost_job_and_spares_its_namesake() {
    let mut fixture = cluster();
    output_on(&fixture, "B", "run -d --name web -w / --stop-timeout 0 --restart unless-stopped -- sleep 1000");
    output_on(&fixture, "A", "stop web");
    output_on(&fixture, "B", &format!("run -d --name {JOB} -w / -- sleep 1000"));
    let old = await_job(&fixture, "A", |_| true);
    fixture.lab.cut_power("B").unwrap();
    wait_until("node B is forgotten", || succeeds(&fixture, "A", &["node", "forget", "B"]));

    let refusal = said(&fixture, "A", "upgrade web");
    assert!(refusal.contains("job web was lost with node B") && refusal.contains("migd start web"), "{refusal}");
    output_on(&fixture, "A", "restart web");
    output_on(&fixture, "A", "exec web true");

    output_on(&fixture, "C", &format!("run -d --name {JOB} -w / -- sleep 1000"));
    let namesake = await_job(&fixture, "A", |job| job.id != old.id);
    let refusal = said(&fixture, "A", &format!("restart {}", old.id));
    assert!(refusal.contains("was lost with node B"), "{refusal}");
    assert_eq!(await_job(&fixture, "A", |_| true).pid, namesake.pid);
}

#[test]
#[ignore = "slow: waits for two leases"]
fn a_job_keeps_an_address_that_a_stopped_namesake_has_reserved() {
    let mut fixture = cluster();
    output_on(&fixture, "B", &format!("run -d --name {JOB} -w / --failover auto -- sleep 1000"));
    let (old, file) = (await_witness(&fixture, "B"), fixture.path("checkpoint"));
    output_on(&fixture, "B", &format!("checkpoint {JOB} -o {file} --leave-running"));
    fixture.lab.cut_power("B").unwrap();
    await_job(&fixture, "A", |job| job.id != old.id);
    fixture.reboot("B");
    await_output(&fixture, "A", "ps -a", "replaced, lost");
    output_on(&fixture, "B", &format!("rm {}", old.id));
    output_on(&fixture, "A", &format!("stop {JOB}"));
    output_on(&fixture, "B", &format!("restore {file}"));
    output_on(&fixture, "A", "node label B ssd");
    start_idler(&fixture, "picky", "--require ssd --standby C --allow-stale 5m --standby-interval 1s --failover auto");
    wait_until("both jobs have witnesses", || !said(&fixture, "B", "doctor").contains("no witness"));
    fixture.lab.cut_power("B").unwrap();
    assert_eq!(await_job(&fixture, "A", |job| job.id != old.id).address, old.address);
    await_output(&fixture, "A", "ps", "job picky was lost");
    assert!(output_on(&fixture, "A", "node forget B").contains("restart pending"));
}

#[test]
#[ignore = "slow: restarts a daemon"]
fn an_unreadable_definition_is_restored_from_the_store() {
    let mut fixture = Fixture::with_nodes(3);
    output_on(&fixture, "B", &format!("run -d --name {JOB} -w / --failover auto -- sleep 1000"));
    let old = await_witness(&fixture, "B");
    fixture.lab.kill_daemon("B").unwrap();
    let jobs = fixture.lab.control("B").with_file_name("jobs");
    fixture.sh("B", &format!("cd {}/{}; test -s definition.json; : >definition.json", jobs.display(), old.id));
    fixture.rejoin("B");
    await_job(&fixture, "A", |job| job.id == old.id && !job.failover.is_manual());
}

/// Inserts numbers through `psql` until that is killed. Returns when each was acknowledged.
fn insert_marks(psql: &mut Child, round: u64) -> std::thread::JoinHandle<Vec<(u64, u64)>> {
    let (mut input, mut lines) = (psql.stdin.take().unwrap(), BufReader::new(psql.stdout.take().unwrap()).lines());
    let insert = move |number: u64| {
        sleep(Duration::from_millis(20));
        writeln!(input, "insert into marks values ({number}); select 1;").ok()?;
        lines.next()?.ok().map(|_| (number, unix_ms()))
    };
    std::thread::spawn(move || (round << 32..).map_while(insert).collect())
}

fn await_replicas(fixture: &Fixture) {
    for node in ["A", "B", "C"] {
        wait_until("the store is on three nodes", || {
            let nodes: Value = serde_json::from_str(&said(fixture, node, "nodes --json")).unwrap_or_default();
            nodes.as_array().into_iter().flatten().filter(|node| node["directory"] == true).count() == 3
        });
    }
}

/// Whether another node has a copy of both volumes that is newer than `since_ms`.
fn has_standby(fixture: &Fixture, since_ms: u64) -> bool {
    let volumes: Value = serde_json::from_str(&said(fixture, "A", "volume ls --json")).unwrap_or_default();
    let is_fresh = |copy: &Value| copy["state"] == "stale" && copy["since_ms"].as_u64() > Some(since_ms);
    let has_copy = |volume: &&Value| volume["copies"].as_array().is_some_and(|copies| copies.iter().any(is_fresh));
    volumes.as_array().into_iter().flatten().filter(has_copy).count() == 2
}

#[test]
#[ignore = "slow: cuts the power ROUNDS (30) times"]
fn postgresql_survives_power_cuts_under_pgbench() {
    let rounds: u64 = std::env::var("ROUNDS").map_or(30, |count| count.parse().expect("ROUNDS is a number"));
    let mut fixture = Setup::of(Spec { nodes: 3, ..Spec::new(unique_name("failover")).unwrap() })
        .daemon_arguments("--replicas 3")
        .up();
    await_replicas(&fixture);
    postgresql::start(&fixture, "B", JOB, "--standby auto --standby-interval 5s --allow-stale 2m --failover auto");
    let address = await_job(&fixture, "A", |_| true).address;
    query(&fixture, address, "create table marks (number bigint primary key)");
    postgresql::run(&fixture, address, &["pgbench", "-iq"]);
    let mut durable = HashSet::new();
    for round in 0..rounds {
        // A cut must leave the store its quorum.
        await_replicas(&fixture);
        let began_ms = unix_ms();
        let pgbench = postgresql::client(&fixture, address, &["pgbench", "-n", "-c2", "-R200", "-T600"]);
        let mut psql = postgresql::client(&fixture, address, &["psql", "-XqAt", "-v", "ON_ERROR_STOP=1"]);
        let marks = insert_marks(&mut psql, round);
        eventually(|| has_standby(&fixture, began_ms).then_some(()).ok_or_else(|| fixture.state_logs()));
        let old = await_job(&fixture, "A", |job| job.witness.is_some());
        sleep(Duration::from_millis(fastrand::u64(..10_000)));

        let cut = Instant::now();
        fixture.lab.cut_power(&old.node).unwrap();
        for mut client in [pgbench, psql] {
            client.kill().and_then(|()| client.wait()).unwrap();
        }
        let via = if old.node == "A" { "B" } else { "A" };
        let new = await_job(&fixture, via, |job| job.id != old.id);
        let present = query(&fixture, address, "select number from marks");
        let recovery = cut.elapsed();
        let sums = "select count(distinct sum) from (select sum(abalance) from pgbench_accounts \
            union all select sum(tbalance) from pgbench_tellers union all select sum(bbalance) from pgbench_branches \
            union all select coalesce(sum(delta), 0) from pgbench_history) sums";
        assert_eq!(query(&fixture, address, sums).trim(), "1", "the balances differ");
        let event = await_events(&fixture, via, "failover", &new.id.to_string(), 1).remove(0);
        let age_ms: u64 = event.attributes["data_age_ms"].parse().unwrap();
        let marks = marks.join().unwrap();
        durable.extend(marks.iter().filter(|(_, at_ms)| at_ms + age_ms < event.time_ms).map(|(number, _)| *number));
        let present = HashSet::from_iter(present.lines().map(|line| line.parse::<u64>().unwrap()));
        assert_eq!(Vec::from_iter(durable.difference(&present)), [&0; 0], "older than the reported age");
        let lost = marks.iter().filter(|(number, _)| !present.contains(number)).count();
        println!(
            "round {round}: {} to {} in {recovery:.1?}; data {age_ms} ms old; {lost} of {} marks lost",
            old.node,
            new.node,
            marks.len()
        );
        assert!(recovery < RECOVERY, "{}", fixture.state_logs());

        fixture.reboot(&old.node);
        for event in await_events(&fixture, via, "set_aside", &old.id.to_string(), 2) {
            output_on(&fixture, via, &format!("volume rm {}", event.attributes["kept_as"]));
        }
    }
}
