//! The previous release and this one understand each other's command line, and a copy of a directory that release 0.2.0
//! has left is recognized.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Output;

use lab::Disks;
use serde_json::Value;
use tests::fixture::{binary, text};
use tests::wait::wait_until;

use super::mixed::{FIFTH, Mixed, SECOND};

const DATA: &str = "/srv/db";
const SHIP: [&str; 3] = ["--ship", "--volume", DATA];

/// For each request, adds a record to a file that it keeps open, and creates a file that it closes. Responds with the
/// number of records and of such files that it then finds.
const STORE: &str = r#"
import os, socket, sys
os.makedirs(sys.argv[1] + "/closed", exist_ok=True)
records = os.open(sys.argv[1] + "/records", os.O_RDWR | os.O_CREAT)
listener = socket.create_server(("", 7))
count = 0
while True:
    connection, _ = listener.accept()
    while connection.recv(1):
        os.pwrite(records, b"x", count)
        count += 1
        with open(f"{sys.argv[1]}/closed/{count}", "w") as closed:
            closed.write("x")
        found = os.pread(records, 1000, 0).count(b"x"), len(os.listdir(sys.argv[1] + "/closed"))
        connection.sendall(b"%d %d\n" % found)
"#;

/// A connection to [`STORE`].
struct Client {
    stream: BufReader<TcpStream>,
    count: usize,
}

impl Client {
    fn connect(lab: &Mixed) -> Client {
        let server = SocketAddr::new(lab.job("db").address.into(), 7);
        lab.fixture.wait_until_it_serves("db", server);
        Client::connect_to(lab, server)
    }

    fn connect_to(lab: &Mixed, server: SocketAddr) -> Client {
        let mut client = Client { stream: BufReader::new(lab.fixture.connect(server).expect("it serves")), count: 0 };
        client.write();
        client
    }

    /// Writes a record, and checks that the job has all earlier ones.
    #[track_caller]
    fn write(&mut self) {
        self.stream.get_mut().write_all(b"+").expect("the connection is open");
        let mut line = String::new();
        self.stream.read_line(&mut line).expect("the connection is open");
        self.count += 1;
        assert_eq!(line, format!("{0} {0}\n", self.count));
    }
}

/// Runs the command line of the previous release on a node.
fn old(lab: &Mixed, node: &str, arguments: &[&str]) -> Output {
    lab.run(&FIFTH.binary(), node, arguments)
}

/// Runs the command line of this release on a node.
fn new(lab: &Mixed, node: &str, arguments: &[&str]) -> Output {
    lab.run(&binary(), node, arguments)
}

#[track_caller]
fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{}\n{}{}", output.status, text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

#[track_caller]
fn refused(output: Output, words: &str) {
    let said = text(&output.stdout) + &text(&output.stderr);
    assert!(!output.status.success() && said.contains(words), "{}, expected {words:?}: {said}", output.status);
}

fn ship(to: &str) -> Vec<&str> {
    [&["move", "db", to][..], &SHIP].concat()
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_copy_that_the_second_release_has_left_is_used_only_with_allow_stale() {
    let mut lab = Mixed::new(SECOND, 3, Disks::Separate);
    let mut client = Client::connect_to(&lab, lab.serve("db", "", &["python3", "-c", STORE, DATA], 7));
    for to in ["C", "B"] {
        lab.migd("", &ship(to));
        client.write();
    }
    lab.migd("kill -s KILL db", &[]);
    wait_until("the job has exited", || lab.migd("ps --json", &[]).trim() == "[]");
    lab.upgrade_at_once();
    let read = ["-v", DATA, "--", "cat", "/srv/db/records"];
    for node in ["A", "C"] {
        refused(new(&lab, node, &[&["run"][..], &read].concat()), "--allow-stale");
    }
    assert_eq!(succeeded(new(&lab, "A", &[&["run", "--allow-stale", "5m"][..], &read].concat())), "x");
}

fn use_commands(lab: &Mixed, migd: fn(&Mixed, &str, &[&str]) -> Output, do_files_follow: bool) {
    let ask = |node: &str, arguments: &[&str]| succeeded(migd(lab, node, arguments));
    let json = |arguments: &[&str]| serde_json::from_str::<Value>(&ask("A", arguments)).expect("JSON");
    assert_eq!(ask("A", &["run", "--", "echo", "here"]), "here\n");
    assert_eq!(ask("A", &["run", "--node", "B", "--", "echo", "there"]), "there\n");
    assert_eq!(migd(lab, "A", &["run", "--", "sh", "-c", "exit 3"]).status.code(), Some(3));

    ask("A", &["run", "-d", "--restart", "--name", "db", "--", "python3", "-c", STORE, DATA]);
    let mut client = Client::connect(lab);
    if do_files_follow {
        ask("A", &["move", "db", "B", "--dry-run"]);
    } else {
        refused(migd(lab, "A", &["move", "db", "B"]), "/srv/db");
    }
    ask("A", &ship("B"));
    client.write();
    json(&[&ship("A")[..], &["--json"]].concat());
    client.write();
    assert!(ask("B", &["inspect", "db"]).contains("db"));
    json(&["inspect", "db", "--json"]);
    let file = lab.fixture.path("db.job");
    ask("B", &["checkpoint", "db", "-o", &file]);
    ask("A", &["restore", &file]);
    client.write();
    ask("A", &["kill", "-s", "KILL", "db"]);
    let _ = lab.fixture.wait_for_end("db");
    ask("A", &["rm", "db"]);

    ask("A", &["run", "-d", "--name", "db", "--", "python3", "-c", STORE, &lab.fixture.path("db")]);
    let mut client = Client::connect(lab);
    ask("A", &["move", "db", "B"]);
    client.write();
    json(&["drain", "B", "--dry-run", "--json"]);
    ask("A", &["drain", "B"]);
    client.write();
    ask("A", &["undrain", "B"]);
    assert_eq!(json(&["ps", "--json"])[0]["node"], "A");
    assert_eq!(json(&["nodes", "--json"])[1]["name"], "B");
    ask("B", &["logs", "db"]);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_old_command_line_works_with_new_daemons() {
    let mut lab = Mixed::new(FIFTH, 2, Disks::Separate);
    lab.upgrade(&["A", "B"]);
    use_commands(&lab, old, true);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_new_command_line_works_with_old_daemons() {
    let lab = Mixed::new(FIFTH, 2, Disks::Separate);
    use_commands(&lab, new, false);
}
