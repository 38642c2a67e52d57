//! A job whose downloads and uploads have any size and pace. The receiver compares every byte, and the position of the FIN.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::fixture::Fixture;
use crate::load::{self, Load, Shared};
use crate::pattern::Pattern;
use crate::signals::uninterrupted;
use crate::wait::{TIMEOUT, eventually};

/// The job's name.
pub const JOB: &str = "streams";
/// The size of the pseudorandom content, of which each stream is a part.
pub const CONTENT_BYTES: usize = 8 << 20;
static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| Pattern::new(1).take(CONTENT_BYTES));
const PORT: u16 = 7000;
const STEPS_PER_S: usize = 50;
const CHUNK_BYTES: usize = 16 << 10;

/// A limit on the rate of a reader or a writer. The default is none.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pace {
    /// 0 stalls the stream.
    pub bytes_per_s: usize,
    /// The limit ends after this time, or when the load stops.
    pub duration: Duration,
}

impl Pace {
    /// A limit that lasts until the load stops.
    #[must_use]
    pub const fn steady(bytes_per_s: usize) -> Pace {
        Pace { bytes_per_s, duration: Duration::from_secs(3600) }
    }

    /// Waits for the next step, and returns its size.
    fn step(self, began: Instant, shared: &Shared) -> usize {
        while began.elapsed() < self.duration && !shared.stopped() {
            std::thread::sleep(Duration::from_secs(1) / STEPS_PER_S as u32);
            if self.bytes_per_s >= STEPS_PER_S {
                return self.bytes_per_s / STEPS_PER_S;
            }
        }
        CHUNK_BYTES
    }
}

/// One connection. Each side shuts its direction down as soon as it has written its part of the content.
#[derive(Debug, Clone, Default)]
pub struct Transfer {
    pub download: Range<usize>,
    pub upload: Range<usize>,
    pub client_reads: Pace,
    pub client_writes: Pace,
    pub server_reads: Pace,
}

/// The running job.
#[derive(Debug)]
pub struct Streams {
    server: SocketAddr,
    transfers: AtomicU64,
    /// The bytes that the clients have written, less those that they have read.
    balance: AtomicI64,
}

impl Streams {
    /// Starts the job on node A with this TCP engine.
    ///
    /// # Panics
    /// When it doesn't start.
    #[must_use]
    pub fn start(fixture: &Fixture, engine: &str) -> Arc<Streams> {
        let (program, content) = (include_str!("../programs/streams.py"), fixture.path("content"));
        std::fs::write(&content, &*CONTENT).expect("the test's directory");
        let run = ["run", "-d", "--name", JOB, "--tcp", engine, "/usr/bin/python3", "-c", program, &content];
        let _ = fixture.migd_output("A", &run);
        let jobs = fixture.lab.jobs("A").expect("the daemon responds");
        let server = (jobs.iter().find(|job| job.name == JOB).expect("it runs").address, PORT).into();
        fixture.wait_until_it_serves(JOB, server);
        Arc::new(Streams { server, transfers: 0.into(), balance: 0.into() })
    }

    /// Performs a transfer on a worker of a [`Load`], until both sides have verified it.
    ///
    /// # Errors
    /// When the connection broke, is stuck, or delivered wrong data.
    pub fn transfer(&self, transfer: &Transfer, shared: &Shared) -> io::Result<()> {
        let number = self.transfers.fetch_add(1, Ordering::Relaxed);
        let [download, upload] = [&transfer.download, &transfer.upload].map(|part| [part.start, part.end]);
        let Pace { bytes_per_s, duration } = transfer.server_reads;
        let stream = self.open(&json!(["transfer", number, download, upload, bytes_per_s, duration.as_secs_f64()]))?;
        let local = stream.local_addr()?;
        let result = std::thread::scope(|scope| {
            let upload = scope.spawn(|| self.upload(&stream, transfer, shared));
            self.download(&stream, transfer, shared).and(upload.join().expect("no panic"))
        });
        let result = result.and_then(|()| self.query(&json!(["await_upload", number])));
        result
            .map(|_| shared.step())
            .map_err(|error| io::Error::other(format!("transfer {number} of {local}: {error}; {transfer:?}")))
    }

    /// Starts `count` transfers like this one, each with other content.
    #[must_use]
    pub fn load(self: &Arc<Self>, fixture: &Fixture, count: u64, transfer: Transfer) -> Load {
        let streams = Arc::clone(self);
        let work = move |number: u64, shared: &Shared| {
            let offset = number as usize * 100_003;
            let [download, upload] =
                [&transfer.download, &transfer.upload].map(|part| part.start + offset..part.end + offset);
            streams.transfer(&Transfer { download, upload, ..transfer }, shared)
        };
        Load::start(|| fixture.client(), count, work)
    }

