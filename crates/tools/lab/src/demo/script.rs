//! The steps of the demo.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use ring::digest::{SHA256, digest};
use sys::namespaces::netns::NetNamespace;
use sys::net::capture::CaptureFilter;

use super::Interrupt;
use super::clients::{CHANNEL, COUNTER, Client, VALUE, count, download, subscribe};
use super::redis::{Connection, Reply, encode};
use super::report::{MoveReport, Report, longest, milliseconds, print_timeline};
use super::wire::{Passed, Watch};
use crate::{Lab, Moved, Spec, StoreBackend, remove_abandoned, require, unique_name};

/// Size of the value that is downloaded.
const VALUE_SIZE: usize = 64 << 20;
/// Names of the lab and the job.
const NAME: &str = "demo";
const JOB: &str = "redis";
const PORT: u16 = 6379;
/// The nodes that the server visits.
const ROUTE: [&str; 4] = ["A", "B", "A", "B"];
/// Startup timeout of redis-server.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Undisturbed time before the first migration and after each one.
const STEADY_TIME: Duration = Duration::from_millis(1500);
/// The source must be out of the data path this soon after a migration. Client stalls are measured until then.
const SETTLE: Duration = Duration::from_millis(200);
/// Size of the entries of the data set.
const ENTRY: usize = 4096;
/// Number of SET commands per pipelined batch.
const ENTRIES_AHEAD: usize = 256;
const MESSAGE: &[u8] = b"still there";

pub(super) struct Settings {
    pub(super) dataset_mb: usize,
    pub(super) quiet: bool,
    pub(super) verbose: bool,
    pub(super) store: StoreBackend,
}

impl Settings {
    fn say(&self, what: &str) {
        if !self.quiet {
            // Ignore write errors, such as a closed pipe.
            let _ = writeln!(std::io::stdout(), "{what}");
        }
    }
}

/// Runs the demo in a temporary lab.
pub(super) fn run(settings: &Settings, interrupt: &Interrupt) -> anyhow::Result<Report> {
    remove_abandoned(NAME);
    settings.say("creating a lab: nodes A and B, a client and a switch");
    let spec = Spec { etcd: settings.store.members(), ..Spec::new(unique_name(NAME))? };
    let lab = Lab::up(&spec)?;
    let address = start_redis(&lab)?;
    let server = SocketAddr::new(IpAddr::V4(address), PORT);
    let client = || lab.namespace("client1");
    let mut control = wait_until_listening(&client()?, server, interrupt)?;
    settings.say(&format!("redis-server is running on node A at {server}"));

    let value = random_bytes(VALUE_SIZE, 1);
    let hash: [u8; 32] = digest(&SHA256, &value).as_ref().try_into()?;
    expect_ok(&control.command(&[b"SET", VALUE.as_bytes(), &value])?)?;
    drop(value);
    fill(&mut control, settings, interrupt)?;

    settings.say("clients: one increments a counter, one repeatedly downloads 64 MB, one is an idle subscriber");
    let subscriber = subscribe(client()?, server, 1).context("the subscriber can't subscribe")?;
    let counter = count(client()?, server);
    let downloader = download(client()?, server, VALUE_SIZE, hash);
    interrupt.sleep(STEADY_TIME)?;

    let mut moves = Vec::new();
    let mut counts = Vec::new();
    for (number, hop) in ROUTE.windows(2).enumerate() {
        let [from, to] = hop else { continue };
        // The store loses an etcd member during one migration and regains it during the next.
        let moved = std::thread::scope(|scope| {
            let member = scope.spawn(|| disturb(settings, &lab, number));
            let moved = lab.move_job(JOB, from, to);
            let disturbed = member.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            disturbed.and(moved)
        })?;
        settings.say(&format!("migrated from {from} to {to}"));
        interrupt.sleep(SETTLE)?;
        let watch = Watch::start(&lab.namespace(from)?, CaptureFilter::Host(address));
        let watch = watch.with_context(|| format!("can't capture on the link of node {from}"))?;
        interrupt.sleep(STEADY_TIME)?;
        counts.push(watch.stop().with_context(|| format!("can't capture on the link of node {from}"))?);
        moves.push(moved);
    }

    let counted = counter.stop();
    let downloaded = downloader.stop();
    let exact = count_agrees(&mut control, counted.operations.len())? && counted.wrong_replies == 0;
    let published = control.command(&[b"PUBLISH", CHANNEL.as_bytes(), MESSAGE])?;
    let subscribed = wait_for(subscriber);
    let message_received = published == Reply::Integer(1) && subscribed.messages == [MESSAGE];

    if settings.verbose && !settings.quiet {
        print_timeline(&counted, &downloaded, &moves);
    }
    let broken = [&counted.broken, &downloaded.broken, &subscribed.broken];
    for reason in broken.into_iter().flatten() {
        eprintln!("migd: a client's connection broke: {reason}");
    }
    let via_old = |passed: &Passed| passed.bytes.max(u64::from(passed.lost));
    let reports = moves
        .iter()
        .zip(&counts)
        .map(|(moved, passed)| MoveReport::new(moved, &counted.operations, SETTLE, via_old(passed)));
    let mut report = Report {
        moves: reports.collect(),
        connections_broken: broken.into_iter().flatten().count() as u64,
        ops: counted.operations.len() as u64,
        counter_exact: exact,
        downloads: downloaded.downloads,
        hash_mismatches: downloaded.hash_mismatches,
        message_received,
        bytes_via_old_node: counts.iter().map(via_old).sum(),
        undisturbed_stall_ms: milliseconds(undisturbed(&counted.operations, &moves)),
        ok: false,
    };
    report.ok = report.connections_broken == 0
        && report.counter_exact
        && report.downloads > 0
        && report.hash_mismatches == 0
        && report.message_received
        && report.bytes_via_old_node == 0
        && report.moves.len() == ROUTE.len() - 1;
    Ok(report)
}

