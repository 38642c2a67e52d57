//! Turns the sockets of an image into kernel sockets.
//!
//! No segment leaves the node before the plane is resumed, so a target that fails or is aborted has affected no peer.

pub(super) mod accept_queue;
mod catch_up;
mod connection;
pub(super) mod early;
mod early_queues;
mod ports;
mod send_queue;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use api::sockets::SocketKey;
use netstack::portable::{Connection, Endpoint};
use netstack::{Instant, Stack, StackImage, State};
use rustc_hash::{FxHashMap, FxHashSet};
use sys::net::kernel_tcp::Injector;
use sys::socket::unix::{self, Half};
use sys::socket::{self, set_int_option};

use self::connection::Repair;
use self::ports::EphemeralPorts;
use super::offsets::Offsets;
use super::path::{Mode, Selector};
use super::{KernelTcp, decode};
use crate::bridge::options::kernel_options::SocketOptions;
use crate::bridge::{BridgeImage, Connect, Family, ProgramSocket};

const SOMAXCONN: &str = "/proc/sys/net/core/somaxconn";
const SOMAXCONN_DEFAULT: u32 = 4096;
/// The key of the sockets that no program holds.
const ORPHAN: SocketKey = SocketKey(u64::MAX);

/// A socket between the two steps of the restore.
struct Rebuilt {
    fd: OwnedFd,
    socket: ProgramSocket,
    is_placed: bool,
    ports: EphemeralPorts,
}

impl KernelTcp {
    /// Moves the sockets from the images into the kernel, and returns those that no process has yet. The pump's stack, which
    /// `thaw` builds, gets the rest.
    pub(crate) fn thaw(
        &mut self,
        (mut image, bridge): (StackImage, &mut BridgeImage),
        now: Instant,
        thaw: impl FnOnce(StackImage) -> io::Result<Stack>,
    ) -> io::Result<(Stack, BTreeMap<SocketKey, OwnedFd>)> {
        let mut ends = BTreeMap::new();
        let (sockets, mut unchanged) = self.export(&mut image, bridge)?;
        self.cookies.set_last_sent(image.last_cookie());
        image.remove_sockets();
        let mut stack = thaw(image)?;
        self.early.values().try_for_each(|outdated| connection::disconnect(outdated.fd.as_fd()))?;

        let (injector, ports) = (self.loopback.injector(), EphemeralPorts::read()?);
        let rebuild = |socket: ProgramSocket| {
            let early = self.early.remove(&socket.key).filter(|early| early.can_become(&socket));
            let (is_placed, is_bound) = early.as_ref().map_or((false, false), |it| (it.is_placed, it.socket.is_some()));
            let fd = early.map_or_else(|| socket.options.open(), |early| Ok(early.fd))?;
            let rebuilt = Rebuilt { fd, socket, is_placed, ports };
            if !is_bound {
                rebuilt.bind(self.user).map_err(|error| rebuilt.explain(error))?;
            }
            Ok(rebuilt)
        };
        let mut rebuilt = sockets.into_iter().map(rebuild).collect::<io::Result<Vec<_>>>()?;
        rebuilt
            .iter_mut()
            .try_for_each(|it| it.rebuild(&injector, &mut self.offsets).map_err(|error| it.explain(error)))?;
        self.verify(&rebuilt)?;
        for early in &mut unchanged {
            if let Some(connection) = early.socket.as_ref().and_then(|socket| self.caught_up.get_mut(&socket.key)) {
                let offset = early.catch_up(connection, (ports, &injector))?;
                self.offsets.insert(connection.local, connection.remote, offset)?;
            }
        }
        tracing::info!(
            early = unchanged.len(),
            caught_up = self.caught_up.len(),
            rebuilt = rebuilt.len(),
            unsent = unchanged.iter().map(|early| early.unsent.bytes).sum::<usize>(),
            "restored the sockets"
        );
        let connected =
            rebuilt.iter().map(|it| &it.socket).chain(unchanged.iter().filter_map(|early| early.socket.as_deref()));
        complete_local_handshakes(&mut stack, now, connected, (&injector, &mut self.offsets))?;

        self.path.set_mode(Mode::Pump);
        // Data for a local peer must not arrive while that is in repair mode.
        rebuilt.iter().filter_map(|it| it.repair(&injector)).try_for_each(|repair| ports::leave_repair(repair.fd))?;
        self.loopback.set_blocked(false);
        for it in rebuilt {
            it.resume(&injector).map_err(|error| it.explain(error))?;
            if let Some(alias) = it.socket.alias {
                ends.insert(alias, it.fd.try_clone()?);
            }
            ends.extend((!it.is_placed && it.socket.key != ORPHAN).then_some((it.socket.key, it.fd)));
        }
        for early::Early { fd, socket, is_placed, family, .. } in unchanged {
            let Some(socket) = socket else { continue };
            let (options, connection) = (&socket.options, self.caught_up.get(&socket.key));
            if let Some(connection) = connection {
                Repair { fd: fd.as_fd(), family, ports, connection, injector: &injector, is_early: false }.resume()?;
            }
            if connection.is_some_and(|it| it.written.bytes.len() + it.written.omitted > 0) {
                options.apply(fd.as_fd())?;
            } else {
                // An early socket has this option, and repair mode has cleared it.
                if options.tcp.reuse_address == connection.is_some() {
                    set_reuse(fd.as_fd(), options.tcp.reuse_address)?;
                }
                if options.tcp.keepalive {
                    set_keepalive(fd.as_fd(), true)?;
                }
            }
            ends.extend((!is_placed).then_some((socket.key, fd)));
        }
        (self.early, self.early_queues, self.previewed, self.caught_up) = Default::default();
        stack.handshakes(now).for_each(|it| self.path.add(Selector::Handshake(it.local.port(), it.remote), None));
        self.handshakes = stack.connections_without_socket().0;
        if self.handshakes == 0 || !injector.must_replay() {
            self.offsets.detach_if_unused();
        }
        Ok((stack, ends))
    }

