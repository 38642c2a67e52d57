//! The checking mode's search for lost wake-ups.
//!
//! A program learns from an edge-triggered watch that its socket is ready only while the watch has an event pending.
//! So readiness without such an event is correct on the target only if the source had it too.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, RawFd};

use checkpoint_model::error::{Error, Result};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use sys::fd_tables::Reader;
use sys::libc;

use crate::baseline;
use crate::job::Process;

const COMPARED: i16 = libc::POLLIN | libc::POLLOUT | libc::POLLRDHUP;

/// The readiness that no pending event announces, by job PID, the epoll instance's fd and the socket's fd.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unannounced(BTreeMap<(u32, RawFd, RawFd), i16>);

impl Unannounced {
    /// Examines stopped processes.
    pub fn read(processes: &[Process]) -> Result<Unannounced> {
        let read = || {
            let (reader, mut all) = (Reader::new()?, Unannounced(BTreeMap::new()));
            processes.iter().try_for_each(|process| all.add(&reader, process)).map(|()| all)
        };
        read().map_err(|error| Error::system("reading the readiness of the job's sockets", error))
    }

    /// Fails if the `target` has readiness that this, the source's, lacks.
    pub fn verify(&self, target: &Unannounced) -> Result<()> {
        let gained = |place, events: &i16| events & !self.0.get(place).copied().unwrap_or(0);
        match target.0.iter().map(|(place, events)| (place, gained(place, events))).find(|(_, events)| *events != 0) {
            None => Ok(()),
            Some(((process, _, number), events)) => Err(Error::Image(format!(
                "fd {number} of process {process} has become ready for the poll events {events:#x} without a wake-up"
            ))),
        }
    }

    fn add(&mut self, reader: &Reader, &Process { process, pid }: &Process) -> io::Result<()> {
        let table = reader.descriptors(pid)?;
        let sockets = FxHashMap::from_iter(table.iter().filter_map(|it| it.socket.and(Some((it.file, it.number)))));
        for epoll in table.iter().filter(|it| it.is_epoll) {
            for watch in reader.watches(epoll)?.iter().filter(|watch| baseline::is_edge_triggered(watch.events)) {
                let Some(&number) = sockets.get(&watch.file) else { continue };
                let (socket, wanted) = (sys::process::fetch_descriptor(pid, number)?, watch.events as i16 & COMPARED);
                let events = sys::fd::readiness(socket.as_fd(), wanted)? & wanted;
                if events != 0 && reader.are_pending(&[watch.id])? == [false] {
                    self.0.insert((process, epoll.number, number), events);
                }
            }
        }
        Ok(())
    }
}
