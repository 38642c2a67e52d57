//! The bridge's part in an upgrade: assigns new sockets to the old or the new version of the job, and watches the new
//! version's ports. [`netstack::Stack::begin_takeover`] describes what the stack does.

use std::collections::{BTreeMap, BTreeSet};

use netstack::{Party, Shutdown, SocketId, State};
use sys::proc::{Proc, Task};

use super::Bridge;
use super::socket::Phase;

/// An environment variable. A child of the job's init that is started with it connects to the new version.
pub const NEW_VERSION_VARIABLE: &str = "MIGD_NEW_VERSION";
/// The maximum number of searches for a process's eldest ancestor in the job.
const SEARCHES_MAX: usize = 8;

/// A step of a takeover.
#[derive(Debug)]
pub enum TakeoverStep {
    /// Begins the takeover.
    Begin {
        /// The PID of the job's init.
        init: u32,
        /// The PID of the child of init from which all processes of the new version descend.
        ancestor: u32,
        /// Whether to hold new connections from now on.
        hold: bool,
        /// The ports that the new version must serve; by default those of the old one.
        ports: Option<Vec<u16>>,
    },
    /// Prepares for a start of the new version, which inherits the sockets with these inodes.
    Start(Vec<u64>),
    /// Checks the ports, by connecting to those on which the new version hasn't accepted a connection yet.
    Probe,
    /// Sends connections to the new version.
    Switch,
    /// Only reports the status.
    Look,
    /// Ends the takeover. One of the versions has exited.
    End,
}

/// The state of a takeover after a step.
#[derive(Debug, Default)]
pub struct TakeoverStatus {
    /// The required ports on which the new version doesn't listen.
    pub closed_ports: Vec<u16>,
    /// The required ports on which it listens, but hasn't accepted a connection.
    pub silent_ports: Vec<u16>,
    /// The number of accepted connections that the old version has open.
    pub old_connections: usize,
    /// The reason why the takeover can't go on without losing connections. It must still be ended.
    pub obstacle: Option<String>,
}

impl TakeoverStatus {
    /// The status of a new version that listens on some ports, and has accepted connections on some.
    pub(crate) fn of_ports(required: &BTreeSet<u16>, listening: &BTreeSet<u16>, served: &BTreeSet<u16>) -> Self {
        TakeoverStatus {
            closed_ports: required.difference(listening).copied().collect(),
            silent_ports: required.intersection(listening).copied().filter(|port| !served.contains(port)).collect(),
            ..TakeoverStatus::default()
        }
    }
}

/// Tells the processes of the two versions apart. The fields are those of [`TakeoverStep::Begin`].
#[derive(Clone, Copy)]
pub(crate) struct Lineage {
    pub init: u32,
    pub ancestor: u32,
}

pub(super) struct Takeover {
    lineage: Lineage,
    /// The ports on which the old version listened.
    old_ports: BTreeSet<u16>,
    required: BTreeSet<u16>,
    /// The ports on which the new version has accepted a connection.
    served: BTreeSet<u16>,
    probes: BTreeMap<u16, SocketId>,
}

impl Bridge {
    /// Executes a step. Does nothing if the sockets are home-routed.
    pub(crate) fn take_over(&mut self, step: TakeoverStep) -> TakeoverStatus {
        match step {
            TakeoverStep::Begin { init, ancestor, hold, ports } => self.begin_takeover(init, ancestor, hold, ports),
            TakeoverStep::Start(inodes) => self.prepare_start(&inodes),
            TakeoverStep::Probe => self.probe(),
            TakeoverStep::Switch => self.stack.as_here().into_iter().for_each(netstack::Stack::switch_over),
            TakeoverStep::Look => {}
            TakeoverStep::End => {
                self.close_probes();
                self.takeover = None;
                // The surviving version's listeners are listed once the other's are closed.
                self.sweep_soon();
                self.stack.as_here().into_iter().for_each(|stack| stack.end_takeover(self.now));
            }
        }
        self.takeover_status().unwrap_or_default()
    }

    /// Assigns a socket that `thread` has just created to its version.
    pub(super) fn assign_party(&mut self, id: SocketId, thread: i32) {
        if let (Some(takeover), Some(stack), 0) = (&self.takeover, self.stack.as_here(), id.stack()) {
            stack.set_party(id, takeover.lineage.party(thread.cast_unsigned()));
        }
    }

    /// Notes that a program has accepted this connection.
    pub(super) fn note_accepted(&mut self, id: SocketId) {
        if let (Some(takeover), Some(stack), 0) = (&mut self.takeover, self.stack.as_here(), id.stack())
            && stack.party(id) == Party::New
        {
            takeover.served.extend(stack.tcp_endpoints(id).0.map(|local| local.port()));
        }
    }

