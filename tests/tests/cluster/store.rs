//! Cluster store failures during migrations: its daemon or an etcd member restarts, its backend changes, or it is full.
//! Also the takeover of an embedded store whose node is lost.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use api::JobState;
use cluster_addr::store::{ClusterStore, Transaction, VALUE_MAX};
use lab::Spec;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType};
use tests::cli::{assert_says, expect};
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT, binary, text};
use tests::processes::kill_all_in;
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Setup};

const TIMEOUT: Duration = Duration::from_secs(60);
fn lab(nodes: usize, etcd: usize) -> Fixture {
    Setup::of(Spec { nodes, etcd, ..Spec::new("unused").expect("this program has a path") }).up()
}

/// Starts redis on a node and waits until it serves.
fn serve(fixture: &Fixture, node: &str) -> SocketAddr {
    let job = fixture.run(node, "server", &REDIS);
    let server = SocketAddr::new(job.address.into(), REDIS_PORT);
    fixture.wait_until_it_serves("server", server);
    server
}

/// Waits until node `asked` lists the job as running, and returns the job's node and epoch.
fn node_and_epoch(fixture: &Fixture, asked: &str) -> (String, u64) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let jobs = fixture.lab.jobs(asked).expect("its daemon responds");
        let running: Vec<_> = jobs.into_iter().filter(|job| job.state == JobState::Running).collect();
        if let [job] = running.as_slice() {
            return (job.node.clone(), job.epoch);
        }
        assert!(Instant::now() < deadline, "no node has the job: {running:?}\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Retries a migration until it succeeds. While the store is unavailable, migrations are refused or aborted.
fn move_until_done(fixture: &Fixture, from: &str, to: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = fixture.try_migd(from, &["move", "server", to]);
        if output.status.success() || node_and_epoch(fixture, from).0 == to {
            return;
        }
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(Instant::now() < deadline, "it does not move: {said}\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn assert_records_are_sound(fixture: &Fixture, node: &str) {
    let report = fixture.migd_output(node, &["addr", "check", "--json"]);
    let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
    assert_eq!(report["findings"], serde_json::json!([]), "{report}");
    assert_eq!(report["jobs"], 1);
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn each_of_three_etcd_members_restarts_during_migrations() {
    let fixture = lab(2, 3);
    let server = serve(&fixture, "A");
    let mut counter = Counter::new(&fixture, server);
    for member in ["etcd1", "etcd2", "etcd3"] {
        std::thread::scope(|scope| {
            let kill = scope.spawn(|| fixture.lab.kill_etcd(member).expect("it was running"));
            move_until_done(&fixture, "A", "B");
            kill.join().expect("killed");
        });
        counter.steps(50);
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| fixture.lab.restart_etcd(member));
            move_until_done(&fixture, "B", "A");
            restart.join().expect("no panic").expect("etcd responds again");
        });
        counter.steps(50);
    }
    let (node, epoch) = node_and_epoch(&fixture, "B");
    assert_eq!(node, "A");
    // Fencing an aborted migration also increments the epoch.
    assert!(epoch >= 7, "{epoch}");
    assert_records_are_sound(&fixture, "B");
}

#[test]
fn the_stores_daemon_restarts_during_migrations_between_other_nodes() {
    let mut fixture = lab(3, 0);
    let server = serve(&fixture, "B");
    let mut counter = Counter::new(&fixture, server);
    let mut epoch = 1;
    // Kill it before, early in and late in a migration.
    for (pause_ms, route) in [(0, ["B", "C"]), (40, ["C", "B"]), (80, ["B", "C"]), (120, ["C", "B"])] {
        let [from, to] = route;
        let mut moving = begin_move(&fixture, from, to);
        std::thread::sleep(Duration::from_millis(pause_ms));
        fixture.lab.kill_daemon("A").expect("it was running");
        std::thread::sleep(Duration::from_millis(200));
        fixture.rejoin("A");
        moving.wait().expect("it ends");
        if node_and_epoch(&fixture, from).0 != to {
            move_until_done(&fixture, from, to);
        }
        counter.steps(50);
        let (node, now) = node_and_epoch(&fixture, "A");
        assert_eq!(node, to);
        assert!(now > epoch, "epoch {now} after {epoch}");
        epoch = now;
    }
    assert_records_are_sound(&fixture, "C");
}

