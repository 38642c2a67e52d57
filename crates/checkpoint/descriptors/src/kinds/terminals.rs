//! Ends of pseudo-terminals, see [`checkpoint_sandbox::terminals`].

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use checkpoint_model::image::descriptors::{Kind, TerminalFile};
use checkpoint_model::image::terminals::{LiveTerminal, QueuedData, TerminalEnd, TerminalImage};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::terminals;
use checkpoint_sandbox::terminals::content::{self, PtyPair};
use sys::fd::{self, tty};
use sys::libc;

use super::{DumpContext, DumpError, Handler, ScanContext, index32};
use crate::scan::ScannedFile;

/// An end of a pseudo-terminal.
pub(crate) struct Terminal;

fn end(seen: &ScannedFile) -> Option<TerminalEnd> {
    seen.status.filter(|status| status.file_type() == libc::S_IFCHR).and_then(|status| terminals::end(status.special))
}

/// The pseudo-terminal index of a file that isn't hung up.
fn number(seen: &ScannedFile) -> io::Result<Option<u32>> {
    let (_, minor) = fd::device_numbers(match end(seen) {
        Some(TerminalEnd::Master) => return Ok(seen.info()?.value("tty-index:").and_then(|index| index.parse().ok())),
        Some(TerminalEnd::Slave) => seen.status.map_or(0, |status| status.special),
        Some(TerminalEnd::Controlling) => tty::device(seen.file()?.as_fd())?,
        None => return Ok(None),
    });
    Ok(Some(minor))
}

fn is_hung_up(seen: &ScannedFile) -> io::Result<bool> {
    match tty::modes(seen.file()?.as_fd()) {
        Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(true),
        other => other.map(|_| false),
    }
}

/// Finds the master of one of the job's pseudo-terminals.
pub(crate) fn master<'a>(wanted: u32, view: &ScanContext<'a>) -> io::Result<Option<BorrowedFd<'a>>> {
    if let Some(master) = external_master(wanted, view) {
        return Ok(Some(master));
    }
    for seen in &view.scan.files {
        let is_own = || seen.status.map(|status| status.device) == view.terminals();
        if end(seen) == Some(TerminalEnd::Master) && is_own() && number(seen)? == Some(wanted) {
            return Ok(Some(seen.file()?.as_fd()));
        }
    }
    Ok(None)
}

fn external_master<'a>(wanted: u32, view: &ScanContext<'a>) -> Option<BorrowedFd<'a>> {
    view.external.terminals().iter().find(|terminal| terminal.number() == wanted).map(|terminal| terminal.master())
}

/// Dumps the external terminals that no fd of the job refers to. They may still be controlling terminals.
pub(crate) fn dump_unopened(dump: &mut DumpContext<'_>) -> Result<(), DumpError> {
    for terminal in dump.view.external.terminals() {
        let number = Some(terminal.number());
        if !dump.image.terminals.iter().any(|image| image.number == number) {
            let live = Some(live(terminal.master(), terminal.number(), dump.view)?);
            dump.image.terminals.push(TerminalImage { number, live });
        }
    }
    Ok(())
}

