//! Commands without a terminal.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tests::Fixture;
use tests::cli::{assert_says, expect};
use tests::fixture::{Process, text};
use tests::pattern::Pattern;

use tests::wait::wait_until;

fn start(fixture: &Fixture, node: &str, arguments: &[&str]) -> (Process, ChildStdin, BufReader<ChildStdout>) {
    let mut command = fixture.migd(node, arguments);
    command.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("migd starts");
    let (input, output) = (child.stdin.take().expect("a pipe"), child.stdout.take().expect("a pipe"));
    (child.into(), input, BufReader::new(output))
}

fn line(output: &mut impl BufRead) -> String {
    output.lines().next().expect("a line").expect("text")
}

#[test]
fn a_command_is_part_of_its_job() {
    let fixture = Fixture::new();
    let options = ["-d", "--name", "web", "-u", "nobody", "-e", "A=job", "-e", "B=job", "-w", "/usr"];
    // The main process exits at once, as that of a daemon does.
    let daemon = ["--no-new-privileges", "setsid", "--fork", "sleep", "1000"];
    expect(&fixture, "A", &[&["run"], &options[..], &daemon].concat(), 0);
    let exec = |arguments: &[&str], status| expect(&fixture, "B", &[&["exec"], arguments].concat(), status);
    let script = "echo $(id -un) $PWD $A $B $HOME; grep -E '^(NoNewPrivs|Seccomp):' /proc/self/status >&2; exit 9";
    let said = exec(&["web", "sh", "-c", script], 9);
    assert_says(&said, &["nobody /usr job job /nonexistent", "NoNewPrivs:\t1", "Seccomp:\t2"]);
    let said = exec(&["-u", "root", "-w", "bin", "-e", "B=own", "web", "--", "sh", "-c", script], 9);
    assert_says(&said, &["root /usr/bin job own /root"]);
    exec(&["web", "sh", "-c", "kill -TERM $$"], 143);
    assert_eq!(exec(&["-t", "web", "sh", "-c", "echo $(stty size) >$(tty)"], 0), "24 80\r\n");

    assert_says(&exec(&["web", "nosuch"], 127), &["nosuch", "job web on node A", "no such program"]);
    assert_says(&exec(&["web", "/etc/passwd"], 126), &["not executable"]);
    assert_says(&exec(&["-w", "/nosuch", "web", "true"], 125), &["working directory /nosuch"]);
    assert_says(&exec(&["-u", "nosuch", "web", "true"], 125), &["node A has no user"]);
    assert_says(&exec(&["-it", "web", "sh"], 125), &["needs a terminal"]);
    assert_says(&exec(&["nosuch", "true"], 125), &["there is no job"]);
    exec(&["web"], 125);

    // Signals are forwarded, and a command ends with the reader of its output.
    let (command, _input, mut output) = start(&fixture, "B", &["exec", "web", "sh", "-c", "echo up; exec sleep 997"]);
    assert_eq!(line(&mut output), "up");
    tests::processes::interrupt(command.pid());
    assert_eq!(command.output().status.code(), Some(130));
    let (command, _input, output) = start(&fixture, "B", &["exec", "web", "yes"]);
    drop(output);
    assert_eq!(command.output().status.code(), Some(141));
    wait_until("yes exits", || !exec(&["web", "ps", "-e"], 0).contains("yes"));

    // Leftovers migrate, get no signal that is meant for the job, and end with it.
    exec(&["-d", "web", "sleep", "996"], 0);
    exec(&["web", "setsid", "--fork", "sh", "-c", "trap '' TERM; exec sleep 995"], 0);
    wait_until("the leftover runs", || exec(&["web", "ps", "-eo", "args"], 0).contains("\nsleep 995"));
    let (command, _input, mut output) = start(&fixture, "B", &["exec", "web", "sh", "-c", "echo up; exec sleep 994"]);
    assert_eq!(line(&mut output), "up");
    fixture.back_and_forth("web", 1, |_| ());
    assert_says(&exec(&["web", "ps", "-eo", "args"], 0), &["sleep 996", "sleep 995", "sleep 994"]);
    expect(&fixture, "A", &["kill", "web"], 0);
    let _ = fixture.wait_for_end("web");
    assert_eq!(command.output().status.code(), Some(137));
    assert_says(&exec(&["web", "true"], 125), &["job web"]);
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn streams_survive_migrations_and_daemon_restarts() {
    let mut fixture = Fixture::new();
    let _ = fixture.run("A", "web", &["sleep", "1000"]);
    let (command, mut input, mut output) = start(&fixture, "B", &["exec", "-i", "web", "sh", "-c", "cat; exit 5"]);
    writeln!(input, "up").expect("it reads");
    assert_eq!(line(&mut output), "up");
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let (mut input, mut pattern, mut sent) = (input, Pattern::new(1), 0);
            while !is_done.load(Relaxed) {
                input.write_all(&pattern.take(10_000)).expect("it reads");
                sent += 10_000;
            }
            sent
        });
        // Owned by this closure, so that a failure ends the writer. Between reads, every buffer fills up.
        let (mut output, mut pattern, mut received) = (output, Pattern::new(1), 0);
        let mut read = || {
            pattern.check_from(&mut output, 1 << 20).expect("the output equals the input");
            received += 1 << 20;
        };
        for (from, to, is_home_routed) in [("A", "B", false), ("B", "A", true), ("A", "B", true), ("B", "A", false)] {
            read();
            let (other, ..) = start(&fixture, from, &["exec", "web", "sh", "-c", "sleep 0.1; exit 6"]);
            if is_home_routed {
                fixture.move_process("web", from, to)
            } else {
                fixture.move_job("web", from, to)
            };
            assert_eq!(other.output().status.code(), Some(6));
        }
        read();
        // This aborts a migration after its pause.
        expect(&fixture, "A", &["checkpoint", "--leave-running", "web", "-o", &fixture.path("web.job")], 0);
        for node in ["A", "B"] {
            read();
            fixture.lab.kill_daemon(node).expect("the daemon runs");
            fixture.rejoin(node);
        }
        read();
        is_done.store(true, Relaxed);
        let mut rest = Vec::new();
        output.read_to_end(&mut rest).expect("output");
        pattern.check(&rest).expect("the output equals the input");
        assert_eq!(received + rest.len(), writer.join().expect("it doesn't panic"));
    });
    let ended = command.output();
    assert_eq!(ended.status.code(), Some(5), "{}", text(&ended.stderr));

    // Input that is still in its pipe after end of file migrates too, for a job and for a command.
    let script = "trap 'cat; exit' USR1; echo $$; while :; do sleep 0.05; done";
    for arguments in [&["run", "--name", "reader"][..], &["exec", "-i", "web"]] {
        let (command, mut input, mut output) = start(&fixture, "A", &[arguments, &["sh", "-c", script]].concat());
        writeln!(input, "unread").expect("the pipe has room");
        drop(input);
        let (job, pid) = (arguments[2], line(&mut output));
        expect(&fixture, "A", &["exec", job, "true"], 0);
        fixture.move_job(job, "A", "B");
        expect(&fixture, "A", &["exec", "-d", job, "kill", "-USR1", &pid], 0);
        assert_eq!(line(&mut output), "unread");
        assert!(command.output().status.success());
    }
}