fn begin_move(fixture: &Fixture, from: &str, to: &str) -> Child {
    let mut command = fixture.migd(from, &["move", "server", to]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("migd starts")
}

/// A single-member etcd in node A's namespace. It is killed on drop.
struct Etcd(Child);

impl Etcd {
    const ENDPOINT: &str = "http://10.99.0.1:2379";
    const SECURED: &str = "https://10.99.0.1:2379";

    fn start(fixture: &Fixture) -> Etcd {
        Etcd::start_at(fixture, Etcd::ENDPOINT, &[])
    }

    /// Starts an etcd that requires TLS client certificates. Also returns the store URL for the nodes.
    fn start_secured(fixture: &Fixture) -> (Etcd, String) {
        let ca_key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let write = |name: &str, text: String| {
            std::fs::write(fixture.path(name), text).expect("the directory is writable");
            fixture.path(name)
        };
        let ca = write("ca.pem", params.self_signed(&ca_key).expect("a certificate").pem());
        let issuer = Issuer::new(params, ca_key);
        let issue = |name: &str| {
            let key = KeyPair::generate().expect("a key");
            let mut params = CertificateParams::default();
            params.subject_alt_names = vec![SanType::IpAddress([10, 99, 0, 1].into())];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            let certificate = params.signed_by(&key, &issuer).expect("a certificate").pem();
            (write(&format!("{name}.pem"), certificate), write(&format!("{name}.key"), key.serialize_pem()))
        };
        let ((cert, key), (own_cert, own_key)) = (issue("etcd"), issue("node"));
        let options = ["--cert-file", &cert, "--key-file", &key, "--trusted-ca-file", &ca, "--client-cert-auth"];
        let url = format!("etcd:{}?ca={ca}&cert={own_cert}&key={own_key}", Etcd::SECURED);
        (Etcd::start_at(fixture, Etcd::SECURED, &options), url)
    }

    fn start_at(fixture: &Fixture, endpoint: &str, options: &[&str]) -> Etcd {
        let mut command = Command::new("etcd");
        command.args(["--data-dir", &fixture.path("etcd"), "--listen-peer-urls", "http://127.0.0.1:2380"]);
        command.args(["--listen-client-urls", endpoint, "--advertise-client-urls", endpoint]).args(options);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let namespace = fixture.lab.namespace("A").expect("node A's namespace");
        Etcd(namespace.run(|| command.spawn()).expect("etcd starts: is etcd-server installed?"))
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        // Both fail only if it has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A daemon responds to requests before it has joined the cluster, so wait until it runs a job.
fn wait_until_it_takes_jobs(fixture: &Fixture, node: &str) {
    let deadline = Instant::now() + TIMEOUT;
    while !fixture.migd(node, &["run", "--", "true"]).status().expect("migd starts").success() {
        assert!(Instant::now() < deadline, "{node} does not come back\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn the_store_migrates_to_an_etcd_that_requires_certificates() {
    let mut fixture = lab(2, 0);
    let (_etcd, url) = Etcd::start_secured(&fixture);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = fixture.try_migd("B", &["cluster", "migrate-store", &url]);
        if output.status.success() {
            break;
        }
        assert!(Instant::now() < deadline, "{}", String::from_utf8_lossy(&output.stderr));
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(fixture.migd_output("B", &["run", "--", "echo", "here"]), "here\n");
    // A restarted daemon reads the certificate files again.
    fixture.lab.kill_daemon("B").expect("it was running");
    fixture.lab.restart_daemon("B").expect("it starts again");
    wait_until_it_takes_jobs(&fixture, "B");
}

#[test]
fn the_store_migrates_to_etcd_while_a_job_runs() {
    let mut fixture = lab(2, 0);
    let server = serve(&fixture, "A");
    let mut counter = Counter::new(&fixture, server);
    counter.steps(50);
    let _etcd = Etcd::start(&fixture);
    let url = format!("etcd:{}", Etcd::ENDPOINT);
    let deadline = Instant::now() + TIMEOUT;
    // Send the command to the node without the store. It fails, and changes nothing, until etcd has elected a leader.
    let migrated = loop {
        let output = fixture.try_migd("B", &["cluster", "migrate-store", &url, "--json"]);
        if output.status.success() {
            break output;
        }
        assert!(Instant::now() < deadline, "{}", String::from_utf8_lossy(&output.stderr));
        counter.steps(10);
    };
    let migrated: serde_json::Value = serde_json::from_slice(&migrated.stdout).expect("JSON");
    assert_eq!(migrated["to"], url.as_str());
    counter.steps(50);
    fixture.back_and_forth("server", 1, |_| counter.steps(50));
    assert_eq!(fixture.migd_output("B", &["run", "--", "echo", "here"]), "here\n");
    // Restarted daemons find the new store: both the one that created the cluster and the one that joined it.
    for node in ["A", "B"] {
        fixture.lab.kill_daemon(node).expect("it was running");
        fixture.rejoin(node);
    }
    wait_until_it_takes_jobs(&fixture, "B");
    fixture.back_and_forth("server", 1, |_| counter.steps(50));
    assert_records_are_sound(&fixture, "B");
    let again = fixture.try_migd("A", &["cluster", "migrate-store", &url]);
    assert!(!again.status.success(), "it is there already");
}

/// A small tmpfs that replaces a directory until it is dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn under(folder: &Path) -> SmallDisk {
        let aside = folder.with_extension("aside");
        let run = |argv: &[&str]| {
            assert!(Command::new(argv[0]).args(&argv[1..]).status().expect("it starts").success(), "{argv:?}")
        };
        let [at, aside] = [folder, &aside].map(|path| path.to_str().expect("a UTF-8 path"));
        run(&["cp", "-a", at, aside]);
        // The mount propagates into the nodes.
        run(&["mount", "-t", "tmpfs", "-o", "size=16m,mode=700", "tmpfs", at]);
        let disk = SmallDisk(folder.to_owned());
        run(&["sh", "-c", "mv \"$0\"/* \"$0\"/.[!.]* \"$1\" 2> /dev/null; rmdir \"$0\"", aside, at]);
        disk
    }

    /// Fills the file system, the reserve and the free space in the store's file. Removing the returned file frees
    /// space again.
    fn fill(&self, fixture: &Fixture) -> PathBuf {
        let path = self.0.join("filler");
        let mut file = File::create(&path).expect("there is room for a name");
        let mut fill = || {
            for piece in [1 << 20, 4096, 1] {
                while file.write_all(&vec![1; piece]).is_ok() {}
            }
        };
        fill();
        // The daemon would pass its reserve on to the store, which would then accept writes again.
        File::create(self.0.join("migd.reserve")).expect("it can be emptied");
        fill();
        let reserve = |number: usize| fixture.migd("A", &["addr", "reserve", &format!("r{number}")]).output();
        let full =
            (0..5000).map(|number| reserve(number).expect("migd starts")).find(|output| !output.status.success());
        let said = text(&full.expect("the disk is full").stderr);
        assert!(said.contains("storage error in the cluster store"), "{said}");
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The daemon may still have files open there.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).stderr(Stdio::null()).status();
    }
}

/// Attempts a migration while the store rejects writes. The rejection must abort it, not a timeout.
fn attempt_migration(fixture: &Fixture, counter: &mut Counter, from: &str, to: &str) {
    let moving = fixture.migd(from, &["move", "server", to]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut moving = moving.expect("migd starts");
    let status = loop {
        counter.steps(1);
        if let Some(status) = moving.try_wait().expect("it is our child") {
            break status;
        }
    };
    let said = text(&moving.wait_with_output().expect("its output").stderr);
    assert_eq!(status.code(), Some(4), "{said}");
    assert!(said.contains("the cluster store did not accept the change"), "{said}");
    assert_eq!(node_and_epoch(fixture, from).0, from);
}

#[test]
#[ignore = "slow: uses up the space that is reserved for the store"]
fn a_full_disk_under_the_store_leaves_jobs_running() {
    let mut fixture = lab(3, 0);
    fixture.lab.kill_daemon("A").expect("it was running");
    let disk = SmallDisk::under(&fixture.lab.names().state("A"));
    fixture.lab.restart_daemon("A").expect("it starts again");
    wait_until_it_takes_jobs(&fixture, "A");
    let mut counter = Counter::new(&fixture, serve(&fixture, "B"));
    let filler = disk.fill(&fixture);
    for _ in 0..3 {
        attempt_migration(&fixture, &mut counter, "B", "C");
    }
    std::fs::remove_file(filler).expect("the test owns it");
    fixture.move_job("server", "B", "C");
    counter.steps(50);
    drop(fixture);
}

#[test]
fn an_etcd_without_space_leaves_jobs_running() {
    let fixture = lab(2, 0);
    let mut counter = Counter::new(&fixture, serve(&fixture, "A"));
    let _etcd = Etcd::start_at(&fixture, Etcd::ENDPOINT, &["--quota-backend-bytes", "4194304"]);
    let url = format!("etcd:{}", Etcd::ENDPOINT);
    let deadline = Instant::now() + TIMEOUT;
    while !fixture.try_migd("B", &["cluster", "migrate-store", &url]).status.success() {
        assert!(Instant::now() < deadline, "etcd does not respond");
        counter.steps(10);
    }
    // Another application fills the same etcd.
    let fill = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let other: cluster_addr::store::etcd::EtcdLocation = format!("{url}/other").parse().expect("a store URL");
            let etcd = cluster_addr::Etcd::connect(other).await.expect("etcd responds");
            for number in 0.. {
                let write = Transaction::default().put(format!("{number}"), vec![7; VALUE_MAX]);
                if etcd.transact(&write).await.is_err() {
                    return;
                }
            }
        });
    };
    fixture
        .lab
        .namespace("A")
        .expect("the node")
        .run(|| {
            fill();
            Ok(())
        })
        .expect("it is filled");
    attempt_migration(&fixture, &mut counter, "A", "B");
    counter.steps(50);
}

