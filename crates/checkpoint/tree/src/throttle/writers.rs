//! Finds the threads that dirty memory, and measures their writes.
//!
//! The first write to a tracked page is a minor fault of the writing thread, so the fault counter in
//! `/proc/PID/task/TID/stat` counts the pages that it dirties. Other minor faults count as well, and a huge page counts
//! once; the caller corrects the rate by the outcome of each round.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use checkpoint_sandbox::view::SandboxView;
use rustc_hash::FxHashMap;
use sys::proc::Task;

const PAGE: u64 = 4096;
/// The least time between the starts of two searches.
const SEARCH_INTERVAL: Duration = Duration::from_millis(10);
/// The threads that one step of a search examines, so that no pause is prolonged by a job with thousands of them.
const SEARCH_STEP: usize = 16;
/// A thread with this many faults between two searches is a writer.
const WRITER_FAULTS: u64 = 8;

/// A thread's fault counter, kept open.
#[derive(Debug)]
pub struct Counter {
    /// The job PID of the thread's process.
    pub process: u32,
    file: File,
    faults: u64,
}

/// What a thread has done since its counter was last read.
#[derive(Debug, Clone, Copy)]
pub struct Activity {
    pub bytes: u64,
    pub is_running: bool,
}

impl Counter {
    fn open(inside: &SandboxView, process: u32, thread: u32) -> Option<Counter> {
        let file = File::open(inside.proc.path(Task::Thread(process, thread), "stat")).ok()?;
        let mut counter = Counter { process, file, faults: 0 };
        counter.read().map(|_| counter)
    }

    /// `None` if the thread has exited.
    pub fn read(&mut self) -> Option<Activity> {
        let mut buffer = [0; 256];
        let length = self.file.read_at(&mut buffer, 0).ok()?;
        // The thread's name may contain anything, even parentheses. The state is field 3, and minflt field 10.
        let after_name = buffer[..length].rsplit(|byte| *byte == b')').next()?;
        let mut fields = std::str::from_utf8(after_name).ok()?.split_ascii_whitespace();
        let is_running = fields.next()? == "R";
        let faults: u64 = fields.nth(6)?.parse().ok()?;
        let new = faults.saturating_sub(std::mem::replace(&mut self.faults, faults));
        Some(Activity { bytes: new * PAGE, is_running })
    }
}

/// A repeated search of all threads, in small steps.
#[derive(Debug, Default)]
pub struct Search {
    started: Option<Instant>,
    /// The processes and the threads (with their process) that the current search has yet to examine.
    processes: Vec<u32>,
    threads: Vec<(u32, u32)>,
    /// The threads' fault counts in the previous and in the current search.
    before: FxHashMap<u32, u64>,
    now: FxHashMap<u32, u64>,
}

impl Search {
    /// Continues the search, and returns the writers found, by TID in the job. Threads that are `known` are skipped.
    pub fn step(&mut self, inside: &SandboxView, known: impl Fn(u32) -> bool) -> Vec<(u32, Counter)> {
        if self.threads.is_empty()
            && self.processes.is_empty()
            && self.started.is_none_or(|started| started.elapsed() >= SEARCH_INTERVAL)
        {
            self.started = Some(Instant::now());
            self.processes = inside.processes().unwrap_or_default();
            self.before = std::mem::take(&mut self.now);
        }
        while self.threads.len() < SEARCH_STEP
            && let Some(process) = self.processes.pop()
        {
            let threads = inside.proc.threads(process).unwrap_or_default();
            self.threads.extend(threads.into_iter().filter(|thread| !known(*thread)).map(|thread| (process, thread)));
        }
        let due = self.threads.split_off(self.threads.len().saturating_sub(SEARCH_STEP));
        let examine = |(process, thread)| {
            let counter = Counter::open(inside, process, thread)?;
            self.now.insert(thread, counter.faults);
            (counter.faults >= self.before.get(&thread)? + WRITER_FAULTS).then_some((thread, counter))
        };
        due.into_iter().filter_map(examine).collect()
    }
}
