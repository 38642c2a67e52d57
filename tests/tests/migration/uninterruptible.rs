//! Jobs with a thread in uninterruptible sleep: their migrations are aborted, they keep running, and they can be
//! killed.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use api::{Exit, JobState, MigrationOutcome, request};
use sys::libc;
use sys::proc::{Proc, Task};
use tests::Fixture;
use tests::processes::{go_on, stop};
use tests::python::Python;
use tests::wait::TIMEOUT;

/// Blocks in vfork until a file exists.
const VFORK: &str = r#"
import ctypes, os, sys, time
# clone(2) with CLONE_VFORK: the parent waits until the child ends or executes a program.
if ctypes.PyDLL(None).syscall(56, 0x4000 | 17, 0, 0, 0, 0) == 0:
    os.write(1, b"the child is there\n")
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.01)
    os._exit(0)
os.write(1, b"the parent runs on\n")
while True:
    time.sleep(1)
"#;

fn start_vfork(fixture: &Fixture) {
    let _ = fixture.run("A", "parent", &["python3", "-S", "-c", VFORK, &fixture.path("flag")]);
    fixture.wait_for_log("A", "parent", "the child is there");
}

/// Attempts to migrate a job that can't be paused, and returns the reason for the abort.
fn attempt_migration(fixture: &Fixture, job: &str) -> String {
    match fixture.lab.migrate(job, "A", "B", api::SocketPlacement::Along) {
        Ok(MigrationOutcome::Aborted { reason, .. }) => reason,
        other => panic!("{other:?}\n{}", fixture.state_logs()),
    }
}

/// Kills a job and waits until it is listed as exited.
fn kill_job(fixture: &Fixture, job: &str) {
    let _ = fixture.migd_output("A", &["kill", "-s", "KILL", job]);
    assert_eq!(fixture.wait_for_end(job), Exit::Signal(libc::SIGKILL));
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_parent_in_vfork_continues_after_an_aborted_migration() {
    let fixture = Fixture::new();
    start_vfork(&fixture);
    let reason = attempt_migration(&fixture, "parent");
    assert!(reason.contains("vfork"), "{reason}");
    std::fs::write(fixture.path("flag"), "").expect("the test's directory");
    fixture.wait_for_log("A", "parent", "the parent runs on");
    fixture.move_job("parent", "A", "B");
}

#[test]
#[ignore = "slow: waits for the freeze to time out"]
fn a_parent_in_vfork_can_be_killed_after_an_aborted_migration() {
    let fixture = Fixture::new();
    start_vfork(&fixture);
    attempt_migration(&fixture, "parent");
    kill_job(&fixture, "parent");
}

/// A FUSE server that never responds. It is mounted on node A, and unmounted with the lab.
struct SilentServer(Child);

const SILENT: &str = r#"
import ctypes, os, struct, sys
libc = ctypes.CDLL(None, use_errno=True)
device = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()
if libc.mount(b"silent", sys.argv[1].encode(), b"fuse", 0, options) != 0:
    sys.exit(os.strerror(ctypes.get_errno()))
print("mounted", flush=True)
# Respond only to FUSE_INIT, with the version and max_write.
unique = struct.unpack_from("Q", os.read(device, 1 << 20), 8)[0]
response = struct.pack("IIIIHHI", 7, 31, 0, 0, 0, 0, 4096).ljust(64, b"\0")
os.write(device, struct.pack("IiQ", 16 + len(response), 0, unique) + response)
os.read(device, 1 << 20)
print("asked", flush=True)
while True:
    os.read(device, 1 << 20)
"#;

impl SilentServer {
    fn start(fixture: &Fixture, place: &str) -> (SilentServer, impl FnMut(&str)) {
        std::fs::create_dir(fixture.file_on("A", place)).expect("the node's disk");
        let mut command = Command::new("python3");
        command.args(["-c", SILENT, place]).stdout(Stdio::piped());
        let mut process = fixture.lab.inside("A", || command.spawn()).expect("python3 starts");
        let mut output = BufReader::new(process.stdout.take().expect("a pipe"));
        let wait_for = move |word: &str| {
            let mut line = String::new();
            output.read_line(&mut line).expect("a pipe");
            assert_eq!(line.trim_end(), word);
        };
        (SilentServer(process), wait_for)
    }
}

impl Drop for SilentServer {
    fn drop(&mut self) {
        // The kernel then aborts all pending requests.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// One thread blocks in stat(2), and another counts.
const CLIENT: &str = r#"
import os, sys, threading, time
threading.Thread(target=os.stat, args=[sys.argv[1] + "/file"]).start()
count = 0
while True:
    count += 1
    print("count", count, flush=True)
    time.sleep(0.05)
"#;

#[test]
#[ignore = "slow: waits for the freeze to time out"]
fn a_job_with_a_hung_file_server_continues_and_can_be_killed() {
    let fixture = Fixture::new();
    let (_server, mut wait_for) = SilentServer::start(&fixture, "/srv/silent");
    wait_for("mounted");
    let _ = fixture.run("A", "client", &["python3", "-S", "-c", CLIENT, "/srv/silent"]);
    wait_for("asked");
    let reason = attempt_migration(&fixture, "client");
    assert!(reason.contains("request_wait_answer"), "{reason}");
    let count = fixture.logs("A", "client").lines().count();
    fixture.wait_for_log("A", "client", &format!("count {}\n", count + 5));
    // Even SIGKILL doesn't wake the blocked thread.
    kill_job(&fixture, "client");
}

#[test]
#[ignore = "slow: copies 400 MB"]
fn a_job_that_is_paused_for_a_migration_can_be_killed() {
    let fixture = Fixture::new();
    // So large that the copy takes a while.
    let script = "import time; data = b'x' * (400 << 20); print('ready', flush=True); time.sleep(1000)";
    let job = fixture.run("A", "frozen", &["python3", "-S", "-c", script]);
    fixture.wait_for_log("A", "frozen", "ready");
    let pid = job.pid.expect("it runs").try_into().expect("pids are positive");
    let status = lab::call(&fixture.lab.control("B"), &request::Status::new());
    let daemon = status.expect("the daemon responds").pid;
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| fixture.lab.migrate("frozen", "A", "B", api::SocketPlacement::Along));
        while fixture.lab.jobs("A").expect("the daemon responds").iter().all(|job| job.state != JobState::Moving) {}
        // With its daemon stopped, the target can't commit, so the job stays paused.
        stop(daemon);
        wait_until_paused(pid);
        let killed = fixture.lab.kill("A", "frozen");
        go_on(daemon);
        killed.unwrap_or_else(|error| panic!("{error:#}\n{}", fixture.state_logs()));
        assert_eq!(fixture.wait_for_end("frozen"), Exit::Signal(libc::SIGKILL));
        // A kill that waited for the migration to time out would let it report an abort.
        assert!(moving.join().expect("no panic").is_err(), "the migration ended before the kill");
    });
}

