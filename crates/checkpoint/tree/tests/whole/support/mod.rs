//! Helpers for all tests.

pub mod disks;
pub mod node;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use checkpoint::{
    ClockOffsets, Event, External, ExternalKey, FdKind, Launch, Layout, MemoryChunk, MemorySink, Offer, Sandbox,
    SandboxSpec, Source, Target,
};
use checkpoint_sandbox::files::requirements::Role;

/// The result of a trial.
pub type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Turns a trial's result into what the runner wants.
pub fn trial(name: &str, run: fn() -> Outcome) -> libtest_mimic::Trial {
    libtest_mimic::Trial::test(name, move || run().map_err(|error| error.to_string().into()))
}

/// A trial that only `make test-all` runs.
pub fn slow_trial(name: &str, run: fn() -> Outcome) -> libtest_mimic::Trial {
    trial(name, run).with_ignored_flag(true)
}

/// Fails a trial unless a condition holds.
#[macro_export]
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+).into());
        }
    };
}

/// A multithreaded program that prints numbered lines.
pub const COUNTER: &str = "
import threading, time, sys, os
lock = threading.Lock()
count = 0
def work():
    global count
    while True:
        with lock:
            count += 1
        time.sleep(0.001)
for _ in range(4):
    threading.Thread(target=work, daemon=True).start()
last = 0
line = 0
while True:
    time.sleep(0.02)
    with lock:
        now = count
    assert now >= last
    line += 1
    print(line, now - last, threading.active_count(), os.getpid(), flush=True)
    last = now
";

/// A command whose output goes to the returned pipe.
pub fn command(argv: &[&str]) -> io::Result<(Launch, File)> {
    let (reader, writer) = io::pipe()?;
    let error = OwnedFd::from(writer.try_clone()?);
    let spec = Launch {
        argv: argv.iter().map(Into::into).collect(),
        env: vec![
            ("PATH".into(), "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".into()),
            ("HOME".into(), "/root".into()),
        ],
        cwd: "/".into(),
        stdio: [File::open("/dev/null")?.into(), writer.into(), error],
    };
    Ok((spec, File::from(OwnedFd::from(reader))))
}

/// Waits for a matching event, and discards others.
pub fn wait_event(sandbox: &mut Sandbox, wanted: impl Fn(&Event) -> bool) -> Result<Event, String> {
    let deadline = Instant::now() + Duration::from_secs(30);
    while Instant::now() < deadline {
        // The exit of a traced process isn't reported until its tracer has waited for it.
        sys::ptrace::detach_pending();
        match sandbox.next_event().map_err(|error| error.to_string())? {
            Some(event) if wanted(&event) => return Ok(event),
            Some(_) => {}
            None => std::thread::sleep(Duration::from_millis(2)),
        }
    }
    Err("timed out waiting for the event".into())
}

/// Reads all output until EOF.
pub fn read_all(mut output: File) -> io::Result<String> {
    let mut text = String::new();
    output.read_to_string(&mut text)?;
    Ok(text)
}

/// How to copy memory ahead of the freeze.
#[derive(Clone, Copy, Debug)]
pub enum Precopy {
    /// Copy all memory during the pause.
    None,
    /// Run this many pre-copy rounds.
    Rounds(u32),
}

/// A job that can be moved from sandbox to sandbox.
pub struct Job {
    pub sandbox: Sandbox,
    pub output: BufReader<File>,
    pub input: File,
    /// Creates the target sandboxes of later migrations.
    pub create: Create,
    /// Whether later migrations simulate a target with a different vDSO.
    pub to_other_kernel: bool,
    /// Whether they simulate a target with different versions of the executables and libraries.
    pub to_other_files: bool,
    pub streams: Streams,
}

/// [`Sandbox::new`], or as on an older kernel.
pub type Create = fn(SandboxSpec) -> checkpoint::Result<Sandbox>;

/// The job's standard streams, which identify them in a dump and recreate them on the target.
pub struct Streams {
    input: File,
    output: File,
}

impl External for Streams {
    fn key(&self, kind: FdKind, inode: u64) -> Option<ExternalKey> {
        let is = |file: &File| kind == FdKind::Pipe && file.metadata().is_ok_and(|metadata| metadata.ino() == inode);
        if is(&self.input) {
            return Some(ExternalKey::Stdio(0));
        }
        if is(&self.output) {
            return Some(ExternalKey::Stdio(1));
        }
        None
    }
}

impl Streams {
    pub fn open(&self, key: ExternalKey) -> io::Result<OwnedFd> {
        match key {
            ExternalKey::Stdio(0) => self.input.try_clone().map(OwnedFd::from),
            ExternalKey::Stdio(_) => self.output.try_clone().map(OwnedFd::from),
            ExternalKey::Socket(_) => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

/// Passes a source's output directly to a target.
pub struct Wire<'a>(pub &'a mut Target);

impl MemorySink for Wire<'_> {
    fn layout(&mut self, layout: Layout) -> io::Result<()> {
        self.0.layout(layout).map_err(io::Error::other)
    }

    fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()> {
        self.0.pages(chunk.process, chunk.address, chunk.data).map_err(io::Error::other)
    }
}

/// A point during a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// A round of pre-copy is done.
    Round,
    /// The job is frozen.
    Frozen,
}

/// The durations of the phases of a migration's pause.
#[derive(Clone, Copy, Debug)]
#[allow(dead_code, reason = "it is printed")]
pub struct Timings {
    pub freeze: Duration,
    pub dump: Duration,
    pub restore: Duration,
    pub run: Duration,
}

impl Job {
    pub fn start(argv: &[&str]) -> Result<Job, Box<dyn std::error::Error>> {
        Job::start_in(|spec| Sandbox::new(spec, &[], None), argv)
    }

