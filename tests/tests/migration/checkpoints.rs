//! `migd checkpoint` and `migd restore`: saved state, refusals, and concurrent restores.

use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant, SystemTime};

use api::{CheckpointSummary, JobState, RestoreSummary};
use tests::Fixture;
use tests::counter::Counter;
use tests::fixture::{REDIS_PORT, text};
use tests::processes::{interrupt, kill, kill_all_in, kill_if_alive};
use tests::repetitions;

/// Exit status of a command that was refused before it changed anything.
const REFUSED: i32 = 3;
/// Exit status of a command that was aborted and rolled back.
const ABORTED: i32 = 4;
/// How long rejecting a file of any size may take. Reading a terabyte would take minutes.
const REFUSAL_TIMEOUT: Duration = tests::wait::TIMEOUT;
/// How long a cluster may take to notice that a shim has died.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

fn checkpoint(fixture: &Fixture, name: &str, file: &str, options: &[&str]) -> CheckpointSummary {
    let text = fixture.migd_output("A", &[&["checkpoint", name, "-o", file, "--json"], options].concat());
    serde_json::from_str(&text).expect("a summary")
}

fn restore(fixture: &Fixture, file: &str, node: &str) -> RestoreSummary {
    let text = fixture.migd_output("A", &["restore", file, "--json", "--node", node]);
    serde_json::from_str(&text).expect("a summary")
}

fn start(mut command: Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("migd starts")
}

/// Asserts a command's exit status, and returns its standard error.
fn refused(output: &Output, status: i32) -> String {
    let words = text(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{words}");
    words
}

/// The names in a directory.
fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("it is there").flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[test]
fn connections_survive_checkpoint_and_restore() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    let mut client = Counter::new(&fixture, server);
    client.steps(3);
    let file = fixture.path("redis.job");
    for (from, to) in [("A", "B"), ("B", "B"), ("B", "A")] {
        let summary = checkpoint(&fixture, "redis", &file, &[]);
        assert_eq!((summary.node.as_str(), summary.left_running), (from, false));
        let metadata = fs::metadata(&file).expect("it was made");
        assert_eq!((metadata.len(), metadata.permissions().mode() & 0o777), (summary.bytes, 0o600));
        assert_eq!(names(fixture.directory.path()), ["redis.job"]);
        let stored = fixture.job("redis");
        assert_eq!((stored.state, SocketAddr::new(stored.address.into(), REDIS_PORT)), (JobState::InFile, server));
        let other = fixture.try_migd("A", &["run", "-d", "--name", "redis", "sleep", "9"]);
        assert!(text(&other.stderr).contains("name"), "its name is kept: {other:?}");
        let killed = fixture.try_migd("A", &["kill", "redis"]);
        assert!(text(&killed.stderr).contains("migd restore"), "{killed:?}");
        let restored = restore(&fixture, &file, to);
        assert_eq!((restored.id, restored.node.as_str()), (summary.id, to));
        client.steps(3);
        Counter::new(&fixture, server).steps(1);
    }
    let logs = fixture.logs("B", "redis");
    assert!(logs.contains("Ready to accept connections"), "the log is in the file: {logs}");
}

#[test]
fn a_running_job_is_not_restored_a_second_time() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    let mut client = Counter::new(&fixture, server);
    client.steps(3);
    let file = fixture.path("redis.job");
    let summary = checkpoint(&fixture, "redis", &file, &["--leave-running"]);
    assert!(summary.left_running && summary.downtime_us.is_some(), "{summary:?}");
    client.steps(3);
    for node in ["A", "B"] {
        let output = fixture.try_migd("A", &["restore", &file, "--node", node]);
        let words = refused(&output, REFUSED);
        assert!(words.contains("runs on node A") && words.contains("migd kill"), "{words}");
    }
    client.steps(3);
    let _ = fixture.migd_output("A", &["kill", "-s", "KILL", "redis"]);
    let _ = fixture.wait_for_end("redis");
    // The job returns to its checkpointed state, with the same name and address.
    restore(&fixture, &file, "B");
    fixture.wait_until_it_serves("redis", server);
    let address = server.ip().to_string();
    let client = fixture.start_in_client(&["redis-cli", "-h", &address, "keys", "*"]).output();
    assert!(!text(&client.stdout).trim().is_empty(), "{client:?}");
    let _ = fixture.migd_output("B", &["kill", "-s", "KILL", "redis"]);
    let _ = fixture.wait_for_end("redis");
    // Another job has its name.
    let _ = fixture.run("A", "redis", &["sleep", "1000"]);
    let output = fixture.try_migd("A", &["restore", &file]);
    assert!(refused(&output, REFUSED).contains("migd kill redis"));
}

