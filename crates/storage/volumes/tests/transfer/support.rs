//! Nodes with disks of their own, and transfers between them.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use volumes::transfer::{Conflict, Round, Transfer, Undecided, serve};
use volumes::{Location, Storage};

use super::snapshot::{Snapshot, assert_same, snapshot};

/// With two equal halves, an image would get the file system ID 0, which fanotify refuses.
pub const OWNER: &str = "0123456789abcdeffedcba9876543210";
/// The volume's path on each node.
pub const DATA: &str = "/srv/data";
const TOP: &str = "MIGD_TEST_TOP";

/// Re-executes the calling test in a private mount namespace, with a tmpfs as its working directory.
pub fn isolated(test: impl FnOnce()) {
    if let Some(top) = std::env::var_os(TOP) {
        run(Command::new("mount").args(["-t", "tmpfs", "top"]).arg(&top));
        std::env::set_current_dir(top).unwrap();
        return test();
    }
    let (top, thread) = (tempfile::tempdir().unwrap(), std::thread::current());
    let mut again = Command::new("unshare");
    again.args(["-m", "--propagation", "private"]).arg(std::env::current_exe().unwrap());
    let output = run(again.args(["--exact", thread.name().unwrap(), "--nocapture"]).env(TOP, top.path()));
    assert!(output.contains("1 passed"), "{output}");
    print!("{output}");
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

pub fn sh(script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]))
}

/// Waits until an unchanged `ctime` proves that a file is unchanged.
pub fn settle() {
    std::thread::sleep(Duration::from_millis(1050));
}

pub fn directory() -> Location {
    Location::directory(Path::new(DATA))
}

pub struct Node {
    pub root: PathBuf,
    pub storage: Arc<Storage>,
}

impl Node {
    /// Creates a node whose disk is a directory on the test's tmpfs.
    pub fn on_tmpfs(name: &str) -> Node {
        let top = std::env::current_dir().unwrap();
        let root = top.join(name);
        std::fs::create_dir_all(&root).unwrap();
        Node { storage: Storage::new(name, &root, &top.join(format!("{name}.state"))), root }
    }

    pub fn on_ext4(name: &str) -> Node {
        sh(&format!("mkfs.ext4 -q -b 4096 -I 256 {name}.disk 64M"));
        Node::on_disk(name)
    }

    /// Mounts the file `NAME.disk`.
    pub fn on_disk(name: &str) -> Node {
        sh(&format!("mkdir {name}; mount -o loop {name}.disk {name}"));
        Node::on_tmpfs(name)
    }

    pub fn data(&self) -> PathBuf {
        self.root.join(&DATA[1..])
    }

    /// Runs a script in the volume's directory, which is created if it is missing.
    pub fn sh(&self, script: &str) -> String {
        sh(&format!("mkdir -p {0}; cd {0}; {script}", self.data().display()))
    }

    pub fn snapshot(&self) -> Snapshot {
        snapshot(&self.data(), false)
    }
}

/// Two nodes on ext4, of which the first has a volume that `script` has filled.
pub fn pair(script: &str) -> (Node, Node) {
    let (a, b) = (Node::on_ext4("a"), Node::on_ext4("b"));
    a.sh(script);
    (a, b)
}

/// A connection that breaks after some bytes, in both directions together.
struct Fragile(UnixStream, usize);

impl Fragile {
    fn spend(&mut self, wanted: usize, io: impl FnOnce(&UnixStream, usize) -> io::Result<usize>) -> io::Result<usize> {
        if self.1 == 0 {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        io(&self.0, wanted.min(self.1)).inspect(|count| self.1 -= count)
    }
}

impl Read for Fragile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.spend(buffer.len(), |mut stream, count| stream.read(&mut buffer[..count]))
    }
}

impl Write for Fragile {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.spend(data.len(), |mut stream, count| stream.write(&data[..count]))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Both ends of a transfer.
pub struct Link {
    pub transfer: Transfer,
    target: JoinHandle<Option<Undecided>>,
}

impl Link {
    pub fn new(from: &Node, to: &Node) -> Link {
        Link::breaking_after(usize::MAX, from, to)
    }

    pub fn breaking_after(bytes: usize, from: &Node, to: &Node) -> Link {
        let ((ours, theirs), storage) = (UnixStream::pair().unwrap(), Arc::clone(&to.storage));
        let target = std::thread::spawn(move || serve(theirs, &storage));
        Link { transfer: Transfer::new(Fragile(ours, bytes), &from.storage), target }
    }

    /// Connects the nodes and plans to copy the volume.
    pub fn planned(from: &Node, to: &Node) -> Link {
        let mut link = Link::new(from, to);
        assert_eq!(link.transfer.plan_tree(&[OWNER], &directory(), &directory()).unwrap(), None);
        link
    }

    pub fn commit(self) {
        self.transfer.commit();
        drop(self.target.join().unwrap());
    }

    pub fn abort(self) {
        self.transfer.abort();
        if let Some(undecided) = self.target.join().unwrap() {
            undecided.roll_back();
        }
    }

    /// Runs the last round, commits, and compares the two copies.
    pub fn finish(mut self, from: &Node, to: &Node) -> Round {
        let round = self.transfer.last_round().unwrap();
        self.commit();
        assert_same(&from.snapshot(), &to.snapshot(), "after the transfer");
        round
    }
}

pub fn migrate(from: &Node, to: &Node) -> Round {
    Link::planned(from, to).finish(from, to)
}

/// Returns the conflict that prevents the copy, and asserts that the target is unchanged.
pub fn refusal(from: &Node, to: &Node) -> Conflict {
    let before = snapshot(&to.root, true);
    let mut link = Link::new(from, to);
    let conflict = link.transfer.plan_tree(&[OWNER], &directory(), &directory()).unwrap();
    link.abort();
    assert_same(&before, &snapshot(&to.root, true), "after a refusal");
    conflict.expect("a conflict")
}

/// A Python interpreter that keeps files open or mapped.
pub struct Python(Child);

impl Python {
    pub fn in_directory(path: &Path) -> Python {
        let script = "import fcntl, mmap, os, sys\nfor line in sys.stdin: exec(line); print(flush=True)";
        let mut command = Command::new("python3");
        command.args(["-Sc", script]).current_dir(path).stdin(Stdio::piped()).stdout(Stdio::piped());
        Python(command.spawn().unwrap())
    }

    pub fn run(&mut self, line: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{line}").unwrap();
        let read = BufReader::new(self.0.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        assert_eq!(read, 1, "{line} has failed");
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