    pub fn start_in(create: Create, argv: &[&str]) -> Result<Job, Box<dyn std::error::Error>> {
        let sandbox = create(SandboxSpec { clock_offsets: Some(ClockOffsets::default()), ..Default::default() })?;
        Ok(Job { create, ..Job::spawn(sandbox, argv)? })
    }

    /// Starts it in a sandbox of the caller's.
    pub fn spawn(mut sandbox: Sandbox, argv: &[&str]) -> Result<Job, Box<dyn std::error::Error>> {
        let create = |spec| Sandbox::new(spec, &[], None);
        let (mut command, output) = command(argv)?;
        let (reader, input) = io::pipe()?;
        let reader = OwnedFd::from(reader);
        let streams =
            Streams { input: File::from(reader.try_clone()?), output: File::from(command.stdio[1].try_clone()?) };
        command.stdio[0] = reader;
        sandbox.spawn(command)?;
        let (output, input) = (BufReader::new(output), File::from(OwnedFd::from(input)));
        Ok(Job { sandbox, output, input, create, to_other_kernel: false, to_other_files: false, streams })
    }

    /// The next line of the job's output.
    pub fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    /// Sends the job a line.
    pub fn say(&mut self, line: &str) -> io::Result<()> {
        self.input.write_all(format!("{line}\n").as_bytes())
    }

    /// The job's obstacles to migration.
    pub fn obstacles(&self) -> Result<Vec<checkpoint::Blocker>, Box<dyn std::error::Error>> {
        Ok(Source::attach(&self.sandbox)?.blockers(&self.streams)?)
    }

    /// Runs a migration up to the commit, and then aborts it.
    pub fn migrate_and_abort(&mut self, precopy: Precopy) -> Result<(), Box<dyn std::error::Error>> {
        let mut source = Source::attach(&self.sandbox)?;
        let offer = source.offer()?;
        let spec = SandboxSpec { clock_offsets: Some(ClockOffsets::default()), ..Default::default() };
        let mut next = (self.create)(spec)?;
        // An offer with a newer image version is rejected before anything is sent.
        let later = Offer { image_version: checkpoint_model::image::VERSION + 1, ..offer.clone() };
        let refused = Target::create(&mut next, &later).err().ok_or("the offer was accepted")?.to_string();
        assert!(refused.contains("upgrade migd here"), "{refused}");
        let mut target = Target::create(&mut next, &offer)?;
        source.share_memory();
        if let Precopy::Rounds(rounds) = precopy {
            for _ in 0..rounds {
                source.copy_round(&mut Wire(&mut target))?;
            }
        }
        source.freeze()?;
        let memory = source.dump_memory(&mut Wire(&mut target))?;
        let image = source.dump_rest(&self.streams, memory)?;
        source.release_locks(|_| true)?;
        let streams = &self.streams;
        target.restore(image, &mut |key| streams.open(key))?;
        target.complete_privately()?;
        drop(target);
        source.resume()?;
        Ok(())
    }

    /// Moves the job into a new sandbox; the old one is gone afterwards.
    pub fn migrate(&mut self, precopy: Precopy) -> Result<Timings, Box<dyn std::error::Error>> {
        self.migrate_while(precopy, |_, _| Ok(()))
    }

    /// Like [`Job::migrate`], and calls `hook` after each round and after the freeze.
    pub fn migrate_while(
        &mut self,
        precopy: Precopy,
        mut hook: impl FnMut(Moment, &Sandbox) -> Outcome,
    ) -> Result<Timings, Box<dyn std::error::Error>> {
        let obstacles = self.obstacles()?;
        let mut source = Source::attach(&self.sandbox)?;
        if !obstacles.is_empty() {
            return Err(checkpoint::Error::Blocked(obstacles).into());
        }
        let mut offer = source.offer()?;
        if self.to_other_kernel {
            // Change the padding of the ELF header, which gives a different vDSO with the same code.
            offer.vdso_image[15] ^= 1;
        }
        if self.to_other_files {
            let compared = offer.files.iter_mut().filter(|file| matches!(file.role, Role::Read | Role::Mapped));
            compared.for_each(|file| file.content ^= 1);
        }
        let spec = SandboxSpec { clock_offsets: Some(ClockOffsets::continuing(offer.clocks)), ..Default::default() };
        let mut next = (self.create)(spec)?;
        let mut target = Target::create(&mut next, &offer)?;
        source.send_files(target.wanted_files().to_vec());
        source.share_memory();
        if let Precopy::Rounds(rounds) = precopy {
            for round in 0..rounds {
                source.copy_round(&mut Wire(&mut target))?;
                if round == 0 {
                    for part in source.preview(&self.streams, 256)? {
                        target.place_early(&part, &[])?;
                    }
                    source.early_files(&mut |message| target.take_early_files(message).map_err(io::Error::other))?;
                }
                target.anticipate_image();
                hook(Moment::Round, &self.sandbox)?;
            }
        }
        let start = Instant::now();
        source.freeze()?;
        let freeze = start.elapsed();
        hook(Moment::Frozen, &self.sandbox)?;
        let memory = source.dump_memory(&mut Wire(&mut target))?;
        let image = source.dump_rest(&self.streams, memory)?;
        source.release_locks(|_| true)?;
        let dump = start.elapsed() - freeze;
        let streams = &self.streams;
        target.restore(image, &mut |key| streams.open(key))?;
        let restore = start.elapsed() - freeze - dump;
        target.complete_privately()?;
        // As in a real migration, the source's copy is discarded only after the target runs.
        target.run()?;
        let run = start.elapsed() - freeze - dump - restore;
        source.discard();
        self.sandbox = next;
        Ok(Timings { freeze, dump, restore, run })
    }
}
