//! Seeded file operations on a volume with a standby copy, whose connection breaks and whose disk loses power.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use volumes::transfer::{Transfer, recover, serve_standby};
use volumes::{ImageSpec, Location};

use super::random::{Kind, Random, operate, seed_and_time};
use super::snapshot::{Snapshot, assert_same, snapshot};
use super::support::{Node, OWNER, directory, isolated, sh};

struct World {
    kind: Kind,
    location: Location,
    source: Node,
    standby: Node,
    random: Random,
    /// The state that the copy must have.
    point: Snapshot,
}

impl World {
    fn snapshot(&self, node: &Node) -> Snapshot {
        snapshot(&node.storage.open(&self.location).unwrap().unwrap().proc_path(), self.kind == Kind::Image)
    }

    fn check(&self, when: &str) {
        assert_same(&self.point, &self.snapshot(&self.standby), when);
    }

    /// Runs a refresh up to its commit.
    fn capture(&mut self, transfer: &mut Transfer, root: &Path) {
        for round in (0..=self.random.below(3)).rev() {
            for _ in 0..self.random.below(60) {
                let _ = operate(root, self.kind, &mut self.random);
            }
            if round > 0 {
                transfer.round().unwrap();
            }
        }
        transfer.prepare_point().unwrap();
        transfer.capture().unwrap();
    }

    /// Runs some refreshes over one connection. The last one is abandoned, or loses power while it is applied.
    fn link(&mut self, when: &str) {
        let source = self.source.storage.open(&self.location).unwrap().unwrap();
        let ((ours, theirs), (commits, committed)) = (UnixStream::pair().unwrap(), mpsc::channel());
        let storage = Arc::clone(&self.standby.storage);
        let target =
            std::thread::spawn(move || drop(serve_standby(theirs, &storage, move |_| commits.send(()).unwrap())));
        let mut transfer = Transfer::new(ours, &self.source.storage);
        transfer.set_standby();
        transfer.set_migrating(false).unwrap();
        assert_eq!(transfer.plan_tree(&[OWNER], &self.location, &self.location).unwrap(), None, "{when}");
        transfer.round().unwrap();
        let mut applying = Duration::from_millis(5);
        for _ in 0..self.random.below(3) + u64::from(self.point.is_empty()) {
            self.capture(&mut transfer, &source.proc_path());
            let begun = Instant::now();
            transfer.commit_point().unwrap_or_else(|error| panic!("{when}: {error}"));
            (self.point, applying) = (self.snapshot(&self.source), begun.elapsed());
            committed.recv().unwrap();
            self.check(when);
        }

        self.capture(&mut transfer, &source.proc_path());
        self.check(&format!("before a commit {when}"));
        let loses_power = self.random.below(4) > 0;
        if loses_power {
            let copy = self.standby.storage.open(&self.location).unwrap().unwrap();
            let (disk, delay) = (File::open(copy.proc_path()).unwrap(), applying * self.random.below(100) as u32 / 100);
            let cut = std::thread::spawn(move || {
                committed.recv().unwrap();
                std::thread::sleep(delay);
                sys::fs::loop_device::shut_down_without_sync(disk.as_fd()).unwrap();
            });
            // It fails if the cut comes in time.
            let _ = transfer.commit_point();
            cut.join().unwrap();
            self.point = self.snapshot(&self.source);
        }
        drop(transfer);
        target.join().unwrap();
        if loses_power && self.kind == Kind::Directory {
            sh("umount -l b; mount -o loop b.disk b");
        }
        self.standby = Node::on_tmpfs("b");
        recover(&self.standby.storage);
        self.check(&format!("after the recovery {when}"));
        assert!(!self.standby.storage.open(&self.location).unwrap().unwrap().is_altered(OWNER).unwrap(), "{when}");
    }
}

fn run(kind: Kind) {
    let (seed, time) = seed_and_time();
    let (make, location): (fn(&str) -> Node, _) = match kind {
        Kind::Image => (Node::on_tmpfs, Location::Image(ImageSpec::new(OWNER.to_owned(), 32 << 20, 0))),
        _ => (Node::on_ext4, directory()),
    };
    let (source, standby) = (make("a"), make("b"));
    fs::create_dir_all(source.data()).unwrap();
    source.storage.open_or_create(&location).unwrap();
    let mut world = World { kind, location, source, standby, random: Random(seed), point: Snapshot::new() };
    let (begun, mut links) = (Instant::now(), 0);
    while links == 0 || begun.elapsed() < time {
        world.link(&format!("in link {links}, FILES_SEED={seed}"));
        links += 1;
    }
    println!("{kind:?}: {links} links");
}

#[test]
fn random_operations_leave_the_standby_of_a_directory_at_a_point() {
    isolated(|| run(Kind::Directory));
}

#[test]
fn random_operations_leave_the_standby_of_an_image_at_a_point() {
    isolated(|| run(Kind::Image));
}
