//! Unix sockets.
//!
//! `sock_diag(7)` reports each socket's peer, and queued messages are peeked. [`outside_peers`] classifies sockets
//! whose peer is outside the job. [`restore`] recreates the sockets on the target.

pub(crate) mod callers;
mod claim;
pub(crate) mod loggers;
pub(crate) mod outside_peers;
pub(crate) mod restore;
pub(crate) mod scratch;

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;

use checkpoint_model::image::descriptors::{
    Kind, LoggerConnection, SocketFile, Unaccepted, UnixImage, UnixMessage, UnixName, UnixState,
};
use checkpoint_model::obstacles::cause::{Cause, UnixAddress};
use serde_bytes::ByteBuf;
use sys::socket::diag::{Name, UnixSocket};
use sys::{Pid, fd, libc, socket};

use self::outside_peers::Outside;
use super::{DumpContext, DumpError, Handler, ScanContext};
use crate::in_flight::Message;
use crate::job::Job;
use crate::scan::ScannedFile;
use crate::unix_queue;

/// States as sock_diag shows them.
const LISTENING: u8 = 10;
const ESTABLISHED: u8 = 1;
/// Maximum number of directory entries searched for another link to a socket file. The search runs during the pause.
const MAX_NAMES_SEARCHED: usize = 4096;

/// A Unix socket.
pub(crate) struct Unix;

impl Handler for Unix {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        is_unix(seen).unwrap_or(false)
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        let Some(inode) = seen.socket() else { return Ok(None) };
        let known = view.unix_sockets()?;
        let Some(socket) = known.get(&inode) else {
            return check_foreign_namespace(seen, view);
        };
        if socket.state == LISTENING {
            let listener = address(socket.name.as_ref());
            if socket.waiting.iter().any(|client| *client != 0 && !view.has_socket(*client)) && !view.may_be_in_flight()
            {
                return Ok(Some(Cause::UnixClientConnecting { listener }));
            }
            if socket.waiting.is_empty() || seen.info()?.value("scm_fds:") == Some("0") {
                return Ok(None);
            }
            let has_sent = |client: &&u64| known.get(*client).is_none_or(|client| client.backlog > 0);

            return Ok(socket
                .waiting
                .iter()
                .find(has_sent)
                .map(|client| Cause::UnixDescriptorsUnaccepted { listener, client: *client }));
        }
        if let Some(cause) = unix_queue::obstacle(seen.file()?.as_fd(), socket.kind) {
            return Ok(Some(cause));
        }
        match outside_peers::classify(seen, socket, view)? {
            Some(Outside::Blocked(cause)) => Ok(Some(cause)),
            Some(Outside::Logger(paths)) => match loggers::describe(seen, socket, paths, view) {
                Ok(_) => Ok(None),
                Err(DumpError::Blocked(cause)) => Ok(Some(cause)),
                Err(DumpError::System(error)) => Err(error),
            },
            Some(Outside::Closed) | None => Ok(None),
        }
    }

    fn dump(&self, seen: &ScannedFile, index: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        if dump.sockets.is_empty() {
            number_sockets(dump)?;
        }
        let inode = seen.socket().unwrap_or_default();
        let known = dump.view.unix_sockets()?.get(&inode).filter(|known| known.state != LISTENING);
        let outside = match known {
            Some(known) => outside_peers::classify(seen, known, dump.view)?,
            None => self.obstacle(seen, dump.view)?.map(Outside::Blocked),
        };
        if let Some(Outside::Blocked(cause)) = outside {
            return Err(DumpError::Blocked(cause));
        }
        let socket = dump.sockets.get(&inode).copied().ok_or(DumpError::Blocked(Cause::DescriptorChanged))?;
        let is_detached = outside.is_some();
        if let (Some(known), Some(Outside::Logger(paths))) = (known, outside) {
            dump.image.loggers.push(LoggerConnection { socket, ..loggers::describe(seen, known, paths, dump.view)? });
        }
        let queue = dump.queues.remove(&index).unwrap_or_default();
        let image = image(seen, inode, queue, is_detached, dump)?;
        // Skip accepted sockets: there may be thousands, and they only report their listener's file.
        let may_own_file = image.kind == libc::SOCK_DGRAM || !matches!(image.state, UnixState::Connected(_));
        if may_own_file && image.name.as_ref().is_some_and(|name| name.file.is_some()) {
            let file = fd::status(socket::bound_file(seen.file()?.as_fd())?.as_fd())?;
            dump.image.socket_files.push((file.device, file.inode, file.modified_ns));
        }
        if let Some(place) = dump.image.sockets.get_mut(socket as usize) {
            *place = image;
        }
        Ok(Kind::Unix(socket))
    }
}