/// After a return to a checkpoint the epoch is the time in seconds, which quick migrations overtake.
#[test]
fn a_second_return_to_a_checkpoint_supersedes_the_last_run() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    let file = fixture.path("redis.job");
    let _ = checkpoint(&fixture, "redis", &file, &["--leave-running"]);
    let return_on = |node| {
        let _ = fixture.migd_output("A", &["kill", "-s", "KILL", "redis"]);
        let _ = fixture.wait_for_end("redis");
        restore(&fixture, &file, node).epoch
    };
    return_on("A");
    let hops = [("A", "B"), ("B", "A")].into_iter().cycle().take(8);
    let last = hops.map(|(from, to)| fixture.move_job("redis", from, to).summary.epoch).max().expect("an epoch");
    assert!(return_on("B") > last);
    fixture.wait_until_it_serves("redis", server);
    assert_eq!(fixture.job("redis").node, "B");
    let _ = fixture.move_job("redis", "B", "A");
}

#[test]
fn an_invalid_file_is_refused_without_side_effects() {
    let fixture = Fixture::new();
    let _ = fixture.serve_redis();
    let good = fixture.path("redis.job");
    let summary = checkpoint(&fixture, "redis", &good, &[]);
    let copy = |name: &str, change: &dyn Fn(&File)| {
        let path = fixture.path(name);
        fs::copy(&good, &path).expect("enough space");
        change(&OpenOptions::new().write(true).open(&path).expect("the test owns it"));
        path
    };
    let cut = |length| move |file: &File| file.set_len(length).expect("it can be cut");
    let put = |bytes: &'static [u8], at| move |file: &File| file.write_all_at(bytes, at).expect("enough space");
    let foreign = fixture.path("foreign");
    File::create(&foreign).and_then(|file| file.set_len(1 << 40)).expect("a file with a hole");
    let missing = fixture.path("missing");
    let directory = fixture.path("");
    for (path, status, reason) in [
        (copy("torn", &cut(summary.bytes / 2)), REFUSED, "incomplete"),
        (copy("without its last byte", &cut(summary.bytes - 1)), REFUSED, "incomplete"),
        (copy("begun", &cut(100)), REFUSED, "incomplete"),
        (copy("empty", &cut(0)), REFUSED, "not a job checkpoint"),
        (copy("with a long hole", &cut(1 << 40)), REFUSED, "damaged"),
        (copy("newer", &put(&[0, 0, 0, 9], 8)), REFUSED, "upgrade migd"),
        (copy("with another length", &put(&[9], 20)), REFUSED, "damaged"),
        (copy("without its header", &put(&[0; 32], 0)), REFUSED, "not a job checkpoint"),
        (copy("changed", &put(b"somebody was here", summary.bytes / 2)), REFUSED, "damaged"),
        (copy("changed at the end", &put(b"x", summary.bytes - 9)), REFUSED, "damaged"),
        (foreign, REFUSED, "not a job checkpoint"),
        ("/etc/passwd".to_owned(), REFUSED, "not a job checkpoint"),
        (directory, REFUSED, "not a regular file"),
        (missing, 1, "No such file"),
    ] {
        let begun = Instant::now();
        let output = fixture.try_migd("A", &["restore", &path, "--node", "B"]);
        assert!(begun.elapsed() < REFUSAL_TIMEOUT, "{path}: {:?}", begun.elapsed());
        let words = refused(&output, status);
        assert!(words.contains(reason) && words.contains(&path), "{path}: {words}");
        assert!(fixture.shims("B").is_empty(), "{path}");
        assert_eq!(fixture.job("redis").state, JobState::InFile, "{path}");
    }
    restore(&fixture, &good, "B");
}

