//! A job whose sandboxes see different directories at one path, like nodes with their own disks.

use std::error::Error;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use checkpoint::{ClockOffsets, HeldFile, Mount, Offer, Sandbox, SandboxSpec, Source, Target};
use tempfile::TempDir;

use crate::ensure;
use crate::support::{Job, Outcome, Wire};

/// Executes each line of its input in the data directory, and prints the value of an expression.
const INTERPRETER: &str = r"
import ctypes, mmap, os, socket, sys, threading, time
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t] + [ctypes.c_int] * 3 + [ctypes.c_long]
libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
R, RW, SHARED, PRIVATE = mmap.PROT_READ, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, mmap.MAP_PRIVATE
def write(path, data):
    with open(path, 'wb') as file:
        file.write(data)
    return path
def read(path):
    with open(path, 'rb') as file:
        return file.read()
def mapped(path, protection, kind, mode=os.O_RDWR):
    # Unlike the mmap module, this keeps no descriptor.
    fd = os.open(path, mode)
    size = os.fstat(fd).st_size
    address = libc.mmap(None, size, protection, kind, fd, 0)
    os.close(fd)
    return (ctypes.c_char * size).from_address(address)
def unmap(memory):
    libc.munmap(ctypes.addressof(memory), len(memory))
os.chdir(sys.argv[1])
for line in sys.stdin:
    source = line.replace('\x1f', '\n')
    try:
        try:
            code = compile(source, 'line', 'eval')
        except SyntaxError:
            code = compile(source, 'line', 'exec')
        print(eval(code), flush=True)
    except Exception as error:
        print(repr(error), flush=True)
";

/// The job, and the directories of two nodes.
pub struct Disks {
    pub job: Job,
    /// Where the job sees its node's directory.
    pub data: PathBuf,
    /// The directory of the job's node.
    pub source: PathBuf,
    /// The directory of the other node.
    pub target: PathBuf,
    _top: TempDir,
}

/// A migration whose offer was accepted. Dropping it aborts.
pub struct Migration {
    pub source: Source,
    target: Target,
    sandbox: Sandbox,
}

fn sandbox(directory: &Path, data: &Path, clock_offsets: ClockOffsets) -> checkpoint::Result<Sandbox> {
    let spec = SandboxSpec { clock_offsets: Some(clock_offsets), ..SandboxSpec::default() };
    Sandbox::new(spec, &[Mount::bind(directory, data)], None)
}

impl Disks {
    /// Starts the job, and has it execute `setup`.
    pub fn start(setup: &str) -> Result<Disks, Box<dyn Error>> {
        Disks::start_at(None, setup)
    }

    /// Like [`Disks::start`], with both nodes' directories inside `disk`.
    pub fn start_on(disk: &Path, setup: &str) -> Result<Disks, Box<dyn Error>> {
        Disks::start_at(Some(disk), setup)
    }

    fn start_at(disk: Option<&Path>, setup: &str) -> Result<Disks, Box<dyn Error>> {
        let top = tempfile::tempdir()?;
        let data = top.path().join("data");
        let [source, target] = ["a", "b"].map(|name| disk.unwrap_or(top.path()).join(name));
        [&data, &source, &target].into_iter().try_for_each(fs::create_dir)?;
        let sandbox = sandbox(&source, &data, ClockOffsets::default())?;
        let job = Job::spawn(sandbox, &["python3", "-S", "-c", INTERPRETER, &data.to_string_lossy()])?;
        let mut disks = Disks { job, data, source, target, _top: top };
        disks.execute(setup)?;
        Ok(disks)
    }

    /// Has the job execute statements.
    pub fn execute(&mut self, statements: &str) -> Outcome {
        self.expect(&format!("{statements}\npass"), "None")
    }

    /// Has the job evaluate an expression.
    pub fn expect(&mut self, expression: &str, expected: &str) -> Outcome {
        self.job.say(&expression.replace('\n', "\x1f"))?;
        let value = self.job.line()?;
        ensure!(value == expected, "{expression}: {value}, expected {expected}");
        Ok(())
    }

    pub fn attach(&self) -> checkpoint::Result<Source> {
        Source::attach(&self.job.sandbox)
    }

    /// An empty sandbox on the other node.
    pub fn target_sandbox(&self, offer: &Offer) -> checkpoint::Result<Sandbox> {
        sandbox(&self.target, &self.data, ClockOffsets::continuing(offer.clocks))
    }

    /// Begins a migration. `prepare` settles files.
    pub fn begin(&self, prepare: impl FnOnce(&mut Source)) -> Result<Migration, Box<dyn Error>> {
        let mut source = self.attach()?;
        prepare(&mut source);
        let obstacles = source.blockers(&self.job.streams)?;
        ensure!(obstacles.is_empty(), "{obstacles:?}");
        let offer = source.offer()?;
        self.accept(source, &offer)
    }

    /// Begins a migration with an offer of this source.
    pub fn accept(&self, mut source: Source, offer: &Offer) -> Result<Migration, Box<dyn Error>> {
        let mut sandbox = self.target_sandbox(offer)?;
        let target = Target::create(&mut sandbox, offer)?;
        source.send_files(target.wanted_files().to_vec());
        source.share_memory();
        Ok(Migration { source, target, sandbox })
    }

    /// Begins a migration that copies the data directory.
    pub fn begin_copying(&self) -> Result<Migration, Box<dyn Error>> {
        self.begin(|source| source.mark_copied([self.data.clone()]))
    }

    /// Makes the target's directory like the source's. Every file gets a new inode, and the old ones are truncated.
    pub fn copy(&self) -> io::Result<()> {
        clear(&self.target)?;
        copy(&self.source, &self.target)
    }

    /// Freezes the job and completes the migration. `last_round` runs between the dump and the restore. Returns the
    /// image's files.
    pub fn finish(
        &mut self,
        mut migration: Migration,
        last_round: impl FnOnce(&Disks) -> io::Result<()>,
    ) -> Result<Vec<HeldFile>, Box<dyn Error>> {
        migration.source.freeze()?;
        let memory = migration.source.dump_memory(&mut Wire(&mut migration.target))?;
        let streams = &self.job.streams;
        let image = migration.source.dump_rest(streams, memory)?;
        let files = migration.source.dumped_files(&image)?;
        last_round(self)?;
        migration.target.restore(image, &mut |key| streams.open(key))?;
        migration.target.run()?;
        migration.source.discard();
        self.job.sandbox = migration.sandbox;
        std::mem::swap(&mut self.source, &mut self.target);
        Ok(files)
    }

    /// A whole migration that copies the data directory.
    pub fn migrate(&mut self) -> Result<Vec<HeldFile>, Box<dyn Error>> {
        let mut migration = self.begin_copying()?;
        migration.round()?;
        self.finish(migration, Disks::copy)
    }
}

impl Migration {
    /// A round of pre-copy.
    pub fn round(&mut self) -> checkpoint::Result<()> {
        self.source.copy_round(&mut Wire(&mut self.target)).map(drop)
    }
}

fn clear(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            clear(&path)?;
            fs::remove_dir(path)?;
            continue;
        }
        if path.is_file() {
            fs::File::create(&path)?;
        }
        fs::remove_file(path)?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        match entry.metadata()?.mode() & sys::libc::S_IFMT {
            sys::libc::S_IFDIR => fs::create_dir(&to).and_then(|()| copy(&from, &to))?,
            sys::libc::S_IFREG => drop(fs::copy(from, to)?),
            sys::libc::S_IFIFO => sys::fd::make_fifo(&to)?,
            _ => {}
        }
    }
    Ok(())
}