    /// Runs `work`, completes the load's transfers at full speed, and removes the job. Returns their number.
    ///
    /// # Panics
    /// When `work` panics, or a stream was not exact.
    pub fn verify_after(&self, fixture: &Fixture, load: Load, work: impl FnOnce()) -> u64 {
        // The clients' errors explain a failure, and they are known only after they have stopped.
        let worked = catch_unwind(AssertUnwindSafe(|| {
            work();
            self.ask(fixture, "hurry");
        }));
        let (stopped, server_errors) = (load.stop(), fixture.logs("A", JOB));
        let is_exact = worked.is_ok() && stopped.is_ok() && server_errors.is_empty();
        assert!(is_exact, "{}\n{server_errors}\n{}", stopped.err().unwrap_or_default(), fixture.state_logs());
        let _ = fixture.migd_output("A", &["rm", "-f", JOB]);
        stopped.unwrap_or_default()
    }

    /// The longest time for which the job didn't run since the last call, by its own measurement.
    pub fn longest_pause(&self, fixture: &Fixture) -> Duration {
        Duration::from_micros(self.ask(fixture, "longest_pause").unsigned_abs())
    }

    /// As [`Streams::longest_pause`], for a thread of the server. Throttling delays it too.
    pub fn longest_stall(&self, fixture: &Fixture) -> Duration {
        Duration::from_micros(self.ask(fixture, "longest_stall").unsigned_abs())
    }

    /// Waits until the job's sockets hold at least `least` bytes and fill no further, and returns the bytes.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_until_queued(&self, fixture: &Fixture, least: u64) -> u64 {
        let mut last = 0;
        eventually(|| {
            let unread = self.ask(fixture, "balance") + self.balance.load(Ordering::Relaxed);
            let sockets = fixture.sh("client1", "ss -Htn");
            let queues = sockets.lines().flat_map(|line| line.split_whitespace().skip(1).take(2));
            let at_clients: i64 = queues.map(|bytes| bytes.parse::<i64>().expect("a queue's length")).sum();
            let queued = u64::try_from(unread - at_clients).unwrap_or(0);
            let is_full = (least..=std::mem::replace(&mut last, queued)).contains(&queued);
            if is_full { Ok(queued) } else { Err(format!("the job's sockets hold {queued} bytes")) }
        })
    }

    fn download(&self, mut stream: &TcpStream, transfer: &Transfer, shared: &Shared) -> io::Result<()> {
        let (began, mut rest) = (Instant::now(), &CONTENT[transfer.download.clone()]);
        loop {
            let failed =
                |cause: &str| io::Error::other(format!("{} bytes before the download's end: {cause}", rest.len()));
            let mut buffer = vec![0; transfer.client_reads.step(began, shared)];
            let count = uninterrupted(|| stream.read(&mut buffer)).map_err(|error| failed(&error.to_string()))?;
            if count == 0 {
                return if rest.is_empty() { Ok(()) } else { Err(failed("FIN")) };
            }
            rest = rest.strip_prefix(&buffer[..count]).ok_or_else(|| failed("wrong data"))?;
            self.balance.fetch_sub(count as i64, Ordering::Relaxed);
        }
    }

    fn upload(&self, mut stream: &TcpStream, transfer: &Transfer, shared: &Shared) -> io::Result<()> {
        let (began, mut rest) = (Instant::now(), &CONTENT[transfer.upload.clone()]);
        while !rest.is_empty() {
            let (next, later) = rest.split_at(transfer.client_writes.step(began, shared).min(rest.len()));
            stream
                .write_all(next)
                .map_err(|error| io::Error::other(format!("{} bytes before the upload's end: {error}", rest.len())))?;
            self.balance.fetch_add(next.len() as i64, Ordering::Relaxed);
            rest = later;
        }
        stream.shutdown(Shutdown::Write)
    }

    fn ask(&self, fixture: &Fixture, function: &str) -> i64 {
        fixture.client().run(|| self.query(&json!([function]))).unwrap_or_else(|error| panic!("{function}: {error}"))
    }

    fn query(&self, request: &Value) -> io::Result<i64> {
        io::read_to_string(self.open(request)?)?.parse().map_err(io::Error::other)
    }

    fn open(&self, request: &Value) -> io::Result<TcpStream> {
        let mut stream = load::connect(self.server)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("{request}\n").as_bytes())?;
        Ok(stream)
    }
}