#[test]
fn exactly_one_of_several_concurrent_restores_succeeds() {
    let fixture = Fixture::with_nodes(3);
    let server = fixture.serve_redis();
    let mut client = Counter::new(&fixture, server);
    client.steps(1);
    let file = fixture.path("redis.job");
    for _ in 0..3 {
        let _ = checkpoint(&fixture, "redis", &file, &[]);
        let begin = |node| start(fixture.migd("A", &["restore", &file, "--node", node]));
        let restores = ["A", "B", "C", "B"].map(begin);
        let ended = restores.map(|restore| restore.wait_with_output().expect("its output"));
        let won = ended.iter().filter(|output| output.status.success()).count();
        assert_eq!(won, 1, "{ended:?}\n{}", fixture.state_logs());
        client.steps(3);
        let running: usize = ["A", "B", "C"].iter().map(|node| redis_on(&fixture, node)).sum();
        assert_eq!(running, 1, "{ended:?}");
    }
}

/// How many processes of redis run in jobs of this node.
fn redis_on(fixture: &Fixture, node: &str) -> usize {
    let jobs = fixture.lab.jobs(node).unwrap_or_else(|error| panic!("{error:#}"));
    jobs.iter().filter(|job| job.node == node && job.state == JobState::Running).count()
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_restore_whose_shim_dies_can_be_repeated() {
    let fixture = Fixture::with_nodes(3);
    let server = fixture.serve_redis();
    let file = fixture.path("redis.job");
    let _ = checkpoint(&fixture, "redis", &file, &[]);
    for delay_ms in [100, 700, 400, 1000, 1300, 1600].into_iter().take(repetitions(2, 6)) {
        let restoring = start(fixture.migd("A", &["restore", &file, "--node", "B"]));
        std::thread::sleep(Duration::from_millis(delay_ms));
        fixture.shims("B").into_iter().for_each(kill_if_alive);
        let first = restoring.wait_with_output().expect("its output");
        let begun = Instant::now();
        loop {
            let again = fixture.try_migd("A", &["restore", &file, "--node", "C"]);
            // The kill may have come before the shim existed, in which case the first restore succeeded.
            if again.status.success() || fixture.connect(server).is_ok() {
                break;
            }
            assert!(
                begun.elapsed() < DETECTION_TIMEOUT,
                "after {delay_ms} ms: {first:?}, {again:?}\n{}",
                fixture.state_logs()
            );
            std::thread::sleep(Duration::from_millis(200));
        }
        fixture.wait_until_it_serves("redis", server);
        let _ = checkpoint(&fixture, "redis", &file, &[]);
    }
    // Kill the whole node as soon as it owns the job.
    let restoring = start(fixture.migd("A", &["restore", &file, "--node", "B"]));
    while fixture.job("redis").node != "B" {
        std::thread::sleep(Duration::from_millis(5));
    }
    kill_all_in(&fixture.lab.namespace("B").expect("the node"));
    let _ = restoring.wait_with_output().expect("its output");
    let output = fixture.try_migd("A", &["restore", &file, "--node", "C"]);
    let words = refused(&output, REFUSED);
    assert!(words.contains("runs on node B"), "{words}");
    let begun = Instant::now();
    while !fixture.try_migd("A", &["node", "forget", "B"]).status.success() {
        assert!(begun.elapsed() < DETECTION_TIMEOUT, "node B can't be forgotten");
        std::thread::sleep(Duration::from_millis(200));
    }
    restore(&fixture, &file, "C");
    fixture.wait_until_it_serves("redis", server);
}

#[test]
fn a_checkpoint_that_fails_leaves_the_job_running_and_no_file() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    let mut client = Counter::new(&fixture, server);
    client.steps(1);
    let small = fixture.path("small");
    fs::create_dir(&small).expect("the test's directory");
    let mount = |arguments: &[&str]| {
        let done = Command::new(arguments[0]).args(&arguments[1..]).output().expect("it starts");
        assert!(done.status.success(), "{arguments:?}: {}", text(&done.stderr));
    };
    mount(&["mount", "-t", "tmpfs", "-o", "size=4m", "small", &small]);
    let path = format!("{small}/redis.job");
    fs::write(&path, "the one before").expect("enough space");
    let full = fixture.try_migd("A", &["checkpoint", "redis", "-o", &path]);
    let left = (names(Path::new(&small)), fs::read_to_string(&path).expect("it is there"));
    mount(&["umount", &small]);
    let words = refused(&full, ABORTED);
    assert!(words.contains("No space left") && words.contains("still running on node A"), "{words}");
    assert_eq!(left, (vec!["redis.job".to_owned()], "the one before".to_owned()));
    client.steps(3);

    let (file, folder) = (fixture.path("out/redis.job"), fixture.path("out"));
    fs::create_dir(&folder).expect("the test's directory");
    for (delay_ms, end) in [(50, interrupt as fn(u32)), (200, interrupt), (50, kill), (200, kill), (400, kill)] {
        let command = start(fixture.migd("A", &["checkpoint", "redis", "-o", &file]));
        std::thread::sleep(Duration::from_millis(delay_ms));
        end(command.id());
        let output = command.wait_with_output().expect("its output");
        if Path::new(&file).exists() {
            // The checkpoint finished before the signal.
            if fixture.job("redis").node != "A" {
                let _ = fixture.migd_output("A", &["restore", &file]);
            }
            fs::remove_file(&file).expect("it was made");
        }
        client.steps(3);
        assert_eq!(names(Path::new(&folder)), Vec::<String>::new(), "{output:?}");
        assert_eq!(fixture.job("redis").node, "A");
    }
    let device = fixture.try_migd("A", &["checkpoint", "redis", "-o", "/dev/null"]);
    assert!(refused(&device, 1).contains("not a regular file"));
    let unknown = fixture.try_migd("A", &["checkpoint", "nobody", "-o", &file]);
    assert!(refused(&unknown, 1).contains("no job"));
    assert_eq!(names(Path::new(&folder)), Vec::<String>::new());
}

