//! Reconnects the job's syslog and journald sockets on the target.
//!
//! Messages that the job has sent are already queued at the source's logger, and survive closing the job's end. The
//! image records the peer as closed, which is what the job sees if the target has no such logger.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::descriptors::{LoggerConnection, TreeDescriptors, UnixImage};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::enter;
use serde_bytes::ByteBuf;
use sys::inject::SyscallBatch;
use sys::proc::{Proc, Task};
use sys::socket::diag::UnixSocket;
use sys::{Pid, fd, libc, socket};

use super::super::sockets::shut;
use super::super::{DumpError, ScanContext};
use super::callers::as_effective;
use super::outside_peers::JOURNAL_STDOUT;
use crate::job::{Job, SyscallInjector};
use crate::scan::ScannedFile;

/// journald saves the header of each stdout stream here, for its own restart.
const JOURNAL_STREAMS: &str = "/run/systemd/journal/streams";
/// The lines of a stream's header, by their keys in that file, with what systemd-cat(1) would send.
const HEADER: [(&str, &str); 7] = [
    ("IDENTIFIER=", ""),
    ("UNIT=", ""),
    ("PRIORITY=", "6"),
    ("LEVEL_PREFIX=", "1"),
    ("FORWARD_TO_SYSLOG=", "0"),
    ("FORWARD_TO_KMSG=", "0"),
    ("FORWARD_TO_CONSOLE=", "0"),
];

/// The reconnected sockets, by index.
pub(crate) type Reconnected = BTreeMap<usize, OwnedFd>;

/// Describes a connection to a logger. The caller sets the index of its socket.
pub(super) fn describe(
    seen: &ScannedFile,
    socket: &UnixSocket,
    paths: Vec<PathBuf>,
    view: &ScanContext<'_>,
) -> std::result::Result<LoggerConnection, DumpError> {
    let pid = view.job.pid_of(seen.process).unwrap_or(seen.pid);
    let (proc, task) = (Proc::own(), Task::Process(pid.as_raw().unsigned_abs()));
    let status = proc.status(task)?;
    let mut header = Vec::new();
    if socket.kind == libc::SOCK_STREAM && paths.iter().any(|path| path == Path::new(JOURNAL_STDOUT)) {
        let name = format!("{}:{}", fd::status(seen.file()?.as_fd())?.device, socket.peer.unwrap_or(0));
        let saved = match std::fs::read(Path::new(JOURNAL_STREAMS).join(name)) {
            Ok(saved) => saved,
            // The job may be in the middle of its header, and the target would get parts of it twice.
            Err(_) if Path::new(JOURNAL_STREAMS).is_dir() => {
                return Err(DumpError::Blocked(Cause::JournalStreamStarting));
            }
            Err(_) => [b"IDENTIFIER=", proc.stat(task)?.comm.as_slice()].concat(),
        };
        header = stream_header(&saved);
    }
    let paths = paths.into_iter().map(|path| ByteBuf::from(path.into_os_string().into_vec())).collect();
    Ok(LoggerConnection {
        socket: 0,
        process: seen.process,
        user: (status.uids[1], status.gids[1]),
        paths,
        header: header.into(),
    })
}

/// The header of a stdout stream, from the state that journald has saved.
fn stream_header(saved: &[u8]) -> Vec<u8> {
    let mut header = Vec::new();
    for (key, default) in HEADER {
        let value = saved.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(key.as_bytes()));
        header.extend(unescape(value.unwrap_or(default.as_bytes())).into_iter().filter(|byte| *byte != b'\n'));
        header.push(b'\n');
    }
    header
}

/// Decodes C-style escapes.
fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    loop {
        let (byte, rest) = match text {
            [] => return plain,
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                ((high - b'0') << 6 | (middle - b'0') << 3 | (low - b'0'), rest)
            }
            [b'\\', letter, rest @ ..] => {
                let control = b"abtnvfr".iter().zip(7..).find(|(known, _)| *known == letter);
                (control.map_or(*letter, |(_, byte)| byte), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
        };
        plain.push(byte);
        text = rest;
    }
}

/// Connects the job's sockets to this node's loggers, where they exist. The stubs must not have changed their root yet.
pub fn reconnect(image: &TreeDescriptors, job: &Job<'_>, injector: &mut dyn SyscallInjector) -> Result<Reconnected> {
    let mut connected = Reconnected::new();
    for logger in &image.loggers {
        let index = logger.socket as usize;
        let (Some(socket), Some(pid)) = (image.sockets.get(index), job.pid_of(logger.process)) else {
            return Err(Error::Image("a connection to a logger without its socket or process".into()));
        };
        let failed = |error| Error::process(logger.process, "connecting it to the node's logger", error);
        match connect(logger, socket, pid, job.init, injector).map_err(failed)? {
            Some(socket) => drop(connected.insert(index, socket)),
            None => tracing::info!(process = logger.process, "no logger accepts the job's connection; it is closed"),
        }
    }
    Ok(connected)
}

/// Connects from within the process, as its own user: a logger identifies the sender by SO_PEERCRED, and the job may
/// control the path.
fn connect(
    logger: &LoggerConnection,
    image: &UnixImage,
    pid: Pid,
    init: Pid,
    injector: &mut dyn SyscallInjector,
) -> io::Result<Option<OwnedFd>> {
    // Use a non-blocking socket, so that a stuck logger can't prolong the pause.
    let make = || socket::socket(libc::AF_UNIX, image.kind | libc::SOCK_NONBLOCK, 0);
    let socket = enter::visit(init, libc::CLONE_NEWNET, make)?;
    let (uid, gid) = logger.user;
    for path in &logger.paths {
        let number = injector.import(logger.process, socket.as_fd())?;
        let mut batch = SyscallBatch::new();
        let address = sys::socket::unix::address(path);
        let place = batch.data(&address);
        let call = as_effective(&mut batch, logger.user, |batch| {
            batch.syscall(libc::SYS_connect, &[number.into(), place.into(), address.len().into()])
        });
        batch.require(libc::SYS_close, &[number.into()]);
        if injector.run(logger.process, &batch)?.get(call).is_err() {
            continue;
        }
        let sender = Some((pid.as_raw(), uid, gid));
        if !logger.header.is_empty() && socket::send_as(socket.as_fd(), &logger.header, &[], sender).is_err() {
            return Ok(None);
        }
        shut(socket.as_fd(), image.shutdown)?;
        return Ok(Some(socket));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_header_matches_journalds_saved_state() {
        let saved = b"# This is private data. Do not parse\nPRIORITY=3\nLEVEL_PREFIX=0\nFORWARD_TO_SYSLOG=1\n\
                      FORWARD_TO_KMSG=0\nFORWARD_TO_CONSOLE=0\nSTREAM_ID=ab\nIDENTIFIER=caf\\303\\251\\t\\\\\\n\n";
        assert_eq!(stream_header(saved), "café\t\\\n\n3\n0\n1\n0\n0\n".as_bytes());
    }
}
