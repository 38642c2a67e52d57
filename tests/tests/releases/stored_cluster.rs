//! The cases for the cluster that the fixtures of each release from 0.3.0 contain (see `fixtures/VERSION/make`).
//!
//! The nodes start as after a power failure. The tests observe only the command line and the network, so a release may
//! convert the files in any way. The checkpoints need only the CPU baseline x86-64-v2.

use std::io::{Read, Write};
use std::net::UdpSocket;
use std::time::Duration;

use serde_json::{Value, json};
use tests::Fixture;
use tests::cli::{assert_says, expect, migd, succeeds};
use tests::stored::{FakeClocks, Stored, start};
use tests::wait::eventually;

/// The fields of a job that a restart doesn't change.
pub const DEFINED: &str = "id name argv address address6 node restart_policy stopped constraints";

/// The stored nodes A and B, and a node C without state. No daemon runs.
pub fn stopped_cluster(stored: Stored) -> (Fixture, FakeClocks) {
    let (fixture, clocks) = stored.stopped_lab(&["A", "B", "C"]);
    for node in ["A", "B"] {
        stored.unpack_state(&fixture, node);
        let disk = stored.decompress(&fixture, &format!("{node}.ext4"));
        fixture.sh(node, &format!("mkdir /srv/disk; mount -o loop '{disk}' /srv/disk"));
    }
    (fixture, clocks)
}

/// Starts nodes A and B, and waits until they have applied the restart policies.
pub fn cluster(stored: Stored) -> (Fixture, FakeClocks) {
    let (mut fixture, clocks) = stopped_cluster(stored);
    // Each further crash of the restarting job would double its delay.
    fixture.sh("A", "touch /srv/repaired");
    for node in ["A", "B"] {
        start(&mut fixture, node);
    }
    for name in ["web", "box", "guarded", "upgraded"] {
        wait_for_job(&fixture, name, |job| job["state"] == "running");
    }
    wait_for_job(&fixture, "plain", |job| job["exit"] == "lost");
    (fixture, clocks)
}

pub fn query(fixture: &Fixture, line: &str) -> Value {
    let arguments: Vec<_> = line.split(' ').chain(["--json"]).collect();
    serde_json::from_str(&fixture.migd_output("A", &arguments)).expect("JSON")
}

/// The output of a command of the release.
pub fn printed(stored: Stored, command: &str) -> Value {
    let file = std::fs::read(stored.path(&format!("printed/{command}.json"))).expect("the fixture exists");
    serde_json::from_slice(&file).expect("JSON")
}

pub fn items(list: &Value) -> &[Value] {
    list.as_array().expect("a list")
}

/// The last item of a list that has this name, or null.
pub fn named(list: &Value, name: &str) -> Value {
    items(list).iter().rfind(|item| item["name"] == name).cloned().unwrap_or_default()
}

/// Whether `new` has all of `old`. Its objects may have more fields.
fn extends(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(_), Value::Object(old)) => old.iter().all(|(key, old)| extends(&new[key], old)),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}

/// Keeps only these fields of an object, or of each object of a list.
pub fn select(value: &Value, fields: &str) -> Value {
    match value {
        Value::Array(list) => list.iter().map(|item| select(item, fields)).collect(),
        _ => fields.split(' ').filter_map(|field| Some((field, value.get(field)?.clone()))).collect(),
    }
}

#[track_caller]
pub fn assert_extends(new: &Value, old: &Value) {
    assert!(extends(new, old), "expected {old}\nfound    {new}");
}

#[track_caller]
pub fn wait_for_job(fixture: &Fixture, name: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(|| {
        let job = named(&query(fixture, "ps --all"), name);
        if holds(&job) { Ok(job) } else { Err(format!("job {name} remains {job}\n{}", fixture.state_logs())) }
    })
}

/// Sends a request from the client, and returns the whole response. `notes.c` describes the jobs' protocol.
#[track_caller]
pub fn send(fixture: &Fixture, server: &str, request: &str) -> String {
    let address = server.parse().expect("an address");
    let mut stream =
        eventually(|| fixture.connect(address).map_err(|error| format!("{server}: {error}\n{}", fixture.state_logs())));
    let mut response = String::new();
    stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response)).expect("a response");
    response
}

/// Runs the cases that share a [`cluster`]. The first two need all its jobs as they were stored.
pub fn check_common_cases(stored: Stored, fixture: &mut Fixture) {
    listings_show_what_the_release_showed(stored, fixture);
    stopped_jobs_stay_stopped_and_start_with_their_definitions_and_data(stored, fixture);
    the_configuration_takes_effect(fixture);
    checkpoints_are_restored_with_their_volumes_and_ports(stored, fixture);
    running_and_restarting_jobs_return_with_their_definitions_and_data(stored, fixture);
    a_container_keeps_its_image_its_layer_and_its_volume(stored, fixture);
}

