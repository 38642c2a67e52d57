//! Recreates Unix sockets.
//!
//! Connected pairs come from socketpair(2) if neither end has a name. Otherwise they come from a temporary listener,
//! because an accepted socket inherits its listener's name. [`Callers`] give each end the right `SO_PEERCRED`.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

use checkpoint_model::image::descriptors::{PeerCredentials, Unaccepted, UnixImage, UnixMessage, UnixState};
use sys::{fd, libc, socket};

use super::super::sockets::{set_options, shut};
use super::callers::{Callers, as_user, user};
use super::loggers::Reconnected;
use super::scratch::{Roots, Scratch, Scratches, bind_in_scratch, with_root};
use crate::socket_options::has_options;

/// All Unix sockets of an image.
#[derive(Debug)]
pub(crate) struct Restored {
    /// The sockets, by index.
    pub sockets: Vec<OwnedFd>,
    /// The temporary locations of their socket files.
    pub scratches: Scratches,
    /// Set if queued messages carry fds. The queues can only be filled once those files exist.
    pub unfinished: Option<Unfinished>,
}

/// Sockets whose queues haven't been filled yet.
#[derive(Debug)]
pub(crate) struct Unfinished {
    made: BTreeMap<usize, OwnedFd>,
    gone: BTreeMap<usize, OwnedFd>,
    bound: HashMap<usize, usize>,
}

/// The fds of the files in flight, by file index.
pub(crate) type InFlight = HashMap<u32, RawFd>;

/// Fills the queues and completes the sockets. Must run in the job's namespaces.
pub(crate) fn finish(
    images: &[UnixImage],
    pid_of: &(dyn Fn(u32) -> Option<i32> + Sync),
    Unfinished { made, gone, bound }: Unfinished,
    scratches: Scratches,
    in_flight: &InFlight,
) -> io::Result<Scratches> {
    let Scratches { files: scratches, roots } = scratches;
    let (pairs, callers) = (Pairs::new(), Callers::default());
    let mut builder =
        Builder { images, pid_of, callers, temporary: None, made, gone, pairs, bound, scratches, roots, in_flight };
    builder.fill_all()?;
    Ok(Scratches { files: builder.scratches, roots: builder.roots })
}

/// Socket pairs that the stubs have created, by the index of the first end.
pub(crate) type Pairs = BTreeMap<usize, (OwnedFd, OwnedFd)>;

/// Lists the pairs whose ends both report the same process in SO_PEERCRED. That process has to call socketpair(2)
/// itself. Returns the first end's index, the socket type, and the job PID, user and group.
pub(crate) fn self_created_pairs(images: &[UnixImage]) -> Vec<(usize, i32, (u32, u32, u32))> {
    let mut pairs = Vec::new();
    for (index, image) in images.iter().enumerate() {
        let peer = match image.state {
            UnixState::Connected(peer) if peer as usize > index => images.get(peer as usize),
            UnixState::Orphaned => Some(image),
            _ => None,
        };
        let Some(peer) = peer else { continue };
        if let Some((uid, gid, Some(process))) = image.peer_credentials
            && image.peer_credentials == peer.peer_credentials
            && image.name.is_none()
            && peer.name.is_none()
        {
            pairs.push((index, image.kind, (process, uid, gid)));
        }
    }
    pairs
}