/// Checks a non-external socket that belongs to a network namespace outside the job.
fn check_foreign_namespace(seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
    // A socket whose peer is closed needs no sock_diag data. It remains from an external connection that the caller has
    // closed.
    if is_peer_closed(seen)? {
        return Ok(None);
    }
    // While the job runs, this is most likely an external socket created after the caller listed its keys. That can't
    // happen during the pause, or for the standard streams, which exist from the job's start.
    if !view.is_frozen && seen.number > libc::STDERR_FILENO {
        return Ok(None);
    }
    Ok(Some(Cause::UnixSocketInherited))
}

fn is_peer_closed(seen: &ScannedFile) -> io::Result<bool> {
    Ok(fd::readiness(seen.file()?.as_fd(), libc::POLLIN)? & libc::POLLHUP != 0)
}

fn is_unix(seen: &ScannedFile) -> io::Result<bool> {
    if seen.socket().is_none() {
        return Ok(false);
    }
    let domain = socket::int_option(seen.file()?.as_fd(), libc::SOL_SOCKET, libc::SO_DOMAIN)?;
    Ok(domain == libc::AF_UNIX)
}

/// Gives each Unix socket of the job its index, so that sockets can refer to those dumped later.
fn number_sockets(dump: &mut DumpContext<'_>) -> Result<(), DumpError> {
    let known = dump.view.unix_sockets()?;
    for file in &dump.view.scan.files {
        let Some(inode) = file.socket() else { continue };
        if dump.view.key(file).is_some() || !(known.contains_key(&inode) || is_unix(file)?) {
            continue;
        }
        dump.sockets.insert(inode, super::index32(dump.image.sockets.len()));
        dump.image.sockets.push(UnixImage {
            inode,
            kind: 0,
            name: None,
            state: UnixState::Idle,
            shutdown: 0,
            reset: false,
            queue: Vec::new(),
            peer_credentials: None,
            options: Vec::new(),
            unaccepted: Vec::new(),
        });
    }
    Ok(())
}

/// Dumps a socket. With `is_detached`, its peer is outside the job and is recorded as closed.
fn image(
    seen: &ScannedFile,
    inode: u64,
    waiting: Vec<Message>,
    is_detached: bool,
    dump: &DumpContext<'_>,
) -> Result<UnixImage, DumpError> {
    let known = dump.view.unix_sockets()?;
    let fd = seen.file()?.as_fd();
    let orphan;
    let socket = match known.get(&inode) {
        Some(socket) => socket,
        None if is_peer_closed(seen)? => {
            let kind = socket::int_option(fd, libc::SOL_SOCKET, libc::SO_TYPE)?;
            orphan =
                UnixSocket { inode, kind, state: ESTABLISHED, peer: Some(0), shutdown: 3, ..UnixSocket::default() };
            &orphan
        }
        None => return Err(DumpError::Blocked(Cause::DescriptorChanged)),
    };
    let state = if is_detached { UnixState::Orphaned } else { state(socket, inode, dump)? };
    let reset = state == UnixState::Orphaned && fd::readiness(fd, 0)? & libc::POLLERR != 0;
    let queue = match state {
        UnixState::Listening { .. } => Vec::new(),
        UnixState::Idle if socket.kind == libc::SOCK_STREAM => Vec::new(),
        _ => queue(waiting, dump.view.job),
    };
    let peer_credentials = match state {
        UnixState::Idle => None,
        _ => socket::peer_credentials(fd).ok().map(|(pid, uid, gid)| {
            let process = (pid > 0).then(|| dump.view.job.job_pid_of_host(Pid::from_raw(pid))).flatten();
            (uid, gid, process)
        }),
    };
    Ok(UnixImage {
        inode,
        kind: socket.kind,
        name: name(seen, dump.view)?,
        state,
        shutdown: socket.shutdown,
        reset,
        queue,
        peer_credentials,
        options: seen.unix_options()?,
        unaccepted: socket.waiting.iter().map(|client| Unaccepted::of(dump.sockets.get(client).copied())).collect(),
    })
}

