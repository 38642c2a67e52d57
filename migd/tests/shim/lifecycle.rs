//! A job that doesn't migrate: launch, standard streams, exit, and termination of the shim.

use std::time::{Duration, Instant};

use api::{AttachEvent, ErrorKind, Exit, ShimEvent, ShimRequest};

use super::harness::{Cluster, TIMEOUT};

fn assert_clean(cluster: &Cluster) {
    let devices = cluster.a.devices();
    assert!(!devices.iter().any(|name| name.starts_with("mig")), "{devices:?}");
    assert!(!cluster.a.routes().contains("05004D0A"), "{}", cluster.a.routes());
}

fn exists(pid: i32) -> bool {
    std::path::Path::new(&format!("/proc/{pid}")).exists()
}

fn wait_gone(pid: i32) {
    let until = Instant::now() + TIMEOUT;
    while exists(pid) {
        assert!(Instant::now() < until, "process {pid} lives on");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn output_input_and_status_pass_through() {
    let cluster = Cluster::new();
    let script = "echo out; echo err >&2; read line; echo got $line; cat; exit 3";
    let mut shim = cluster.a.shim(&["sh", "-c", script], 1, false);
    assert_eq!(shim.wait_running(), 1);
    assert!(cluster.a.devices().iter().any(|name| name == "mig0"));
    assert!(cluster.a.routes().contains("05004D0A"));
    let mut attached = shim.attach(0, true, true);
    attached.read_until("err");
    attached.input(0, "a line\nmore");
    // Resend, as after a broken connection: the accepted part is skipped.
    attached.input(0, "a line\nmore and more");
    attached.end_input();
    assert_eq!(attached.read_to_event(), AttachEvent::Exited(Exit::Code(3)));
    assert_eq!(attached.text.replace("err\n", ""), "out\ngot a line\nmore and more");
    let end = attached.offset;
    drop(attached);
    assert_eq!(shim.exit_file(), Exit::Code(3));
    shim.wait_end();
    assert_eq!(cluster.store.exits(), [Exit::Code(3)]);
    let mut log = host::job_log::Reader::new(&shim.paths.output(), 0);
    let mut bytes = 0;
    while let Some(frame) = log.next_frame().unwrap() {
        bytes += frame.bytes.len() as u64;
    }
    assert_eq!(bytes, end);
    assert_clean(&cluster);
}

/// Input is attached so that the job waits for its reader and no output is rotated away.
#[test]
fn attach_without_follow_returns_while_the_job_keeps_writing() {
    let cluster = Cluster::new();
    // A faster writer could fill the log, which then drops its start, before the client attaches.
    let shim = cluster.a.shim(&["sh", "-c", "while :; do echo; done"], 1, false);
    let until = Instant::now() + TIMEOUT;
    while shim.status().output_bytes == 0 {
        assert!(Instant::now() < until, "the job writes nothing");
        std::thread::sleep(Duration::from_millis(5));
    }
    let mut attached = shim.attach(0, false, true);
    assert_eq!(attached.read_to_event(), AttachEvent::CaughtUp);
    assert!(attached.offset > 0);
}

#[test]
fn attach_without_follow_stops_at_the_initial_end_of_the_log() {
    const PART: u64 = 1_000_000;
    let cluster = Cluster::new();
    let script = "head -c 1000000 /dev/zero; read line; head -c 1000000 /dev/zero; sleep 1000";
    let shim = cluster.a.shim(&["sh", "-c", script], 1, false);
    let wait_written = |bytes| {
        let until = Instant::now() + TIMEOUT;
        while shim.status().output_bytes < bytes {
            assert!(Instant::now() < until, "the job doesn't write {bytes} bytes");
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    shim.wait_running();
    wait_written(PART);
    // The first part exceeds the socket buffer, so the job writes more while it is being sent.
    let mut attached = shim.attach(0, false, false);
    let mut other = shim.attach(PART, true, true);
    other.input(0, "go on\n");
    wait_written(2 * PART);
    assert_eq!(attached.read_to_event(), AttachEvent::CaughtUp);
    assert_eq!(attached.offset, PART);
}

#[test]
fn a_missing_program_is_reported() {
    let cluster = Cluster::new();
    let mut shim = cluster.a.shim(&["no-such-program"], 1, false);
    match shim.wait_event(|event| matches!(event, ShimEvent::Failed(_))) {
        ShimEvent::Failed(error) => assert_eq!(error.kind, ErrorKind::NoSuchProgram, "{error}"),
        other => panic!("{other:?}"),
    }
    shim.wait_end();
    assert_clean(&cluster);
}

#[test]
fn a_signal_terminates_the_job() {
    let cluster = Cluster::new();
    let mut shim = cluster.a.shim(&["sleep", "1000"], 1, false);
    shim.wait_running();
    shim.request::<()>(&ShimRequest::Kill { signal: 15 }).unwrap();
    let exited = shim.wait_event(|event| matches!(event, ShimEvent::Exited(_)));
    assert_eq!(exited, ShimEvent::Exited(Exit::Signal(15)));
    shim.wait_end();
    assert_clean(&cluster);
}

#[test]
fn killing_the_shim_removes_the_job_and_its_network() {
    let cluster = Cluster::new();
    let mut shim = cluster.a.shim(&["sh", "-c", "sleep 1000 & sleep 1000"], 1, false);
    shim.wait_running();
    let root = shim.status().pid.unwrap();
    shim.child.kill().unwrap();
    shim.wait_end();
    wait_gone(root);
    let until = Instant::now() + TIMEOUT;
    while cluster.a.devices().iter().any(|name| name.starts_with("mig")) {
        assert!(Instant::now() < until, "the TUN device stays");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_clean(&cluster);
}

#[test]
fn terminating_the_shim_terminates_the_job() {
    let cluster = Cluster::new();
    let mut shim = cluster.a.shim(&["sleep", "1000"], 1, false);
    shim.wait_running();
    let root = shim.status().pid.unwrap();
    let shim_pid = i32::try_from(shim.child.id()).unwrap();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim_pid), nix::sys::signal::Signal::SIGTERM).unwrap();
    shim.wait_end();
    assert!(!exists(root));
    assert_eq!(shim.exit_file(), Exit::Signal(15));
    assert_clean(&cluster);
}