/// Recreates the sockets. Must run in the job's namespaces. `pid_of` translates job PIDs into host PIDs.
pub(crate) fn make(
    images: &[UnixImage],
    pid_of: &(dyn Fn(u32) -> Option<i32> + Sync),
    callers: Callers,
    pairs: Pairs,
    reconnected: Reconnected,
) -> io::Result<Restored> {
    let mut builder = Builder {
        images,
        pid_of,
        callers,
        temporary: None,
        made: BTreeMap::new(),
        gone: BTreeMap::new(),
        pairs,
        bound: HashMap::new(),
        scratches: Vec::new(),
        roots: Roots::default(),
        in_flight: &InFlight::new(),
    };
    for index in 0..images.len() {
        builder.check(index)?;
    }
    for (index, socket) in reconnected {
        if images.get(index).is_some_and(|image| image.name.is_some()) {
            builder.bind(index, socket.as_fd())?;
        }
        builder.made.insert(index, socket);
    }
    // Create connected pairs before listeners: their temporary listeners need the same abstract names, which can't be
    // bound twice.
    for index in 0..images.len() {
        builder.connected(index)?;
    }
    builder.temporary = None;
    for index in 0..images.len() {
        builder.listening(index)?;
    }
    for index in 0..images.len() {
        builder.single(index)?;
    }
    let waits = images.iter().flat_map(|image| &image.queue).any(|message| !message.files.is_empty());
    let unfinished = if waits {
        let made = builder.made.iter().map(|(index, fd)| Ok((*index, fd.try_clone()?))).collect::<io::Result<_>>()?;
        Some(Unfinished { made, gone: std::mem::take(&mut builder.gone), bound: std::mem::take(&mut builder.bound) })
    } else {
        builder.fill_all()?;
        None
    };
    let Builder { made, scratches: files, roots, .. } = builder;
    Ok(Restored { sockets: made.into_values().collect(), scratches: Scratches { files, roots }, unfinished })
}

struct Builder<'a> {
    images: &'a [UnixImage],
    pid_of: &'a (dyn Fn(u32) -> Option<i32> + Sync),
    callers: Callers,
    /// The listener of the latest connection, which the next one probably needs too.
    temporary: Option<TemporaryListener>,
    made: BTreeMap<usize, OwnedFd>,
    /// Temporary peers of orphaned sockets, kept until the queues are filled.
    gone: BTreeMap<usize, OwnedFd>,
    pairs: Pairs,
    /// For each socket bound to a path, its index in `scratches`.
    bound: HashMap<usize, usize>,
    scratches: Vec<Scratch>,
    roots: Roots,
    in_flight: &'a InFlight,
}

struct TemporaryListener {
    kind: i32,
    name: Vec<u8>,
    server: Option<PeerCredentials>,
    socket: OwnedFd,
    scratch: Option<Scratch>,
}

fn broken(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid Unix socket in the image: {what}"))
}

