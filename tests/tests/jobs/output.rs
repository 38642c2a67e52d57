//! A reader in the foreground gets all of a job's output or fails, and `migd logs` reports what its log lacks.

use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::Stdio;

use api::Exit;
use tests::Fixture;
use tests::cli::{assert_says, output, streams};
use tests::fixture::{Process, text};
use tests::processes;

/// More than the two files of a log hold.
const BLOCKS: usize = 800;
const BLOCK_BYTES: usize = 64 << 10;
/// Once the file of its first argument exists, writes numbered blocks to standard output, and their numbers to standard
/// error.
const WRITER: &str = "
import os, sys, time
while not os.path.exists(sys.argv[1]): time.sleep(0.01)
for number in range(int(sys.argv[2])):
    sys.stdout.buffer.write(b'%7d\\n' % number * 8192); sys.stdout.flush()
    print(number, file=sys.stderr, flush=True)
";

/// Runs the job `writer` in the foreground, and suspends that command before the first output.
fn start_suspended(fixture: &Fixture, blocks: usize, options: &[&str]) -> Process {
    let program = ["--", "/usr/bin/python3", "-Sc", WRITER, &fixture.path("cue"), &blocks.to_string()];
    let mut command = fixture.migd("A", &[&["run", "--name", "writer"], options, &program].concat());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let client = Process::from(command.spawn().expect("migd starts"));
    fixture.wait_until("the client is attached", || has_closed_input(fixture));
    processes::stop(client.pid());
    client
}

/// The shim closes the job's input when the client's end of file has arrived.
fn has_closed_input(fixture: &Fixture) -> bool {
    let pid = fixture.lab.jobs("A").unwrap().first().and_then(|job| job.pid);
    let input = pid.and_then(|pid| open_nonblocking(&format!("/proc/{pid}/fd/0")));
    input.is_some_and(|mut input| input.read(&mut [0]).is_ok())
}

fn open_nonblocking(path: &str) -> Option<std::fs::File> {
    std::fs::File::options().read(true).custom_flags(sys::libc::O_NONBLOCK).open(path).ok()
}

fn log_on_a(fixture: &Fixture) -> PathBuf {
    fixture.lab.names().state("A").join("jobs").join(fixture.job("writer").id.to_string()).join("output.log")
}

fn fill_log(fixture: &Fixture) {
    let log = log_on_a(fixture);
    std::fs::write(fixture.path("cue"), "").unwrap();
    fixture.wait_until("the log is rotated", || log.with_extension("log.1").exists());
}

#[test]
fn a_job_without_options_keeps_its_output_for_a_reader_that_has_yet_to_attach() {
    let fixture = Fixture::new();
    output(&fixture, "run --name writer -- true");
    let paths = host::paths::StatePaths::new(fixture.lab.names().state("A")).job(&fixture.job("writer").id.to_string());
    let definition = api::JobDefinition::read(&paths).unwrap().expect("a definition");
    assert!(definition.first_reader.and_then(api::FirstReader::expected).is_some());
}

#[test]
fn a_stalled_reader_gets_everything_after_migrations_and_a_crash_of_its_daemon() {
    let mut fixture = Fixture::new();
    let client = start_suspended(&fixture, BLOCKS, &["--rm"]);
    fill_log(&fixture);
    fixture.lab.kill_daemon("A").unwrap();
    fixture.rejoin("A");
    for (from, to) in [("A", "B"), ("B", "A"), ("A", "B")] {
        fixture.move_job("writer", from, to);
    }
    processes::go_on(client.pid());
    let result = client.output();
    assert!(result.status.success(), "{}", text(&result.stderr));
    assert_eq!(result.stdout.len(), BLOCKS * BLOCK_BYTES);
    for (number, block) in result.stdout.chunks(BLOCK_BYTES).enumerate() {
        assert!(block == format!("{number:7}\n").repeat(BLOCK_BYTES / 8).as_bytes(), "block {number} differs");
    }
    // The command's own message may interrupt a line.
    let errors = text(&result.stderr);
    let (before, rest) = errors.split_once("migd: lost the connection").expect("it has reconnected");
    let errors = format!("{before}{}", rest.split_once('\n').unwrap().1);
    assert_eq!(errors, (0..BLOCKS).map(|number| format!("{number}\n")).collect::<String>());
    assert_eq!(output(&fixture, "ps -aq"), "");
}

#[test]
fn the_job_goes_on_without_a_killed_reader_and_logs_reports_the_rotation() {
    let fixture = Fixture::new();
    let client = start_suspended(&fixture, BLOCKS, &[]);
    fill_log(&fixture);
    drop(client);
    assert_eq!(fixture.wait_for_end("writer"), Exit::Code(0));
    assert_says(&streams(&fixture, "A", &["logs", "writer"], 0).1, &["lacks the first"]);
    assert!(!streams(&fixture, "A", &["logs", "-n", "3", "writer"], 0).1.contains("lacks"));
}

#[test]
fn a_reader_fails_if_the_end_of_the_output_is_missing() {
    let mut fixture = Fixture::new();
    let client = start_suspended(&fixture, 1, &[]);
    let log = log_on_a(&fixture);
    fixture.lab.kill_daemon("A").unwrap();
    std::fs::write(fixture.path("cue"), "").unwrap();
    fixture.wait_until_empty("A");
    // A full disk leaves the log like this.
    std::fs::write(log, "").unwrap();
    fixture.rejoin("A");
    processes::go_on(client.pid());
    let result = client.output();
    assert_eq!(result.status.code(), Some(125));
    assert_says(&text(&result.stderr), &["the output of job writer is incomplete"]);
}