/// Cuts a node's link, and kills its daemon and its jobs.
fn destroy(fixture: &mut Fixture, node: &str) {
    fixture.sh(node, "ip link set eth0 down");
    fixture.lab.kill_daemon(node).expect("it was running");
    kill_all_in(&fixture.lab.namespace(node).expect("the node"));
}

/// Waits until a command prints these words, whatever its exit status, and returns its output.
fn await_words(fixture: &Fixture, node: &str, arguments: &[&str], words: &str) -> String {
    eventually(|| {
        let output = fixture.try_migd(node, arguments);
        let said = text(&output.stdout) + &text(&output.stderr);
        if said.contains(words) { Ok(said) } else { Err(format!("no {words:?} in: {said}\n{}", fixture.state_logs())) }
    })
}

fn backup_file(fixture: &Fixture, node: &str) -> PathBuf {
    fixture.lab.names().state(node).join("store-backup.json")
}

/// Waits until a node's backup has the record of a job's name.
fn await_backup_of(fixture: &Fixture, node: &str, job: &str) {
    let key = format!("/{job}\"");
    wait_until("the backup has the job", || {
        std::fs::read_to_string(backup_file(fixture, node)).is_ok_and(|backup| backup.contains(&key))
    });
}

#[test]
fn the_second_of_two_nodes_takes_over_with_the_command_that_doctor_prints() {
    let mut fixture = lab(2, 0);
    let mut counter = Counter::new(&fixture, serve(&fixture, "B"));
    expect(&fixture, "B", &["run", "-d", "--name", "db", "-v", "data:/mnt", "--", "sleep", "1000"], 0);
    expect(&fixture, "A", &["run", "-d", "--name", "web", "--restart=always", "--", "sleep", "1000"], 0);
    await_backup_of(&fixture, "B", "web");
    let status = await_words(&fixture, "A", &["status"], "only on node A; node B has a backup that is");
    assert_says(&status, &["volume data of job db is current only on node B", "migd update --standby auto db"]);
    assert!(!status.contains("CA key"), "{status}");
    assert_eq!(backup_file(&fixture, "B").metadata().expect("it exists").mode() & 0o777, 0o600);
    assert_says(&expect(&fixture, "B", &["cluster", "takeover"], 1), &["node A serves it and still responds"]);

    destroy(&mut fixture, "A");
    let report = expect(&fixture, "B", &["doctor"], 3);
    assert!(!report.contains("migd node forget"), "{report}");
    let command = report.lines().find_map(|line| line.split_once("run on node B: migd ")).expect(&report).1;
    let said = expect(&fixture, "B", &Vec::from_iter(command.split(' ')), 0);
    assert_says(&said, &["node B serves the cluster store now", "removed node A", "restarted on B"]);
    counter.steps(50);
    assert_says(&expect(&fixture, "B", &["status"], 0), &["nodes      1 up", "3 running", "CA key is only on node B"]);
    expect(&fixture, "B", &["volume", "create", "more", "--size", "16M"], 0);

    // A new machine joins, and keeps the next backup.
    let token = fixture.migd_output("B", &["cluster", "token"]);
    let ["migd", "cluster", "join", host, "--token", token] = Vec::from_iter(token.split_whitespace())[..] else {
        panic!("{token}")
    };
    let (binary, own, state) =
        (binary().display().to_string(), fixture.client_address().to_string(), fixture.path("C"));
    let line =
        [&*binary, "daemon", "--name", "C", "--listen", &own, "--state", &state, "--join", host, "--token", token];
    let _joined = fixture.start_in_client(&line);
    await_words(&fixture, "B", &["status"], "node C has a backup");
    counter.steps(50);
}

