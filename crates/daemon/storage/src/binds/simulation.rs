//! Seeded histories of a job with a writable file and a read-only directory, on three nodes. It needs root for marks.
//!
//! The file operations are the daemon's: the migration's [`Planner`], the transfer protocol, [`copies`] and the steps
//! of [`write_back`]. The requests between the nodes are modelled, in the order of `provide`, `write_back::send` and
//! `sweep`. Operations don't overlap. A crashed daemon restarts at once, and its disk loses nothing.
//!
//! A run may start without the job's earlier writes in three cases, in which those are saved beside the origin: the
//! user has edited the lent origin, the origin's daemon has crashed before marking it, or a start that can't reach
//! the origin has taken back a copy whose loan is over.
//!
//! `HISTORIES=N` runs more histories, and `HISTORY=SEED` prints one.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, UNIX_EPOCH};

use api::{Bind, JobStorage, Mount, Source};
use daemon_node::obstacles::Participants;
use volumes::transfer::{Transfer, Undecided, serve};
use volumes::{Mark, Storage, Time};

use super::crash::CRASH_AFTER;
use super::{transfer, write_back};
use crate::bind_files::copies::{self, Name, Temporary};
use crate::bind_files::lend;
use crate::bind_files::loan::{Fingerprint, mark_owner};
use crate::bind_files::source;
use crate::plan::{Planner, Subject};

const NODES: [&str; 3] = ["a", "b", "c"];
const ORIGIN: usize = 0;
const STEPS: usize = 60;
/// Marking a file as stale waits for a tick of the clock, so more threads than CPUs are useful.
const THREADS: usize = 8;
const EVENTS: [&str; 16] = [
    "aborted migration",
    "crash after a migration",
    "crash in a start",
    "crash in a write-back",
    "edit of a lent origin",
    "lost confirmation",
    "migration",
    "refused start",
    "removal before the write-back",
    "repeated write-back to an origin that is lent again",
    "return to the origin",
    "set aside",
    "start on an earlier copy",
    "sweep",
    "take-back",
    "write to a copy",
];

#[test]
fn every_history_keeps_the_invariants() {
    let variable = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().expect("a number"));
    if let Some(seed) = variable("HISTORY") {
        return println!("{:#?}", World::new(seed).run());
    }
    let count = variable("HISTORIES").unwrap_or(24);
    let run = move |first| Vec::from_iter((first..count).step_by(THREADS).flat_map(|seed| World::new(seed).run()));
    let threads = Vec::from_iter((0..).take(THREADS).map(|first| thread::spawn(move || run(first))));
    let events = BTreeSet::from_iter(threads.into_iter().flat_map(|thread| thread.join().unwrap()));
    assert_eq!(Vec::from_iter(EVENTS.into_iter().filter(|event| !events.contains(event))), [""; 0], "never occurred");
}

#[derive(Clone)]
struct Run {
    node: usize,
    file: Bind,
    directory: Bind,
}

struct World {
    seed: u64,
    random: fastrand::Rng,
    top: tempfile::TempDir,
    nodes: [Arc<Storage>; 3],
    unreachable: Option<usize>,
    has_faults: bool,
    /// The number of the job. Those with lower ones are removed.
    job: u32,
    running: Option<Run>,
    ended: Option<Run>,
    /// The modification time of the latest write.
    clock_ns: u64,
    /// All that the jobs have written. Each write adds a word to the file.
    written: Vec<String>,
    /// The words that the next run must see.
    expected: Vec<String>,
    /// Whether the origin has become current beside the job's copy, which is then set aside.
    has_diverged: bool,
    /// The copies that the origin has had.
    delivered: BTreeSet<String>,
    /// The read-only origin as the user has left it.
    pristine: String,
    events: Vec<&'static str>,
}

