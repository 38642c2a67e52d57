//! Interactive shells.

use tests::Fixture;
use tests::cli::{assert_says, expect};
use tests::repetitions;

use tests::terminal::Terminal;
use tests::wait::wait_until;

const PROMPT: &str = "prompt> ";

/// Starts bash with `migd ARGUMENTS`, and waits for its prompt.
fn shell(fixture: &Fixture, node: &str, arguments: &[&str]) -> Terminal {
    let variable = format!("PS1={PROMPT}");
    let bash = ["env", &variable, "HISTFILE=", "bash", "--norc"];
    let mut terminal = Terminal::start(fixture, node, &[arguments, &bash].concat());
    terminal.expect(PROMPT);
    terminal.wait_until_raw();
    terminal
}

/// Types a command, and returns its echo and output.
#[track_caller]
fn run(terminal: &mut Terminal, command: &str) -> String {
    terminal.send(&format!("{command}\r"));
    terminal.expect(PROMPT)
}

#[test]
fn a_shell_that_runs_top_survives_migrations() {
    let fixture = Fixture::new();
    let _ = fixture.run("A", "web", &["sleep", "1000"]);
    let mut terminal = shell(&fixture, "A", &["exec", "-it", "web"]);
    assert_says(&run(&mut terminal, "hostname; stty size; tty"), &["web\r\n", "30 100", "/dev/pts/0"]);
    // A stopped job migrates too.
    terminal.send("sh -c 'echo started $((6 * 7)); exec sleep 999'\r");
    terminal.expect("started 42");
    terminal.send("\x1a");
    assert_says(&terminal.expect(PROMPT), &["Stopped"]);

    terminal.send("top -d 0.1\r");
    for (from, to) in [("A", "B"), ("B", "A")].repeat(repetitions(1, 5)) {
        terminal.expect("load average");
        fixture.move_job("web", from, to);
        // top shows its help only if the key arrives on the target.
        terminal.send("h");
        terminal.expect("to continue");
        terminal.send("q");
    }
    terminal.expect("load average");
    terminal.send("q");
    terminal.expect(PROMPT);

    terminal.resize(40, 120);
    wait_until("the size arrives", || run(&mut terminal, "stty size").contains("40 120"));
    terminal.send("sh -c 'echo started $((6 * 8)); exec sleep 998'\r");
    terminal.expect("started 48");
    terminal.send("\x03");
    terminal.expect(PROMPT);
    assert_says(&run(&mut terminal, "echo status $?; jobs; kill -9 %1; wait"), &["status 130", "Stopped"]);

    // The terminal's buffers are full of output, and hold typed-ahead input.
    terminal.send("stty -echo; seq 100000; read line; echo got $line\r");
    terminal.expect("\r\n1000\r\n");
    terminal.send("ahead\r");
    fixture.move_job("web", "A", "B");
    let numbers: String = (1001..=100_000).map(|number| format!("{number}\r\n")).collect();
    assert!(terminal.expect("got ahead") == numbers, "output was lost or doubled");
    terminal.send("exit 7\r");
    assert_eq!(terminal.finish().code(), Some(7));

    // A client that is killed hangs up its terminal, on the job's node and on another one.
    for node in ["A", "B"] {
        let terminal = shell(&fixture, node, &["exec", "-it", "web"]);
        drop(terminal);
        wait_until("the shell exits", || !expect(&fixture, "A", &["exec", "web", "ps", "-e"], 0).contains("bash"));
    }
    let terminal = shell(&fixture, "B", &["exec", "-it", "web"]);
    tests::processes::interrupt(terminal.process.pid());
    assert_eq!(terminal.finish().code(), Some(130));

    // An open shell doesn't keep the job alive.
    let terminal = shell(&fixture, "A", &["exec", "-it", "web"]);
    expect(&fixture, "A", &["kill", "web"], 0);
    assert_eq!(terminal.finish().code(), Some(137));
    assert_eq!(fixture.wait_for_end("web"), api::Exit::Signal(15));
}

#[test]
fn a_job_with_a_terminal_is_detached_migrated_and_attached() {
    let fixture = Fixture::new();
    let mut terminal = shell(&fixture, "A", &["run", "-it", "--name", "box"]);
    assert_says(&run(&mut terminal, "kept=yes; stty size"), &["30 100"]);
    fixture.move_job("box", "A", "B");
    terminal.resize(40, 120);
    wait_until("the size arrives", || run(&mut terminal, "stty size").contains("40 120"));
    terminal.send("\x10\x11");
    assert_eq!(terminal.finish().code(), Some(0));

    fixture.move_job("box", "B", "A");
    let mut terminal = Terminal::start(&fixture, "B", &["attach", "box"]);
    terminal.wait_until_raw();
    wait_until("the size arrives", || run(&mut terminal, "echo kept: $kept $(stty size)").contains("kept: yes 30 100"));
    terminal.send("exit 3\r");
    assert_eq!(terminal.finish().code(), Some(3));
    assert_says(&fixture.logs("A", "box"), &["40 120", "kept: yes"]);
}