impl Builder<'_> {
    /// Checks that a socket's references to other sockets are in range.
    fn check(&self, index: usize) -> io::Result<()> {
        let inside = |other: u32| (other as usize) < self.images.len();
        let fine = match &self.images[index].state {
            UnixState::Connected(peer) => inside(*peer),
            UnixState::Listening { waiting, .. } => {
                let clients = self.images[index].unaccepted.iter().filter_map(|connection| connection.client);
                clients.chain(waiting.iter().copied()).all(inside)
            }
            _ => true,
        };
        if fine { Ok(()) } else { Err(broken("peer index out of range")) }
    }

    fn is_datagram(&self, index: usize) -> bool {
        self.images[index].kind == libc::SOCK_DGRAM
    }

    fn address(&self, index: usize) -> Option<&[u8]> {
        self.images[index].name.as_ref().map(|name| name.address.as_slice())
    }

    fn fd(&self, index: usize) -> io::Result<BorrowedFd<'_>> {
        self.made.get(&index).map(AsFd::as_fd).ok_or_else(|| broken("a socket is used before it is created"))
    }

    /// Creates connected and orphaned stream sockets, and unnamed datagram pairs.
    fn connected(&mut self, index: usize) -> io::Result<()> {
        if self.made.contains_key(&index) {
            return Ok(());
        }
        let image = &self.images[index];
        let peer = match image.state {
            UnixState::Connected(peer) => Some(peer as usize),
            UnixState::Orphaned => None,
            _ => return Ok(()),
        };
        if self.is_datagram(index) && (image.name.is_some() || peer.is_some_and(|peer| self.address(peer).is_some())) {
            return Ok(());
        }
        let (own, other) = match self.pairs.remove(&index) {
            Some(pair) => pair,
            None => self.pair(index, peer)?,
        };
        match peer {
            Some(peer) if peer != index => self.made.insert(peer, other),
            _ => self.gone.insert(index, other),
        };
        self.made.insert(index, own);
        Ok(())
    }

    /// Fills all queues, then connects datagram sockets and applies shutdowns and options.
    fn fill_all(&mut self) -> io::Result<()> {
        for index in 0..self.images.len() {
            self.fill_connected(index)?;
        }
        for index in 0..self.images.len() {
            self.fill_datagrams(index)?;
        }
        for index in 0..self.images.len() {
            self.connect_datagrams(index)?;
        }
        let mut with_defaults = None;
        for index in 0..self.images.len() {
            self.finish(index, &mut with_defaults)?;
        }
        Ok(())
    }

    /// Fills the queue of a socket from [`Builder::connected`], and restores the connection's shutdown state.
    fn fill_connected(&mut self, index: usize) -> io::Result<()> {
        let image = &self.images[index];
        if let Some(other) = self.gone.remove(&index) {
            let own = self.fd(index)?;
            large_send_buffer(other.as_fd())?;
            self.fill(other.as_fd(), Some(own), &image.queue)?;
            if image.reset {
                // Closing a socket with unread data causes ECONNRESET at its peer.
                fd::write(own, b"x")?;
            }
            return Ok(());
        }
        let UnixState::Connected(peer) = image.state else { return Ok(()) };
        let peer = peer as usize;
        // Named datagram sockets are filled by `fill_datagrams`.
        if self.is_datagram(index) && (image.name.is_some() || self.address(peer).is_some()) {
            return Ok(());
        }
        let other = self.fd(peer)?;
        if !image.queue.is_empty() {
            large_send_buffer(other)?;
            self.fill(other, Some(self.fd(index)?), &image.queue)?;
        }
        // A socket can't be filled after shutdown, so shut down both ends once the second is filled.
        if peer < index {
            shut(self.fd(index)?, image.shutdown)?;
            shut(other, self.images[peer].shutdown)?;
        }
        Ok(())
    }

    /// Creates a connected pair, and returns the socket and its peer.
    fn pair(&mut self, index: usize, peer: Option<usize>) -> io::Result<(OwnedFd, OwnedFd)> {
        let images = self.images;
        let name = |end: usize| images[end].name.as_ref().map(|name| name.address.as_slice());
        let (own_name, peer_name) = (name(index), peer.and_then(name));
        // Each end reports the other's credentials.
        let (own, other) = (peer.and_then(|peer| images[peer].peer_credentials), images[index].peer_credentials);
        let is_shared = |name: &[u8]| {
            images.iter().filter(|image| image.name.as_ref().is_some_and(|own| own.address == name)).count() > 1
        };
        let kind = images[index].kind;
        // The named end is the accepted one. If both have names, either may be, but one that shares its name with other
        // sockets must be.
        match (own_name, peer_name) {
            (None, None) => as_user(user(other), || socket::socket_pair(kind)),
            (_, Some(name)) if own_name.is_none() || is_shared(name) => {
                self.connect(kind, (name, other), (own_name, own))
            }
            _ => {
                let (client, server) = self.connect(kind, (own_name.unwrap_or_default(), own), (peer_name, other))?;
                Ok((server, client))
            }
        }
    }

    /// Creates a client and an accepted socket through a temporary listener with the server's name.
    fn connect(
        &mut self,
        kind: i32,
        (name, server): (&[u8], Option<PeerCredentials>),
        (client_name, client): (Option<&[u8]>, Option<PeerCredentials>),
    ) -> io::Result<(OwnedFd, OwnedFd)> {
        let fits =
            |known: &TemporaryListener| (known.kind, known.name.as_slice(), known.server) == (kind, name, server);
        let listener = match self.temporary.take().filter(fits) {
            Some(listener) => listener,
            None => {
                let socket = socket::socket(libc::AF_UNIX, kind, 0)?;
                let scratch = bind_in_scratch(&self.roots, socket.as_fd(), name, None)?;
                self.callers.listen(server, socket.as_fd(), 1)?;
                TemporaryListener { kind, name: name.to_vec(), server, socket, scratch }
            }
        };
        let socket = socket::socket(libc::AF_UNIX, kind, 0)?;
        if let Some(name) = client_name {
            bind_in_scratch(&self.roots, socket.as_fd(), name, None)?;
        }
        self.callers.connect(client, socket.as_fd(), name, listener.scratch.as_ref())?;
        let accepted = socket::accept(listener.socket.as_fd())?;
        self.temporary = Some(listener);
        Ok((socket, accepted))
    }

    fn listening(&mut self, index: usize) -> io::Result<()> {
        let image = &self.images[index];
        let UnixState::Listening { backlog, waiting } = &image.state else { return Ok(()) };
        let fd = socket::socket(libc::AF_UNIX, image.kind, 0)?;
        self.bind(index, fd.as_fd())?;
        let backlog = i32::try_from(*backlog).unwrap_or(i32::MAX);
        let unread: Vec<_> = waiting.iter().map(|client| Unaccepted::of(Some(*client))).collect();
        let waiting = if image.unaccepted.is_empty() { &unread } else { &image.unaccepted };
        if !waiting.is_empty() {
            self.callers.listen(image.peer_credentials, fd.as_fd(), i32::MAX)?;
        }
        for connection in waiting {
            let client = connection.client.map(|client| client as usize);
            let socket = socket::socket(libc::AF_UNIX, image.kind | libc::SOCK_NONBLOCK, 0)?;
            if let Some(client) = client.filter(|client| self.address(*client).is_some()) {
                self.bind(client, socket.as_fd())?;
            }
            if let Some(name) = &connection.closed_name {
                name_closed(&self.roots, socket.as_fd(), name)?;
            }
            let address = self.address(index).ok_or_else(|| broken("a listener without a name"))?;
            let scratch = self.bound.get(&index).map(|scratch| &self.scratches[*scratch]);
            self.callers.connect(connection.credentials(), socket.as_fd(), address, scratch)?;
            large_send_buffer(socket.as_fd())?;
            self.fill(socket.as_fd(), None, &connection.queue)?;
            if let Some(client) = client {
                self.made.insert(client, socket);
            }
        }
        self.callers.listen(image.peer_credentials, fd.as_fd(), backlog)?;
        self.made.insert(index, fd);
        Ok(())
    }

    /// Creates the remaining sockets: unconnected ones, and named datagram sockets.
    fn single(&mut self, index: usize) -> io::Result<()> {
        if self.made.contains_key(&index) {
            return Ok(());
        }
        let image = &self.images[index];
        if image.state == UnixState::Waiting {
            return Err(broken("a pending client has no listener"));
        }
        let fd = socket::socket(libc::AF_UNIX, image.kind, 0)?;
        if image.name.is_some() {
            self.bind(index, fd.as_fd())?;
        }
        self.made.insert(index, fd);
        Ok(())
    }

    fn fill_datagrams(&mut self, index: usize) -> io::Result<()> {
        let image = &self.images[index];
        // Unnamed pairs are already filled.
        let Some(address) = self.address(index) else { return Ok(()) };
        if !self.is_datagram(index) {
            return Ok(());
        }
        for message in &image.queue {
            let sender = (0..self.images.len())
                .find(|other| !message.sender.is_empty() && self.address(*other) == Some(message.sender.as_slice()));
            let credentials = credentials(message, self.pid_of);
            let temporary;
            let mut borrowed = None;
            let from = match sender {
                Some(sender) => self.fd(sender)?,
                None => {
                    temporary = socket::socket(libc::AF_UNIX, libc::SOCK_DGRAM, 0)?;
                    if !message.sender.is_empty() {
                        // The sender has been closed, so bind its name temporarily.
                        borrowed = bind_in_scratch(&self.roots, temporary.as_fd(), &message.sender, None)?;
                    }
                    temporary.as_fd()
                }
            };
            large_send_buffer(from)?;
            let files = self.files(message)?;
            self.with_address_root(index, || {
                socket::send_as_with_descriptors(from, &message.data, address, credentials, &files)
            })?;
            drop(borrowed);
        }
        Ok(())
    }

    fn connect_datagrams(&mut self, index: usize) -> io::Result<()> {
        let UnixState::Connected(peer) = self.images[index].state else { return Ok(()) };
        let peer = peer as usize;
        if !self.is_datagram(index) {
            return Ok(());
        }
        // An unnamed pair is already connected.
        let Some(address) = self.address(peer) else { return Ok(()) };
        let fd = self.fd(index)?;
        self.with_address_root(peer, || socket::connect(fd, address))
    }

    /// Applies a socket's shutdown state and options. `with_defaults` is the index of a socket whose options are known
    /// to be those of a new pair, as most are.
    fn finish(&self, index: usize, with_defaults: &mut Option<usize>) -> io::Result<()> {
        let image = &self.images[index];
        let fd = self.fd(index)?;
        if !matches!(image.state, UnixState::Connected(_) | UnixState::Orphaned) || self.is_datagram(index) {
            shut(fd, image.shutdown)?;
        }
        let is_plain = |end: &UnixImage| end.name.is_none() && end.queue.is_empty() && end.kind == libc::SOCK_STREAM;
        let is_new_pair = matches!(image.state, UnixState::Connected(peer) if is_plain(image) && is_plain(&self.images[peer as usize]));
        let is_known = with_defaults.is_some_and(|known| self.images[known].options == image.options);
        if is_new_pair && (is_known || has_options(fd, &image.options)) {
            *with_defaults = Some(index);
            return Ok(());
        }
        set_options(fd, &image.options)
    }

    /// The fds attached to a message.
    fn files(&self, message: &UnixMessage) -> io::Result<Vec<RawFd>> {
        let file = |index: &u32| {
            self.in_flight.get(index).copied().ok_or_else(|| broken("a descriptor refers to a missing file"))
        };
        message.files.iter().map(file).collect()
    }

    /// Fills the queue of `to`, which is `None` if it hasn't been accepted.
    fn fill(&self, from: BorrowedFd<'_>, to: Option<BorrowedFd<'_>>, queue: &[UnixMessage]) -> io::Result<()> {
        queue.iter().try_for_each(|message| match to {
            Some(to) if message.is_urgent && message.data.is_empty() => {
                socket::unix::send_urgent(from, 0).and_then(|()| socket::discard_urgent(to))
            }
            _ => send(from, message, self.pid_of, &self.files(message)?),
        })
    }

    /// Binds a socket to its name.
    fn bind(&mut self, index: usize, fd: BorrowedFd<'_>) -> io::Result<()> {
        let name = self.images[index].name.as_ref().ok_or_else(|| broken("a listener without a name"))?;
        // Accepted sockets report their listener's file, but only one socket may recreate it.
        let is_taken = name.file.as_ref().is_some_and(|file| {
            self.bound.keys().any(|other| {
                self.images[*other].name.as_ref().and_then(|other| other.file.as_ref()).map(|other| &other.path)
                    == Some(&file.path)
            })
        });
        let file = name.file.as_ref().filter(|_| !is_taken);
        let file = file.map(|file| (file, self.images[index].inode));
        if let Some(scratch) = bind_in_scratch(&self.roots, fd, &name.address, file)? {
            self.bound.insert(index, self.scratches.len());
            self.scratches.push(scratch);
        }
        Ok(())
    }

    /// Runs `work` with a root directory in which this socket's address resolves to it.
    fn with_address_root<T: Send>(&self, index: usize, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        match self.bound.get(&index) {
            Some(&scratch) => with_root(&self.scratches[scratch], work),
            None => work(),
        }
    }
}

