//! The server for downtime measurements: it allocates a given amount of memory, dirties it at a given rate, and echoes
//! on any number of connections. Nothing in it is specific to migd.
//!
//! Two requests of a single byte are not echoed; the response to each is a 64-bit big-endian number.

use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use lab_servers::memory::{Memory, PAGE, Pattern};
use sys::memory::zero_copy::Pages;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Requests the number of pages written so far.
pub(crate) const WORK_DONE: u8 = b'W';
/// Requests the number of errors in the memory's content.
pub(crate) const VERIFY: u8 = b'V';
/// Maximum number of pages written while requests wait for the memory.
const BATCH_PAGES: usize = 64;
/// Interval between two batches of writes.
const STEP: Duration = Duration::from_millis(5);
/// Stack size of each additional thread, in bytes.
const STACK: usize = 64 << 10;
/// Connections that may wait to be accepted.
const BACKLOG: u32 = 4096;

/// Arguments of `migd bench resident`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Port to listen on
    #[arg(long)]
    port: u16,
    #[command(flatten)]
    size: Size,
}

/// The properties of the server, other than connections, that affect its downtime.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, clap::Args)]
pub(crate) struct Size {
    /// Memory to allocate, in MB
    #[arg(long)]
    pub resident_mb: u32,
    /// Dirty rate in MB/s
    #[arg(long)]
    pub dirty_mb_s: u32,
    /// Number of additional idle threads
    #[arg(long, default_value_t = 0)]
    pub threads: u32,
    /// Number of additional one-page mappings
    #[arg(long, default_value_t = 0)]
    pub mappings: u32,
    /// Number of additional server processes, each on its own port
    #[arg(long, default_value_t = 0)]
    pub processes: u32,
    /// Percentage of the additional threads and processes that wake up ten times a second
    #[arg(long, default_value_t = 0)]
    pub active_percent: u32,
    /// Write to random pages instead of one after another
    #[arg(long)]
    pub random: bool,
    /// Rewrite whole pages as fast as possible, regardless of the dirty rate
    #[arg(long)]
    pub full_speed: bool,
}

impl Size {
    /// How often an active thread, process or connection does something.
    pub const ACTIVE_PERIOD: Duration = Duration::from_millis(100);

    /// How many of `count` threads, processes or connections are active.
    pub fn active(self, count: u32) -> u32 {
        count.saturating_mul(self.active_percent).div_ceil(100).min(count)
    }

    /// Whether the server writes to its memory.
    pub fn writes(self) -> bool {
        self.resident_mb > 0 && (self.full_speed || self.dirty_mb_s > 0)
    }

    /// The corresponding command-line arguments.
    pub fn arguments(self) -> Vec<String> {
        let Size { resident_mb, dirty_mb_s, threads, mappings, processes, active_percent, random, full_speed } = self;
        let all = [
            ("--resident-mb", resident_mb),
            ("--dirty-mb-s", dirty_mb_s),
            ("--threads", threads),
            ("--mappings", mappings),
            ("--processes", processes),
            ("--active-percent", active_percent),
        ];
        let flags = [random.then_some("--random"), full_speed.then_some("--full-speed")];
        let values = all.into_iter().flat_map(|(name, value)| [name.to_owned(), value.to_string()]);
        values.chain(flags.into_iter().flatten().map(str::to_owned)).collect()
    }
}

/// The memory, shared by its writer and the requests.
struct Shared {
    memory: Mutex<Memory>,
    /// Makes the writer leave the mutex to a request.
    wanted: AtomicBool,
}

impl Shared {
    fn write(&self, pages: usize) {
        while self.wanted.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_micros(100));
        }
        self.memory.lock().unwrap_or_else(PoisonError::into_inner).write(pages);
    }

    fn query(&self, query: impl FnOnce(&mut Memory) -> u64) -> [u8; 8] {
        self.wanted.store(true, Ordering::Relaxed);
        let value = query(&mut self.memory.lock().unwrap_or_else(PoisonError::into_inner));
        self.wanted.store(false, Ordering::Relaxed);
        value.to_be_bytes()
    }
}

