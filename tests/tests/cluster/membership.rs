//! Joining with the command that `migd cluster token` prints, expelling a node, and securing a cluster while jobs run.
//! The daemon's cluster tests cover further cases, with more nodes and simulated jobs.

use std::assert_matches;
use std::io::{ErrorKind, Read, Write};
use std::process::Stdio;
use std::time::{Duration, Instant};

use lab::{Layout, Spec};
use tests::counter::Counter;
use tests::fixture::{Process, binary, text};
use tests::processes::{go_on, stop};
use tests::signals::uninterrupted;
use tests::{Fixture, Setup};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Uses enough memory that its migration is still running when the target's shim is stopped.
const BIG: &str = "import os, time; memory = os.urandom(300 << 20); print('filled', flush=True); time.sleep(600)";

/// Starts a daemon in the client's namespace, with the address and the token of a join command.
fn join(fixture: &Fixture, name: &str, command: &str) -> Process {
    let words: Vec<_> = command.split_whitespace().collect();
    let ["migd", "cluster", "join", host, "--token", token] = words[..] else { panic!("{command}") };
    let (binary, own) = (binary().display().to_string(), fixture.client_address().to_string());
    let state = fixture.path(&format!("state-{name}"));
    let line = ["daemon", "--name", name, "--listen", &own, "--state", &state, "--join", host, "--token", token];
    fixture.start_in_client(&[&[&*binary][..], &line].concat())
}

/// Waits until `migd nodes` on node A shows node C in this state.
fn wait_for_c(fixture: &Fixture, state: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let nodes = fixture.migd_output("A", &["nodes"]);
        if nodes.lines().any(|line| line.starts_with("C ") && line.contains(state)) {
            return;
        }
        assert!(Instant::now() < deadline, "node C is not {state}: {nodes}{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn a_machine_joins_with_the_printed_command_until_it_is_expelled() {
    let fixture = Fixture::new();
    let command = fixture.migd_output("A", &["cluster", "token"]);
    let twin = join(&fixture, "B", &command).output();
    assert!(!twin.status.success() && text(&twin.stderr).contains("already has a node B"), "{}", text(&twin.stderr));
    let joined = join(&fixture, "C", &command);
    wait_for_c(&fixture, " up ");
    assert!(fixture.migd_output("A", &["cluster", "token", "ls"]).contains(" C"));
    let said = fixture.migd_output("B", &["cluster", "expel", "C"]);
    assert!(said.contains("expelled node C") && said.contains("migd node forget C"), "{said}");
    wait_for_c(&fixture, " down");
    drop(joined);
    let refused = fixture.try_migd("A", &["node", "forget", "B"]);
    assert!(text(&refused.stderr).contains("migd drain B"), "{}", text(&refused.stderr));
    assert_eq!(fixture.migd_output("B", &["node", "forget", "C"]), "removed node C; it had no jobs\n");
    assert!(!fixture.migd_output("A", &["nodes"]).contains("\nC "), "the others forget it too");
}

#[test]
fn expelling_the_target_aborts_a_migration_immediately() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    let mut counter = Counter::new(&fixture, server);
    assert_eq!(fixture.run("A", "big", &["python3", "-c", BIG]).node, "A");
    fixture.wait_for_log("A", "big", "filled");
    let moving = fixture.migd("A", &["move", "big", "B"]).stderr(Stdio::piped()).spawn().expect("migd starts");
    let deadline = Instant::now() + TIMEOUT;
    let target = loop {
        match fixture.shims("B")[..] {
            [shim] => break shim,
            _ => assert!(Instant::now() < deadline, "the move does not begin: {}", fixture.state_logs()),
        }
    };
    stop(target);
    assert!(fixture.migd_output("A", &["cluster", "expel", "B"]).contains("expelled node B"));
    let moved = moving.wait_with_output().expect("it was running");
    go_on(target);
    let said = text(&moved.stderr);
    assert!(!moved.status.success() && !said.contains("timed out"), "{said}");
    assert!(fixture.migd_output("A", &["ps"]).lines().any(|job| job.contains("big") && job.contains("running")));
    counter.steps(100);
}

#[test]
fn a_home_node_resets_the_connections_of_a_job_on_an_expelled_node() {
    let fixture = Fixture::new();
    let mut connection = fixture.connect(fixture.serve_redis()).expect("redis serves");
    fixture.move_process("redis", "A", "B");
    let mut response = [0; 7];
    connection.write_all(b"PING\r\n").expect("it is connected");
    connection.read_exact(&mut response).expect("the process responds");
    assert!(fixture.migd_output("A", &["cluster", "expel", "B"]).contains("expelled node B"));
    connection.set_read_timeout(Some(TIMEOUT)).expect("a time-out");
    let ended = uninterrupted(|| connection.read(&mut response));
    assert_matches!(&ended, Err(error) if error.kind() == ErrorKind::ConnectionReset);
}

#[test]
fn a_cluster_is_secured_while_jobs_run() {
    let fixture = Setup::of(Spec { plain: true, ..Spec::new("secure").expect("a path") }).up();
    let warned = |node| text(&fixture.try_migd(node, &["nodes"]).stderr);
    assert!(warned("A").contains("migd cluster secure"));
    let mut counter = Counter::new(&fixture, fixture.serve_redis());
    counter.steps(100);
    let said = fixture.migd_output("A", &["cluster", "secure"]);
    assert!(said.contains("(A, B)"), "{said}");
    assert_eq!(warned("A"), "");
    counter.steps(100);
    fixture.move_job("redis", "A", "B");
    counter.steps(100);
    fixture.move_job("redis", "B", "A");
    counter.steps(100);
    // A node without a certificate can't join now.
    let peer = Layout::peer(fixture.lab.layout().member("A").expect("node A")).to_string();
    let (binary, own) = (binary().display().to_string(), fixture.client_address().to_string());
    let state = fixture.path("state");
    let line = [&*binary, "daemon", "--name", "C", "--listen", &own, "--state", &state, "--join", &peer];
    let refused = text(&fixture.start_in_client(&line).output().stderr);
    assert!(refused.contains("run `migd cluster token` on node A"), "{refused}");
}
