//! The listeners of all parties.
//!
//! Only the holders are kept open here, so that a version's last close passes its queues on at once. The versions' listeners are
//! [`SHARED`] throughout the takeover, so that their connections don't block the port, and each accepts the others' SYN cookies.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netstack::{Party, Reuse};
use sys::socket::tcp_diag::{self, States, TcpSocket};
use sys::socket::{self, unix};

use super::binding::{Binding, SHARED, owner, reuse, set_reuse};
use super::owners::Owners;
use super::selector::{self, Key, Selector};

pub(super) struct Listeners {
    pub selector: Selector,
    /// The ports on which the old version listened.
    pub old_ports: BTreeSet<u16>,
    by_inode: BTreeMap<u64, Listener>,
    holders: Vec<OwnedFd>,
    /// The options that the programs gave their listeners, by inode.
    altered: BTreeMap<u64, (Binding, Reuse)>,
}

struct Listener {
    party: Party,
    binding: Binding,
    owner: u32,
    keys: Vec<Key>,
    /// The length of its accept queue at the last refresh.
    waiting: usize,
}

impl Listeners {
    pub fn new() -> io::Result<Listeners> {
        let (old_ports, by_inode, holders, altered) = Default::default();
        Ok(Listeners { selector: Selector::new()?, old_ports, by_inode, holders, altered })
    }

    /// Assigns all listeners to the old version.
    pub fn begin(&mut self, owners: &Owners) -> io::Result<()> {
        // This stays set: a handshake changes its listener only at its next segment, which may come after the takeover.
        std::fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1")?;
        let before = tcp_diag::list(States::LISTENING)?;
        self.old_ports = before.iter().map(|socket| socket.local.port()).collect();
        self.refresh(owners)?;
        let is_missed =
            |it: &TcpSocket| !self.by_inode.contains_key(&it.inode) && before.iter().any(|old| old.inode == it.inode);
        if let Some(missed) = tcp_diag::list(States::LISTENING)?.into_iter().find(is_missed) {
            return Err(io::Error::other(format!("no process of the job has the listener on {} open", missed.local)));
        }
        if self.blocked()?.is_some() {
            let open = owners.all();
            let mut accepted =
                self.on_old_ports(States::CONNECTED)?.into_iter().filter_map(|it| open.duplicate(it.inode));
            accepted.try_for_each(|socket| set_reuse(socket.as_fd(), SHARED))?;
        }
        if let Some(binding) = self.blocked()? {
            let cause = "lacks SO_REUSEADDR, so its closed or waiting connections occupy the port";
            return Err(io::Error::other(format!("the listener on {binding} {cause}")));
        }
        self.selector.attach(self.old_ports.iter().copied())
    }

    /// Opens a holder for each address.
    pub fn hold(&mut self, owners: &Owners) -> io::Result<()> {
        let open = owners.all();
        for (inode, binding) in Vec::from_iter(self.by_inode.iter().map(|(inode, it)| (*inode, it.binding))) {
            if !self.of(Party::Neutral).any(|holder| holder.binding == binding)
                && let Some(model) = open.duplicate(inode)
            {
                let holder = binding.open_holder(model.as_fd())?;
                self.add(holder.as_fd(), Party::Neutral)?;
                binding.addresses().for_each(|address| self.selector.remove_rivals(address));
                self.holders.push(holder);
            }
        }
        Ok(())
    }

    /// Forgets closed listeners, and adds new ones.
    pub fn refresh(&mut self, owners: &Owners) -> io::Result<()> {
        let found = BTreeMap::from_iter(tcp_diag::list(States::LISTENING)?.iter().map(|it| (it.inode, it.queued)));
        let closed = Vec::from_iter(self.by_inode.extract_if(.., |inode, _| !found.contains_key(inode)));
        let open = LazyCell::new(|| owners.all());
        // The selector relies on the first lanes, so a remaining listener takes them.
        for (_, Listener { party, binding, keys, .. }) in closed {
            if let Some((inode, heir)) =
                self.by_inode.iter_mut().find(|(_, it)| (it.party, it.binding) == (party, binding))
            {
                // If the heir has closed too, the next refresh passes the keys on.
                if let Some(socket) = open.duplicate(*inode) {
                    keys.iter().for_each(|key| drop(self.selector.insert(key, socket.as_fd())));
                }
                heir.keys.extend(keys);
            }
        }
        let new = LazyCell::new(|| owners.of(Party::New));
        for (inode, waiting) in found {
            if !self.by_inode.contains_key(&inode)
                && let Some(socket) = open.duplicate(inode)
            {
                self.add(socket.as_fd(), if new.contains(inode) { Party::New } else { Party::Old })?;
            }
            self.by_inode.entry(inode).and_modify(|listener| listener.waiting = waiting);
        }
        Ok(())
    }

