//! The lab's commands and disks, and its cleanup after its processes were killed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use lab::{Disks, LabNames, down};
use tests::fixture::{binary, text};
use tests::processes::{kill, with_argument, with_variable};
use tests::wait::TIMEOUT;
use tests::{Fixture, Setup};

/// A lab's resources on the host: namespaces, files, mounts, loop devices, images, and processes with its `MIGD_LAB`.
fn traces(names: &LabNames) -> Vec<String> {
    let mut found: Vec<String> = sys::namespaces::netns::named_with_prefix(&names.namespace("")).expect("/run/netns");
    for path in [names.root(), names.lock()] {
        if path.exists() {
            found.push(path.display().to_string());
        }
    }
    let is_own =
        |text: &String| ["-", ".", "/", " "].iter().any(|end| text.contains(&format!("migd-{}{end}", names.lab())));
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("the mounts");
    found.extend(mounts.lines().map(str::to_owned).filter(is_own));
    found.extend(sys::fs::loop_device::attached().iter().map(|device| format!("{device:?}")).filter(is_own));
    let temporary = fs::read_dir(std::env::temp_dir()).expect("the directory for temporary files").flatten();
    found.extend(temporary.map(|entry| entry.path().display().to_string()).filter(is_own));
    let mark = format!("MIGD_LAB={}", names.lab());
    let marked = with_variable(|variable| variable == mark.as_bytes());
    found.extend(marked.into_iter().map(|pid| format!("process {pid}")));
    found
}

/// An argument for `sleep` that no other test process on the machine uses.
fn own_seconds(number: u32) -> String {
    format!("98760{number}.{}", std::process::id())
}

/// Finds a job's processes by a unique argument.
fn processes_with(argument: &str) -> Vec<u32> {
    with_argument(|found| found == argument.as_bytes())
}