    fn begin_takeover(&mut self, init: u32, ancestor: u32, hold: bool, ports: Option<Vec<u16>>) {
        let Some(stack) = self.stack.as_here() else { return };
        stack.begin_takeover(hold);
        let old_ports: BTreeSet<u16> = stack.listening(Party::Old).map(|address| address.port()).collect();
        let required = match ports {
            Some(ports) => ports.into_iter().collect(),
            None => well_known(&old_ports, stack.config().ephemeral_ports),
        };
        let (served, probes) = Default::default();
        self.takeover = Some(Takeover { lineage: Lineage { init, ancestor }, old_ports, required, served, probes });
    }

    fn prepare_start(&mut self, inodes: &[u64]) {
        self.close_probes();
        let (Some(takeover), Some(stack)) = (&mut self.takeover, self.stack.as_here()) else { return };
        takeover.served.clear();
        let owner = |key| self.natives.as_ref().and_then(|natives| natives.owner(key)).unwrap_or(key);
        let keys = inodes.iter().filter_map(|&inode| self.by_inode.open(inode)).map(owner);
        for id in keys.filter_map(|key| self.sockets.get(&key)?.id()).filter(|id| id.stack() == 0) {
            stack.set_party(id, Party::New);
        }
    }

    fn probe(&mut self) {
        let (Some(takeover), Some(stack)) = (&mut self.takeover, self.stack.as_here()) else { return };
        let is_awaited = |port: u16| takeover.required.contains(&port) && !takeover.served.contains(&port);
        let awaited: Vec<_> = stack.listening(Party::New).filter(|address| is_awaited(address.port())).collect();
        for address in awaited {
            match takeover.probes.get(&address.port()).map(|&id| (id, stack.status(id).state)) {
                // The FIN also ends the wait of a listener with TCP_DEFER_ACCEPT.
                Some((id, State::Established)) => drop(stack.tcp_shutdown(self.now, id, Shutdown::Write)),
                Some((id, State::Closed)) => {
                    stack.tcp_close(self.now, id);
                    takeover.probes.remove(&address.port());
                }
                Some(_) => {}
                None => {
                    let id = stack.tcp_open();
                    stack.set_party(id, Party::New);
                    // A wildcard address means loopback. After an error the socket is closed, and is replaced later.
                    let _ = stack.tcp_connect(self.now, id, address);
                    takeover.probes.insert(address.port(), id);
                }
            }
        }
        // The server may be waiting for a request on a probe that it has accepted.
        for (_, id) in takeover.probes.extract_if(.., |port, _| takeover.served.contains(port)) {
            stack.tcp_close(self.now, id);
        }
    }

    fn close_probes(&mut self) {
        let probes = self.takeover.as_mut().map(|takeover| std::mem::take(&mut takeover.probes));
        probes.into_iter().flatten().for_each(|(_, id)| self.stack.tcp_close(self.now, id));
    }

    fn takeover_status(&mut self) -> Option<TakeoverStatus> {
        let (takeover, stack) = (self.takeover.as_ref()?, &*self.stack.as_here()?);
        let listening: BTreeSet<u16> = stack.listening(Party::New).map(|address| address.port()).collect();
        let is_old = |id: SocketId| {
            let local = stack.tcp_endpoints(id).0;
            stack.party(id) == Party::Old && local.is_some_and(|local| takeover.old_ports.contains(&local.port()))
        };
        let is_open = |phase: &&Phase| matches!(phase, Phase::Connected { id, .. } if id.stack() == 0 && is_old(*id));
        Some(TakeoverStatus {
            old_connections: self.sockets.values().map(|socket| &socket.phase).filter(is_open).count(),
            ..TakeoverStatus::of_ports(&takeover.required, &listening, &takeover.served)
        })
    }
}

impl Lineage {
    pub(crate) fn party(self, thread: u32) -> Party {
        if self.is_new(thread) { Party::New } else { Party::Old }
    }

    fn is_new(self, thread: u32) -> bool {
        let proc = Proc::own();
        let eldest = || {
            let mut process = thread;
            loop {
                match proc.stat(Task::Process(process)).ok()?.parent {
                    parent if parent == self.init => return Some(process),
                    parent => process = parent,
                }
            }
        };
        // The search fails if an ancestor exits meanwhile, as one does when a program daemonizes.
        let Some(process) = (0..SEARCHES_MAX).find_map(|_| eldest()) else { return false };
        let is_marker = |entry: &[u8]| entry.strip_prefix(NEW_VERSION_VARIABLE.as_bytes()) == Some(b"=1");
        let has_marker = |environment: Vec<u8>| environment.split(|&byte| byte == 0).any(is_marker);
        process == self.ancestor || proc.read(Task::Process(process), "environ").is_ok_and(has_marker)
    }
}

/// The ports that a new version is expected to reopen. One in the ephemeral range was probably chosen by the stack, so
/// it counts only if there are no others.
pub(crate) fn well_known(ports: &BTreeSet<u16>, (first, last): (u16, u16)) -> BTreeSet<u16> {
    let fixed: BTreeSet<u16> = ports.iter().copied().filter(|port| !(first..=last).contains(port)).collect();
    if fixed.is_empty() { ports.clone() } else { fixed }
}
