//! `migd run` in the foreground: output, exit status and Ctrl-C, also when the job has moved meanwhile.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use tests::Fixture;
use tests::fixture::text;
use tests::processes::interrupt;
use tests::wait::TIMEOUT;

/// Writes a line every 20 ms until the file `$0` exists, and then stores the number of lines in it.
const COUNT: &str =
    "i=0; until [ -e $0 ]; do echo line $i; echo error $i >&2; i=$((i+1)); sleep 0.02; done; printf $i >$0; exit 5";

fn start(fixture: &Fixture, arguments: &[&str]) -> Child {
    let mut command = fixture.migd("A", arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("migd starts")
}

/// Waits for the exit, with a timeout.
fn wait(child: &mut Child) -> Option<i32> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = child.try_wait().expect("our child") {
            return status.code();
        }
        if Instant::now() > deadline {
            child.kill().expect("our child");
            child.wait().expect("our child");
            panic!("migd does not end");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn output_and_status_are_passed_on() {
    let fixture = Fixture::new();
    let run = |script: &str| {
        let output = fixture.try_migd("A", &["run", "--", "sh", "-c", script]);
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    assert_eq!(run("echo out; echo err >&2; exit 3"), (Some(3), "out\n".into(), "err\n".into()));
    assert_eq!(run("kill -TERM $$").0, Some(128 + 15));
    let (code, out, _) = run("seq 1 20000");
    let expected: String = (1..=20000).map(|number| format!("{number}\n")).collect();
    assert_eq!(code, Some(0));
    assert!(out == expected, "{} bytes instead of {}", out.len(), expected.len());
    let output = fixture.try_migd("A", &["run", "--", "/no/such/program"]);
    assert!(!output.status.success());
    assert!(text(&output.stderr).contains("/no/such/program"), "{}", text(&output.stderr));
}

#[test]
fn a_program_that_fails_without_io_uring_gets_a_hint() {
    let fixture = Fixture::new();
    let run = |rest: &str| {
        let script =
            format!("import ctypes, time; ctypes.CDLL(None).syscall(425, 8, ctypes.create_string_buffer(120)); {rest}");
        let output = fixture.try_migd("A", &["run", "--", "/usr/bin/python3", "-Sc", &script]);
        text(&output.stderr)
    };
    let failed = run("raise SystemExit('no ring')");
    assert!(failed.starts_with("no ring\nmigd: the program tried to use io_uring"), "{failed}");
    assert_eq!(run("raise SystemExit(0)"), "", "it did without");
    assert_eq!(run("time.sleep(2.1); raise SystemExit('another reason')"), "another reason\n");
}

#[test]
fn output_and_status_arrive_whole_when_the_job_moves_meanwhile() {
    let fixture = Fixture::new();
    let end = fixture.path("end");
    let child = start(&fixture, &["run", "--name", "counter", "--", "sh", "-c", COUNT, &end]);
    let wait_for_more = || {
        let next = fixture.logs("A", "counter").matches("line").count() + 5;
        fixture.wait_for_log("A", "counter", &format!("line {next}"));
    };
    wait_for_more();
    for (from, to) in [("A", "B"), ("B", "A")] {
        fixture.move_job("counter", from, to);
        wait_for_more();
    }
    std::fs::File::create_new(&end).expect("the test's directory");
    let output = child.wait_with_output().expect("our child");
    let count: usize = std::fs::read_to_string(&end).expect("it exists").parse().expect("a number");
    let expected = |word: &str| (0..count).map(|number| format!("{word} {number}\n")).collect::<String>();
    assert_eq!(text(&output.stdout), expected("line"));
    assert_eq!(text(&output.stderr), expected("error"));
    assert_eq!(output.status.code(), Some(5));
}

#[test]
fn ctrl_c_reaches_the_job_on_any_node() {
    let fixture = Fixture::new();
    let script = "trap 'echo caught; exit 9' INT; echo ready; while :; do sleep 0.05; done";
    for moved in [false, true] {
        let name = if moved { "moved" } else { "stayed" };
        let mut child = start(&fixture, &["run", "--name", name, "--", "sh", "-c", script]);
        let mut output = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut line = String::new();
        output.read_line(&mut line).expect("a pipe");
        assert_eq!(line, "ready\n");
        if moved {
            fixture.move_job(name, "A", "B");
        }
        interrupt(child.id());
        let code = wait(&mut child);
        let mut rest = String::new();
        output.read_to_string(&mut rest).expect("a pipe");
        assert_eq!((code, rest.as_str()), (Some(9), "caught\n"), "moved: {moved}");
    }
}

#[test]
fn logs_returns_for_a_job_that_writes_continuously() {
    let fixture = Fixture::new();
    let _ = fixture.run("A", "writer", &["yes"]);
    let last_lines = |node: &str| {
        let mut command = fixture.migd(node, &["logs", "-n", "2", "writer"]);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("migd starts");
        assert_eq!(wait(&mut child), Some(0));
        let mut lines = String::new();
        child.stdout.take().expect("a pipe").read_to_string(&mut lines).expect("a pipe");
        lines
    };
    let deadline = Instant::now() + TIMEOUT;
    while last_lines("A").is_empty() {
        assert!(Instant::now() < deadline, "nothing is in the log");
    }
    for node in ["A", "B"] {
        assert_eq!(last_lines(node), "y\ny\n", "asked at node {node}");
    }
}
