//! This release reads, with the right values, what the binary of release 0.2.0 stored (see `fixtures/0.2.0/make`).
//!
//! The checkpoint needs only the CPU baseline x86-64-v2.

use std::ffi::OsString;
use std::io::Read;
use std::net::SocketAddr;

use api::{Exit, JobState};
use clap::Parser;
use daemon::{Args, FirewallMode, Reach, configuration};
use serde_json::Value;
use tests::Fixture;
use tests::cli::succeeds;
use tests::stored::{Stored, jobs, start};

const STORED: Stored = Stored("0.2.0");
const CLUSTER: &str = "57ca037e2db117be";
/// The reserved address of the job in the checkpoint file.
const COUNTER: &str = "10.77.9.9:7";

/// Connects to the job of the checkpoint file, and returns its response.
fn count(fixture: &Fixture) -> String {
    let mut line = String::new();
    let server: SocketAddr = COUNTER.parse().expect("an address");
    fixture.connect(server).and_then(|mut stream| stream.read_to_string(&mut line)).expect("the job responds");
    line
}

#[test]
fn a_cluster_continues_from_its_state_directories() {
    let (mut fixture, _clocks) = STORED.stopped_lab(&["A", "B", "C"]);
    let certificates = ["A", "B"].map(|node| {
        let certificate = STORED.unpack_state(&fixture, node).join("identity/node.pem");
        (std::fs::read(&certificate).expect("a certificate"), certificate)
    });
    // Node C has no state: it joins with the token in its configuration.
    for node in ["A", "B", "C"] {
        start(&mut fixture, node);
    }
    check_nodes(&fixture);
    check_jobs(&fixture);
    check_checkpoint(&fixture);
    for (content, certificate) in certificates {
        assert_eq!(std::fs::read(certificate).expect("a certificate"), content, "the stored certificate is in use");
    }
    let _ = fixture.migd_output("C", &["addr", "check"]);
}

fn check_nodes(fixture: &Fixture) {
    for node in ["A", "B", "C"] {
        let folder = fixture.lab.names().state(node).join("identity");
        let credentials = identity::Credentials::load(&folder).expect("readable").expect("a certificate");
        assert_eq!((credentials.cluster(), credentials.node()), (CLUSTER, node));
    }
    let folder = fixture.lab.names().state("A").join("identity");
    let tokens = identity::issued_tokens::IssuedTokens::load(&folder).expect("readable");
    let tokens: Vec<_> = tokens.valid(0).map(|token| (token.expires_ms - token.created_ms, &token.joined)).collect();
    assert_eq!(tokens, [(24 * 3_600_000, &["B", "D", "E", "C"].map(String::from).to_vec())]);

    let nodes: Vec<Value> = serde_json::from_str(&fixture.migd_output("A", &["nodes", "--json"])).expect("nodes");
    assert_eq!(nodes.iter().map(|node| &node["name"]).collect::<Vec<_>>(), ["A", "B", "C", "E"]);
    let table = fixture.migd_output("A", &["nodes"]);
    let drained: Vec<_> = table.lines().filter(|line| line.contains("drained")).map(|line| &line[..1]).collect();
    assert_eq!(drained, ["E"], "{table}");
}

fn check_jobs(fixture: &Fixture) {
    // The shims of the running jobs are gone, as after a reboot.
    fixture.wait_until("five jobs have ended", || jobs(fixture).values().filter(|job| job.exit.is_some()).count() == 5);
    let jobs = jobs(fixture);
    for (name, node, address, exit, output) in [
        ("ended", "A", "10.77.9.0", Exit::Code(3), Some("out\nerr\n")),
        ("killed", "A", "10.77.9.1", Exit::Signal(15), Some("")),
        ("running", "A", "10.77.9.2", Exit::Lost, Some("1\n2\n3\n")),
        ("restarts", "B", "10.77.0.2", Exit::Lost, Some("hello /usr 65534 NoNewPrivs:\t1\n")),
        ("lost", "D", "10.77.0.1", Exit::Lost, None),
    ] {
        let job = &jobs[name];
        assert_eq!((&*job.node, &*job.address.to_string(), job.exit), (node, address, Some(exit)), "{name}");
        if let Some(output) = output {
            assert_eq!(fixture.logs("C", name), output, "{name}");
        }
    }
    assert_eq!(jobs["ended"].argv, ["sh", "-c", "echo out; echo err >&2; exit 3"]);
    assert_eq!(jobs["lost"].argv, ["sleep", "1000"]);
    assert_eq!(
        (jobs["counter"].state, jobs["counter"].id.job.as_str()),
        (JobState::InFile, "fd7658aeed11431b5a1be0b6")
    );
}

