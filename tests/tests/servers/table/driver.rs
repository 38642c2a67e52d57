//! Runs the rows of the table in unkind labs. Each public function is the schedule of one section.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::Disks;
use tests::cli::expect;
use tests::fixture::binary;
use tests::load::{self, Shared};
use tests::{Fixture, Load, Setup};

use super::clients::{Client, Open, connect};
use super::ledger::Ledger;
use super::server::Server;
use crate::container_servers::site::setting;
use crate::job::{Job, Session};

const WRITES_BETWEEN_MIGRATIONS: u64 = 40;
const READERS: u64 = 4;
/// Leaves the CPUs to the migration.
const STEP_INTERVAL: Duration = Duration::from_millis(2);

/// One server after the other makes `ROUND_TRIPS` round trips in the same lab.
pub fn programs(servers: &[Server]) {
    let mut trial = Trial::new(Disks::Cloned);
    for server in servers {
        trial.start(server);
        trial.repeat(2 * setting("ROUND_TRIPS", 1), Trial::move_jobs);
        trial.finish();
    }
}

/// Servers with Debian's configuration need no options but their volumes. They are drained together, there and back.
pub fn debian(servers: &[Server]) {
    let mut trial = Trial::new(Disks::Cloned);
    servers.iter().for_each(|server| trial.start(server));
    trial.repeat(2, Trial::drain);
    trial.finish();
}

/// A database migrates `MIGRATIONS` times by `move`, and as often by `drain`. It has all acknowledged writes after a
/// restart, and after a power cut that directly follows one more migration.
pub fn databases((disks, server): (Disks, Server)) {
    let (mut trial, migrations) = (Trial::new(disks), setting("MIGRATIONS", 1));
    trial.start(&server);
    trial.repeat(migrations, Trial::move_jobs);
    trial.repeat(migrations, Trial::drain);
    trial.finish();
    trial.migd(&["kill", "-s", "TERM", server.name]);
    let _ = trial.fixture.wait_for_end(server.name);
    trial.start(&server);

    trial.move_jobs();
    println!("node {} loses power", trial.nodes[0]);
    trial.fixture.reboot(trial.nodes[0]);
    let Running { load, writer, .. } = trial.running.pop().expect("the database");
    // The writer gets no response to its last request. The shutdown fails only if the connection has been reset.
    let _ = writer.expect("a database has a writer").shutdown(Shutdown::Both);
    let _ = load.stop();
    trial.start(&server);
    trial.finish();
    println!("{} writes, {} migrations", trial.ledger.lock().unwrap().writes, 2 * migrations + 1);
}

/// A container makes `ROUND_TRIPS` round trips to a node that has never seen its image.
pub fn container_servers(server: Server) {
    let mut trial = Trial::new(Disks::Cloned);
    let images = |trial: &Trial, node| trial.fixture.migd_output(node, &["image", "ls", "-q"]);
    trial.start(&server);
    assert_eq!(images(&trial, "B"), "");
    trial.repeat(2 * setting("ROUND_TRIPS", 10), Trial::move_jobs);
    trial.finish();
    assert_eq!(images(&trial, "B"), images(&trial, "A"));
}

/// An entry of tests/servers/matrix.toml migrates `MOVES` times. tests/servers/run drives it, as it does on the virtual
/// machines, because its clients are Python libraries.
pub fn stock_servers(entry: &str) {
    // In a lab, a container regains its first device number with every second migration. That must be on another node.
    let (fixture, migd) = (Setup::default().nodes(3).unkind().up(), binary().display().to_string());
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/servers/run"));
    command.arg(format!("--shell={migd} lab exec --lab {} NODE -- sh -c", fixture.lab.names().lab()));
    command.arg(format!("--migd={migd} --socket {}", fixture.lab.control("NODE").display()));
    command.args(["--nodes", "A", "B", "C"]).arg(format!("--moves={}", setting("MOVES", 10))).arg(entry);
    // The clients would use a proxy that the environment names.
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin");
    assert!(fixture.client().run(|| command.status()).expect("Python starts").success());
}

/// A lab with servers under load. It prints each command, and the logs if the test fails.
struct Trial<'a> {
    running: Vec<Running<'a>>,
    fixture: Fixture,
    /// The servers' node, and the other one.
    nodes: [&'static str; 2],
    /// The writes to the only server that has a writer, over all its restarts.
    ledger: Arc<Mutex<Ledger>>,
}

/// A server with its clients.
struct Running<'a> {
    server: &'a Server,
    job: Job,
    load: Load,
    writer: Option<TcpStream>,
    idle: Option<Box<dyn Client>>,
    session: Option<Session>,
}

impl<'a> Trial<'a> {
    fn new(disks: Disks) -> Self {
        let fixture = Setup::default().unkind().disks(disks).up();
        Trial { running: Vec::new(), fixture, ledger: Arc::default(), nodes: ["A", "B"] }
    }

