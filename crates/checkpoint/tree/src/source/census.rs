//! Measures a running job, so that its migration can be predicted. A process that exits meanwhile counts as empty.

use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::TrackedProcess;
use sys::proc::Task;

use super::Source;

/// The numbers of the objects that a dump handles one by one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Census {
    /// Living processes.
    pub processes: usize,
    /// Their threads.
    pub threads: usize,
    /// Their file descriptors.
    pub descriptors: usize,
    /// Their memory mappings, as of the last round or sample.
    pub mappings: usize,
}

impl Source {
    /// Counts the job's objects.
    pub fn census(&self) -> Result<Census> {
        let proc = &self.inside.proc;
        let mut census = Census { mappings: self.tracker.mapping_count(), ..Census::default() };
        for TrackedProcess { process, pid, .. } in self.inside.living()? {
            census.processes += 1;
            census.threads += proc.thread_count(process).unwrap_or(0);
            census.descriptors += std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
        }
        Ok(census)
    }

    /// The bytes that a [sample](Source::sample) counts more than once, because they are shared since a fork.
    pub fn duplicate_bytes(&self) -> Result<u64> {
        let duplicates = |next: &TrackedProcess| {
            let text = self.inside.proc.read_text(Task::Process(next.process), "smaps_rollup").ok()?;
            let kibibytes = |name| text.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
            Some(kibibytes("Anonymous:")?.saturating_sub(kibibytes("Pss_Anon:")?) << 10)
        };
        let living = self.inside.living()?;
        Ok(if living.len() > 1 { living.iter().filter_map(duplicates).sum() } else { 0 })
    }

    /// Reads one in every `stride` of the pages that a [sample](Source::sample) has counted.
    pub fn read_spread_pages(&mut self, stride: usize) -> Result<Vec<u8>> {
        self.tracker.read_spread_pages(stride).map_err(|error| Error::system("sampling the job's memory", error))
    }
}
