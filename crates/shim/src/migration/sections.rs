//! Reassembles the data that arrives in chunks: the image's sections, and the job's output log.

use std::collections::BTreeMap;
use std::io;

use handoff::message::SectionKind;

use host::job_log::{Frame, Log};

/// Maximum total size of all sections. It exceeds the buffers of all connections that a job can have.
const MAX_BYTES: usize = 4 << 30;
/// Sections may use at most 1/`PART_OF_FREE` of the available memory. The job itself needs the rest.
const PART_OF_FREE: usize = 2;

/// The received sections of the image, within a memory limit.
#[derive(Debug)]
pub struct Sections {
    received: BTreeMap<SectionKind, Vec<u8>>,
    /// Number of bytes that may still be added.
    room: usize,
    /// Bytes received for each section, including sections already consumed.
    lengths: BTreeMap<SectionKind, u64>,
}

impl Sections {
    /// Creates an empty collection for a node with `free_bytes` of available memory.
    pub fn new(free_bytes: u64) -> Sections {
        let room = usize::try_from(free_bytes).unwrap_or(usize::MAX) / PART_OF_FREE;
        Sections { received: BTreeMap::new(), room: room.min(MAX_BYTES), lengths: BTreeMap::new() }
    }

    /// Appends a chunk to a section.
    ///
    /// # Errors
    /// The memory limit is exceeded.
    pub fn append(&mut self, kind: SectionKind, piece: &[u8]) -> anyhow::Result<()> {
        let Some(room) = self.room.checked_sub(piece.len()) else {
            anyhow::bail!(
                "the target has too little free memory for the job's image, which exceeds half of it ({} MB)",
                self.received.values().map(Vec::len).sum::<usize>() >> 20
            );
        };
        self.room = room;
        self.received.entry(kind).or_default().extend_from_slice(piece);
        self.count(kind, piece);
        Ok(())
    }

    /// Counts a chunk that was consumed immediately instead of stored.
    pub fn count(&mut self, kind: SectionKind, piece: &[u8]) {
        *self.lengths.entry(kind).or_default() += piece.len() as u64;
    }

    /// Removes and returns a section.
    ///
    /// # Errors
    /// The section wasn't received.
    pub fn take(&mut self, kind: SectionKind) -> anyhow::Result<Vec<u8>> {
        self.received.remove(&kind).ok_or_else(|| anyhow::anyhow!("the {kind:?} section is missing"))
    }

    /// Compares the received lengths with those that the source reports at the end.
    ///
    /// # Errors
    /// A length differs.
    pub fn check(&self, expected: &[(SectionKind, u64)]) -> anyhow::Result<()> {
        for (kind, length) in expected {
            let here = self.lengths.get(kind).copied().unwrap_or(0);
            if here != *length {
                anyhow::bail!("{here} of {length} bytes of the {kind:?} section arrived");
            }
        }
        Ok(())
    }
}

/// The output logs of the job and its added containers, which are written here while they arrive.
#[derive(Debug)]
pub struct OutputCopy {
    log: Log,
    added: Vec<(String, Log)>,
    /// Received bytes that don't form a complete frame yet.
    rest: Vec<u8>,
}

impl OutputCopy {
    /// Begins with an empty log.
    pub fn new(log: Log) -> OutputCopy {
        OutputCopy { log, added: Vec::new(), rest: Vec::new() }
    }

    /// Adds the empty log of the next added container.
    pub fn add(&mut self, name: String, log: Log) {
        self.added.push((name, log));
    }

    /// Appends a chunk.
    ///
    /// # Errors
    /// As write(2), or the chunk isn't valid log data.
    pub fn append(&mut self, piece: &[u8]) -> io::Result<()> {
        self.rest.extend_from_slice(piece);
        let mut taken = 0;
        while let Some(number) = Frame::take_log_number(&mut self.rest[taken..])
            && let Some((frame, length)) = Frame::decode(&self.rest[taken..])?
        {
            self.log(number)?.append_frame(&frame)?;
            taken += length;
        }
        self.rest.drain(..taken);
        Ok(())
    }

    /// Applies [`Log::keep_from`] to a log. Its files here may be smaller than on the source.
    ///
    /// # Errors
    /// There is no such log.
    pub fn keep_from(&mut self, number: u8, offset: u64) -> io::Result<()> {
        self.log(number).map(|log| log.keep_from(Some(offset)))
    }

    fn log(&mut self, number: u8) -> io::Result<&mut Log> {
        let mut logs = std::iter::once(&mut self.log).chain(self.added.iter_mut().map(|(_, log)| log));
        logs.nth(number.into()).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// The job's log and those of its added containers, with all whole frames.
    pub fn finish(self) -> (Log, BTreeMap<String, Log>) {
        (self.log, self.added.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_leave_memory_for_the_job() {
        let mut sections = Sections::new(8 << 20);
        let piece = vec![0; 1 << 20];
        for _ in 0..2 {
            sections.append(SectionKind::Net, &piece).unwrap();
            sections.append(SectionKind::Tree, &piece).unwrap();
        }
        let error = sections.append(SectionKind::Tree, &piece).unwrap_err().to_string();
        assert!(error.contains("too little free memory") && error.contains("4 MB"), "{error}");
    }
}