fn credentials(message: &UnixMessage, pid_of: &dyn Fn(u32) -> Option<i32>) -> Option<(i32, u32, u32)> {
    let (process, uid, gid) = message.credentials?;
    // A sender outside the job appears as PID 0 inside it, and so does this process.
    let own = i32::try_from(std::process::id()).unwrap_or(0);
    Some((process.and_then(pid_of).unwrap_or(own), uid, gid))
}

/// Sends a whole message over a connection, with these open files.
pub(crate) fn send(
    from: BorrowedFd<'_>,
    message: &UnixMessage,
    pid_of: &dyn Fn(u32) -> Option<i32>,
    mut files: &[RawFd],
) -> io::Result<()> {
    let mut rest: &[u8] = &message.data;
    let flags = if message.is_urgent { libc::MSG_OOB } else { 0 };
    loop {
        let (sender, files) = (credentials(message, pid_of), std::mem::take(&mut files));
        let sent = socket::send_as_with_flags(from, rest, &[], sender, files, flags)?;
        rest = &rest[sent.min(rest.len())..];
        if rest.is_empty() {
            return Ok(());
        }
    }
}

/// Names the client of a pending connection that is about to be closed, unless another socket has taken that name.
pub(crate) fn name_closed(roots: &Roots, fd: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    match bind_in_scratch(roots, fd, name, None) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(()),
        other => other.map(drop),
    }
}

