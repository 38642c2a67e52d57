//! The daemon's extra rounds of file copying, which run beside the last rounds of memory and delay the pause.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::migration::files::{FileRound, Files};

/// Files that were last copied longer ago than this get another round.
const AGE_MAX: Duration = Duration::from_millis(100);
/// A round that sends less than this spends its time on scanning and syncing, which another round won't shorten.
const LITTLE_BYTES: u64 = 1 << 20;
/// The pause waits for at most this many requests, and for none that would begin this long after the first has ended.
const REQUESTS_MAX: usize = 10;
const DELAY_MAX: Duration = Duration::from_secs(5);
/// While the files catch up, memory gets a round at this interval.
const WAIT: Duration = Duration::from_millis(50);

pub(super) struct FileRounds {
    downtime_goal: Duration,
    /// When the copy of memory began. The daemon had just copied the files then.
    begun: Instant,
    running: Option<JoinHandle<FileRound>>,
    /// The last round of each request.
    finished: Vec<FileRound>,
}

impl FileRounds {
    pub fn new(downtime_goal: Duration) -> FileRounds {
        FileRounds { downtime_goal, begun: Instant::now(), running: None, finished: Vec::new() }
    }

    /// The predicted duration of the round in the pause.
    pub fn predicted(&self) -> Duration {
        self.finished.last().map_or(Duration::ZERO, |round| round.duration)
    }

    /// Has the daemon copy recent changes, after a round of memory that took `memory_round`. Returns whether the pause
    /// should wait for that.
    pub fn catch_up(&mut self, files: &Files, memory_round: Duration) -> bool {
        self.collect();
        if self.running.is_none() && files.are_copied() && self.are_behind(Instant::now(), memory_round) {
            self.running = Some(files.begin_catch_up());
        }
        let (Some(running), waiting) = (&self.running, Instant::now()) else { return false };
        while !running.is_finished() && waiting.elapsed() < WAIT {
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }

    fn collect(&mut self) {
        if let Some(thread) = self.running.take_if(|running| running.is_finished()) {
            // These rounds only shorten the pause, so a failure must not end the shim.
            let failed = FileRound { ended: Instant::now(), duration: Duration::ZERO, sent_bytes: 0 };
            self.finished.push(thread.join().unwrap_or(failed));
        }
    }

    fn are_behind(&self, now: Instant, memory_round: Duration) -> bool {
        let Some((first, latest)) = self.finished.first().zip(self.finished.last()) else {
            return now - self.begun > AGE_MAX;
        };
        // One round of memory always follows that of the files.
        let is_old = now - latest.ended > AGE_MAX + memory_round;
        // The job has written more during such a round.
        let was_long = latest.duration > self.downtime_goal / 2 && latest.sent_bytes >= LITTLE_BYTES;
        (is_old || was_long) && self.finished.len() < REQUESTS_MAX && now - first.ended < DELAY_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the pause waits `age_ms` after `count` equal rounds.
    fn waits(count: usize, duration_ms: u64, sent_bytes: u64, age_ms: u64) -> bool {
        let ms = Duration::from_millis;
        let mut rounds = FileRounds::new(ms(50));
        let round = FileRound { ended: rounds.begun, duration: ms(duration_ms), sent_bytes };
        rounds.finished = vec![round; count];
        rounds.are_behind(round.ended + ms(age_ms), ms(200))
    }

    #[test]
    fn the_pause_waits_for_the_writes_during_a_long_round() {
        assert!(waits(1, 3000, 200 << 20, 0));
        assert!(!waits(1, 10, 2 << 20, 0));
        assert!(!waits(1, 3000, 4096, 0), "a slow scan stays slow");
    }

    #[test]
    fn the_pause_waits_for_files_that_were_copied_long_ago() {
        assert!(waits(0, 0, 0, 200));
        assert!(!waits(1, 10, 0, 200));
        assert!(waits(1, 10, 0, 400));
    }

    #[test]
    fn files_that_never_catch_up_delay_the_pause_for_a_limited_time() {
        assert!(!waits(REQUESTS_MAX, 100, 20 << 20, 0));
        assert!(!waits(2, 3000, 200 << 20, 6000));
    }
}
