//! Migrations with random links, clients, TCP engines and limits on the downtime.
//!
//! A seed determines one lab and its migrations, but not their timing or the lost packets.
//! `SEED=N MIGRATIONS=8` repeats it.

use std::sync::Arc;
use std::time::Duration;

use api::{MigrationOutcome, Obstacle};
use fastrand::Rng;
use lab::{DuplexFaults, Faults, Shaping, Spec};
use tests::fixture::text;
use tests::load::Shared;
use tests::streams::{CONTENT_BYTES, JOB, Pace, Streams, Transfer};
use tests::{Fixture, Load, Setup};

const MIGRATIONS_PER_LAB: u64 = 8;
const ENGINES: [&str; 2] = ["user", "kernel"];
const MS: Duration = Duration::from_millis(1);

#[test]
fn streams_are_exact() {
    migrate(1, 4);
}

#[test]
#[ignore = "slow: migrates MIGRATIONS (200) times, and needs idle CPUs"]
fn streams_are_exact_and_pauses_keep_their_limits() {
    let number = |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (first, labs) = (number("SEED", 1), number("MIGRATIONS", 200).div_ceil(MIGRATIONS_PER_LAB));
    let all = Vec::from_iter((first..first + labs).flat_map(|seed| migrate(seed, MIGRATIONS_PER_LAB)));
    for end in [End::Committed, End::Refused, End::Aborted] {
        let these = || all.iter().filter(|attempt| attempt.end == end);
        let overruns = Vec::from_iter(these().filter_map(Attempt::overrun));
        let worst = overruns.iter().max().copied().unwrap_or_default();
        eprintln!("{end:?}: {}, {} of them with a limit; worst overrun {worst:.1?}", these().count(), overruns.len());
    }
    let late =
        Vec::from_iter(all.iter().filter(|attempt| attempt.overrun() > Some(attempt.link.allowance(attempt.end))));
    assert!(late.is_empty(), "these pauses exceeded their limits by more than the allowance: {late:#?}");
    assert!(
        all.iter().any(|attempt| attempt.limit.is_some() && attempt.end == End::Committed),
        "no limit was accepted"
    );
}

/// The links between the nodes of one seed's lab.
#[derive(Debug, Clone, Copy)]
struct Link {
    seed: u64,
    mbit_s: u32,
    rtt_ms: u32,
    loss_ppm: u32,
}

