//! Connections from the job to servers outside it.
//!
//! A connection to the node's syslog or journald is reconnected on the target ([`super::loggers`]). Any other can be
//! restored as closed if the user allows it. The source only reads these sockets, so an abort leaves them intact.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use checkpoint_model::obstacles::cause::{Cause, UnixAddress};
use checkpoint_sandbox::enter;
use sys::socket::diag::{self, UnixSocket};
use sys::{libc, socket};

use super::super::ScanContext;
use super::{LISTENING, address, parse_address};
use crate::scan::ScannedFile;

/// The socket that syslog(3) connects to.
const SYSLOG: &str = "/dev/log";
/// The socket to which programs connect their standard output.
pub(super) const JOURNAL_STDOUT: &str = "/run/systemd/journal/stdout";
/// The loggers' sockets, each with whether it speaks the syslog protocol.
const LOGGERS: [(&str, bool); 5] = [
    (SYSLOG, true),
    ("/run/systemd/journal/dev-log", true),
    ("/run/systemd/journal/syslog", true),
    ("/run/systemd/journal/socket", false),
    (JOURNAL_STDOUT, false),
];
/// The keyword that matches every server, in place of a path.
const ALL: &str = "all";
/// RCV_SHUTDOWN and SEND_SHUTDOWN, which a stream gets when its peer is closed.
const SHUT_BOTH: u8 = 3;

/// How one migration treats connections to servers outside the job.
#[derive(Debug, Default)]
pub struct NodeConnections {
    /// Servers whose connections are restored as closed.
    pub closed: Vec<PathBuf>,
}

/// How a socket with a peer outside the job is migrated.
pub(super) enum Outside {
    /// Reconnect it to the first of these paths that accepts the connection.
    Logger(Vec<PathBuf>),
    /// Restore it as if its peer had closed.
    Closed,
    Blocked(Cause),
}

/// Classifies a socket; `None` if it has no peer outside the job.
pub(super) fn classify(seen: &ScannedFile, socket: &UnixSocket, view: &ScanContext<'_>) -> io::Result<Option<Outside>> {
    let known = view.unix_sockets()?;
    let mut listeners = known.values().filter(|other| other.state == LISTENING && view.has_socket(other.inode));
    let is_outside = match socket.peer {
        None => false,
        // The server's end has no inode until it is accepted.
        Some(0) => {
            socket.kind != libc::SOCK_DGRAM
                && socket.shutdown != SHUT_BOTH
                && !listeners.clone().any(|listener| listener.waiting.contains(&socket.inode))
        }
        Some(peer) => !view.has_socket(peer),
    };
    if !is_outside || view.may_be_in_flight() {
        return Ok(None);
    }
    let server = parse_address(&socket::peer_address(seen.file()?.as_fd()).unwrap_or_default());
    // An accepted socket has the name of its listener, a client usually none.
    let is_accepted = server == UnixAddress::Unnamed || listeners.any(|listener| listener.name == socket.name);
    if is_accepted {
        let cause = match &socket.name {
            Some(own) => Cause::UnixClientOutside { listener: address(Some(own)) },
            None => Cause::UnixServerOutside { server },
        };
        return Ok(Some(Outside::Blocked(cause)));
    }
    let server = Server { address: server, inode: socket.peer.unwrap_or(0), view };
    // Unread data from the logger can't be put on a new connection. Restore it as closed, so that the job reads the
    // data and reconnects.
    if let Some(paths) = server.logger_paths(seen)? {
        if sys::fd::bytes_waiting(seen.file()?.as_fd())? > 0 {
            return Ok(Some(Outside::Closed));
        }
        return Ok(Some(Outside::Logger(paths)));
    }
    let closed = view.connections.map_or(&[][..], |connections| &connections.closed);
    if closed.iter().any(|path| path == Path::new(ALL)) || server.find_among(closed)?.is_some() {
        return Ok(Some(Outside::Closed));
    }
    Ok(Some(Outside::Blocked(Cause::UnixServerOutside { server: server.address })))
}

/// The other end of a connection.
struct Server<'a> {
    /// The server's bound address, which may differ from the path that the job connected to.
    address: UnixAddress,
    inode: u64,
    view: &'a ScanContext<'a>,
}

impl Server<'_> {
    /// If the server is a logger, returns the paths at which another node may provide the same service.
    fn logger_paths(&self, seen: &ScannedFile) -> io::Result<Option<Vec<PathBuf>>> {
        let UnixAddress::Path(bound) = &self.address else { return Ok(None) };
        let in_chroot = |root: &Path| root.join(SYSLOG.trim_start_matches('/'));
        let mut paths: Vec<PathBuf> = LOGGERS.iter().map(|(path, _)| PathBuf::from(path)).collect();
        paths.extend(std::fs::read_link(format!("/proc/{}/root", seen.pid)).map(|root| in_chroot(&root)));
        // The process may have left the chroot, or have got the socket from one that is in it.
        let is_in_a_chroot = bound.is_absolute() && bound.ends_with(in_chroot(Path::new("")));
        let Some(path) = self.find_among(&paths)?.or(is_in_a_chroot.then_some(bound)) else { return Ok(None) };
        let is_syslog = !LOGGERS.iter().any(|(known, is_syslog)| !is_syslog && path == Path::new(known));
        let fallback = (is_syslog && path != Path::new(SYSLOG)).then(|| PathBuf::from(SYSLOG));
        Ok(Some(std::iter::once(path.to_owned()).chain(fallback).collect()))
    }

    /// Returns the path that equals the server's address, or else the first that resolves to its socket file.
    fn find_among<'p>(&self, paths: &'p [PathBuf]) -> io::Result<Option<&'p Path>> {
        let mut paths = paths.iter().map(PathBuf::as_path);
        let bound = match &self.address {
            UnixAddress::Path(bound) => bound,
            UnixAddress::Abstract(name) => {
                let display_name = [b"@", name.as_slice()].concat();
                return Ok(paths.find(|path| path.as_os_str() == OsStr::from_bytes(&display_name)));
            }
            _ => return Ok(None),
        };
        if let Some(same) = paths.clone().find(|path| path == bound) {
            return Ok(Some(same));
        }
        if paths.len() == 0 {
            return Ok(None);
        }
        // A datagram server is in the node's network namespace; an accepted socket is in its client's.
        let inode = self.inode;
        let bound_file = || diag::open().and_then(|diag| diag::bound_file(&diag, inode)).ok().flatten();
        let on_node = bound_file();
        enter::enter(self.view.job.init, || {
            let file = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
            let own = [on_node.or_else(bound_file), file(bound).filter(|_| bound.is_absolute())];
            Ok(paths.find(|path| file(path).is_some_and(|file| own.contains(&Some(file)))))
        })
    }
}
