//! Each server migrates under load to a node that has never seen its image, while the registry is stopped. No connection
//! breaks, and the job's files hold every acknowledged write.
//!
//! `ROUND_TRIPS` sets how often a server moves there and back.

use std::io;
use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::fixture::Process;
use tests::wait::eventually;
use tests::{Load, load};

use super::clients::{Client, Postgres, Redis, Store};
use super::site::{Site, setting};
use super::webdav::WebDav;
use super::writer::{Ledger, Writer};

const JOB: &str = "server";
const WRITES_BETWEEN_MIGRATIONS: u64 = 40;
const READERS: u64 = 4;
/// Leaves the CPUs to the migration.
const READ_INTERVAL: Duration = Duration::from_millis(2);

type Open = fn(TcpStream) -> Result<Box<dyn Client>>;

struct Server {
    tag: &'static str,
    port: u16,
    open: Open,
    /// Compares the job's files with the ledger, regardless of what the server has in memory.
    check_files: fn(&Site, &mut Ledger) -> Result<()>,
}

#[test]
#[ignore = "slow: needs images of Debian's servers"]
fn redis() {
    loses_nothing(&Server { tag: "redis", port: 6379, open: Redis::open, check_files: load_append_only_file });
}

#[test]
#[ignore = "slow: needs images of Debian's servers"]
fn nginx() {
    let check_files = |site: &Site, ledger: &mut Ledger| {
        has_a_line_per_write(&site.exec(JOB, &["grep", "\"PUT /", "/var/log/nginx/access.log"]), ledger)
    };
    loses_nothing(&Server { tag: "nginx", port: 80, open: WebDav::open, check_files });
}

#[test]
#[ignore = "slow: needs images of Debian's servers"]
fn postgresql() {
    loses_nothing(&Server { tag: "postgresql", port: 5432, open: Postgres::open, check_files: recover_from_a_crash });
}

#[test]
#[ignore = "slow: needs images of Debian's servers"]
fn jvm() {
    let check_files = |site: &Site, ledger: &mut Ledger| has_a_line_per_write(&site.exec(JOB, &["cat", "log"]), ledger);
    loses_nothing(&Server { tag: "jvm", port: 7000, open: Store::open, check_files });
}

#[test]
#[ignore = "slow: needs images of Debian's servers"]
fn static_binary() {
    let check_files =
        |site: &Site, ledger: &mut Ledger| has_a_line_per_write(&site.exec(JOB, &["/store", "cat", "/log"]), ledger);
    loses_nothing(&Server { tag: "static", port: 7000, open: Store::open, check_files });
}

fn loses_nothing(server: &Server) {
    let mut site = Site::with_images(&[server.tag]);
    site.run(JOB, server.tag, &[]);
    site.registry.stop();
    assert!(site.images("B").is_empty());
    if let Err(error) = migrate_under_load(&site, server) {
        panic!("{error:#}\n{}\n{}", site.migd("A", &["logs", "-n", "20", JOB]), site.fixture.state_logs());
    }
    assert_eq!(site.images("B")[0]["id"], site.images("A")[0]["id"]);
}

fn migrate_under_load(site: &Site, server: &Server) -> Result<()> {
    let (mut idle, _) = connect(site, server.port, server.open);
    let (client, socket) = connect(site, server.port, server.open);
    let mut writer = Writer::start(client, socket, Ledger::default());
    writer.wait_for(WRITES_BETWEEN_MIGRATIONS)?;
    let readers = start_readers(site, server);
    readers.must_progress();

    let mut downtimes_ms = Vec::new();
    for to in ["B", "A"].repeat(setting("ROUND_TRIPS", 10)) {
        downtimes_ms.push(site.move_job(JOB, to));
        writer.wait_for(WRITES_BETWEEN_MIGRATIONS).with_context(|| format!("migration {}", downtimes_ms.len()))?;
        readers.must_progress();
    }

    let reads = readers.stop().map_err(anyhow::Error::msg)?;
    let mut ledger = writer.stop()?;
    ledger.check(&mut *idle).context("on the connection that was idle")?;
    (server.check_files)(site, &mut ledger).context("in the job's files")?;
    println!("{}: {} writes, {reads} reads, downtimes in ms: {downtimes_ms:.0?}", server.tag, ledger.writes);
    Ok(())
}

/// Connects as soon as the server responds.
fn connect(site: &Site, port: u16, open: Open) -> (Box<dyn Client>, TcpStream) {
    let address = site.server(JOB, port);
    let attempt = || {
        let socket = site.fixture.connect(address)?;
        anyhow::Ok((open(socket.try_clone()?)?, socket))
    };
    eventually(|| attempt().map_err(|error| format!("{address}: {error:#}\n{}", site.fixture.logs("A", JOB))))
}

/// Clients that each keep one connection, and read a key that exists.
fn start_readers(site: &Site, server: &Server) -> Load {
    let (address, open) = (site.server(JOB, server.port), server.open);
    let read = move |key, shared: &load::Shared| {
        let mut client = open(load::connect(address)?)?;
        while !shared.stopped() {
            let value = client.get(key)?;
            ensure!(value.starts_with('w'), "key {key} has {value:?}");
            shared.step();
            std::thread::sleep(READ_INTERVAL);
        }
        Ok(())
    };
    Load::start(|| site.fixture.client(), READERS, move |key, shared| read(key, shared).map_err(io::Error::other))
}

fn has_a_line_per_write(log: &str, ledger: &Ledger) -> Result<()> {
    let lines = u64::try_from(log.lines().count())?;
    ensure!(lines == ledger.writes, "the log has {lines} lines after {} writes", ledger.writes);
    ensure!(!log.contains('\0'), "the log has a hole");
    Ok(())
}

/// Lets a second redis in the job load the first one's files.
fn load_append_only_file(site: &Site, ledger: &mut Ledger) -> Result<()> {
    // This also cancels a rewrite, which would replace the files.
    site.exec(JOB, &["redis-cli", "config", "set", "appendonly", "no"]);
    let second = ["exec", JOB, "--", "redis-server", "--port", "6380", "--protected-mode", "no", "--appendonly", "yes"];
    let _second = Process::from(site.command("A", &second).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?);
    ledger.check(&mut *connect(site, 6380, Redis::open).0)
}

/// Kills a backend, after which PostgreSQL discards its shared memory and recovers from the volume.
fn recover_from_a_crash(site: &Site, ledger: &mut Ledger) -> Result<()> {
    let crash = "copy (select) to program 'kill -KILL $PPID'";
    let output = site.output("A", &mut site.command("A", &["exec", JOB, "--", "psql", "-U", "postgres", "-c", crash]));
    ensure!(!output.status.success(), "the backend has survived");
    site.fixture.wait_for_log("A", JOB, "automatic recovery in progress");
    ledger.check(&mut *connect(site, 5432, Postgres::open).0)
}