    /// Returns the sockets to rebuild in the order of doing so, and takes the early ones that are current or catch up.
    fn export(
        &mut self,
        image: &mut StackImage,
        bridge: &mut BridgeImage,
    ) -> io::Result<(Vec<ProgramSocket>, Vec<early::Early>)> {
        let is_restored = |key: &&SocketKey| {
            self.early.get(key).is_some_and(|early| early.socket.is_some()) && !self.overtaken.contains_key(key)
        };
        let current: FxHashSet<SocketKey> = self.unchanged.iter().filter(is_restored).copied().collect();
        // In the order of their creation, the descriptors close faster.
        let unchanged = self
            .unchanged
            .iter()
            .filter(|key| current.contains(key))
            .filter_map(|key| self.early.remove(key))
            .collect();
        let held = bridge.take_sockets().into_iter().filter(|socket| !current.contains(&socket.key()));
        let held = held.map(|socket| socket.export(|id| image.take(id))).collect::<Option<Vec<_>>>();
        let mut sockets = held.ok_or_else(|| io::Error::other("a socket's image is corrupt"))?;
        for socket in &mut sockets {
            if let Some(connection) = self.overtaken.remove(&socket.key) {
                socket.endpoint = Endpoint::Connection(connection);
            }
        }
        sockets.extend(image.export_orphans().map(|connection| ProgramSocket {
            key: ORPHAN,
            alias: None,
            options: Arc::new(SocketOptions::of_orphan(if connection.local.is_ipv4() {
                Family::V4
            } else {
                Family::V6
            })),
            endpoint: Endpoint::Connection(connection),
            connect: Connect::Reported,
            is_read_shut: false,
        }));
        // A terminated connection briefly needs its addresses, which a later one may have.
        sockets.sort_by_key(|socket| match socket.endpoint {
            Endpoint::Listener(..) => 1,
            Endpoint::Connection(Connection { state: State::Closed, .. }) => 0,
            _ => 2,
        });
        Ok((sockets, unchanged))
    }