impl Link {
    /// The time by which docs/guides/downtime.md lets a pause exceed its limit.
    fn allowance(self, end: End) -> Duration {
        // For two processes with up to 30 threads and 400 mappings, whose clock ticks every 2 ms.
        let local = 30 * MS;
        let round_trips = match end {
            End::Refused => return local,
            End::Committed => 0.0,
            End::Aborted => 2.25,
        };
        // Fast clients can fill the queue of the lab's uplink, and a lost message waits for Linux's minimum RTO.
        let (queue, rtt) = (50 * MS, self.rtt_ms * MS);
        let retransmission = if self.loss_ppm > 0 { 200 * MS + rtt } else { Duration::ZERO };
        local + rtt.mul_f64(round_trips) + queue + retransmission
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Committed,
    /// Before the pause.
    Refused,
    Aborted,
}

#[derive(Debug)]
struct Attempt {
    link: Link,
    limit: Option<Duration>,
    end: End,
    /// As the job measured it.
    pause: Duration,
}

impl Attempt {
    fn overrun(&self) -> Option<Duration> {
        self.limit.map(|limit| self.pause.saturating_sub(limit))
    }
}

/// Tries `count` migrations in a new lab, and verifies all streams. The first and the last have no limit.
fn migrate(seed: u64, count: u64) -> Vec<Attempt> {
    let rng = &mut Rng::with_seed(seed);
    let link = Link {
        seed,
        mbit_s: logarithmic(rng, 80, 1000),
        rtt_ms: logarithmic(rng, 1, 100),
        loss_ppm: pick(rng, [0, 0, 0, 1000, 5000]),
    };
    let shaping = Shaping::new(link.mbit_s, link.rtt_ms).losing(link.loss_ppm);
    eprintln!("SEED={}: {shaping}", link.seed);
    let fixture = Setup::of(Spec { clients: 2, ..Spec::new("links").unwrap() }).links(shaping).up();
    let faults =
        Faults { loss: pick(rng, [0.0, 0.001, 0.01]), delay: logarithmic(rng, 1, 25) * MS, ..Faults::default() };
    let _distant = fixture.lab.degrade("client2", DuplexFaults::symmetric(faults), seed).unwrap();
    let mut engine = pick(rng, ENGINES);
    let streams = Streams::start(&fixture, engine);
    let load = clients(&fixture, &streams, "client1", rng).and(clients(&fixture, &streams, "client2", rng));
    let (mut attempts, mut nodes) = (Vec::<Attempt>::new(), ["A", "B"]);
    let transfers = streams.verify_after(&fixture, load, || {
        for number in 0..count {
            // Limits near the last downtime pass the prediction and expire in the pause, on a machine of any speed.
            let last = attempts.iter().rfind(|attempt| attempt.end == End::Committed).filter(|_| number + 1 < count);
            let percent = if rng.u8(..8) == 0 { 10 } else { logarithmic(rng, 50, 300) };
            let limit = last.map(|last| last.pause.as_millis() as u32 * percent / 100 * MS + MS);
            let other = pick(rng, ENGINES);
            let wanted = pick(rng, [engine, other]);
            let gaps = || (streams.longest_pause(&fixture), streams.longest_stall(&fixture));
            gaps();
            let (end, detail) = try_move(&fixture, nodes[1], wanted, limit);
            let (pause, stall) = gaps();
            let times = format!("limit {limit:?}, paused {pause:.1?}, a thread stalled {stall:.1?}");
            eprintln!("  {engine} to {wanted} on {}, {times}: {end:?}: {detail}", nodes[1]);
            if end == End::Committed {
                nodes.reverse();
                engine = wanted;
            }
            attempts.push(Attempt { link, limit, end, pause });
        }
    });
    eprintln!("  {transfers} transfers were exact");
    attempts
}

/// Returns the outcome with migd's account of it. Only the limit may keep the job from moving.
fn try_move(fixture: &Fixture, to: &str, engine: &str, limit: Option<Duration>) -> (End, String) {
    let mut command = fixture.migd("A", &["move", JOB, to, "--json", "--tcp", engine]);
    let output = command.args(limit.map(|limit| format!("--max-downtime={}ms", limit.as_millis()))).output().unwrap();
    let is_limit = |obstacles: &[Obstacle]| {
        limit.is_some() && obstacles.iter().any(|obstacle| obstacle.code == Obstacle::DOWNTIME_LIMIT)
    };
    match serde_json::from_slice(&output.stdout) {
        Ok(MigrationOutcome::Moved(summary)) => {
            let [downtime_ms, total_ms] = [summary.downtime_us, summary.total_us].map(|us| us / 1000);
            (End::Committed, format!("{downtime_ms} of {total_ms} ms, {} bytes in the pause", summary.freeze_bytes))
        }
        Ok(MigrationOutcome::Refused { reasons, obstacles, .. }) if is_limit(&obstacles) => {
            (End::Refused, reasons.join("; "))
        }
        Ok(MigrationOutcome::Aborted { phase, reason, obstacles, .. }) if is_limit(&obstacles) => (
            if ["offer", "precopy"].contains(&phase.as_str()) { End::Refused } else { End::Aborted },
            format!("{phase}: {reason}"),
        ),
        _ => panic!("{command:?}: {}{}", text(&output.stdout), text(&output.stderr)),
    }
}

/// Starts clients that perform one random transfer after another. Those of the first are short.
fn clients(fixture: &Fixture, streams: &Arc<Streams>, host: &str, rng: &mut Rng) -> Load {
    let (streams, seed) = (Arc::clone(streams), rng.u64(..));
    let work = move |number: u64, shared: &Shared| {
        let rng = &mut Rng::with_seed(seed ^ number);
        let (bytes_max, slow_ms_max) = if number == 0 { (20_000, 400) } else { (2_000_000, 8000) };
        while !shared.stopped() {
            let [download, upload] = [(); 2].map(|()| {
                let (start, most) = (rng.usize(..CONTENT_BYTES - bytes_max), pick(rng, [0, bytes_max / 5, bytes_max]));
                start..start + rng.usize(..=most)
            });
            let [client_reads, client_writes, server_reads] = [(); 3].map(|()| Pace {
                bytes_per_s: pick(rng, [0, 10_000, 100_000, 1_000_000]),
                duration: pick(rng, [0, 1, 1]) * rng.u32(..slow_ms_max) * MS,
            });
            streams.transfer(&Transfer { download, upload, client_reads, client_writes, server_reads }, shared)?;
            std::thread::sleep(rng.u32(..400) * MS);
        }
        Ok(())
    };
    Load::start(|| fixture.lab.namespace(host).unwrap(), rng.u64(2..7), work)
}

fn pick<T: Copy, const N: usize>(rng: &mut Rng, choices: [T; N]) -> T {
    choices[rng.usize(..N)]
}

/// A number whose logarithm is uniformly distributed.
fn logarithmic(rng: &mut Rng, min: u32, max: u32) -> u32 {
    (f64::from(min) * (f64::from(max) / f64::from(min)).powf(rng.f64())) as u32
}
