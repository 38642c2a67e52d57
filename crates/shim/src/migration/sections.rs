//! Collects what arrives in pieces: sections of the image, and the job's output.

use std::collections::BTreeMap;
use std::io;

use handoff::message::SectionKind;

use host::job_log::{Frame, Log};

/// Most bytes of all sections that are accepted: more than the buffers of every connection a job can have.
const MAX_BYTES: usize = 4 << 30;
/// Sections may take one part in so many of the free memory. The job itself needs the rest.
const PART_OF_FREE: usize = 2;

/// Sections, collected until they are complete.
#[derive(Debug)]
pub struct Sections {
    received: BTreeMap<SectionKind, Vec<u8>>,
    /// Bytes for which there is room.
    room: usize,
    /// Bytes received of each section, also of those that were taken out.
    lengths: BTreeMap<SectionKind, u64>,
}

impl Sections {
    /// For a machine with so much free memory.
    pub fn new(free_bytes: u64) -> Sections {
        let room = usize::try_from(free_bytes).unwrap_or(usize::MAX) / PART_OF_FREE;
        Sections { received: BTreeMap::new(), room: room.min(MAX_BYTES), lengths: BTreeMap::new() }
    }

    /// Adds a piece.
    ///
    /// # Errors
    /// There is no room for it.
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

    /// Counts a piece that was used at once and is not kept.
    pub fn count(&mut self, kind: SectionKind, piece: &[u8]) {
        *self.lengths.entry(kind).or_default() += piece.len() as u64;
    }

    /// Takes a section out.
    ///
    /// # Errors
    /// Nothing of the section has arrived.
    pub fn take(&mut self, kind: SectionKind) -> anyhow::Result<Vec<u8>> {
        self.received.remove(&kind).ok_or_else(|| anyhow::anyhow!("the {kind:?} section is missing"))
    }

    /// Compares what has arrived with the lengths that the source names at the end.
    ///
    /// # Errors
    /// A piece was lost.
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

/// The job's output log, which is written here while it arrives.
#[derive(Debug)]
pub struct OutputCopy {
    log: Log,
    /// The piece that is not yet a whole frame.
    rest: Vec<u8>,
}

impl OutputCopy {
    /// Begins with an empty log.
    pub fn new(log: Log) -> OutputCopy {
        OutputCopy { log, rest: Vec::new() }
    }

    /// Adds a piece.
    ///
    /// # Errors
    /// As write(2), or when the piece is no part of a log.
    pub fn append(&mut self, piece: &[u8]) -> io::Result<()> {
        self.rest.extend_from_slice(piece);
        let mut taken = 0;
        while let Some((frame, length)) = Frame::decode(&self.rest[taken..])? {
            self.log.append_frame(&frame)?;
            taken += length;
        }
        self.rest.drain(..taken);
        Ok(())
    }

    /// The log, with all whole frames.
    pub fn finish(self) -> Log {
        self.log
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