impl World {
    fn new(seed: u64) -> World {
        // A tmpfs has marks, and syncs at no cost.
        let top = tempfile::tempdir_in("/dev/shm").unwrap();
        ["site", "etc", "empty"].iter().for_each(|name| fs::create_dir(top.path().join(name)).unwrap());
        ["site/page", "etc/file"].iter().for_each(|name| fs::write(top.path().join(name), "$").unwrap());
        let mut world = World {
            seed,
            random: fastrand::Rng::with_seed(seed),
            nodes: NODES.map(|name| Storage::new(name, Path::new("/"), &top.path().join(name))),
            top,
            unreachable: None,
            has_faults: true,
            job: 0,
            running: None,
            ended: None,
            clock_ns: 0,
            written: Vec::new(),
            expected: Vec::new(),
            has_diverged: false,
            delivered: BTreeSet::new(),
            pristine: String::new(),
            events: Vec::new(),
        };
        world.edit_page();
        world
    }

    fn run(mut self) -> Vec<&'static str> {
        for _ in 0..STEPS {
            let node = self.random.usize(..NODES.len());
            match (self.random.u8(..20), self.running.clone()) {
                (0, _) => self.edit_file(),
                (1, _) => self.edit_page(),
                (2..4, _) => self.unreachable = self.unreachable.xor(Some(node)),
                (4..6, _) => self.sweep(node),
                (6..11, Some(run)) => self.write(&run),
                (11..15, Some(run)) => self.migrate(run, node),
                (_, Some(run)) => self.stop(run),
                (6, None) => self.remove(),
                (_, None) => self.start(node),
            }
            assert_eq!(self.read_only_origin(), self.pristine, "the read-only origin has changed");
        }
        (self.has_faults, self.unreachable) = (false, None);
        self.running.clone().into_iter().for_each(|run| self.stop(run));
        self.remove();
        (0..NODES.len()).for_each(|node| self.sweep(node));
        let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().map(|entry| entry.unwrap().path());
        let left = Vec::from_iter(self.nodes.iter().flat_map(|node| entries(node.directory())));
        assert!(left.is_empty(), "copies are left: {left:?}");
        let kept = Vec::from_iter(entries(&self.top.path().join("etc")).flat_map(|path| words(&path)));
        assert_eq!(self.written.iter().find(|word| !kept.contains(word)), None, "a write is lost");
        std::mem::take(&mut self.events)
    }

    fn start(&mut self, node: usize) {
        self.events.push("start");
        let storage = Arc::clone(&self.nodes[node]);
        let last = self.ended.clone().filter(|run| run.node == node).map(|run| run.file);
        last.iter().for_each(|file| write_back::save(&storage, file).unwrap());
        let Some(directory) = self.provide_directory(node) else { return };
        let Some(file) = self.provide_file(node) else { return self.events.push("refused start") };
        // Only the description of the last run makes a copy owed again, if a crash follows its take-back.
        let is_described = self.absence().is_some() && last.is_some_and(|last| last.copy == file.copy);
        if (is_described || self.reaches(node, ORIGIN)) && self.fails(12) {
            self.events.push("crash in a start");
            return self.ended.clone().into_iter().for_each(|run| self.stop(run));
        }
        [&file, &directory].into_iter().for_each(|bind| copies::delete_others(&storage, bind));
        let is_superseded = file.copy.is_some() && self.absence().is_none_or(|mark| mark.owner != mark_owner(&file));
        assert!(!is_superseded || !self.reaches(node, ORIGIN), "the origin of a new copy is not marked");
        let seen = words(&source(&storage, &file).unwrap());
        let missing = self.expected.iter().find(|word| !seen.contains(word));
        assert!(missing.is_none() || self.has_diverged || is_superseded, "a run starts without {missing:?}");
        (self.expected, self.has_diverged) = (seen, is_superseded);
        (self.running, self.ended) = (Some(Run { node, file, directory }), None);
    }

    fn provide_directory(&mut self, node: usize) -> Option<Bind> {
        let bind = self.bind("", "site", false);
        if self.reaches(node, ORIGIN) {
            return Some(if node == ORIGIN { bind } else { self.fetch(&bind, ORIGIN, node) });
        }
        let name = copies::latest(&self.nodes[node], &bind)?;
        self.events.push("start on an earlier copy");
        Some(bind.copied_to(&name))
    }

    fn provide_file(&mut self, node: usize) -> Option<Bind> {
        let bind = self.bind("w", "etc/file", true);
        let own = self.owed(node).into_iter().find(|name| Name::parse(name).unwrap().bind == bind.id);
        if !self.reaches(node, ORIGIN) {
            let (name, storage) = (own?, &self.nodes[node]);
            self.events.push("take-back");
            return write_back::read(storage, &name).unwrap().inspect(|_| write_back::clear(storage, &name).unwrap());
        }
        if own.is_some_and(|name| !self.send(node, &name)) {
            return None;
        }
        if self.absence().is_some() {
            (0..NODES.len()).for_each(|node| self.owed(node).iter().for_each(|name| _ = self.send(node, name)));
        }
        if self.absence().is_some() {
            if (0..NODES.len()).any(|node| !self.owed(node).is_empty()) {
                return None;
            }
            // The copy of a crashed start is never returned, so the user gives --allow-stale.
            self.nodes[ORIGIN].mark_file(&File::open(self.file()).unwrap(), None).unwrap();
        }
        if node == ORIGIN {
            return Some(bind);
        }
        let mut bind = self.fetch(&bind, ORIGIN, node);
        let file = source(&self.nodes[node], &bind).unwrap();
        lend(&mut bind, &file);
        Some(bind)
    }

    fn write(&mut self, run: &Run) {
        self.events.push(if run.file.copy.is_some() { "write to a copy" } else { "write" });
        let word = self.add_word(&source(&self.nodes[run.node], &run.file).unwrap());
        self.written.push(word.clone());
        self.expected.push(word);
    }

    fn edit_file(&mut self) {
        let absence = self.absence();
        // An edit of an incomplete file is overwritten.
        if absence.as_ref().is_none_or(|mark| mark.since.is_some()) {
            self.events.push(if absence.is_some() { "edit of a lent origin" } else { "edit" });
            self.has_diverged |= absence.is_some();
            self.pass(absence);
            self.add_word(&self.file());
        }
    }

    fn edit_page(&mut self) {
        self.add_word(&self.top.path().join("site/page"));
        self.pristine = self.read_only_origin();
    }

    fn migrate(&mut self, run: Run, to: usize) {
        if to == run.node || !self.reaches(run.node, to) {
            return;
        }
        let storage = JobStorage {
            mounts: [(&run.file, "/file"), (&run.directory, "/site")]
                .map(|(bind, target)| Mount::new(Source::Bind(bind.clone()), target))
                .into(),
            ..Default::default()
        };
        let (id, [source, target]) = (self.job.to_string(), [run.node, to].map(|node| NODES[node].to_owned()));
        let participants = Participants { job: id.clone(), source, target };
        let subject = Subject { id, started: Time::now(), participants, root: None, ignores_identity: false };
        let (transfer, receiver) = self.connect(run.node, to);
        let mut planner = Planner::new(transfer, &self.nodes[run.node], subject, storage);
        assert_eq!([planner.plan(Vec::new()), planner.copy_added()], [[], []]);
        if self.random.u8(..4) == 0 {
            self.write(&run);
        }
        let (before, has_last_round) = (self.view(&run), !self.fails(8));
        assert!(!has_last_round || planner.last_round().is_empty());
        let binds = Vec::from_iter(planner.storage.binds().map(|(_, bind)| bind.clone()));
        let [file, directory] = binds.try_into().unwrap();
        let (is_aborted, crashes) = (!has_last_round || self.fails(6), self.fails(8));
        match (is_aborted, crashes) {
            (_, true) => drop(planner),
            (true, false) => planner.abort(),
            (false, false) => planner.commit(),
        }
        receiver.join().unwrap().filter(|_| is_aborted).into_iter().for_each(Undecided::roll_back);
        // The commit marks the origin as stale.
        self.has_diverged |= crashes && !is_aborted && run.file.copy.is_none();
        self.events.push(match (is_aborted, crashes) {
            (true, _) => "aborted migration",
            (false, true) => "crash after a migration",
            (false, false) if file.copy.is_none() => "return to the origin",
            (false, false) => "migration",
        });
        let run = if is_aborted { run } else { Run { node: to, file, directory } };
        assert_eq!(self.view(&run), before, "a migration has changed the job's files");
        self.running = Some(run);
    }

    /// A daemon that restarts repeats this for a run that has ended.
    fn stop(&mut self, run: Run) {
        self.events.push("stop");
        write_back::save(&self.nodes[run.node], &run.file).unwrap();
        run.file.copy.iter().for_each(|name| _ = self.send(run.node, name));
        (self.running, self.ended) = (None, Some(run));
    }

    fn remove(&mut self) {
        let is_owed = (0..NODES.len()).any(|node| !self.owed(node).is_empty());
        self.events.push(if is_owed { "removal before the write-back" } else { "removal" });
        (self.job, self.ended) = (self.job + 1, None);
    }

    fn sweep(&mut self, node: usize) {
        self.owed(node).iter().for_each(|name| _ = self.send(node, name));
        let storage = &self.nodes[node];
        for name in storage.scratch_names() {
            if Name::parse(&name).unwrap().job != self.job.to_string() && !copies::is_owed(storage, &name) {
                self.events.push("sweep");
                copies::delete(storage, &name);
            }
        }
    }

    /// Writes a copy back if it is owed, and returns whether the origin has confirmed that.
    fn send(&mut self, node: usize, name: &str) -> bool {
        let owed = write_back::read(&self.nodes[node], name).unwrap();
        let Some(bind) = owed.filter(|_| self.reaches(node, ORIGIN)) else { return false };
        let origin = Arc::clone(&self.nodes[ORIGIN]);
        let local = if node == ORIGIN { bind.clone() } else { self.fetch(&bind, node, ORIGIN) };
        let _fetched = (node != ORIGIN).then(|| Temporary(Arc::clone(&origin), local.copy.clone().unwrap()));
        let is_lent_again =
            self.running.as_ref().is_some_and(|run| run.file.copy.as_ref().is_some_and(|it| it != name));
        let is_repeated = self.delivered.contains(name) && is_lent_again && self.absence().is_some();
        self.events.push(if is_repeated {
            "repeated write-back to an origin that is lent again"
        } else {
            "write-back"
        });
        let (crash_after, before) = (self.fails(4).then(|| self.random.u8(..4)), Fingerprint::of(&self.file()));
        CRASH_AFTER.set(crash_after);
        let confirmed = write_back::apply(&origin, &bind, &local).and_then(|beside| {
            self.events.extend(beside.map(|_| "set aside"));
            self.delivered.insert(name.to_owned());
            if self.fails(3) {
                self.events.push("lost confirmation");
                return Ok(false);
            }
            write_back::discard(&self.nodes[node], name).map(|()| true)
        });
        let has_crashed = crash_after.is_some() && CRASH_AFTER.take().is_none();
        confirmed.unwrap_or_else(|error| {
            assert!(has_crashed, "{error}");
            self.events.push("crash in a write-back");
            // The file system's clock has advanced between the mark and the interrupted write.
            if Fingerprint::of(&self.file()) != before && !self.delivered.contains(name) {
                self.pass(origin.look_up(&self.file()).unwrap().mark.map(|(_, mark)| mark));
                self.touch(&self.file());
            }
            false
        })
    }

    fn fetch(&self, bind: &Bind, from: usize, to: usize) -> Bind {
        let (storage, name) = (&self.nodes[from], copies::new_name(&self.job.to_string(), bind));
        let (mut transfer, receiver) = self.connect(from, to);
        let sent = transfer::copy_to(&mut transfer, storage, bind, &source(storage, bind).unwrap(), &name);
        assert!(sent.unwrap().is_ok());
        transfer.commit();
        receiver.join().unwrap();
        bind.copied_to(&name)
    }

    /// The nodes have one file system. A receiver gets an empty root, so that it doesn't find the origins shared.
    fn connect(&self, from: usize, to: usize) -> (Transfer, JoinHandle<Option<Undecided>>) {
        let root = if to == ORIGIN { "/".into() } else { self.top.path().join("empty") };
        let target = Storage::new(NODES[to], &root, self.nodes[to].directory());
        let (near, far) = UnixStream::pair().unwrap();
        let mut transfer = Transfer::new(near, &self.nodes[from]);
        transfer.disable_tracking();
        (transfer, thread::spawn(move || serve(far, &target)))
    }

    /// Rewrites a file with one more word. The padding makes it shrink at times, so that an overwrite can be torn.
    fn add_word(&mut self, path: &Path) -> String {
        let (word, padding) = (self.random.u64(..).to_string(), ".".repeat(self.random.usize(..200)));
        fs::write(path, format!("{} {word} {padding}$", words(path).join(" "))).unwrap();
        self.touch(path);
        word
    }

    /// Sets the next modification time. The history so doesn't depend on the ticks of the file system's clock.
    fn touch(&mut self, path: &Path) {
        self.clock_ns += 1;
        File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_nanos(self.clock_ns)).unwrap();
    }

    /// Advances the clock to the time of a mark.
    fn pass(&mut self, mark: Option<Mark>) {
        let Some(since) = mark.and_then(|mark| mark.since) else { return };
        let (seconds, ns): (u64, u64) = serde_json::from_value(serde_json::json!(since)).unwrap();
        self.clock_ns = self.clock_ns.max(seconds * 1_000_000_000 + ns);
    }

    fn bind(&self, kind: &str, path: &str, is_file: bool) -> Bind {
        let mut bind = Bind::new(NODES[ORIGIN], self.top.path().join(path).to_str().unwrap(), is_file);
        (bind.id, bind.resolved) = (format!("{kind}{:016x}", self.job), bind.path.clone());
        bind
    }

    fn view(&self, run: &Run) -> [String; 2] {
        let [file, directory] = [&run.file, &run.directory].map(|bind| source(&self.nodes[run.node], bind).unwrap());
        [file, directory.join("page")].map(|path| fs::read_to_string(path).unwrap())
    }

    /// Any write or mark changes a ctime.
    fn read_only_origin(&self) -> String {
        let [directory, page] = ["site", "site/page"].map(|path| self.top.path().join(path));
        let changed = [&directory, &page].map(|path| path.metadata().map(|it| (it.ctime(), it.ctime_nsec())).unwrap());
        format!("{changed:?} {:?} {:?}", words(&page), self.nodes[ORIGIN].look_up(&page).unwrap().mark)
    }

    /// The owed copies, the oldest first.
    fn owed(&self, node: usize) -> Vec<String> {
        let mut names = self.nodes[node].scratch_names();
        names.retain(|name| copies::is_owed(&self.nodes[node], name));
        names.sort_by_key(|name| Name::parse(name).map(|name| name.time.to_owned()));
        names
    }

    fn file(&self) -> PathBuf {
        self.top.path().join("etc/file")
    }

    fn absence(&self) -> Option<Mark> {
        write_back::absence(&self.nodes[ORIGIN], &self.file()).unwrap()
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        from == to || self.unreachable.is_none_or(|node| node != from && node != to)
    }

    fn fails(&mut self, one_in: u8) -> bool {
        self.has_faults && self.random.u8(..one_in) == 0
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("HISTORY={} has failed after: {}", self.seed, self.events.join(", "));
        }
    }
}

/// The words of a file, which must be whole.
#[track_caller]
fn words(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap();
    assert_eq!(text.find('$'), text.len().checked_sub(1), "{} is torn", path.display());
    text.trim_end_matches(['.', '$']).split_whitespace().map(str::to_owned).collect()
}
