//! The server for downtime measurements: it allocates a given amount of memory, dirties it at a given rate, and echoes
//! on any number of connections. Nothing in it is specific to migd.

use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use sys::memory::zero_copy::Pages;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

const PAGE: usize = 4096;
/// Interval between two batches of writes.
const STEP: Duration = Duration::from_millis(5);
/// Stack size of each additional thread, in bytes.
const STACK: usize = 64 << 10;
/// Connections that may wait to be accepted.
const BACKLOG: u32 = 4096;

/// Arguments of `migd bench resident`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Port to listen on
    #[arg(long)]
    port: u16,
    #[command(flatten)]
    size: Size,
}

/// The properties of the server, other than connections, that affect its downtime.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, clap::Args)]
pub(super) struct Size {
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
}

impl Size {
    /// The corresponding command-line arguments.
    pub fn arguments(self) -> Vec<String> {
        let Size { resident_mb, dirty_mb_s, threads, mappings, processes } = self;
        let all = [
            ("--resident-mb", resident_mb),
            ("--dirty-mb-s", dirty_mb_s),
            ("--threads", threads),
            ("--mappings", mappings),
            ("--processes", processes),
        ];
        all.into_iter().flat_map(|(name, value)| [name.to_owned(), value.to_string()]).collect()
    }
}

/// Serves until it is killed.
pub(super) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let size = args.size;
    let memory = vec![0_u8; (size.resident_mb as usize) << 20];
    let memory = filled(memory);
    if size.dirty_mb_s > 0 && !memory.is_empty() {
        std::thread::spawn(move || dirty(memory, size.dirty_mb_s as usize));
    } else {
        // Keep the memory until the process exits.
        std::mem::forget(memory);
    }
    std::mem::forget(mapped(size.mappings as usize).context("can't create the mappings")?);
    for _ in 0..size.threads {
        let waits = || loop {
            std::thread::park();
        };
        std::thread::Builder::new().stack_size(STACK).spawn(waits).context("can't create the threads")?;
    }
    for _ in 0..size.processes {
        let own = std::env::current_exe().context("can't find the current executable")?;
        let mut command = std::process::Command::new(own);
        command.args(["bench", "resident", "--port", "0"]).args(Size { resident_mb: 1, ..Size::default() }.arguments());
        // They are killed with the job.
        drop(command.spawn().context("can't start the processes")?);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve(args.port)).with_context(|| format!("can't serve on {}", args.port))?;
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

/// Fills memory with pseudorandom data, so that no page is zero or equal to another.
fn filled(mut memory: Vec<u8>) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    for word in memory.chunks_exact_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        word.copy_from_slice(&state.to_le_bytes());
    }
    memory
}

/// Dirties the pages round-robin at `mb_s`. The size of a batch is capped, so time lost in a pause is not made up.
fn dirty(mut memory: Vec<u8>, mb_s: usize) {
    let pages = memory.len() / PAGE;
    let pages_s = (mb_s << 20) / PAGE;
    let mut page = 0;
    let mut count = 0_u64;
    let mut last = Instant::now();
    loop {
        std::thread::sleep(STEP);
        let passed = last.elapsed().min(2 * STEP);
        last = Instant::now();
        let portion = pages_s * usize::try_from(passed.as_micros()).unwrap_or(0) / 1_000_000;
        for _ in 0..portion {
            count = count.wrapping_add(0x9e37_79b9);
            memory[page * PAGE..][..8].copy_from_slice(&count.to_le_bytes());
            page = (page + 1) % pages;
        }
    }
}

async fn serve(port: u16) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::UNSPECIFIED, port).into())?;
    let listener: TcpListener = socket.listen(BACKLOG)?;
    loop {
        let (stream, _) = listener.accept().await?;
        // Every connection ends when its client disconnects.
        tokio::spawn(async move { drop(echo(stream).await) });
    }
}

async fn echo(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut bytes = [0; 256];
    loop {
        match stream.read(&mut bytes).await? {
            0 => return Ok(()),
            count => stream.write_all(&bytes[..count]).await?,
        }
    }
}
