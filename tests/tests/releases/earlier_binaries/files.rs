//! Release 0.2.0 and this one exchange jobs with files, and understand each other's command line.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Output};

use lab::Disks;
use serde_json::Value;
use tests::fixture::text;

use super::mixed::{Mixed, SECOND};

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
    /// Starts the job `db` on a node.
    fn start(lab: &Mixed, node: &str, directory: &str) -> Client {
        let _ = lab.fixture.run(node, "db", &["python3", "-c", STORE, directory]);
        Client::connect(lab)
    }

    fn connect(lab: &Mixed) -> Client {
        let server = SocketAddr::new(lab.job("db").address.into(), 7);
        lab.fixture.wait_until_it_serves("db", server);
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

/// Runs the command line of release 0.2.0 on a node.
fn old(lab: &Mixed, node: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(SECOND.binary());
    command.arg("--socket").arg(lab.fixture.lab.control(node)).args(arguments).current_dir("/");
    lab.fixture.lab.inside(node, || command.output()).expect("migd starts")
}

/// Runs the command line of this release on a node.
fn new(lab: &Mixed, node: &str, arguments: &[&str]) -> Output {
    let mut command = lab.fixture.migd(node, arguments);
    lab.fixture.lab.inside(node, || command.current_dir("/").output()).expect("migd starts")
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
fn a_job_with_an_old_shim_gets_a_volume_that_then_follows_it() {
    for disks in [Disks::Separate, Disks::Cloned] {
        let mut lab = Mixed::new(SECOND, 2, disks);
        let mut client = Client::start(&lab, "A", DATA);
        lab.upgrade(&["A", "B"]);
        assert_eq!(lab.shim("db").as_deref(), Some(SECOND.version));
        refused(new(&lab, "A", &["drain", "A"]), "--volume");
        refused(new(&lab, "A", &["move", "db", "B", "--ship"]), "--volume");
        client.write();
        succeeded(new(&lab, "A", &ship("B")));
        client.write();
        assert_eq!(lab.shim("db"), None);
        succeeded(new(&lab, "A", &["drain", "B"]));
        client.write();
        assert_eq!(lab.job("db").node, "A");
    }
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_job_with_an_old_shim_is_drained() {
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    let mut client = Client::start(&lab, "A", &lab.fixture.path("db"));
    lab.upgrade(&["A", "B"]);
    succeeded(new(&lab, "B", &["drain", "A", "--dry-run"]));
    succeeded(new(&lab, "B", &["drain", "A"]));
    client.write();
    assert_eq!((lab.job("db").node.as_str(), lab.shim("db")), ("B", None));
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn an_old_daemon_ships_to_a_new_one() {
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    let mut client = Client::start(&lab, "A", DATA);
    lab.upgrade(&["B"]);
    succeeded(old(&lab, "A", &ship("B")));
    client.write();
    // Node A has a stale copy, whose inode numbers may equal those on node B.
    refused(new(&lab, "B", &["move", "db", "A"]), "older release");
    lab.upgrade(&["A"]);
    refused(new(&lab, "B", &["drain", "B"]), "--volume");
    client.write();
    succeeded(new(&lab, "B", &ship("A")));
    client.write();
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_copy_that_the_old_release_left_is_stale_until_the_job_returns() {
    let mut lab = Mixed::new(SECOND, 3, Disks::Separate);
    let mut client = Client::start(&lab, "A", DATA);
    for to in ["C", "B"] {
        succeeded(old(&lab, "A", &ship(to)));
        client.write();
    }
    lab.upgrade(&["A", "B", "C"]);
    let read = ["-v", DATA, "--", "cat", "/srv/db/records"];
    for node in ["A", "C"] {
        refused(new(&lab, node, &[&["run"][..], &read].concat()), "--allow-stale");
    }
    succeeded(new(&lab, "B", &ship("A")));
    client.write();
    succeeded(new(&lab, "A", &["kill", "-s", "KILL", "db"]));
    let _ = lab.fixture.wait_for_end("db");
    assert_eq!(succeeded(new(&lab, "A", &[&["run"][..], &read].concat())), "xxxx");
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_copy_that_the_old_release_left_is_used_with_allow_stale() {
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    let mut client = Client::start(&lab, "A", DATA);
    succeeded(old(&lab, "A", &ship("B")));
    client.write();
    succeeded(old(&lab, "A", &["kill", "-s", "KILL", "db"]));
    let _ = lab.fixture.wait_for_end("db");
    lab.upgrade(&["A", "B"]);
    let read = ["-v", DATA, "--", "cat", "/srv/db/records"];
    refused(new(&lab, "A", &[&["run"][..], &read].concat()), "--allow-stale");
    assert_eq!(succeeded(new(&lab, "A", &[&["run", "--allow-stale", "5m"][..], &read].concat())), "x");
}

/// Release 0.2.0 takes two files with equal inode numbers for the same file.
#[test]
#[ignore = "slow: needs earlier releases"]
fn an_old_target_gets_written_files_only_on_shared_storage() {
    for has_old_shim in [true, false] {
        for is_shared in [false, true] {
            let mut lab = Mixed::new(SECOND, 2, Disks::Cloned);
            let directory = if is_shared { lab.fixture.path("db") } else { DATA.to_owned() };
            if !has_old_shim {
                lab.upgrade(&["A"]);
            }
            for node in ["A", "B"] {
                lab.fixture.sh(node, &format!("mkdir -p {directory}/closed; printf x > {directory}/records"));
            }
            let mut client = Client::start(&lab, "A", &directory);
            client.write();
            if has_old_shim {
                lab.upgrade(&["A"]);
            }
            if is_shared {
                succeeded(new(&lab, "A", &["move", "db", "B"]));
            } else {
                refused(new(&lab, "A", &["move", "db", "B", "--dry-run"]), "older release");
                refused(new(&lab, "A", &["move", "db", "B"]), "older release");
                refused(new(&lab, "A", &["move", "db", "B", "--ship"]), "older release");
            }
            client.write();
        }
    }
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn an_old_target_gets_no_unshared_journal_and_is_left_unchanged() {
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    lab.upgrade(&["A"]);
    lab.fixture.sh("A", "mkdir /srv/db");
    let _ = lab.fixture.run("A", "db", &["sh", "-c", "exec 3>> /srv/db/data.aof; echo ready; exec sleep 1000"]);
    lab.fixture.wait_for_log("A", "db", "ready");
    refused(new(&lab, "A", &["move", "db", "B", "--dry-run"]), "older release");
    assert!(!lab.fixture.file_on("B", DATA).exists());
    lab.fixture.sh("B", "mkdir /srv/db; touch /srv/db/data.aof");
    refused(new(&lab, "A", &["move", "db", "B"]), "older release");
}

/// The old shim doesn't list a shared mapping whose descriptor is closed.
#[test]
#[ignore = "slow: needs earlier releases"]
fn the_shared_mapping_of_a_job_with_an_old_shim_is_copied() {
    const MAPPER: &str = r#"
import ctypes, os, signal
mmap = ctypes.CDLL(None).mmap
mmap.restype = ctypes.POINTER(ctypes.c_char)
file = os.open("/srv/db/map", os.O_RDWR)
memory = mmap(None, ctypes.c_size_t(1), 3, 1, file, ctypes.c_long(0))
os.close(file)
memory[0] = b"n"
signal.signal(signal.SIGUSR1, lambda *_: print("found", memory[0].decode(), flush=True))
print("ready", flush=True)
while True:
    signal.pause()
"#;
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    for node in ["A", "B"] {
        lab.fixture.sh(node, "mkdir /srv/db; printf o > /srv/db/map");
    }
    let _ = lab.fixture.run("A", "db", &["python3", "-c", MAPPER]);
    lab.fixture.wait_for_log("A", "db", "ready");
    lab.upgrade(&["A", "B"]);
    refused(new(&lab, "A", &["move", "db", "B"]), "/srv/db/map");
    lab.fixture.sh("B", "rm -r /srv/db");
    succeeded(new(&lab, "A", &["move", "db", "B", "--ship"]));
    succeeded(new(&lab, "B", &["kill", "-s", "USR1", "db"]));
    lab.fixture.wait_for_log("B", "db", "found n");
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn an_old_target_gets_no_job_with_a_running_exec() {
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    lab.upgrade(&["B"]);
    let _ = lab.fixture.run("B", "web", &["sleep", "1000"]);
    let mut command = lab.fixture.migd("B", &["exec", "-i", "web", "sh", "-c", "echo; exec cat"]);
    let piped = std::process::Stdio::piped;
    let mut command = command.stdin(piped()).stdout(piped()).spawn().expect("migd starts");
    std::io::Read::read_exact(command.stdout.as_mut().expect("a pipe"), &mut [0]).expect("the command runs");
    refused(new(&lab, "B", &["move", "--dry-run", "web", "A"]), "migd exec");
    refused(new(&lab, "B", &["move", "web", "A"]), "migd exec");
    succeeded(command.wait_with_output().expect("it ends with its input"));
    succeeded(new(&lab, "B", &["exec", "-d", "web", "sleep", "1000"]));
    succeeded(new(&lab, "B", &["move", "web", "A"]));
    refused(new(&lab, "B", &["exec", "web", "true"]), "update migd on node A");
    lab.upgrade(&["A"]);
    refused(new(&lab, "B", &["exec", "web", "true"]), "replace the shim");
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn an_old_target_gets_no_job_with_volumes() {
    let mut lab = Mixed::new(SECOND, 3, Disks::Separate);
    // Node A, which has the cluster store, keeps the old release.
    lab.upgrade(&["B", "C"]);
    lab.fixture.sh("B", "mkdir /srv/db");
    succeeded(new(&lab, "B", &["run", "-d", "--name", "db", "-v", DATA, "--", "python3", "-c", STORE, DATA]));
    let mut client = Client::connect(&lab);
    refused(new(&lab, "B", &["move", "db", "A"]), "older release");
    refused(old(&lab, "A", &["move", "db", "A"]), "older release");
    client.write();
    succeeded(old(&lab, "A", &["drain", "B"]));
    client.write();
    assert_eq!(lab.job("db").node, "C");
    refused(new(&lab, "B", &["--node", "A", "run", "-v", "other:/mnt", "--", "true"]), "older release");
}

/// Uses the commands that release 0.2.0 has.
fn use_commands(lab: &Mixed, migd: fn(&Mixed, &str, &[&str]) -> Output) {
    let ask = |node: &str, arguments: &[&str]| succeeded(migd(lab, node, arguments));
    let json = |arguments: &[&str]| serde_json::from_str::<Value>(&ask("A", arguments)).expect("JSON");
    assert_eq!(ask("A", &["run", "--", "echo", "here"]), "here\n");
    assert_eq!(ask("A", &["--node", "B", "run", "--", "echo", "there"]), "there\n");
    assert_eq!(migd(lab, "A", &["run", "--", "sh", "-c", "exit 3"]).status.code(), Some(3));

    ask("A", &["run", "-d", "--restart", "--name", "db", "--", "python3", "-c", STORE, DATA]);
    let mut client = Client::connect(lab);
    refused(migd(lab, "A", &["move", "db", "B"]), "/srv/db");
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
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    lab.upgrade(&["A", "B"]);
    use_commands(&lab, old);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_new_command_line_works_with_old_daemons() {
    let lab = Mixed::new(SECOND, 2, Disks::Separate);
    use_commands(&lab, new);
    // An old daemon must not ignore an option that it doesn't know.
    for arguments in [
        &["move", "db", "B", "--dry-run"][..],
        &["run", "--private-tmp", "--", "true"],
        &["run", "-v", "/srv/db", "--", "true"],
        &["volume", "ls"],
    ] {
        refused(new(&lab, "A", arguments), "use the same version");
    }
    assert_eq!(lab.job("db").node, "A");
}