fn state(socket: &UnixSocket, inode: u64, dump: &DumpContext<'_>) -> Result<UnixState, DumpError> {
    if socket.state == LISTENING {
        let index = |client: &u64| dump.sockets.get(client).copied();
        let waiting = socket.waiting.iter().filter(|client| **client != 0).map(index).collect::<Option<Vec<u32>>>();
        let waiting = waiting.ok_or_else(|| {
            DumpError::Blocked(Cause::UnixClientConnecting { listener: address(socket.name.as_ref()) })
        })?;
        return Ok(UnixState::Listening { backlog: socket.backlog, waiting });
    }
    match socket.peer {
        None => Ok(UnixState::Idle),
        Some(0) => {
            let known = dump.view.unix_sockets()?;
            let waits = known.values().any(|listener| listener.waiting.contains(&inode));
            Ok(if waits { UnixState::Waiting } else { UnixState::Orphaned })
        }
        Some(peer) => {
            let peer = dump.sockets.get(&peer).copied();
            peer.map(UnixState::Connected)
                .ok_or(DumpError::Blocked(Cause::UnixServerOutside { server: UnixAddress::Unnamed }))
        }
    }
}

/// Converts queued messages to their images.
pub(crate) fn queue(waiting: Vec<Message>, job: &Job<'_>) -> Vec<UnixMessage> {
    let number = |pid: i32| (pid > 0).then(|| job.job_pid_of_host(Pid::from_raw(pid))).flatten();
    let message = |Message { peeked, files, is_urgent }| UnixMessage {
        data: ByteBuf::from(peeked.data),
        sender: ByteBuf::from(peeked.sender),
        credentials: peeked.credentials.map(|(pid, uid, gid)| (number(pid), uid, gid)),
        files: files.into_iter().map(super::index32).collect(),
        is_urgent,
    };
    waiting.into_iter().map(message).collect()
}

fn name(seen: &ScannedFile, view: &ScanContext<'_>) -> Result<Option<UnixName>, DumpError> {
    let fd = seen.file()?.as_fd();
    let address = socket::local_address(fd)?;
    // An unnamed socket's address has only the family.
    if address.len() <= 2 {
        return Ok(None);
    }
    let file = if address[2] == 0 { None } else { file(seen, view)? };
    Ok(Some(UnixName { address: ByteBuf::from(address), file }))
}

/// The file a socket is bound to, when its path still leads to it.
pub(crate) fn file(seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<SocketFile>> {
    let file = match socket::bound_file(seen.file()?.as_fd()) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let path = fd::link_of(file.as_fd())?;
    let status = fd::status(file.as_fd())?;
    let matches =
        |found_status: &fd::Status| (found_status.device, found_status.inode) == (status.device, status.inode);
    let found = view.path_to(seen, path.as_bytes(), matches);
    let Some(path) = found.or_else(|| other_name(path.as_bytes(), &status, view)) else { return Ok(None) };
    let (mode, acl) = (status.mode & 0o7777, sys::fs::inodes::acl(file.as_fd())?.into());
    Ok(Some(SocketFile { path: ByteBuf::from(path), mode, owner: (status.uid, status.gid), acl }))
}

/// Finds another hard link to a socket file in the same directory. Some servers publish a socket atomically: they bind
/// a temporary name, link it to the public one, and unlink the first.
fn other_name(path: &[u8], status: &fd::Status, view: &ScanContext<'_>) -> Option<Vec<u8>> {
    if status.links == 0 {
        return None;
    }
    let directory = &path[..path.iter().rposition(|&byte| byte == b'/')? + 1];
    view.roots().iter().find_map(|(process, root)| {
        let top = format!("/proc/{process}/root");
        let listed = std::fs::read_dir(OsStr::from_bytes(&[top.as_bytes(), directory].concat())).ok()?;
        let mut paths =
            listed.take(MAX_NAMES_SEARCHED).flatten().map(|entry| [directory, entry.file_name().as_bytes()].concat());
        let matches = |path: &Vec<u8>| {
            let found_status = view.status_for(*process, path);
            found_status
                .is_ok_and(|found_status| (found_status.device, found_status.inode) == (status.device, status.inode))
        };
        paths.find(matches).map(|path| [root.as_slice(), &path].concat())
    })
}

fn address(name: Option<&Name>) -> UnixAddress {
    match name {
        Some(Name::Path(path)) => UnixAddress::Path(OsStr::from_bytes(path).into()),
        Some(Name::Abstract(name)) => UnixAddress::Abstract(name.clone()),
        None => UnixAddress::Unnamed,
    }
}

/// Parses a `struct sockaddr_un`.
fn parse_address(address: &[u8]) -> UnixAddress {
    match address.get(2..) {
        Some([0, name @ ..]) => UnixAddress::Abstract(name.to_vec()),
        Some(path @ [_, ..]) => UnixAddress::Path(OsStr::from_bytes(path.strip_suffix(&[0]).unwrap_or(path)).into()),
        _ => UnixAddress::Unnamed,
    }
}