#[test]
#[ignore = "slow: waits for several failures"]
fn a_daemon_that_cannot_join_takes_over_and_the_former_store_node_returns() {
    let mut fixture = lab(3, 0);
    let mut counter = Counter::new(&fixture, serve(&fixture, "C"));
    let status = await_words(&fixture, "C", &["status"], "has a backup");
    let (keeper, other) = if status.contains("node B has a backup") { ("B", "C") } else { ("C", "B") };
    await_backup_of(&fixture, keeper, "server");
    await_words(&fixture, other, &["status"], "has a backup");
    assert!(!backup_file(&fixture, other).exists());
    assert_says(&expect(&fixture, keeper, &["cluster", "token"], 1), &["run the command on node A"]);

    // Only the keeper is cut off from the store.
    let address = fixture.lab.layout().member(keeper).expect("the node").address;
    fixture.sh("A", &format!("ip route add blackhole {address}"));
    assert_says(&expect(&fixture, keeper, &["cluster", "takeover"], 1), &[&format!("node {other} still reaches it")]);
    fixture.lab.kill_daemon("A").expect("it was running");
    fixture.sh("A", &format!("ip route del blackhole {address}"));

    fixture.lab.kill_daemon(keeper).expect("it was running");
    fixture.lab.restart_daemon(keeper).expect("it starts");
    let advice = format!("run on node {keeper}: migd cluster takeover --forget A");
    for node in [keeper, other] {
        await_words(&fixture, node, &["status"], &advice);
        await_words(&fixture, node, &["volume", "ls"], &advice);
    }
    assert_says(&expect(&fixture, other, &["cluster", "takeover"], 1), &[&format!("run the command on node {keeper}")]);
    assert_says(&expect(&fixture, keeper, &["cluster", "takeover", "--forget", other], 1), &["it was on node A"]);
    expect(&fixture, keeper, &["cluster", "takeover"], 0);
    await_words(&fixture, keeper, &["status"], &format!("node {other} has a backup"));
    assert!(!backup_file(&fixture, keeper).exists());

    // The keeper's command line still says to join node A.
    fixture.lab.kill_daemon(keeper).expect("it was running");
    fixture.lab.restart_daemon(keeper).expect("it starts");
    wait_until_it_takes_jobs(&fixture, keeper);
    fixture.rejoin("A");
    move_until_done(&fixture, "C", "A");
    counter.steps(50);
    assert_records_are_sound(&fixture, "A");
}