/// Kills an etcd member during migration 1 and restarts it during migration 2, counting from 0.
fn disturb(settings: &Settings, lab: &Lab, number: usize) -> anyhow::Result<()> {
    let Some(member) = lab.layout().etcd.first() else { return Ok(()) };
    match number {
        1 => {
            lab.kill_etcd(&member.name)?;
            settings.say(&format!("killed the etcd member {}", member.name));
        }
        2 => {
            lab.restart_etcd(&member.name)?;
            settings.say(&format!("restarted the etcd member {}", member.name));
        }
        _ => {}
    }
    Ok(())
}

fn start_redis(lab: &Lab) -> anyhow::Result<std::net::Ipv4Addr> {
    require("redis-server", "redis-server")?;
    let port = PORT.to_string();
    let command = ["redis-server", "--port", &port, "--bind", "0.0.0.0", "--protected-mode", "no", "--save", ""];
    Ok(lab.run("A", JOB, &command)?.address)
}

fn wait_until_listening(
    client: &NetNamespace,
    server: SocketAddr,
    interrupt: &Interrupt,
) -> anyhow::Result<Connection> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        let tried = client.run(|| {
            let mut connection = Connection::open(server)?;
            connection.command(&[b"PING"]).map(|reply| (connection, reply))
        });
        match tried {
            Ok((connection, Reply::Simple(text))) if text == "PONG" => return Ok(connection),
            Ok((_, other)) => bail!("unexpected reply to PING: {other:?}"),
            Err(error) if Instant::now() > deadline => {
                return Err(error).with_context(|| {
                    format!("redis did not accept connections at {server} within {STARTUP_TIMEOUT:?}")
                });
            }
            Err(_) => interrupt.sleep(Duration::from_millis(20))?,
        }
    }
}

/// Writes random entries until the data set has the requested size.
fn fill(control: &mut Connection, settings: &Settings, interrupt: &Interrupt) -> anyhow::Result<()> {
    let entries = settings.dataset_mb * (1 << 20) / ENTRY;
    if entries == 0 {
        return Ok(());
    }
    settings.say(&format!("filling redis with {} MB", settings.dataset_mb));
    let random = random_bytes(ENTRY * 2, 2);
    let mut batch = Vec::new();
    let mut waiting = 0;
    for number in 0..entries {
        let key = format!("demo:entry:{number}");
        // Each entry is a different window into the same random bytes, which is cheap to generate.
        batch.extend(encode(&[b"SET", key.as_bytes(), &random[number % ENTRY..][..ENTRY]]));
        waiting += 1;
        if waiting == ENTRIES_AHEAD || number + 1 == entries {
            interrupt.check()?;
            control.send(&batch)?;
            batch.clear();
            for _ in 0..std::mem::take(&mut waiting) {
                expect_ok(&control.reply()?)?;
            }
        }
    }
    Ok(())
}

fn expect_ok(reply: &Reply) -> anyhow::Result<()> {
    match reply {
        Reply::Simple(text) if text == "OK" => Ok(()),
        other => bail!("unexpected reply to SET: {other:?}"),
    }
}

/// Whether the counter in redis is the number of acknowledged operations.
fn count_agrees(control: &mut Connection, acknowledged: usize) -> anyhow::Result<bool> {
    let reply = control.command(&[b"GET", COUNTER.as_bytes()])?;
    Ok(reply == Reply::Bulk(Some(acknowledged.to_string().into_bytes())))
}

/// Waits up to five seconds for a client to finish, then stops it.
fn wait_for<T: Default + Send + 'static>(client: Client<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(5);
    while !client.has_ended() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    client.stop()
}

/// The longest operation outside any migration.
fn undisturbed(operations: &[super::clients::Operation], moves: &[Moved]) -> Duration {
    let (Some(first), Some(last)) = (operations.first(), operations.last()) else { return Duration::ZERO };
    // An operation close to a migration is attributed to it.
    let margin = Duration::from_millis(100);
    let begins = std::iter::once(first.began).chain(moves.iter().map(|one| one.ended + SETTLE + margin));
    let ends = moves.iter().map(|one| one.began - margin).chain(std::iter::once(last.ended));
    begins.zip(ends).map(|(from, to)| longest(operations, from, to)).max().unwrap_or_default()
}

/// Deterministic incompressible bytes.
fn random_bytes(count: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; count];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}