/// Serves until it is killed.
pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let size = args.size;
    let memory = Memory::new(((size.resident_mb as usize) << 20) / PAGE, Pattern::new(size.random, size.full_speed));
    let shared = Arc::new(Shared { memory: Mutex::new(memory), wanted: AtomicBool::new(false) });
    if size.writes() {
        let shared = Arc::clone(&shared);
        std::thread::spawn(move || if size.full_speed { rewrite(&shared) } else { dirty(&shared, size.dirty_mb_s) });
    }
    std::mem::forget(mapped(size.mappings as usize).context("can't create the mappings")?);
    for index in 0..size.threads {
        let waits = move || loop {
            if index < size.active(size.threads) {
                std::thread::park_timeout(Size::ACTIVE_PERIOD)
            } else {
                std::thread::park()
            }
        };
        std::thread::Builder::new().stack_size(STACK).spawn(waits).context("can't create the threads")?;
    }
    for index in 0..size.processes {
        let active_percent = if index < size.active(size.processes) { 100 } else { 0 };
        let own = std::env::current_exe().context("can't find the current executable")?;
        let mut command = std::process::Command::new(own);
        command
            .args(["bench", "resident", "--port", "0"])
            .args(Size { resident_mb: 1, active_percent, ..Size::default() }.arguments());
        // They are killed with the job.
        drop(command.spawn().context("can't start the processes")?);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if size.active_percent > 0 {
        runtime.spawn(async {
            loop {
                tokio::time::sleep(Size::ACTIVE_PERIOD).await;
            }
        });
    }
    runtime.block_on(serve(args.port, shared)).with_context(|| format!("can't serve on {}", args.port))?;
    Ok(ExitCode::SUCCESS)
}

/// Creates `count` adjacent one-page mappings. Their flags alternate, so that the kernel can't merge them.
fn mapped(count: usize) -> io::Result<Option<Pages>> {
    if count == 0 {
        return Ok(None);
    }
    let mut pages = Pages::new(count)?;
    pages.bytes_mut(0..count).fill(1);
    for page in (0..count).step_by(2) {
        pages.hide_from_dumps(page..page + 1)?;
    }
    Ok(Some(pages))
}

fn rewrite(shared: &Shared) -> ! {
    loop {
        shared.write(BATCH_PAGES);
    }
}

/// Dirties pages at `mb_s`. The size of a portion is capped, so time lost in a pause is not made up.
fn dirty(shared: &Shared, mb_s: u32) -> ! {
    let pages_s = ((mb_s as usize) << 20) / PAGE;
    let mut last = Instant::now();
    loop {
        std::thread::sleep(STEP.saturating_sub(last.elapsed()));
        let passed = last.elapsed().min(2 * STEP);
        last = Instant::now();
        let portion = pages_s * usize::try_from(passed.as_micros()).unwrap_or(0) / 1_000_000;
        (0..portion).step_by(BATCH_PAGES).for_each(|done| shared.write(BATCH_PAGES.min(portion - done)));
    }
}

async fn serve(port: u16, shared: Arc<Shared>) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::UNSPECIFIED, port).into())?;
    let listener: TcpListener = socket.listen(BACKLOG)?;
    loop {
        let (stream, _) = listener.accept().await?;
        let shared = Arc::clone(&shared);
        // Every connection ends when its client disconnects.
        tokio::spawn(async move { drop(echo(stream, &shared).await) });
    }
}

async fn echo(mut stream: TcpStream, shared: &Shared) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut bytes = [0; 256];
    loop {
        match stream.read(&mut bytes).await? {
            0 => return Ok(()),
            1 if bytes[0] == WORK_DONE => stream.write_all(&shared.query(|memory| memory.writes())).await?,
            1 if bytes[0] == VERIFY => stream.write_all(&shared.query(Memory::errors)).await?,
            count => stream.write_all(&bytes[..count]).await?,
        }
    }
}
