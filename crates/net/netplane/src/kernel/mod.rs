//! The kernel engine: the job has real TCP sockets, which are converted to and from the stack's image at a migration.
//!
//! | module | purpose |
//! | --- | --- |
//! | `path`, `translations` | carry the packets, past the pump |
//! | `cookies` | makes SYN cookies independent of the node |
//! | `descriptors`, `decode`, `describe` | find and read the sockets |
//! | `dump`, `restore` | the two conversions |
//! | `progress`, `offsets` | update a socket that was restored early, in place of those |
//! | `obstacles` | finds the state that they can't convert |
//! | `queues` | copies queued data before the pause |
//! | `takeover` | passes the listeners' ports to a new version of the job |
//!
//! The pump still has a bridge and a stack, both without sockets. They serve the remaining trapped calls, ICMP and fragments, and
//! finish the handshakes and TIME-WAIT entries that have migrated here.

mod cookies;
mod decode;
mod describe;
mod descriptors;
mod dump;
mod obstacles;
mod offsets;
pub(crate) mod path;
pub(crate) mod progress;
mod queues;
mod restore;
pub(crate) mod takeover;
mod translations;

use std::fs::File;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::sockets::SocketKey;
use netstack::portable::Connection;
use netstack::{Instant, QueueId, Stack};
use rustc_hash::{FxHashMap, FxHashSet};
use sys::namespaces::netns::NetNamespace;
use sys::net::kernel_tcp::{Inspector, Loopback, UnsentLimit, handshake_function};
use sys::net::netlink::Netlink;

use self::cookies::Cookies;
use self::descriptors::Descriptors;
use self::offsets::Offsets;
use self::path::{Mode, Path, Selector};
use crate::bridge::Scan;
use crate::error::NetError;
use crate::eth0::namespace;

/// The engine's state. Only threads in the job's network namespace may use it.
pub(crate) struct KernelTcp {
    pub(crate) path: Path,
    pub(crate) cookies: Cookies,
    offsets: Offsets,
    inspector: Inspector,
    loopback: Loopback,
    unsent_limit: Option<UnsentLimit>,
    /// The PID of the job's init.
    pub(crate) init: Option<i32>,
    /// The job's UID.
    user: u32,
    /// The latest scan, which the dump of the processes shares.
    descriptors: Arc<Descriptors>,
    precopy: Option<dump::Precopy>,
    spent: Option<dump::Precopy>,
    /// See [`crate::NetPlane::verify_idle_state`].
    pub(crate) verifies: bool,
    early: restore::early::EarlySockets,
    /// The queues of those that can catch up.
    early_queues: FxHashMap<QueueId, SocketKey>,
    /// The connections that were sent during pre-copy.
    previewed: FxHashMap<SocketKey, Connection>,
    /// Their states in the arriving image, if their early sockets catch up, and if they are rebuilt.
    caught_up: FxHashMap<SocketKey, Connection>,
    overtaken: FxHashMap<SocketKey, Connection>,
    /// The sockets that the arriving image omits.
    pub(crate) unchanged: Vec<SocketKey>,
    /// The number of half-open connections whose packets go to the pump.
    handshakes: usize,
    /// The namespace's `net.ipv4.tcp_orphan_retries`.
    orphan_retries: File,
}

impl Drop for KernelTcp {
    /// The connections that a job leaves behind can't reach their peers, and would keep their memory for minutes.
    fn drop(&mut self) {
        drop(self.orphan_retries.write_all(b"1"));
    }
}

impl KernelTcp {
    /// Sets up the job's namespace, with all TCP blocked. Also returns the pump's end of `eth0`.
    pub(crate) fn create(
        namespace: &NetNamespace,
        networks: &[(IpAddr, u8)],
        (tun_name, mtu): (&str, u32),
        user: u32,
    ) -> Result<(KernelTcp, OwnedFd), NetError> {
        let addresses: Vec<IpAddr> = networks.iter().map(|(address, _)| *address).collect();
        let (path, tap) =
            Path::create(namespace.as_fd(), tun_name, (&addresses, namespace::hardware_address(networks)), mtu)
                .map_err(NetError::io("create the devices of the kernel TCP engine"))?;
        let inside = namespace.run(|| {
            namespace::configure(networks, mtu).map_err(io::Error::other)?;
            // A repaired socket would ignore the congestion marks that it has promised to echo.
            std::fs::write("/proc/sys/net/ipv4/tcp_ecn", "0")?;
            let orphan_retries = File::create("/proc/sys/net/ipv4/tcp_orphan_retries")?;
            let (function, eth0) = (handshake_function()?, Netlink::open()?.link("eth0")?.index);
            Ok((Inspector::new()?, Loopback::attach(function, &[eth0])?, Cookies::attach(function)?, orphan_retries))
        });
        let (inspector, loopback, cookies, orphan_retries) =
            inside.map_err(NetError::io("start the kernel TCP engine"))?;
        loopback.set_blocked(true);
        let must_replay = loopback.injector().must_replay();
        let engine = KernelTcp {
            path,
            cookies,
            offsets: Offsets::new(must_replay),
            inspector,
            loopback,
            unsent_limit: None,
            init: None,
            user,
            descriptors: Arc::default(),
            precopy: None,
            spent: None,
            verifies: false,
            early: Default::default(),
            early_queues: FxHashMap::default(),
            previewed: FxHashMap::default(),
            caught_up: FxHashMap::default(),
            overtaken: FxHashMap::default(),
            unchanged: Vec::new(),
            handshakes: 0,
            orphan_retries,
        };
        Ok((engine, tap))
    }