impl Handler for Terminal {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        end(seen).is_some()
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        let foreign = || Ok(Some(Cause::ForeignTerminal { path: seen.path() }));
        let is_own = seen.status.map(|status| status.device) == view.terminals();
        match end(seen) {
            Some(TerminalEnd::Master) if is_own && seen.info()?.flags & libc::O_ACCMODE == libc::O_RDWR => Ok(None),
            Some(TerminalEnd::Master) if is_own => Ok(Some(Cause::TerminalMasterOneWay { path: seen.path() })),
            Some(TerminalEnd::Slave) if !is_own => foreign(),
            Some(TerminalEnd::Slave | TerminalEnd::Controlling) => {
                // A hung-up fd needs no master; a live terminal's master must be in the job, or external.
                if is_hung_up(seen)? || number(seen)?.map_or(Ok(None), |number| master(number, view))?.is_some() {
                    return Ok(None);
                }
                foreign()
            }
            _ => foreign(),
        }
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        if let Some(cause) = self.obstacle(seen, dump.view)? {
            return Err(DumpError::Blocked(cause));
        }
        let end = end(seen).ok_or(DumpError::Blocked(Cause::DescriptorChanged))?;
        let is_live = end == TerminalEnd::Master || !is_hung_up(seen)?;
        let number = match end {
            // A hung-up /dev/tty no longer refers to any terminal.
            TerminalEnd::Controlling if !is_live => None,
            _ => number(seen)?,
        };
        let master = number.map_or(Ok(None), |number| master(number, dump.view))?;
        // A hung-up terminal keeps its index only if the hang-up came from closing its master.
        let number = if is_live || master.is_none() { number } else { None };
        let known =
            |image: &TerminalImage| number.is_some() && (image.number, image.live.is_some()) == (number, is_live);
        let terminal = match dump.image.terminals.iter().position(known) {
            Some(index) => index,
            None => {
                let live = match (master, number) {
                    (Some(master), Some(number)) if is_live => Some(live(master, number, dump.view)?),
                    _ => None,
                };
                dump.image.terminals.push(TerminalImage { number, live });
                dump.image.terminals.len() - 1
            }
        };
        Ok(Kind::Terminal(TerminalFile { terminal: index32(terminal), end }))
    }
}

/// Whether the job has the slave open.
fn has_slave(wanted: u32, view: &ScanContext<'_>) -> io::Result<bool> {
    for seen in &view.scan.files {
        let is_slave = matches!(end(seen), Some(TerminalEnd::Slave | TerminalEnd::Controlling));
        if is_slave && !is_hung_up(seen)? && number(seen)? == Some(wanted) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Dumps a live terminal's state, and leaves it unchanged.
fn live(master: BorrowedFd<'_>, number: u32, view: &ScanContext<'_>) -> Result<LiveTerminal, DumpError> {
    let events = fd::readiness(master, libc::POLLPRI)?;
    // Opening and closing a slave that has never been open would signal a hang-up to the master.
    if events & libc::POLLHUP == 0 && external_master(number, view).is_none() && !has_slave(number, view)? {
        return Err(DumpError::Blocked(Cause::TerminalUnopened { number }));
    }
    let packet = tty::is_packet(master)?;
    if packet && events & libc::POLLPRI != 0 {
        return Err(DumpError::Blocked(Cause::TerminalStatusUnread { number }));
    }
    let locked = tty::is_locked(master)?;
    if locked {
        tty::set_locked(master, false)?;
    }
    let slave = tty::open_slave(master, libc::O_RDWR | libc::O_NOCTTY | libc::O_NONBLOCK);
    if locked {
        tty::set_locked(master, true)?;
    }
    let slave = slave?;
    let slave = slave.as_fd();
    if [master, slave].map(tty::line_discipline).into_iter().any(|found| found.ok() != Some(tty::N_TTY)) {
        return Err(DumpError::Blocked(Cause::TerminalLineDiscipline { number }));
    }
    let session = tty::session(master).ok().and_then(|leader| view.job.job_pid_of_host(sys::Pid::from_raw(leader)));
    let node = fd::status(slave)?;
    let modes = tty::modes(slave)?;
    tty::set_packet(master, false)?;
    let pair = PtyPair { master, slave, modes };
    let mut waiting = QueuedData::default();
    let taken = pair.take(&mut waiting);
    let put = pair.put(&waiting);
    tty::set_packet(master, packet)?;
    if let Err(error) = &put {
        tracing::error!(%error, terminal = number, "can't put back a terminal's buffered data; some of it is lost");
    }
    taken.and(put)?;
    if !content::fits_new_terminal(&waiting) {
        return Err(DumpError::Blocked(Cause::TerminalOverfull { number }));
    }
    Ok(LiveTerminal {
        session,
        modes,
        window: tty::window(slave)?,
        locked,
        packet,
        exclusive: tty::is_exclusive(slave)?,
        mode: node.mode & 0o7777,
        owner: (node.uid, node.gid),
        waiting,
    })
}