fn wait_until_gone(argument: &str) {
    let deadline = Instant::now() + TIMEOUT;
    while !processes_with(argument).is_empty() {
        assert!(Instant::now() < deadline, "{argument} still runs: {:?}", processes_with(argument));
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The shim of the only job of a node.
fn shim(fixture: &Fixture, node: &str) -> u32 {
    let shims = fixture.shims(node);
    assert_eq!(shims.len(), 1, "{shims:?}");
    shims[0]
}

/// Takes a lab down when an assertion fails.
struct Down(String);

impl Drop for Down {
    fn drop(&mut self) {
        let _ = down(&self.0);
    }
}

/// Waits until a node's /var/log/syslog has all of these texts, and returns it.
fn syslog_with(fixture: &Fixture, node: &str, texts: &[&str]) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let log = fs::read_to_string(fixture.file_on(node, "/var/log/syslog")).expect("the node's log");
        if texts.iter().all(|text| log.contains(text)) {
            return log;
        }
        assert!(Instant::now() < deadline, "{texts:?} are not all in: {log}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn commands_create_use_and_remove_a_lab() {
    let lab = lab::unique_name("test");
    let _down = Down(lab.clone());
    let run = |arguments: &[&str]| {
        let output = Command::new(binary()).args(arguments).output().expect("migd starts");
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    let (code, table, errors) =
        run(&["lab", "up", "--lab", &lab, "--nodes", "3", "--clients", "2", "--prefix", "10.78.0.0/16"]);
    assert_eq!(code, Some(0), "{errors}");
    assert!(table.contains("client2") && table.contains("10.78.0.0/16"), "{table}");
    let (code, _, errors) = run(&["lab", "up", "--lab", &lab]);
    assert_eq!(code, Some(1));
    assert!(errors.contains("is already up"), "{errors}");
    let (code, status, _) = run(&["lab", "status", "--json", "--lab", &lab]);
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    assert_eq!((code, status["nodes"].as_array().map(Vec::len)), (Some(0), Some(3)));
    let (code, _, errors) = run(&["lab", "exec", "--lab", &lab, "client1", "--", "ping", "-c1", "-W2", "10.99.0.3"]);
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(run(&["lab", "exec", "--lab", &lab, "B", "--", "sh", "-c", "exit 7"]).0, Some(7));
    assert_eq!(run(&["lab", "exec", "--lab", &lab, "B", "--", "/no/such/program"]).0, Some(127));
    let (code, _, errors) = run(&["lab", "exec", "--lab", &lab, "Z", "--", "true"]);
    assert_eq!(code, Some(1));
    assert!(errors.contains("has no Z"), "{errors}");
    let (code, nodes, errors) = run(&["--node", &format!("{lab}/B"), "nodes", "--json"]);
    assert_eq!(code, Some(0), "{errors}");
    assert!(nodes.contains("\"C\""), "{nodes}");
    let names = LabNames::new(&lab).expect("a name");
    assert!(Path::new("/run/netns").join(names.namespace("A")).exists());
    assert_eq!(run(&["lab", "down", "--lab", &lab]).0, Some(0));
    assert_eq!(traces(&names), Vec::<String>::new());
    assert_eq!(run(&["lab", "down", "--lab", &lab]).0, Some(0));
    assert_eq!(run(&["lab", "status", "--lab", &lab]).0, Some(1));
}

#[test]
fn nothing_is_left_after_a_daemon_was_killed() {
    let mut fixture = Fixture::new();
    let names = fixture.lab.names().clone();
    let _ = fixture.run("A", "sleeper", &["sleep", &own_seconds(1)]);
    fixture.lab.kill_daemon("A").expect("it was running");
    assert!(!processes_with(&own_seconds(1)).is_empty(), "the job does not depend on the daemon");
    drop(fixture);
    assert_eq!(traces(&names), Vec::<String>::new());
    wait_until_gone(&own_seconds(1));
}

#[test]
fn nothing_is_left_after_a_shim_was_killed() {
    let fixture = Fixture::new();
    let names = fixture.lab.names().clone();
    let _ = fixture.run("A", "sleeper", &["sh", "-c", "sleep $0 & sleep $0; :", &own_seconds(2)]);
    kill(shim(&fixture, "A"));
    // Its job dies with it, whatever the job is doing.
    wait_until_gone(&own_seconds(2));
    drop(fixture);
    assert_eq!(traces(&names), Vec::<String>::new());
}

#[test]
fn nothing_is_left_after_everything_was_killed_at_once() {
    let mut fixture = Fixture::new();
    let names = fixture.lab.names().clone();
    let _ = fixture.run("B", "sleeper", &["sleep", &own_seconds(3)]);
    let shim = shim(&fixture, "B");
    fixture.lab.kill_daemon("A").expect("it was running");
    fixture.lab.kill_daemon("B").expect("it was running");
    kill(shim);
    drop(fixture);
    assert_eq!(traces(&names), Vec::<String>::new());
    wait_until_gone(&own_seconds(3));
}

#[test]
fn a_daemon_that_was_killed_finds_its_jobs_again() {
    let mut fixture = Fixture::new();
    let before = fixture.run("A", "sleeper", &["sleep", &own_seconds(4)]);
    fixture.lab.kill_daemon("A").expect("it was running");
    fixture.lab.restart_daemon("A").unwrap_or_else(|error| panic!("{error:#}"));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let jobs = fixture.lab.jobs("A").unwrap_or_else(|error| panic!("{error:#}"));
        if let [job] = jobs.as_slice()
            && job.pid == before.pid
            && job.address == before.address
            && job.state == api::JobState::Running
        {
            break;
        }
        assert!(Instant::now() < deadline, "{jobs:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
    fixture.lab.kill("A", "sleeper").unwrap_or_else(|error| panic!("{error:#}"));
    wait_until_gone(&own_seconds(4));
}

#[test]
#[ignore = "slow: runs several benchmarks"]
fn benchmarks_start_their_servers_in_jobs() {
    let output = Command::new(binary())
        .args(["bench", "rr", "--rounds", "1", "--interval-ms", "50", "--json"])
        .output()
        .expect("migd starts");
    assert!(output.status.success(), "{}", text(&output.stderr));
    let measured: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let runs = measured["runs"].as_array().expect("a list");
    for test in ["rr", "redis-benchmark", "connect"] {
        assert!(runs.iter().any(|run| run["stack"] == "migd" && run["test"] == test), "{test}: {measured}");
    }
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn the_comparison_relates_a_job_and_its_rivals_to_the_kernel() {
    let options = "bench compare --quick --stacks migd,pasta,bridge,migd-kernel --tests rr,redis-connect --json";
    let output = Command::new(binary()).args(options.split(' ')).output().expect("migd starts");
    assert!(output.status.success(), "{}", text(&output.stderr));
    let measured: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let runs = measured["runs"].as_array().expect("a list");
    let stacks: Vec<_> = runs.iter().map(|run| &run["stack"]).collect();
    assert_eq!(stacks, ["kernel", "migd", "pasta", "bridge", "migd-kernel"].repeat(2), "{measured}");
    for (run, kernel) in runs.chunks(5).flat_map(|test| test[1..].iter().map(|run| (run, &test[0]))) {
        let number = |value: &serde_json::Value| value.as_f64().expect("a number");
        let ratio = number(&run["median"]) / number(&kernel["median"]);
        assert!((number(&run["to_kernel"]["median"]) - ratio).abs() < 0.01, "{run}");
        assert!(number(&run["cpu_us_per_request"]["median"]) > 0.0, "{run}");
    }
}

#[test]
#[ignore = "slow: runs several benchmarks"]
fn scenarios_run_on_shaped_links_and_their_results_are_merged() {
    let directory = tempfile::tempdir().expect("a directory");
    let saved = directory.path().join("scenarios.json");
    for options in ["copy-1g --memory-mb 16 --rounds 2", "smallest-rtt --client-rate 100 --rounds 1"] {
        let mut command = Command::new(binary());
        command.args(["bench", "downtime", "--without-criu", "--scenario"]).args(options.split(' '));
        let output = command.arg("--save").arg(&saved).output().expect("migd starts");
        assert!(output.status.success(), "{}", text(&output.stderr));
    }
    let measured: serde_json::Value = serde_json::from_slice(&fs::read(&saved).expect("the results")).expect("JSON");
    let [delayed, limited] = &measured["scenarios"].as_array().expect("a list")[..] else { panic!("{measured}") };
    let least = |row: &serde_json::Value, figure: &str| row[figure]["min"].as_f64().expect(figure);
    assert!(least(delayed, "total_ms") > 20.0 && least(limited, "sent_mb") > 16.0, "{measured}");
    let table = fs::read_to_string(saved.with_extension("md")).expect("the table");
    assert!(table.contains("`smallest-rtt`") && table.contains("`copy-1g`"), "{table}");
}

#[test]
#[ignore = "slow: runs several benchmarks"]
fn link_scenarios_have_the_rate_of_plain_tcp_even_if_they_fail() {
    let rows = |options: &str| {
        let line = format!("bench downtime --json --tcp user --memory-mb 16 --volume-mb 4 --scenario {options}");
        let output = Command::new(binary()).args(line.split(' ')).output().expect("migd starts");
        let measured: serde_json::Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output.stderr)));
        let rows = measured["scenarios"].as_array().expect("a list").clone();
        assert!(rows.iter().all(|row| row["plain_tcp_mb_s"].as_f64() > Some(0.0)), "{measured}");
        Vec::from_iter(rows.iter().map(|row| (row["predictions"].as_u64(), row["failure"].is_string())))
    };
    assert_eq!(rows("volume-lossy,redis-distant,slow-downloads,slow-uploads --rounds 2"), [(Some(2), false); 4]);
    assert_eq!(rows("memory-continent,volume-continent --time-limit 1"), [(Some(0), true); 2]);
}

/// Prints the UUID of the node's file system.
const UUID: &str = "blkid -p -o value -s UUID $(findmnt -n -o SOURCE --nofsroot /srv | tail -n 1)";

#[test]
fn nodes_with_separate_disks_have_their_own_files_and_logs() {
    let had_log = Path::new("/dev/log").exists();
    let mut fixture = Fixture::new();
    let name = fixture.lab.names().lab().to_owned();
    let files = ["/tmp", "/run", "/var/lib", "/srv", "/var/run/lock"].map(|directory| format!("{directory}/{name}"));
    for file in &files {
        fixture.sh("A", &format!("echo a > {file}"));
    }
    fixture.lab.kill_daemon("A").expect("it was running");
    fixture.lab.restart_daemon("A").unwrap_or_else(|error| panic!("{error:#}"));
    for file in &files {
        assert_eq!(fs::read_to_string(fixture.file_on("A", file)).expect(file), "a\n");
        assert!(!fixture.file_on("B", file).exists() && !Path::new(file).exists(), "{file}");
    }
    assert_ne!(fixture.sh("A", UUID), fixture.sh("B", UUID));
    fixture.sh("A", &format!("echo all > {}", fixture.path("shared")));
    assert_eq!(fixture.sh("B", &format!("cat {}", fixture.path("shared"))), "all\n");

    // A job sees its node's files, and what the node mounts later.
    let script = "logger from-a-job; echo started; until cat /srv/later/file 2>/dev/null; do sleep 0.02; done";
    let _ = fixture.run("B", "reader", &["sh", "-c", script]);
    fixture.wait_for_log("B", "reader", "started");
    fixture.sh("B", "mkdir /srv/later; mount -t tmpfs later /srv/later; echo mounted > /srv/later/file");
    fixture.wait_for_log("B", "reader", "mounted");

    let journal = r#"
from socket import *
socket(AF_UNIX, SOCK_DGRAM).sendto(b"MESSAGE=native\n", "/run/systemd/journal/socket")
stream = socket(AF_UNIX)
stream.connect("/run/systemd/journal/stdout")
stream.sendall(b"web\n\n6\n1\n0\n0\n0\n<3>streamed\n")"#;
    fixture.sh("A", &format!("setpriv --reuid 65534 logger unprivileged; python3 -c '{journal}'"));
    assert_eq!(syslog_with(&fixture, "A", &["unprivileged\n", "native\n", "web: streamed\n"]).lines().count(), 3);
    assert_eq!(syslog_with(&fixture, "B", &["from-a-job\n"]).lines().count(), 1);
    assert_eq!(Path::new("/dev/log").exists(), had_log);
}

#[test]
fn cloned_disks_have_equal_inodes_and_diverge() {
    let fixture = Setup::default().disks(Disks::Cloned).up();
    let describe = format!("{UUID}; find /srv /var/lib -xdev -printf '%p %i %T@ %C@\\n'");
    assert_eq!(fixture.sh("A", &describe), fixture.sh("B", &describe));
    let [a, b] = ["A", "B"].map(|node| fixture.file_on(node, "/srv"));
    assert_ne!(a.metadata().expect("/srv").dev(), b.metadata().expect("/srv").dev());
    fs::write(a.join("file"), "a").expect("the node's disk");
    assert!(!b.join("file").exists());
}

#[test]
fn a_reboot_keeps_synced_data_only() {
    let mut fixture = Fixture::new();
    let names = fixture.lab.names().clone();
    let image = names.state("B").join("test.img").display().to_string();
    let _ = fixture.run("B", "victim", &["sleep", &own_seconds(5)]);
    let _ = fixture.run("A", "bystander", &["sleep", &own_seconds(6)]);
    // The loop device is not detached automatically, as one that a killed daemon leaves.
    let mount = format!("mount $(losetup --find --show {image}) /srv/volume");
    fixture.sh("B", &format!("truncate -s 16M {image}; mkfs.ext4 -q {image}; mkdir /srv/volume; {mount}"));
    let write = "for top in /srv /srv/volume; do echo synced > $top/kept; sync $top/kept $top; done; \
                 for top in /srv /srv/volume /run; do echo unsynced > $top/lost; done; ip link add left type veth";
    fixture.sh("B", write);
    let ethernet = "ip -brief link show eth0 | awk '{ print $3 }'";
    let before = fixture.sh("B", ethernet);
    // A reader outside the node keeps the old file system mounted.
    let reader = fs::File::open(names.state("B").join("daemon.log")).expect("the daemon's log");

    fixture.reboot("B");

    drop(reader);
    assert_eq!(processes_with(&own_seconds(5)), Vec::<u32>::new());
    fixture.sh("B", &format!("! ip link show left && ! test -e /run/lost && {mount}"));
    assert_eq!(
        fixture.sh("B", "cat /srv/kept /srv/volume/kept; cat /srv/lost /srv/volume/lost || :"),
        "synced\nsynced\n"
    );
    assert_eq!(fixture.sh("B", ethernet), before);
    fixture.sh("B", "logger rebooted");
    syslog_with(&fixture, "B", &["rebooted"]);
    fixture.move_job("bystander", "A", "B");
    // Node A has the cluster store.
    fixture.reboot("A");
    fixture.move_job("bystander", "B", "A");
    drop(fixture);
    assert_eq!(traces(&names), Vec::<String>::new());
}

#[test]
fn commands_use_a_lab_with_disks_and_no_other_lab_keeps_its_disks() {
    let lab = lab::unique_name("test");
    let _down = Down(lab.clone());
    // Both the binary and the working directory are where nodes have their own files.
    let directory = tempfile::tempdir_in("/tmp").expect("a directory");
    let migd = directory.path().join("migd");
    std::os::unix::fs::symlink(binary(), &migd).expect("the directory is writable");
    let run = |line: &str| {
        let line = line.replace("MIGD", &binary().display().to_string()).replace("LAB", &lab);
        let output = Command::new(&migd).args(line.split(' ')).current_dir(&directory).output().expect("migd starts");
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    };
    run("lab up --lab LAB --disks separate").expect("a lab");
    // Their mount namespaces begin as copies of the machine's, with the first lab's mounts.
    let others = [Disks::Shared, Disks::Separate].map(|disks| Setup::default().disks(disks).up());
    for other in &others {
        let _ = other.run("A", "sleeper", &["unshare", "--mount", "sleep", "1000"]);
    }
    run("--node LAB/A run -- touch file").expect("a job in the working directory");
    assert_eq!(run("lab exec --lab LAB A -- ls").as_deref(), Ok("file\n"));
    assert_eq!(run("lab exec --lab LAB B -- ls").as_deref(), Ok(""));
    run("lab reboot --lab LAB B").expect("a reboot");
    run("lab exec --lab LAB A -- MIGD --node LAB/B nodes").expect("the rebooted node's socket");
    run("lab exec --lab LAB A -- MIGD lab exec --lab LAB B -- test ! -e file").expect("the rebooted node's files");
    assert!(run("lab exec --lab LAB A -- MIGD lab down --lab LAB").is_err_and(|error| error.contains("inside node A")));
    assert!(run("lab reboot --lab LAB client1").is_err_and(|error| error.contains("has no node client1")));
    run("lab down --lab LAB").expect("nothing is left");
    assert_eq!(traces(&LabNames::new(&lab).expect("a name")), Vec::<String>::new());
}

#[test]
fn a_reboot_with_shared_disks_kills_the_node_and_leaves_the_files() {
    let mut fixture = Setup::default().disks(Disks::Shared).up();
    let _ = fixture.run("B", "victim", &["sleep", &own_seconds(7)]);
    fixture.sh("B", &format!("echo unsynced > {}", fixture.path("file")));
    fixture.reboot("B");
    assert_eq!(processes_with(&own_seconds(7)), Vec::<u32>::new());
    assert_eq!(fs::read_to_string(fixture.file_on("B", fixture.path("file"))).expect("the file"), "unsynced\n");
}