fn listings_show_what_the_release_showed(stored: Stored, fixture: &Fixture) {
    check_jobs(stored, fixture);
    check_records(stored, fixture);
    assert_extends(&query(fixture, "history"), &printed(stored, "history"));
    assert_extends(&query(fixture, "image ls"), &printed(stored, "image"));
    for (new, old) in items(&query(fixture, "volume ls")).iter().zip(items(&printed(stored, "volume"))) {
        // Standby copies are refreshed.
        let fields = if old["job"] == "ledger" { "node" } else { "node state since_ms" };
        assert_extends(&new["copies"], &select(&old["copies"], fields));
    }
    // Of the events, only the exits outlast a daemon.
    assert_says(&migd(fixture, "events --filter job=ended", 0), &["job exit ended", "status=3"]);
    assert_eq!(query(fixture, "node unlend E")["was_lent"], true);
    migd(fixture, "addr check", 0);
}

fn check_jobs(stored: Stored, fixture: &Fixture) {
    let (new, old) = (query(fixture, "ps --all"), printed(stored, "ps"));
    assert_eq!(items(&new).len(), items(&old).len(), "{new}");
    for name in ["lost", "ended", "killed", "exhausted", "db", "worker", "saved", "saved-box"] {
        let fields = format!("{DEFINED} state exit created_ms finished_ms restarts last_exit");
        assert_extends(&named(&new, name), &select(&named(&old, name), &fields));
    }
    for name in ["plain", "web", "box", "guarded", "upgraded", "crashing"] {
        assert_extends(&named(&new, name), &select(&named(&old, name), DEFINED));
    }
    for (name, output) in [("ended", "out\nerr\n"), ("exhausted", "run\nrun\nrun\n"), ("plain", "1\n2\n3\n")] {
        assert_eq!(fixture.logs("B", name), output);
    }
}

/// Checks the content of the cluster store, apart from the jobs.
fn check_records(stored: Stored, fixture: &Fixture) {
    for (command, line, fields) in [
        ("nodes", "nodes", "name peer drained labels"),
        ("volume", "volume ls", "name id managed size_bytes node shared_with job created_ms"),
        ("balance", "balance status", "mode policy limits"),
        ("cluster", "cluster nat", "nat"),
    ] {
        assert_extends(&query(fixture, line), &select(&printed(stored, command), fields));
    }
    let reserved = |list: Value| -> Value {
        let addresses = items(&list["addresses"]).iter().filter(|address| address["reservation"].is_string());
        addresses.map(|address| select(address, "address state job reservation")).collect()
    };
    assert_eq!(reserved(query(fixture, "addr ls")), reserved(printed(stored, "addr")));
}

fn running_and_restarting_jobs_return_with_their_definitions_and_data(stored: Stored, fixture: &Fixture) {
    assert_eq!(send(fixture, "10.99.0.1:8080", "c"), "1 abc");
    assert_eq!(send(fixture, "10.77.9.9:7", "d"), "2 abcd");
    wait_for_job(fixture, "web", |job| job["health"]["state"] == "healthy");
    // This updates the stale copy of the volume.
    migd(fixture, "move web A", 0);
    assert_eq!(send(fixture, "10.99.0.2:8080", "e"), "3 abcde");

    fixture.wait_for_log("A", "upgraded", "old\nnew 2\nnew 2\n");
    fixture.wait_for_log("A", "guarded", "serving\nserving\n");
    assert_says(&migd(fixture, "inspect guarded", 0), &["8085", "192.0.2.0/24"]);
    assert!(fixture.connect("10.99.0.2:8085".parse().expect("an address")).is_err(), "the client is not admitted");

    fixture.wait_until("the restarting job stays up", || fixture.logs("A", "crashing") == "up\n");
    let (new, old) = (query(fixture, "inspect crashing"), named(&printed(stored, "ps"), "crashing"));
    assert!(new["restarts"].as_u64() > old["restarts"].as_u64(), "the count continues: {new}");
}

