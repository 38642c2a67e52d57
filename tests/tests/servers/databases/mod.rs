//! Databases lose no acknowledged write when they migrate between nodes with their own disks, or when the target then
//! loses power.
//!
//! `MIGRATIONS` sets how often each one migrates by `move`, and again by `drain`.

pub mod clients;
pub mod writer;

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lab::Disks;
use tests::Fixture;
use tests::fixture::text;

use clients::{Client, Postgres, Redis, Store};
use writer::{Ledger, Writer};

const JOB: &str = "db";
const DEFAULT_MIGRATIONS: usize = 1;
const WRITES_BETWEEN_MIGRATIONS: u64 = 40;
/// Includes the recovery after a power cut.
const START_TIMEOUT: Duration = Duration::from_secs(60);

struct Database {
    /// The value of `migd run -v`.
    volume: &'static str,
    /// A shell script that starts the server.
    script: String,
    port: u16,
    open: fn(TcpStream) -> Result<Box<dyn Client>>,
}

fn postgresql(_: &Fixture) -> Database {
    let script = include_str!("../../../programs/postgresql.sh").to_owned();
    Database { volume: "/var/lib/postgresql", script, port: 5432, open: Postgres::open }
}

fn redis(fixture: &Fixture) -> Database {
    fixture.sh("A", "mkdir /srv/redis; sync /srv");
    let script =
        "exec redis-server --protected-mode no --dir /srv/redis --save '' --appendonly yes --appendfsync always";
    Database { volume: "/srv/redis", script: script.to_owned(), port: 6379, open: Redis::open }
}

fn sqlite_with_a_rollback_journal(_: &Fixture) -> Database {
    store("delete", "store:/srv/store")
}

fn sqlite_with_a_wal(_: &Fixture) -> Database {
    store("wal", "store:/srv/store")
}

fn lmdb(fixture: &Fixture) -> Database {
    fixture.sh("A", "mkdir /srv/store; sync /srv");
    store("lmdb", "/srv/store")
}

fn store(kind: &str, volume: &'static str) -> Database {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/store.py");
    let script = format!("exec /usr/bin/python3 '{program}' {kind} /srv/store 7000");
    Database { volume, script, port: 7000, open: Store::open }
}

/// A database in a lab.
struct Trial {
    fixture: Fixture,
    database: Database,
    node: &'static str,
}

impl Trial {
    fn run(&mut self) -> Result<()> {
        let migrations = std::env::var("MIGRATIONS").map_or(Ok(DEFAULT_MIGRATIONS), |count| count.parse())?;
        let mut writer = self.start(Ledger::default())?;
        for by_drain in [false, true] {
            for number in 1..=migrations {
                let migrated = if by_drain { self.drain() } else { self.move_job() };
                migrated
                    .and_then(|()| writer.wait_for(WRITES_BETWEEN_MIGRATIONS))
                    .with_context(|| format!("migration {number} by {}", if by_drain { "drain" } else { "move" }))?;
            }
        }
        let ledger = writer.stop()?;
        self.migd(&["kill", "-s", "TERM", JOB])?;
        let _ = self.fixture.wait_for_end(JOB);
        let writer = self.start(ledger).context("after a restart")?;

        self.move_job()?;
        self.fixture.reboot(self.node);
        let ledger = writer.abandon();
        let ledger = self.start(ledger).context("after a power cut")?.stop()?;
        let name = std::thread::current().name().unwrap_or_default().to_owned();
        println!("{name}: {} writes, {} migrations", ledger.writes, 2 * migrations + 1);
        Ok(())
    }

    /// Starts the server, checks all its data, and begins to write.
    fn start(&self, mut ledger: Ledger) -> Result<Writer> {
        let Database { volume, script, port, open } = &self.database;
        if !self.fixture.lab.jobs(self.node)?.is_empty() {
            self.migd(&["rm", JOB])?;
        }
        // In a lab a managed volume changes its device number, which SQLite tolerates with a single connection.
        let option: &[&str] = if volume.starts_with('/') { &[] } else { &["--ignore-file-identity"] };
        self.migd(
            &[&["run", "-d", "--name", JOB, "-w", "/", "-v", volume], option, &["--", "sh", "-ec", script]].concat(),
        )?;
        let job = self.fixture.lab.jobs(self.node)?.pop().context("the job isn't listed")?;
        let deadline = Instant::now() + START_TIMEOUT;
        let connect = || {
            let socket = self.fixture.connect(SocketAddr::new(job.address.into(), *port))?;
            anyhow::Ok((open(socket.try_clone()?)?, socket))
        };
        let (mut client, socket) = loop {
            match connect() {
                Ok(connected) => break connected,
                Err(error) if Instant::now() > deadline => bail!("the server doesn't start: {error:#}"),
                Err(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        };
        ledger.check(&mut *client)?;
        let mut writer = Writer::start(client, socket, ledger);
        writer.wait_for(WRITES_BETWEEN_MIGRATIONS)?;
        Ok(writer)
    }

    fn move_job(&mut self) -> Result<()> {
        self.migd(&["move", JOB, self.other_node()])?;
        self.arrive()
    }

    fn drain(&mut self) -> Result<()> {
        self.migd(&["drain", self.node])?;
        self.migd(&["undrain", self.node])?;
        self.arrive()
    }

    fn arrive(&mut self) -> Result<()> {
        self.node = self.other_node();
        let jobs = self.fixture.lab.jobs(self.node)?;
        ensure!(jobs.iter().all(|job| job.node == self.node), "not on node {}: {jobs:?}", self.node);
        Ok(())
    }

    fn other_node(&self) -> &'static str {
        if self.node == "A" { "B" } else { "A" }
    }

    fn migd(&self, arguments: &[&str]) -> Result<()> {
        let output = self.fixture.migd(self.node, arguments).output()?;
        let said = text(&output.stdout) + &text(&output.stderr);
        ensure!(output.status.success(), "migd {arguments:?}: {}\n{said}", output.status);
        Ok(())
    }
}

fn loses_nothing(disks: Disks, database: fn(&Fixture) -> Database) {
    let fixture = Fixture::with_disks(disks);
    let mut trial = Trial { database: database(&fixture), fixture, node: "A" };
    if let Err(error) = trial.run() {
        let log = trial.fixture.logs(trial.node, JOB);
        let end: Vec<_> = log.lines().rev().take(20).collect();
        let end: Vec<_> = end.into_iter().rev().collect();
        panic!("{error:#}\n{}\n{}", end.join("\n"), trial.fixture.state_logs());
    }
}

/// The sample for `make test`.
#[test]
fn a_database_loses_no_acknowledged_write() {
    loses_nothing(Disks::Separate, postgresql);
}

macro_rules! on_both_kinds_of_disks {
    ($($database:ident),*) => {$(
        mod $database {
            #[test]
            #[ignore = "slow: one of ten combinations"]
            fn loses_nothing_on_separate_disks() {
                super::loses_nothing(super::Disks::Separate, super::$database);
            }

            #[test]
            #[ignore = "slow: one of ten combinations"]
            fn loses_nothing_on_cloned_disks() {
                super::loses_nothing(super::Disks::Cloned, super::$database);
            }
        }
    )*};
}

on_both_kinds_of_disks!(postgresql, redis, sqlite_with_a_rollback_journal, sqlite_with_a_wal, lmdb);