/// The job continues with its memory, its pipe, its file offset, its listener and its output, and can migrate.
fn check_checkpoint(fixture: &Fixture) {
    for node in ["A", "B"] {
        fixture.sh(node, &format!("tar -xzf {} -C /srv", STORED.path("srv.tar.gz").display()));
    }
    let _ = fixture.migd_output("B", &["restore", &STORED.decompress(fixture, "counter.job")]);
    assert_eq!(count(fixture), "3 c C\n");
    assert_eq!(fixture.sh("B", "cat /srv/counter/log"), "1 a A\n2 b B\n3 c C\n");
    fixture.move_job("counter", "B", "A");
    assert_eq!(count(fixture), "4 d D\n");
    assert_eq!(fixture.logs("A", "counter"), "serving\n1 a A\n2 b B\n3 c C\n4 d D\n");
}

/// Node A has lost the cluster store and the CA's key, and node B is gone permanently.
#[test]
fn a_backup_is_restored_and_a_lost_job_restarts_from_its_record() {
    let (mut fixture, _clocks) = STORED.stopped_lab(&["A"]);
    let state = STORED.unpack_state(&fixture, "A");
    let key = state.join("identity/authority.pem");
    let original_key = std::fs::read(&key).expect("the CA's key");
    for lost in [&key, &state.join("directory.redb")] {
        std::fs::remove_file(lost).expect("the fixture has it");
    }
    STORED.restore_backup(&fixture, "A");
    assert_eq!(std::fs::read(&key).expect("the CA's key"), original_key);
    start(&mut fixture, "A");

    let restored = jobs(&fixture);
    assert_eq!((restored["counter"].state, restored["lost"].exit), (JobState::InFile, Some(Exit::Lost)));
    let addresses = fixture.migd_output("A", &["addr", "ls"]);
    assert!(addresses.lines().any(|line| line.starts_with("10.77.9.9 ") && line.contains("web")), "{addresses}");

    // The job may have moved to node E since the backup.
    for node in ["B", "E"] {
        fixture.wait_until("the node is forgotten", || succeeds(&fixture, "A", &["node", "forget", node]));
    }
    let restarted = || jobs(&fixture).remove("restarts").filter(|job| job.state == JobState::Running);
    fixture.wait_until("the job has restarted", || restarted().is_some());
    let job = restarted().expect("the job runs");
    assert_eq!((&*job.node, &*job.address.to_string()), ("A", "10.77.0.2"));
    fixture.wait_for_log("A", &job.id.to_string(), "hello /usr 65534 NoNewPrivs:\t1\n");
}

/// The daemon's options as a configuration file sets them.
fn options(file: &str) -> Args {
    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: Args,
    }
    let given: Vec<OsString> = vec!["daemon".into(), "--config".into(), STORED.path(file).into()];
    let expanded = configuration::expand(given, 0).unwrap_or_else(|error| panic!("{error:#}"));
    CommandLine::try_parse_from(expanded).unwrap_or_else(|error| panic!("{error}")).args
}

#[test]
fn every_key_of_the_configuration_keeps_its_meaning() {
    fn words<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
        values.into_iter().map(|value| value.to_string()).collect::<Vec<_>>().join(" ")
    }
    let first = options("A.toml");
    assert_eq!((words(first.name), words([first.listen])), ("A".into(), "10.99.0.1:7700".into()));
    assert_eq!((words(first.uplinks), words(first.hops)), ("eth0".into(), "fd99::1".into()));
    assert_eq!((first.state, first.control), ("/var/lib/migd/A".into(), Some("/run/migd/A/control.sock".into())));
    assert_eq!((first.create, first.secured, first.join), (true, true, None));
    assert_eq!(words(first.prefixes), "10.77.0.0/16 fd77::/64");
    assert_eq!((first.firewall, first.reach, first.replicas), (Some(FirewallMode::Respect), Reach::Auto, 1));
    assert_eq!((words(first.cpu_baseline), words(first.entry)), ("x86-64-v2".into(), "10.99.0.0/24".into()));
    assert_eq!((first.memory_max, words([first.log])), (512 << 20, "debug".into()));

    let joining = options("C.toml");
    assert_eq!((joining.create, words(joining.join)), (false, "10.99.0.1:7700".into()));
    assert!(joining.token.is_some());
    assert_eq!(words(options("etcd.toml").directory), "etcd:http://127.0.0.1:2379/keys");
}