#[test]
#[ignore = "slow: waits for the heartbeats of a node that was cut off"]
fn a_forgotten_store_node_retires_its_store() {
    for is_rebooted in [true, false] {
        let mut fixture = lab(2, 0);
        let _ = fixture.run("A", "web", &["sleep", "1000"]);
        await_backup_of(&fixture, "B", "web");
        fixture.sh("A", "ip link set eth0 down");
        expect(&fixture, "B", &["cluster", "takeover", "--forget", "A"], 0);
        if is_rebooted {
            fixture.lab.kill_daemon("A").expect("it was running");
        }
        fixture.sh("A", "ip link set eth0 up");
        if is_rebooted {
            fixture.lab.restart_daemon("A").expect("it starts");
        }
        let state = fixture.lab.names().state("A");
        wait_until("node A has retired its store", || state.join("directory.former").exists());
        await_words(&fixture, "A", &["ps"], "cut off");
        expect(&fixture, "A", &["run", "--", "true"], 125);
    }
}

#[test]
#[ignore = "slow: starts two labs"]
fn no_node_keeps_a_backup_that_is_forbidden_or_needless() {
    let fixture = Setup::default().daemon_arguments("--no-store-backup").up();
    for node in ["A", "B"] {
        assert_says(&await_words(&fixture, node, &["status"], "remove no-store-backup"), &["CA key is only on node A"]);
    }
    assert!(!backup_file(&fixture, "B").exists());

    let fixture = lab(2, 0);
    await_words(&fixture, "A", &["status"], "node B has a backup");
    let _etcd = Etcd::start(&fixture);
    await_words(&fixture, "A", &["cluster", "migrate-store", &format!("etcd:{}", Etcd::ENDPOINT)], "migrated the");
    await_words(&fixture, "A", &["status"], "CA key is only on node A");
    assert!(!backup_file(&fixture, "B").exists());
    assert_says(&expect(&fixture, "B", &["cluster", "takeover"], 1), &["the store is in etcd"]);
}