    /// Keeps the send queues of the listeners short that the processes of a cgroup open once the job runs.
    pub(crate) fn limit_unsent_data(&mut self, cgroup: BorrowedFd<'_>) -> io::Result<()> {
        self.unsent_limit = Some(self.inspector.limit_unsent_data(cgroup)?);
        Ok(())
    }

    /// Attaches the programs that replayed handshakes need, which takes too long for the pause.
    pub(crate) fn expect_arrival(&mut self) -> io::Result<()> {
        if self.loopback.injector().must_replay() { self.offsets.prepare() } else { Ok(()) }
    }

    /// Stops all TCP traffic. Packets from and to the node queue for the pump.
    pub(crate) fn park(&self) {
        self.path.set_mode(Mode::Pump);
        self.loopback.set_blocked(true);
    }

    /// Lets packets flow, at first through the pump, behind the queued ones.
    pub(crate) fn unpark(&mut self) {
        self.path.set_mode(Mode::Pump);
        self.loopback.set_blocked(false);
        self.unsent_limit.iter().for_each(UnsentLimit::turn_on);
        self.spent = None;
    }

    pub(crate) fn set_shortcut(&self, is_on: bool) {
        self.path.set_mode(if is_on { Mode::Shortcut } else { Mode::Pump });
    }

    /// Scans the job's descriptors.
    pub(crate) fn descriptors(&mut self) -> Arc<dyn Scan> {
        // With an empty scan, a freeze fails.
        let scan = Descriptors::scan(&self.inspector, self.init)
            .inspect_err(|error| tracing::warn!(%error, "can't list the job's sockets"));
        self.descriptors = Arc::new(scan.unwrap_or_default());
        self.descriptors.clone()
    }

    /// Makes the latest scan exact: its lookups of unlisted sockets wait for the freeze, at most until the guard is dropped.
    pub(crate) fn announce_freeze(&self) -> impl Drop + use<> {
        self.descriptors.is_frozen.store(true, Ordering::SeqCst);
        scopeguard::guard(Arc::clone(&self.descriptors), |scan| _ = scan.in_flight.get_or_init(FxHashSet::default))
    }

    /// Notes which of the early sockets a process has.
    pub(crate) fn set_placed(&mut self, is_placed: impl Fn(SocketKey) -> bool) {
        self.early.iter_mut().for_each(|(key, early)| early.is_placed &= is_placed(*key));
    }

    /// Gives the kernel the connection whose handshake the stack's last packet completes, if any. Returns whether the kernel
    /// may get that packet, which it would otherwise answer with a reset.
    pub(crate) fn adopt_handshake(&mut self, stack: &mut Stack) -> bool {
        let Some(connection) = stack.poll_handshake() else { return true };
        // As on Linux, the peer or the SYN-ACK timer tries again if the accept queue is full.
        let result = self.enqueue(connection.clone());
        if result.is_err_and(|error| error.kind() != io::ErrorKind::ConnectionRefused) {
            return false;
        }
        stack.end_handshake(&connection);
        self.path.remove(Selector::Handshake(connection.local.port(), connection.remote));
        self.handshakes = self.handshakes.saturating_sub(1);
        true
    }

    /// Gives the kernel the connections whose SYN cookies it can't accept.
    pub(crate) fn adopt_cookies(&mut self) {
        for connection in self.cookies.take_handshakes() {
            let number = connection.snd_una;
            if self.cookies.is_pending(number) {
                // The peer tries again if this fails.
                drop(self.enqueue(connection));
                self.cookies.settle(number);
            }
        }
    }

    fn enqueue(&mut self, mut connection: Connection) -> io::Result<()> {
        if self.offsets.is_full() {
            self.offsets.retain(&self.inspector.sockets()?.iter().map(|it| (it.local.port(), it.remote)).collect());
        }
        restore::accept_queue::enqueue(&self.loopback.injector(), &mut self.offsets, &mut connection)
    }

    /// Returns the flows of failed handshakes to the shortcut, once they are half of all.
    pub(crate) fn sweep_handshakes(&mut self, stack: &Stack, now: Instant) {
        if 2 * stack.connections_without_socket().0 < self.handshakes {
            let open: FxHashSet<_> =
                stack.handshakes(now).map(|it| Selector::Handshake(it.local.port(), it.remote)).collect();
            self.path.retain(|selector| !matches!(selector, Selector::Handshake(..)) || open.contains(selector));
            self.handshakes = open.len();
        }
    }
}
