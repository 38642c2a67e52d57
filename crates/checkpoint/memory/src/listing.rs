//! Lists a process's mappings with their flags, which mmap(2), madvise(2), mlock(2), mseal(2) and pkey_mprotect(2) set.
//!
//! Each round and the pause read the flags again, because a program can change them without a trace in its maps. They
//! come from the kernel's structures, or from the much slower smaps if those can't be read.

use std::collections::BTreeSet;
use std::io;

use sys::Pid;
use sys::memory::vm::{self, DetailedMapping, Mapping};
use sys::memory::vma::{Reader, Vma};

/// The mappings of a process as the kernel lists them. Two listings are cheap to compare.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    /// The text of maps, and the kernel's structures.
    Structures(Vec<u8>, Vec<Vma>),
    Smaps(Vec<DetailedMapping>),
}

impl Listing {
    pub fn read(reader: Option<&Reader>, pid: Pid) -> io::Result<Listing> {
        match reader.map(|reader| reader.read(pid)) {
            Some(Ok(structures)) => Ok(Listing::Structures(vm::maps_text(pid)?, structures)),
            _ => vm::detailed_maps(pid).map(Listing::Smaps),
        }
    }

    pub fn mappings(&self) -> io::Result<Vec<Mapping>> {
        match self {
            Listing::Structures(text, _) => vm::parse_maps(text),
            Listing::Smaps(all) => Ok(all.iter().map(|detailed| detailed.mapping.clone()).collect()),
        }
    }

    /// The details of one of the [mappings](Listing::mappings), unless it has just been created or removed.
    pub fn describe(&self, pid: Pid, mapping: &Mapping) -> Option<DetailedMapping> {
        match self {
            Listing::Structures(_, all) => {
                // A running process may have resized or split the mapping between the two reads.
                let from = all.partition_point(|own| own.end <= mapping.start);
                let overlapping = all[from..].iter().take_while(|own| own.start < mapping.end);
                let best =
                    overlapping.max_by_key(|own| own.end.min(mapping.end).saturating_sub(own.start.max(mapping.start)));
                best?.describe(pid, mapping.clone()).ok()
            }
            Listing::Smaps(all) => {
                let from = all.partition_point(|own| own.mapping.end <= mapping.start);
                all.get(from).filter(|own| own.mapping == *mapping).cloned()
            }
        }
    }

    /// The addresses at which a mapping is known to be [split](crate::splits).
    pub fn splits(&self) -> BTreeSet<u64> {
        let Listing::Structures(_, all) = self else { return BTreeSet::new() };
        let parts =
            all.array_windows().filter(|[lower, upper]| lower.end == upper.start && lower.shares_anon_vma(upper));
        parts.map(|[lower, _]| lower.end).collect()
    }
}