#[test]
fn a_migration_obstacle_also_prevents_a_checkpoint() {
    let fixture = Fixture::new();
    let device = ["sh", "-c", "exec 3<>/dev/net/tun; echo open; exec sleep 1000"];
    let _ = fixture.run("A", "reader", &device);
    fixture.wait_for_log("A", "reader", "open");
    let output = fixture.try_migd("A", &["checkpoint", "reader", "-o", &fixture.path("file")]);
    assert!(refused(&output, REFUSED).contains("reader"));
    assert_eq!(names(fixture.directory.path()), Vec::<String>::new());
    // Removing a checkpointed job frees its name.
    let _ = fixture.run("A", "sleeper", &["sleep", "1000"]);
    let file = fixture.path("sleeper.job");
    let _ = checkpoint(&fixture, "sleeper", &file, &[]);
    let _ = fixture.migd_output("A", &["rm", "sleeper"]);
    let _ = fixture.run("A", "sleeper", &["sleep", "1000"]);
}

#[test]
fn files_must_be_unchanged_but_logs_may_have_grown() {
    let fixture = Fixture::new();
    let (data, log) = (fixture.path("data"), fixture.path("log"));
    for path in [&data, &log] {
        fs::write(path, "something").expect("the test's directory");
    }
    let _ = fixture.run("A", "writer", &["sh", "-c", &format!("exec 3<>{data} 4>>{log}; exec sleep 1000")]);
    let file = fixture.path("writer.job");
    let _ = checkpoint(&fixture, "writer", &file, &[]);
    fs::write(&log, "something, and more by others").expect("the test's directory");
    let written = File::options().write(true).open(&data).expect("it is there");
    let before = written.metadata().and_then(|metadata| metadata.modified()).expect("it has a time");
    written.set_modified(SystemTime::now() + Duration::from_secs(60)).expect("the test owns it");
    let output = fixture.try_migd("A", &["restore", &file, "--node", "B"]);
    let words = refused(&output, REFUSED);
    assert!(words.contains(&data) && words.contains("since the job stopped"), "{words}");
    written.set_modified(before).expect("the test owns it");
    restore(&fixture, &file, "B");
    assert_eq!(fixture.job("writer").state, JobState::Running);
}