    /// Compares the kernel's sequence numbers with the image. The kernel reports no error if it drops an injected segment.
    fn verify(&self, rebuilt: &[Rebuilt]) -> io::Result<()> {
        let mut expected = FxHashMap::default();
        for it in rebuilt {
            let (connections, is_queued) = match &it.socket.endpoint {
                Endpoint::Listener(_, _, queue) => (&queue[..], true),
                Endpoint::Connection(connection) => (std::slice::from_ref(connection), false),
                _ => continue,
            };
            let is_injected = |it: &&Connection| {
                let has_data = is_queued && !it.unread.bytes.is_empty() || it.unread.urgent.is_some();
                !matches!(it.state, State::Closed | State::SynSent) && (has_data || it.state != State::Established)
            };
            expected.extend(connections.iter().filter(is_injected).map(|it| ((it.local, it.remote), it)));
        }
        for record in (!expected.is_empty()).then(|| self.inspector.sockets()).transpose()?.unwrap_or_default() {
            let (at, flow) = (&record.variables, (record.local, record.remote));
            let actual = (
                at.rcv_nxt,
                decode::queued(&record).0 as usize,
                at.snd_una,
                at.snd_nxt.wrapping_sub(at.snd_una) as usize,
            );
            if expected
                .get(&flow)
                .is_some_and(|it| actual == (it.rcv_nxt, it.unread.bytes.len(), it.snd_una, it.outstanding))
            {
                expected.remove(&flow);
            }
        }
        expected.values().next().map_or(Ok(()), |it| {
            Err(io::Error::other(format!(
                "the connection of {} with {} ({:?}) is incomplete",
                it.local, it.remote, it.state
            )))
        })
    }
}