    /// Starts a server in place of its earlier job, compares its data with the ledger, and starts its clients.
    fn start(&mut self, server: &'a Server) {
        let fixture = &self.fixture;
        if fixture.lab.jobs(self.nodes[0]).expect("the list of jobs").iter().any(|job| job.name == server.name) {
            self.migd(&["rm", server.name]);
        }
        let job = server.start(fixture, self.nodes[0]);
        let (address, workers) = (job.address, server.workers.clone());
        if !workers.is_empty() {
            fixture.wait_until_it_serves(job.name, address);
        }
        let mut load = self.load(workers.len() as u64, move |number, shared| {
            Ok(workers[usize::try_from(number)?](address, number + 1, shared)?)
        });
        let (mut writer, mut idle) = (None, None);
        if let Some(open) = server.writer {
            let (mut client, socket) = connect(fixture, address, open);
            self.ledger.lock().unwrap().check(&mut *client).expect("the server starts with all acknowledged writes");
            let (ledger, client) = (Arc::clone(&self.ledger), Arc::new(Mutex::new(client)));
            let write = move || ledger.lock().unwrap().step(&mut **client.lock().unwrap());
            (load, writer) = (load.and(self.load(1, move |_, shared| keep_doing(shared, &write))), Some(socket));
            (0..WRITES_BETWEEN_MIGRATIONS).for_each(|_| load.must_progress());
            if server.has_readers {
                idle = Some(connect(fixture, address, open).0);
                load = load.and(self.load(READERS, move |key, shared| keep_reading(address, open, key, shared)));
            }
        }
        load.must_progress();
        let mut session = server.session.map(|open| open(fixture, &job));
        session.iter_mut().for_each(|check| check(fixture, &job));
        self.running.push(Running { server, job, load, writer, idle, session });
    }

    /// Starts clients that print their errors, because [`Load::must_progress`] doesn't.
    fn load(&self, count: u64, work: impl Fn(u64, &Shared) -> Result<()> + Clone + Send + 'static) -> Load {
        let report = move |number, shared: &Shared| {
            work(number, shared).inspect_err(|error| println!("worker {number}: {error:#}")).map_err(io::Error::other)
        };
        Load::start(|| self.fixture.client(), count, report)
    }

    /// Migrates the servers so many times. Each client must make progress after each migration.
    fn repeat(&mut self, times: usize, migrate: fn(&mut Self)) {
        for _ in 0..times {
            migrate(self);
            for Running { job, load, writer, session, .. } in &mut self.running {
                *job = Job::find(&self.fixture, self.nodes[0], job.name, job.address.port());
                let steps = if writer.is_some() { WRITES_BETWEEN_MIGRATIONS } else { 1 };
                (0..steps).for_each(|_| load.must_progress());
                session.iter_mut().for_each(|check| check(&self.fixture, job));
            }
        }
    }

    fn move_jobs(&mut self) {
        self.running.iter().for_each(|running| self.migd(&["move", running.job.name, self.nodes[1]]));
        self.nodes.reverse();
    }

    fn drain(&mut self) {
        self.migd(&["drain", self.nodes[0]]);
        self.migd(&["undrain", self.nodes[0]]);
        self.nodes.reverse();
    }

    /// Stops the clients, and runs the final checks.
    fn finish(&mut self) {
        for Running { server, job, load, mut idle, .. } in self.running.drain(..) {
            load.stop().expect(job.name);
            let mut ledger = self.ledger.lock().unwrap();
            if let Some(idle) = &mut idle {
                ledger.check(&mut **idle).expect("the connection that was idle sees all writes");
            }
            if let Some(check) = server.check {
                check(&self.fixture, &job, &mut ledger).expect("the final check passes");
            }
        }
    }

    fn migd(&self, arguments: &[&str]) {
        print!("$ migd {}\n{}", arguments.join(" "), expect(&self.fixture, self.nodes[0], arguments, 0));
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for job in self.fixture.lab.jobs(self.nodes[0]).unwrap_or_default() {
                let log = self.fixture.logs(self.nodes[0], &job.name);
                let lines = Vec::from_iter(log.lines());
                println!("--- {}\n{}", job.name, lines[lines.len().saturating_sub(20)..].join("\n"));
            }
            println!("{}", self.fixture.state_logs());
        }
    }
}

/// Reads a key that exists, on one connection.
fn keep_reading(server: SocketAddr, open: Open, key: u64, shared: &Shared) -> Result<()> {
    let mut client = open(load::connect(server)?)?;
    keep_doing(shared, || {
        let value = client.get(key)?;
        ensure!(value.starts_with('w'), "key {key} has {value:?}");
        Ok(())
    })
}

fn keep_doing(shared: &Shared, mut step: impl FnMut() -> Result<()>) -> Result<()> {
    while !shared.stopped() {
        step()?;
        shared.step();
        std::thread::sleep(STEP_INTERVAL);
    }
    Ok(())
}
