//! The checking mode's search for lost wake-ups.
//!
//! A program learns from an edge-triggered watch that its socket is ready only while the watch has an event pending.
//! So readiness without such an event is correct on the target only if the source had it too.

use std::io;
use std::os::fd::AsFd;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::descriptors::UnannouncedReadiness;
use rustc_hash::FxHashMap;
use sys::fd_tables::Reader;
use sys::libc;

use crate::baseline;
use crate::job::Process;

const COMPARED: i16 = libc::POLLIN | libc::POLLOUT | libc::POLLRDHUP;

/// Examines stopped processes.
pub fn read(processes: &[Process]) -> Result<UnannouncedReadiness> {
    let read = || {
        let (reader, mut all) = (Reader::new()?, UnannouncedReadiness::new());
        processes.iter().try_for_each(|process| add(&mut all, &reader, process)).map(|()| all)
    };
    read().map_err(|error| Error::system("reading the readiness of the job's sockets", error))
}

/// Fails if the `target` has readiness that the `source` lacks.
pub fn verify(source: &UnannouncedReadiness, target: &UnannouncedReadiness) -> Result<()> {
    let gained = |place, events: &i16| events & !source.get(place).copied().unwrap_or(0);
    match target.iter().map(|(place, events)| (place, gained(place, events))).find(|(_, events)| *events != 0) {
        None => Ok(()),
        Some(((process, _, number), events)) => Err(Error::Image(format!(
            "fd {number} of process {process} has become ready for the poll events {events:#x} without a wake-up"
        ))),
    }
}

fn add(all: &mut UnannouncedReadiness, reader: &Reader, &Process { process, pid }: &Process) -> io::Result<()> {
    let table = reader.descriptors(pid)?;
    let sockets = FxHashMap::from_iter(table.iter().filter_map(|it| it.socket.and(Some((it.file, it.number)))));
    for epoll in table.iter().filter(|it| it.is_epoll) {
        for watch in reader.watches(epoll)?.iter().filter(|watch| baseline::is_edge_triggered(watch.events)) {
            let Some(&number) = sockets.get(&watch.file) else { continue };
            let (socket, wanted) = (sys::process::fetch_descriptor(pid, number)?, watch.events as i16 & COMPARED);
            let events = sys::fd::readiness(socket.as_fd(), wanted)? & wanted;
            if events != 0 && reader.are_pending(&[watch.id])? == [false] {
                all.insert((process, epoll.number, number), events);
            }
        }
    }
    Ok(())
}