fn stopped_jobs_stay_stopped_and_start_with_their_definitions_and_data(stored: Stored, fixture: &mut Fixture) {
    // The second start reads the files as the first one has left them.
    fixture.lab.kill_daemon("A").expect("the daemon runs");
    start(fixture, "A");
    wait_for_job(fixture, "web", |job| job["state"] == "running");
    check_jobs(stored, fixture);

    migd(fixture, "start db worker plain", 0);
    for name in ["db", "worker"] {
        let mut old = select(&named(&printed(stored, "ps"), name), DEFINED);
        old["stopped"] = false.into();
        assert_extends(&wait_for_job(fixture, name, |job| job["state"] == "running"), &old);
    }
    fixture.wait_for_log("A", "plain", "1\n2\n3\n1\n2\n3\n");
    assert_eq!(send(fixture, "10.99.0.2:8081", "c"), "1 abc");
    migd(fixture, "move db B", 0);
    assert_eq!(send(fixture, "10.99.0.1:8081", "d"), "2 abcd");

    let greeting = "hello /usr 65534 tmpfs CapEff: 0000000000002000 NoNewPrivs: 1\n";
    fixture.wait_for_log("A", "worker", &format!("{greeting}stopping\n{greeting}"));
    assert_says(&migd(fixture, "move worker B", 3), &["pinned"]);
    migd(fixture, "stop worker", 0);
    assert_eq!(migd(fixture, "wait worker", 0), "7\n", "the job has handled its stop signal");
}

fn a_container_keeps_its_image_its_layer_and_its_volume(stored: Stored, fixture: &mut Fixture) {
    assert_eq!(send(fixture, "10.99.0.1:8082", "c"), "1 iabc abc iabc");
    // Node C joins with the token in its configuration, and gets the image from node B.
    start(fixture, "C");
    fixture.wait_until("node C takes the job", || succeeds(fixture, "B", &["move", "box", "C", "--dry-run"]));
    migd(fixture, "move box C", 0);
    assert_eq!(send(fixture, "10.99.0.3:8082", "d"), "2 iabcd abcd iabcd");

    let images = printed(stored, "image");
    let image = images[0]["names"][0].as_str().expect("a name");
    migd(fixture, &format!("run -d --address 10.77.9.20 --image {image} --pull never"), 0);
    assert_eq!(send(fixture, "10.77.9.20:7", "x"), "1 ix x ix");
}

/// Each job is restored on the node that doesn't have its volumes.
fn checkpoints_are_restored_with_their_volumes_and_ports(stored: Stored, fixture: &Fixture) {
    for (name, node, server, response) in
        [("saved", "A", "10.99.0.2:8083", "2 ab"), ("saved-box", "B", "10.99.0.1:8084", "2 iab ab iab")]
    {
        expect(fixture, node, &["restore", &stored.decompress(fixture, &format!("{name}.job"))], 0);
        assert_eq!(send(fixture, server, "b"), response);
        assert_eq!(fixture.logs("A", name), "serving\n");
    }
    assert_eq!(query(fixture, "inspect saved-box")["restart_policy"], "always");
}

/// Node A has lost the cluster store and the CA's key, and node B is gone permanently.
pub fn a_backup_is_restored_and_a_lost_job_restarts_from_its_record(stored: Stored) {
    let (mut fixture, _clocks) = stopped_cluster(stored);
    for lost in ["identity/authority.pem", "directory.redb"] {
        std::fs::remove_file(fixture.lab.names().state("A").join(lost)).expect("the fixture has it");
    }
    stored.restore_backup(&fixture, "A");
    start(&mut fixture, "A");
    check_records(stored, &fixture);

    // The job may have moved to node E since the backup.
    for node in ["B", "E"] {
        fixture.wait_until("the node is forgotten", || succeeds(&fixture, "A", &["node", "forget", node]));
    }
    let job = wait_for_job(&fixture, "upgraded", |job| job["state"] == "running" && job["node"] == "A");
    assert_extends(&job, &select(&named(&printed(stored, "ps"), "upgraded"), "argv address address6 restart_policy"));
    fixture.wait_for_log("A", "upgraded", "new 2\n");
    // Admitting a node needs the CA's key.
    start(&mut fixture, "C");
}

/// The configuration has every key of its release but `store`, and the daemon rejects unknown keys.
fn the_configuration_takes_effect(fixture: &Fixture) {
    assert_says(&send(fixture, "10.99.0.1:9100", "GET /metrics HTTP/1.0\r\n\r\n"), &["200 OK", "migd_"]);
    assert_extends(&query(fixture, "inspect web"), &json!({"detail": {"net_threads": {"setting": "1-2"}}}));

    let socket = fixture.client().run(|| UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    socket.set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout");
    fixture.wait_until("the name server resolves web.migd.internal", || {
        let question = b"id\0\0\0\x01\0\0\0\0\0\0\x03web\x04migd\x08internal\0\0\x01\0\x01";
        let mut response = [0; 512];
        let received = socket.send_to(question, "10.99.0.1:5300").and_then(|_| socket.recv(&mut response));
        received.is_ok() && response.windows(4).any(|bytes| bytes == [10, 77, 9, 9])
    });
}