/// Waits until a process has been in a ptrace stop for 50 consecutive checks.
fn wait_until_paused(pid: u32) {
    let deadline = Instant::now() + TIMEOUT;
    let mut looks = 0;
    while looks < 50 {
        assert!(Instant::now() < deadline, "it isn't frozen");
        let stat = Proc::own().stat(Task::Process(pid)).expect("it is alive");
        looks = if stat.state == b't' { looks + 1 } else { 0 };
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// One thread blocks in the middle of a write, and another in vfork until a FIFO is opened.
const WRITE_AND_VFORK: &str = "
import select, threading, time
(reader, writer), written = os.pipe(), []
def write():
    written.append(os.write(writer, bytes(1 << 20)))
    os.close(writer)
threading.Thread(target=write).start()
select.select([reader], [], [])
os.mkfifo('/dev/shm/gate')
libc, actions = ctypes.CDLL(None), ctypes.create_string_buffer(256)
libc.posix_spawn_file_actions_addopen(actions, 0, b'/dev/shm/gate', os.O_RDONLY, 0)
arguments = None, b'/bin/true', actions, None, (ctypes.c_char_p * 2)(b'true'), None
parent = threading.Thread(target=libc.posix_spawn, args=arguments)
parent.start()
while not any(name.isdigit() and int(name) > parent.native_id for name in os.listdir('/proc')): time.sleep(0.01)";

#[test]
#[ignore = "slow: waits for the freeze to time out"]
fn an_abandoned_stop_does_not_cut_a_write_short() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    job.run(WRITE_AND_VFORK);
    let reason = attempt_migration(&fixture, "job");
    assert!(reason.contains("vfork"), "{reason}");
    job.run("open('/dev/shm/gate', 'w').close()");
    assert_eq!(job.run("len(open(reader, 'rb').read()), written"), "(1048576, [1048576])");
}
