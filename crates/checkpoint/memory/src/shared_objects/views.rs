//! Finds the mappings through which processes can write to a shared object.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;

use checkpoint_model::ranges::Span;
use sys::memory::vm::{self, Mapping};
use sys::proc::Proc;
use sys::{Pid, libc};

use super::tripwire::Tripwire;

/// How often `/proc` is listed before giving up on a listing without new processes.
const LISTINGS_MAX: usize = 8;

/// Consecutive addresses that map consecutive pages of an object, and are or may become writable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct View {
    pub addresses: Span,
    /// The offset of the first address in the object.
    pub offset: u64,
}

impl View {
    /// Appends the view to an ascending list, merging it with the last one if it continues it.
    pub fn append_to(self, views: &mut Vec<View>) {
        match views.last_mut() {
            Some(last) if last.addresses.end == self.addresses.start && last.offsets().end == self.offset => {
                last.addresses.end = self.addresses.end;
            }
            _ => views.push(self),
        }
    }

    /// The addresses at which the view maps these offsets, if any.
    pub fn addresses_of(self, offsets: Span) -> Option<Span> {
        let Span { start, end } = offsets.overlap(self.offsets())?;
        Some(Span { start: start - self.offset + self.addresses.start, end: end - self.offset + self.addresses.start })
    }

    /// The offsets of addresses within the view.
    pub fn offsets_of(self, Span { start, end }: Span) -> Span {
        Span { start: start - self.addresses.start + self.offset, end: end - self.addresses.start + self.offset }
    }

    fn offsets(self) -> Span {
        self.offsets_of(self.addresses)
    }
}

/// Lists a process's views of each of these objects. A process that has exited has none.
pub(super) fn of_process(pid: Pid, objects: &[&Tripwire]) -> Vec<Vec<View>> {
    let mappings = vm::maps(pid).unwrap_or_default();
    let views = |object: &&Tripwire| {
        let mut views = Vec::new();
        for mapping in mappings.iter().filter(|mapping| is_view(pid, mapping, object)) {
            let addresses = Span { start: mapping.start, end: mapping.end };
            View { addresses, offset: mapping.offset }.append_to(&mut views);
        }
        views
    };
    objects.iter().map(views).collect()
}

/// A mapping that changes meanwhile counts as a view.
fn is_view(pid: Pid, mapping: &Mapping, object: &Tripwire) -> bool {
    if !mapping.shared || (mapping.device, mapping.inode) != object.identity() {
        return false;
    }
    let link = format!("/proc/{pid}/map_files/{:x}-{:x}", mapping.start, mapping.end);
    let is_read_only = !mapping.write && fs::symlink_metadata(&link).is_ok_and(|link| link.mode() & libc::S_IWUSR == 0);
    !is_read_only && !fs::metadata(&link).is_ok_and(|file| !object.may_be(&file))
}

/// Calls `visit` with the result of [`of_process`] for every process of the machine. Returns false if processes are
/// created too quickly to see all: one may have passed its mappings to a child, and exited.
pub(super) fn of_all_processes(objects: &[&Tripwire], mut visit: impl FnMut(Pid, Vec<Vec<View>>)) -> bool {
    let mut seen = HashSet::new();
    for _ in 0..LISTINGS_MAX {
        let Ok(mut new) = Proc::own().processes() else { return false };
        new.retain(|number| seen.insert(*number));
        if new.is_empty() {
            return true;
        }
        for pid in new.into_iter().map(|number| Pid::from_raw(number.cast_signed())) {
            visit(pid, of_process(pid, objects));
        }
    }
    false
}