    /// Assigns the listeners among these sockets to the new version.
    pub fn inherit(&mut self, inodes: &[u64], owners: &Owners) -> io::Result<()> {
        for inode in inodes {
            if self.by_inode.contains_key(inode)
                && let Some(socket) = owners.all().duplicate(*inode)
            {
                self.by_inode
                    .remove(inode)
                    .into_iter()
                    .flat_map(|it| it.keys)
                    .for_each(|key| self.selector.remove(&key));
                self.add(socket.as_fd(), Party::New)?;
            }
        }
        Ok(())
    }

    /// Makes a listener selectable.
    fn add(&mut self, socket: BorrowedFd<'_>, party: Party) -> io::Result<()> {
        let (inode, binding, owner) = (unix::inode(socket)?, Binding::of(socket)?, owner(socket)?);
        if socket::int_option(socket, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX)? != 0 {
            return Err(io::Error::other(format!("the listener on {binding} is bound to a network interface")));
        }
        if party != Party::Neutral && self.old_ports.contains(&binding.address.port()) {
            self.altered
                .entry(inode)
                .or_insert((binding, self.selector.former_reuse(socket).unwrap_or(reuse(socket)?)));
            set_reuse(socket, SHARED)?;
        }
        let is_free = |key: &Key| !self.of(party).any(|listener| listener.keys.contains(key));
        let keys =
            Vec::from_iter(binding.addresses().filter_map(|address| selector::keys(party, address).find(is_free)));
        let inserted = keys.iter().try_for_each(|key| self.selector.insert(key, socket));
        self.by_inode.insert(inode, Listener { party, binding, owner, keys, waiting: 0 });
        inserted
    }

    pub fn addresses(&self, party: Party) -> impl Iterator<Item = SocketAddr> {
        self.of(party).map(|listener| listener.binding.address)
    }

    /// The number of connections in a party's accept queues.
    pub fn waiting(&self, party: Party) -> usize {
        self.of(party).map(|listener| listener.waiting).sum()
    }

    pub fn on_old_ports(&self, states: States) -> io::Result<Vec<TcpSocket>> {
        Ok(tcp_diag::list(states)?.into_iter().filter(|socket| self.old_ports.contains(&socket.local.port())).collect())
    }

    /// Describes held connections that the new version would serve, but can't get because it isn't in their holder's group.
    pub fn stranded(&self) -> Option<String> {
        let held = self.of(Party::Neutral).filter(|holder| holder.waiting > 0).map(|holder| holder.binding);
        held.filter(|old| self.of(Party::New).all(|new| new.binding != *old)).find_map(|old| {
            let new = self.of(Party::New).find(|new| new.binding.overlaps(old))?.binding;
            Some(format!("the kernel's TCP can't pass the connections held for {old} to a listener on {new}"))
        })
    }

    /// Passes the held connections on, and returns the job's sockets to their ordinary state.
    pub fn end(mut self, owners: &Owners) -> io::Result<()> {
        // The failure has been reported as an obstacle.
        let _ = self.refresh(owners);
        self.holders.clear();
        self.selector.detach();
        // A closed map releases its sockets only later.
        self.by_inode.values().flat_map(|listener| &listener.keys).for_each(|key| self.selector.remove(key));
        self.by_inode.values().flat_map(|it| it.binding.addresses()).for_each(|it| self.selector.remove_rivals(it));
        let (open, mut ports) = (owners.all(), BTreeMap::new());
        for (socket, (binding, reuse)) in
            self.altered.iter().filter_map(|(inode, it)| Some((open.duplicate(*inode)?, *it)))
        {
            set_reuse(socket.as_fd(), reuse)?;
            binding.stop_sharing()?;
            ports.insert(binding.address.port(), reuse);
        }
        // Connections inherit the options. Those that aren't accepted yet keep `SO_REUSEADDR`.
        let heir = |it: TcpSocket| Some((*ports.get(&it.local.port())?, open.duplicate(it.inode)?));
        tcp_diag::list(States::CONNECTED)?
            .into_iter()
            .filter_map(heir)
            .try_for_each(|(reuse, socket)| set_reuse(socket.as_fd(), reuse))
    }

    /// An address that a new version couldn't bind.
    fn blocked(&self) -> io::Result<Option<Binding>> {
        for listener in self.by_inode.values() {
            if !listener.binding.is_shareable(listener.owner)? {
                return Ok(Some(listener.binding));
            }
        }
        Ok(None)
    }

    fn of(&self, party: Party) -> impl Iterator<Item = &Listener> {
        self.by_inode.values().filter(move |listener| listener.party == party)
    }
}
