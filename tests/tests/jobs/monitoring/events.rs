//! `migd events`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc;

use api::Event;
use tests::cli::{assert_says, expect};
use tests::fixture::Process;
use tests::wait::{TIMEOUT, eventually};
use tests::{Fixture, Setup};

/// A running `migd events -f`.
struct Follower {
    _process: Process,
    events: mpsc::Receiver<Event>,
    seen: Vec<String>,
}

impl Follower {
    fn start(fixture: &Fixture, at: &str) -> Follower {
        let mut command = fixture.migd(at, &["events", "-f", "--since", "1h", "--json"]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("migd starts");
        let (lines, (sender, events)) = (BufReader::new(child.stdout.take().expect("a pipe")).lines(), mpsc::channel());
        let mut parsed = lines.map_while(Result::ok).map(|line| serde_json::from_str(&line).expect("an event"));
        std::thread::spawn(move || parsed.try_for_each(|event| sender.send(event).ok()));
        Follower { _process: child.into(), events, seen: Vec::new() }
    }

    /// Waits until these events have come, in any order.
    #[track_caller]
    fn expect(&mut self, wanted: &[&str]) {
        while !wanted.iter().all(|wanted| self.count(wanted) > 0) {
            let Ok(event) = self.events.recv_timeout(TIMEOUT) else { panic!("{wanted:?} not in {:#?}", self.seen) };
            let detail = ["status", "outcome"].iter().find_map(|key| event.attributes.get(*key));
            let words = [Some(&event.kind), Some(&event.action), Some(&event.node), event.job.as_ref(), detail];
            self.seen.push(words.into_iter().flatten().cloned().collect::<Vec<_>>().join(" "));
        }
    }

    fn count(&self, wanted: &str) -> usize {
        self.seen.iter().filter(|seen| *seen == wanted).count()
    }
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_follower_gets_each_event_once_across_restarts() {
    let mut fixture = Fixture::with_nodes(3);
    let run = |at, line: &str| drop(expect(&fixture, at, &line.split(' ').collect::<Vec<_>>(), 0));
    let mut follower = Follower::start(&fixture, "C");
    follower.expect(&["node start A", "node start B", "node start C"]);

    run("B", "run -d --name once --restart=on-failure:1 -- false");
    run("B", "run -d --name web --health-cmd true -- sleep 999");
    follower.expect(&["job start B once", "job exit B once 1", "job restart B once", "job health B web healthy"]);
    run("A", "restart web");
    run("A", "move web A");
    run("A", "drain C");
    run("B", "undrain C");
    follower.expect(&["job upgrade B web", "migration start B web", "migration end B web moved"]);
    follower.expect(&["node drain C", "node undrain C"]);
    let filtered = expect(&fixture, "A", &["events", "--filter", "job=once", "--filter", "event=exit"], 0);
    assert_says(&filtered, &["Z job exit once (node=B, status=1)"]);
    assert_eq!(filtered.lines().count(), 2, "{filtered}");

    // An event that happens while the follower's own daemon is down.
    fixture.lab.kill_daemon("C").expect("it runs");
    expect(&fixture, "A", &["kill", "-9", "web"], 0);
    fixture.lab.restart_daemon("C").expect("it starts");
    follower.expect(&["job exit A web 137"]);
    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.lab.restart_daemon("B").expect("it starts");
    eventually(|| fixture.lab.run("B", "last", &["true"]).map_err(|error| error.to_string()));
    follower.expect(&["job exit B last 0"]);
    for (event, times) in [("job exit B once 1", 2), ("node start A", 1), ("node start B", 2), ("job start A web", 0)] {
        assert_eq!(follower.count(event), times, "{event}: {:#?}", follower.seen);
    }
}

#[test]
#[ignore = "slow: waits for heartbeats"]
fn nodes_go_down_come_up_leave_and_join() {
    // Once a node that had the CA key is forgotten, the certificates that the lab issues admit no machine.
    let mut fixture = Setup::default().daemon_arguments("--no-store-backup").up();
    let mut follower = Follower::start(&fixture, "A");
    follower.expect(&["node start B"]);
    fixture.lab.kill_daemon("B").expect("it runs");
    follower.expect(&["node down B"]);
    fixture.lab.restart_daemon("B").expect("it starts");
    follower.expect(&["node up B"]);
    follower.seen.clear();
    fixture.lab.kill_daemon("B").expect("it runs");
    follower.expect(&["node down B"]);
    expect(&fixture, "A", &["node", "forget", "B"], 0);
    follower.expect(&["node leave B"]);
    // The forgotten node's key is revoked, so it joins as a new machine.
    fixture.sh("B", &format!("find {} -mindepth 1 -delete", fixture.lab.names().state("B").display()));
    fixture.lab.restart_daemon("B").expect("it starts");
    follower.expect(&["node join B", "node start B"]);
}