impl Rebuilt {
    fn repair<'a>(&'a self, injector: &'a Injector<'a>) -> Option<Repair<'a>> {
        let Endpoint::Connection(connection) = &self.socket.endpoint else { return None };
        Some(Repair {
            fd: self.fd.as_fd(),
            family: self.socket.options.family,
            ports: self.ports,
            connection,
            injector,
            is_early: false,
        })
    }

    fn address(&self) -> Option<SocketAddr> {
        match self.socket.endpoint {
            Endpoint::Idle(address) => address,
            Endpoint::Listener(local, ..) | Endpoint::Connection(Connection { local, .. }) => Some(local),
            _ => None,
        }
    }

    /// A listener also listens, so that its `SO_REUSEPORT` group is complete before the first connection is queued.
    fn bind(&self, user: u32) -> io::Result<()> {
        let (fd, options) = (self.fd.as_fd(), &self.socket.options);
        options.apply_to_unbound(fd, user)?;
        if let Endpoint::Connection(connection) = &self.socket.endpoint {
            return self.ports.bind(fd, options.family, connection.local);
        }
        options.apply(fd)?;
        let Some(address) = self.address() else { return Ok(()) };
        ports::bind(fd, &options.family.encode(address))?;
        ports::leave_repair(fd)?;
        set_reuse(fd, true)?;
        if let Endpoint::Listener(_, backlog, _) = self.socket.endpoint {
            // The job may have lowered the limit since, or come from a checkpoint file whose offer has no sysctls.
            if backlog > SOMAXCONN_DEFAULT
                && std::fs::read_to_string(SOMAXCONN)?.trim().parse().is_ok_and(|max: u32| max < backlog)
            {
                std::fs::write(SOMAXCONN, backlog.to_string())?;
            }
            socket::listen(fd, i32::MAX)?;
            set_reuse(fd, options.tcp.reuse_address)?;
        }
        Ok(())
    }

    fn rebuild(&mut self, injector: &Injector<'_>, offsets: &mut Offsets) -> io::Result<()> {
        let Endpoint::Listener(_, _, queue) = &mut self.socket.endpoint else {
            return self.repair(injector).map_or(Ok(()), |repair| repair.rebuild(self.socket.connect));
        };
        let (fd, options) = (self.fd.as_fd(), &self.socket.options);
        let usual = usize::try_from(socket::int_option(fd, libc::SOL_SOCKET, libc::SO_RCVBUF)? / 2).unwrap_or(0);
        let needs_choice = options.tcp.reuse_port && !queue.is_empty();
        let mut fill = || {
            for connection in queue.iter_mut() {
                // A connection inherits its buffer's size.
                let needed = 2 * connection.unread.bytes.len();
                if needed > usual {
                    connection::resize(fd, libc::SO_RCVBUFFORCE, needed)?;
                }
                accept_queue::enqueue(injector, offsets, connection)?;
                if needed > usual {
                    connection::resize(fd, libc::SO_RCVBUFFORCE, usual)?;
                    options.apply(fd)?;
                }
            }
            Ok(())
        };
        if needs_choice { injector.with_listener(fd, fill) } else { fill() }
    }

    fn resume(&self, injector: &Injector<'_>) -> io::Result<()> {
        let (fd, options) = (self.fd.as_fd(), &self.socket.options);
        match (self.repair(injector), &self.socket.endpoint) {
            (Some(repair), _) => repair.resume().and_then(|()| options.apply(fd))?,
            (_, Endpoint::Listener(_, backlog, queue)) => {
                socket::listen(fd, backlog.cast_signed())?;
                queue.iter().try_for_each(|connection| accept_queue::advertise_window(injector, connection))?;
            }
            _ => set_reuse(fd, options.tcp.reuse_address)?,
        }
        if self.socket.is_read_shut {
            // This takes effect even if it fails because the connection has terminated.
            let _ = unix::shutdown(fd, Half::Read);
        }
        options.bind_to_device(fd)
    }

    fn explain(&self, error: io::Error) -> io::Error {
        let address = self.address().unwrap_or(self.socket.options.family.wildcard());
        let state = if let Endpoint::Connection(it) = &self.socket.endpoint {
            format!(" ({:?})", it.state)
        } else {
            String::new()
        };
        io::Error::new(error.kind(), format!("the socket at {address}{state}: {error}"))
    }
}

/// The pump never sees loopback packets, so a local client that is connected gets its other end now. The others start again.
fn complete_local_handshakes<'a>(
    stack: &mut Stack,
    now: Instant,
    sockets: impl Iterator<Item = &'a ProgramSocket>,
    (injector, offsets): (&Injector<'_>, &mut Offsets),
) -> io::Result<()> {
    let is_local = |it: &Connection| it.remote.ip().is_loopback() || stack.config().addresses.contains(&it.remote.ip());
    let mut local: FxHashMap<_, _> =
        stack.handshakes(now).filter(is_local).map(|it| ((it.remote, it.local), it)).collect();
    if local.is_empty() {
        return Ok(());
    }
    local.values().for_each(|it| stack.end_handshake(it));
    for socket in sockets {
        if let Endpoint::Connection(client) = &socket.endpoint
            && !matches!(client.state, State::SynSent | State::Closed)
            && let Some(mut server) = local.remove(&(client.local, client.remote))
        {
            server.snd_wnd = client.rcv_wnd;
            accept_queue::enqueue(injector, offsets, &mut server)?;
        }
    }
    Ok(())
}

fn set_reuse(fd: BorrowedFd<'_>, on: bool) -> io::Result<()> {
    set_int_option(fd, libc::SOL_SOCKET, libc::SO_REUSEADDR, on.into())
}

fn set_keepalive(fd: BorrowedFd<'_>, on: bool) -> io::Result<()> {
    set_int_option(fd, libc::SOL_SOCKET, libc::SO_KEEPALIVE, on.into())
}