/// Enlarges the send buffer so that the whole queue fits. The original size is restored last.
pub(crate) fn large_send_buffer(fd: BorrowedFd<'_>) -> io::Result<()> {
    socket::set_int_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, 256i32 << 20)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;

    use super::*;
    use checkpoint_model::image::descriptors::{SocketFile, UnixName};

    fn listener(directory: &Path, name: &str) -> UnixImage {
        let path = directory.join(name).as_os_str().as_bytes().to_vec();
        let family = u16::try_from(libc::AF_UNIX).expect("it is small").to_ne_bytes();
        let file = SocketFile { path: path.clone().into(), owner: (0, 0), mode: 0o600, acl: Default::default() };
        UnixImage {
            inode: 0,
            kind: libc::SOCK_STREAM,
            name: Some(UnixName { address: [&family[..], &path].concat().into(), file: Some(file) }),
            state: UnixState::Listening { backlog: 1, waiting: Vec::new() },
            shutdown: 0,
            reset: false,
            queue: Vec::new(),
            peer_credentials: None,
            options: Vec::new(),
            unaccepted: Vec::new(),
        }
    }

    fn names_in(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).expect("the directory exists");
        let mut names: Vec<String> =
            entries.map(|entry| entry.expect("readable").file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    #[test]
    fn sockets_of_one_directory_share_a_scratch_directory() {
        let directory = tempfile::tempdir().expect("a directory");
        let images: Vec<UnixImage> = ["a", "b", "c"].map(|name| listener(directory.path(), name)).into();
        let mut made = make(&images, &|_| None, Callers::default(), Pairs::new(), Reconnected::new()).expect("restore");
        let scratch = names_in(directory.path());
        assert_matches!(&scratch[..], [one] if one.starts_with(".migd-"), "{scratch:?}");
        made.scratches.publish(&[]).expect("the names are free");
        made.scratches.keep();
        drop(made);
        assert_eq!(names_in(directory.path()), ["a", "b", "c"]);
    }

    #[test]
    fn an_unlinked_socket_path_may_be_the_parent_of_another() {
        let directory = tempfile::tempdir().expect("a directory");
        for names in [["a", "a/b"], ["a/b", "a"]] {
            let mut images: Vec<UnixImage> = names.map(|name| listener(directory.path(), name)).into();
            images.iter_mut().filter_map(|image| image.name.as_mut()).for_each(|name| name.file = None);
            assert_eq!(
                make(&images, &|_| None, Callers::default(), Pairs::new(), Reconnected::new())
                    .expect("restore")
                    .sockets
                    .len(),
                2
            );
        }
    }

    #[test]
    fn unpublished_sockets_leave_no_files() {
        let directory = tempfile::tempdir().expect("a directory");
        let images: Vec<UnixImage> = ["a", "b"].map(|name| listener(directory.path(), name)).into();
        drop(make(&images, &|_| None, Callers::default(), Pairs::new(), Reconnected::new()).expect("restore"));
        assert_eq!(names_in(directory.path()), [""; 0]);
    }
}
