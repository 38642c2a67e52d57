//! Injects system calls into real programs. Needs root or CAP_SYS_PTRACE.

use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use sys::Pid;
use sys::inject::{self, Error, Region, SyscallBatch};
use sys::ptrace::{Seized, Stopped};

/// A child process that is killed on drop.
struct Tracee(Child);

impl Tracee {
    fn start(program: &str, arguments: &[&str]) -> Tracee {
        Tracee(Command::new(program).args(arguments).stdout(Stdio::piped()).spawn().expect("the program starts"))
    }

    fn python(script: &str) -> (Tracee, BufReader<std::process::ChildStdout>) {
        let mut tracee = Tracee::start("python3", &["-c", script]);
        let output = BufReader::new(tracee.0.stdout.take().expect("it was piped"));
        (tracee, output)
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.0.id()).expect("a pid is an i32"))
    }

    fn stop(&self) -> Stopped {
        let seized = Seized::new(self.pid()).expect("it can be traced");
        seized.interrupt().expect("it is traced");
        seized.wait_stop(Duration::from_secs(60)).expect("it stops").expect("it is alive")
    }

    fn status(&self, key: &str) -> String {
        let text = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("it is alive");
        text.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim().to_owned()
    }
}

impl Drop for Tracee {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn line(output: &mut impl BufRead) -> String {
    let mut line = String::new();
    output.read_line(&mut line).expect("it is readable");
    line.trim().to_owned()
}

#[test]
fn results_and_data_are_returned_and_results_can_be_arguments() {
    let tracee = Tracee::start("sleep", &["1000"]);
    let mut stopped = tracee.stop();
    let region = Region::install(&mut stopped, 0x10_0000, true).expect("there is room");
    assert_eq!(region.start, 0x10_0000);

    let mut batch = SyscallBatch::new();
    let pid = batch.syscall(libc::SYS_getpid, &[]);
    let name = batch.string(b"batch-test");
    let memfd = batch.require(libc::SYS_memfd_create, &[name.into(), 0.into()]);
    let words = batch.data(b"hello, pipe");
    batch.require(libc::SYS_pwrite64, &[memfd.into(), words.into(), 11.into(), 0.into()]);
    let back = batch.reserve(32);
    let count = batch.require(libc::SYS_pread64, &[memfd.into(), back.into(), 32.into(), 0.into()]);
    let closed = batch.require(libc::SYS_close, &[memfd.into()]);
    let again = batch.syscall(libc::SYS_close, &[memfd.into()]);
    let results = batch.run(&mut stopped, region).expect("it runs");
    assert_eq!(results.raw(pid), i64::from(tracee.pid().as_raw()));
    assert_eq!(results.raw(count), 11);
    assert_eq!(results.data(back, 11), b"hello, pipe");
    assert_eq!(results.raw(closed), 0);
    assert_eq!(results.get(again).expect_err("it is closed").raw_os_error(), Some(libc::EBADF));

    region.remove(&mut stopped).expect("it is mapped");
    stopped.release().expect("it is stopped");
    assert_eq!(tracee.status("TracerPid:"), "0");
}

#[test]
fn a_failing_required_call_aborts_the_batch() {
    let tracee = Tracee::start("sleep", &["1000"]);
    let mut stopped = tracee.stop();
    let region = Region::install(&mut stopped, 0x10_0000, true).expect("there is room");
    let mut batch = SyscallBatch::new();
    batch.syscall(libc::SYS_umask, &[0o27.into()]);
    batch.require(libc::SYS_dup, &[(-1).into()]);
    batch.syscall(libc::SYS_umask, &[0o77.into()]);
    match batch.run(&mut stopped, region) {
        Err(Error::Call { number, source, .. }) => {
            assert_eq!((number, source.raw_os_error()), (libc::SYS_dup, Some(libc::EBADF)));
        }
        other => panic!("{other:?}"),
    }
    drop(stopped);
    assert_eq!(tracee.status("Umask:"), "0027");
}

#[test]
fn a_batch_larger_than_its_region_runs_in_parts() {
    let tracee = Tracee::start("sleep", &["1000"]);
    let mut stopped = tracee.stop();
    let region = Region::install(&mut stopped, 0x10_0000, true).expect("there is room");
    let mut batch = SyscallBatch::new();
    let first = batch.require(libc::SYS_dup, &[1.into()]);
    for _ in 0..10_000 {
        batch.require(libc::SYS_getppid, &[]);
    }
    let last = batch.require(libc::SYS_close, &[first.into()]);
    let results = batch.run(&mut stopped, region).expect("it runs");
    assert_eq!(results.raw(last), 0);
}

/// A sleep resumes with its remaining time, a blocking read resumes, and signal dispositions (even an ignored SIGTRAP)
/// are unchanged.
#[test]
fn injection_is_invisible_to_the_program() {
    let script = "
import signal, sys, time
signal.signal(signal.SIGTRAP, signal.SIG_IGN)
print('up', flush=True)
start = time.monotonic()
time.sleep(1)
print(round(time.monotonic() - start, 1), flush=True)
";
    let (tracee, mut output) = Tracee::python(script);
    assert_eq!(line(&mut output), "up");
    let ignored = tracee.status("SigIgn:");
    assert_eq!(u64::from_str_radix(&ignored, 16).expect("a mask") >> (libc::SIGTRAP - 1) & 1, 1);
    for _ in 0..50 {
        let mut stopped = tracee.stop();
        let region = Region::install(&mut stopped, 0x10_0000, true).expect("there is room");
        let mut batch = SyscallBatch::new();
        let pid = batch.syscall(libc::SYS_getpid, &[]);
        let results = batch.run(&mut stopped, region).expect("it runs");
        assert_eq!(results.raw(pid), i64::from(tracee.pid().as_raw()));
        region.remove(&mut stopped).expect("it is mapped");
    }
    assert_eq!(tracee.status("SigIgn:"), ignored);
    assert_eq!(line(&mut output), "1.0");
}

#[test]
fn a_child_forked_by_a_batch_is_traced_and_detached() {
    let tracee = Tracee::start("sleep", &["1000"]);
    let mut stopped = tracee.stop();
    let region = Region::install(&mut stopped, 0x10_0000, false).expect("there is room");
    let mut batch = SyscallBatch::new();
    let fork = batch.require(libc::SYS_fork, &[]);
    let results = batch.run(&mut stopped, region).expect("it runs");
    let children = stopped.take_children();
    assert_eq!(children.len(), 1);
    assert_eq!(i64::from(children[0].as_raw()), results.raw(fork));
    let mut child =
        Seized::auto_attached(children[0]).wait_stop(Duration::from_secs(60)).expect("it stops").expect("it is alive");
    let mut batch = SyscallBatch::new();
    let pid = batch.syscall(libc::SYS_getpid, &[]);
    let results = batch.run(&mut child, region).expect("the child has the region");
    assert_eq!(results.raw(pid), i64::from(children[0].as_raw()));
    sys::process::kill(children[0], libc::SIGKILL).expect("it is alive");
    child.reap();
}

/// Uses more threads than fit into the region at once, and one batch that is larger than the region.
#[test]
fn threads_run_their_batches_in_parallel() {
    const THREADS: usize = 300;
    let script = format!(
        "import threading, time\nfor _ in range({THREADS}): threading.Thread(target=time.sleep, args=(1000,)).start()\nprint(1, flush=True)"
    );
    let (tracee, mut output) = Tracee::python(&script);
    line(&mut output);
    let tasks = std::fs::read_dir(format!("/proc/{}/task", tracee.pid())).expect("it is alive");
    let names = tasks.map(|entry| entry.expect("readable").file_name().into_string().expect("a number"));
    let mut threads: Vec<Stopped> = names
        .map(|name| {
            let seized = Seized::new(Pid::from_raw(name.parse().expect("a number"))).expect("it can be traced");
            seized.interrupt().expect("it is traced");
            seized.wait_stop(Duration::from_secs(60)).expect("it stops").expect("it is alive")
        })
        .collect();
    assert_eq!(threads.len(), THREADS + 1);
    let region = Region::install(&mut threads[0], 0x10_0000, true).expect("there is room");
    let numbers: Vec<i32> = threads.iter().map(|thread| thread.thread().as_raw()).collect();
    let mut places = Vec::new();
    let mut all: Vec<(&mut Stopped, SyscallBatch)> = threads
        .iter_mut()
        .enumerate()
        .map(|(index, thread)| {
            let mut batch = SyscallBatch::new();
            let name = batch.string(format!("thread-{index}").as_bytes());
            batch.require(libc::SYS_prctl, &[libc::PR_SET_NAME.into(), name.into()]);
            for _ in 0..if index == 100 { 10_000 } else { 20 } {
                batch.require(libc::SYS_gettid, &[]);
            }
            let room = batch.reserve(16);
            places.push(room);
            batch.require(libc::SYS_prctl, &[libc::PR_GET_NAME.into(), room.into()]);
            (thread, batch)
        })
        .collect();
    let results = inject::run_in_threads(&mut all, region).expect("they run");
    assert_eq!(results.len(), THREADS + 1);
    for (index, (result, number)) in results.iter().zip(numbers).enumerate() {
        assert!(result.values()[1..result.values().len() - 1].iter().all(|tid| *tid == i64::from(number)), "{index}");
        let name = format!("thread-{index}\0");
        assert_eq!(result.data(places[index], name.len()), name.as_bytes());
    }
    let mut failing = SyscallBatch::new();
    failing.require(libc::SYS_dup, &[(-1).into()]);
    let mut some: Vec<(&mut Stopped, SyscallBatch)> =
        threads.iter_mut().take(3).map(|thread| (thread, failing.clone())).collect();
    assert_matches!(inject::run_in_threads(&mut some, region), Err(Error::Call { .. }));
}
