//! Finds the databases of a frozen job's processes.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::os::fd::RawFd;
use std::os::unix::fs::FileExt;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::descriptors::{Kind, PathImage, PathKind, Slot, TreeDescriptors};
use checkpoint_model::image::file_numbers::{FileNumber, KeptNumbers};
use sys::{Pid, libc};

use super::{number_of, stat_calls};

/// The first bytes of an SQLite database that isn't encrypted.
pub const SQLITE_MAGIC: [u8; 16] = *b"SQLite format 3\0";

/// How much it matters that a file keeps its numbers, if it is a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// They are kept in the processes that support it.
    Wanted,
    /// The dump fails if another process has the file open.
    Required,
}

/// Lists the databases of one process among the files that have a `need`.
pub(crate) fn dump(
    (process, pid): (u32, Pid),
    descriptors: &TreeDescriptors,
    need: &dyn Fn(FileNumber) -> Option<Need>,
) -> Result<Option<KeptNumbers>> {
    let failed = |error| Error::process(process, "reading the numbers of its files", error);
    let slots = descriptors.tables.iter().filter(|table| table.processes.contains(&process)).flat_map(|it| &it.slots);
    let regular = |slot: &Slot| {
        let file =
            descriptors.files.get(slot.file as usize).filter(|it| it.flags & libc::O_ACCMODE != libc::O_WRONLY)?;
        let Kind::Path(PathImage { path, what: PathKind::Regular { size }, .. }) = &file.kind else { return None };
        Some((path.as_slice(), (slot.number, *size)))
    };
    let by_path = HashMap::<_, _>::from_iter(slots.filter_map(regular));
    let (mut files, mut required) = (BTreeMap::new(), None);
    for (path, &(descriptor, size)) in &by_path {
        let Some(need) = need(number_of(pid, descriptor).map_err(failed)?) else { continue };
        // An encrypted database is recognized by its shared memory file, and an empty file may yet become one.
        let database = match path.strip_suffix(b"-shm").and_then(|database| by_path.get(database)) {
            Some((database, _)) => *database,
            None if size == 0 || has_magic(pid, descriptor) => descriptor,
            None => continue,
        };
        files.insert(number_of(pid, database).map_err(failed)?, database);
        required = required.or((need == Need::Required).then_some(path));
    }
    if files.is_empty() {
        return Ok(None);
    }
    let files = files.into_iter().map(|(number, descriptor)| (descriptor, number)).collect();
    match (stat_calls::of_process(pid), required) {
        (None, Some(path)) => Err(Error::Refused(format!(
            "process {process} has opened the SQLite database {}, whose inode number it would see change",
            String::from_utf8_lossy(path)
        ))),
        (libraries, _) => Ok(libraries.map(|libraries| KeptNumbers { process, files, libraries })),
    }
}

/// Reads through the process's own descriptor, because opening the file could break a lease.
fn has_magic(pid: Pid, descriptor: RawFd) -> bool {
    let mut start = [0; SQLITE_MAGIC.len()];
    let file = sys::process::fetch_descriptor(pid, descriptor).map(File::from);
    file.and_then(|file| file.read_exact_at(&mut start, 0)).is_ok() && start == SQLITE_MAGIC
}
