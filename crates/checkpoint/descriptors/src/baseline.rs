//! The *baseline*: the descriptors of external sockets as they were during pre-copy.
//!
//! The final image omits a socket whose only fd, flags and only epoll watch still equal its entry. The pause compares
//! values rather than tracking calls, so a wrong or outdated entry costs only time.

use std::os::fd::RawFd;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::ExternalKey;
use checkpoint_model::image::descriptors::{EpollWatch, Kind, OpenFile, Slot, TreeDescriptors};
use serde::{Deserialize, Serialize};
use sys::libc;

/// An entry of the baseline, which is sorted by process and fd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineEntry {
    pub process: u32,
    pub number: RawFd,
    pub key: ExternalKey,
    pub close_on_exec: bool,
    pub nonblocking: bool,
    pub watch: Option<Watch>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The instance's fd in the same process.
    pub epoll: RawFd,
    pub events: u32,
    pub data: u64,
}

impl BaselineEntry {
    /// F_GETFL.
    pub fn flags(&self) -> i32 {
        libc::O_RDWR | if self.nonblocking { libc::O_NONBLOCK } else { 0 }
    }
}

pub(crate) fn is_edge_triggered(events: u32) -> bool {
    events & libc::EPOLLET.cast_unsigned() != 0
}

/// Adds omitted sockets to an image whose indexes are in range.
pub(crate) fn expand(image: &mut TreeDescriptors, entries: &[BaselineEntry]) -> Result<()> {
    let TreeDescriptors { tables, files, .. } = image;
    for own in entries.chunk_by(|one, next| one.process == next.process) {
        let process = own[0].process;
        let table = tables.iter_mut().find(|table| table.processes == [process]).ok_or_else(|| conflict(process))?;
        let mut added = Vec::with_capacity(own.len());
        for entry @ &BaselineEntry { number, close_on_exec, .. } in own {
            let file = u32::try_from(files.len()).map_err(|_| conflict(process))?;
            files.push(OpenFile { flags: entry.flags(), kind: Kind::External(entry.key), owner: None });
            added.push(Slot { number, file, close_on_exec });
            let Some(Watch { epoll, events, data }) = entry.watch else { continue };
            let at = table.slots.binary_search_by_key(&epoll, |slot| slot.number);
            match at.map(|at| &mut files[table.slots[at].file as usize].kind) {
                Ok(Kind::Epoll { watches }) => watches.push(EpollWatch { number, file, events, data }),
                _ => return Err(conflict(process)),
            }
        }
        table.slots.append(&mut added);
        table.slots.sort_by_key(|slot| slot.number);
    }
    Ok(())
}

pub(crate) fn conflict(process: u32) -> Error {
    Error::Image(format!("the descriptors of process {process} conflict with its pre-copied sockets"))
}
