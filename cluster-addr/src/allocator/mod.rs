//! Which addresses a new job gets.
//!
//! A node leases some blocks of each prefix and picks addresses from them without any request. A freed address rests
//! before it is used again, longer than twice the maximum segment lifetime (RFC 9293 section 3.4.1, MSL = 2 minutes),
//! so that no old segment reaches the next holder. The rest is counted on this node's monotonic clock from when this
//! node learned of the release: a restart or a jump of the wall clock can only make it longer.
//!
//! The state here is a *view*. A pick is valid only together with the transaction that records it, which requires that
//! this node still leases the block ([`Pick::lease`]) and that the address's record is as expected
//! ([`Pick::leftover`]). So nothing here has to survive a crash: an address that was picked but not recorded was never
//! used, and a recorded one is found in the directory.
//!
//! No I/O and no clock: `now` is the time since any fixed moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use ipnet::IpNet;

use crate::store::Revision;

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::in_allocator::*;

/// How long an address rests: 2 MSL, which is 4 minutes, and one minute more for packets delayed in the network.
pub const QUARANTINE: Duration = Duration::from_secs(5 * 60);

/// Most addresses of a block that are considered; the blocks that a cluster makes have 64.
const BLOCK_MAX: usize = 4096;

/// IPv4 or IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// 32 bits.
    V4,
    /// 128 bits.
    V6,
}

impl Family {
    /// Both, in the order in which they are listed.
    pub const BOTH: [Family; 2] = [Family::V4, Family::V6];

    /// The family of an address.
    #[must_use]
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// The family of a network.
    #[must_use]
    pub fn of_net(net: IpNet) -> Self {
        Self::of(net.addr())
    }
}

/// A picked address, and what must hold in the directory for this node to assign it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pick {
    /// The address.
    pub address: IpAddr,
    /// The block that the address is in.
    pub block: IpNet,
    /// Revision of the block's lease; `None` when the same transaction leases the block.
    pub lease: Option<Revision>,
    /// Revision of the record that the address's last use left; `None` when there is no record.
    pub leftover: Option<Revision>,
}

/// The state of an address in this node's view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressState {
    /// In none of this node's blocks.
    Foreign,
    /// Can be assigned.
    Free,
    /// In use, or kept for a reservation.
    Held,
    /// Freed; can be used again after this time.
    Resting(Duration),
    /// Never assigned, because the address has a special meaning in its prefix.
    Special,
}

/// What the directory's record of an address says, with the record's revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordedState {
    /// In use or reserved.
    Held(Revision),
    /// Resting.
    Resting(Revision),
}

/// A block and how full it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockUsage {
    /// The addresses.
    pub net: IpNet,
    /// Number of addresses assigned or reserved.
    pub held: usize,
    /// Number of addresses freed and still resting.
    pub resting: usize,
    /// Number of addresses that can be assigned.
    pub free: usize,
}

/// The addresses of this node's blocks, and the state of each.
#[derive(Debug, Default)]
pub struct Allocator {
    /// The blocks, with the revision of their lease.
    blocks: BTreeMap<IpNet, Revision>,
    pools: [Pool; 2],
    /// Addresses that are never assigned.
    special: BTreeSet<IpAddr>,
}

/// The addresses of one family, indexed by address and by their turn in the queues, so that no operation scans all of
/// them.
#[derive(Debug, Default)]
struct Pool {
    known: BTreeMap<IpAddr, Known>,
    /// Free and rested; the longest unused address is taken first.
    free: BTreeMap<Turn, IpAddr>,
    /// Freed and still resting, oldest first.
    resting: BTreeMap<Turn, IpAddr>,
    /// The next turn at the end of a queue.
    next: Turn,
}

/// A place in a queue. Places added at the front count down from -1.
type Turn = i64;

#[derive(Debug, Clone, Copy)]
enum Known {
    /// Can be assigned; with the revision of a record that was left.
    Free { turn: Turn, leftover: Option<Revision> },
    /// Assigned, with the revision of the record; `None` while the record is being written.
    Held(Option<Revision>),
    /// Freed by the change of this revision.
    Resting { turn: Turn, since: Duration, record: Revision },
}

impl Pool {
    fn set(&mut self, address: IpAddr, known: Known) {
        self.forget(address);
        match known {
            Known::Free { turn, .. } => drop(self.free.insert(turn, address)),
            Known::Resting { turn, .. } => drop(self.resting.insert(turn, address)),
            Known::Held(_) => {}
        }
        self.known.insert(address, known);
    }

    fn forget(&mut self, address: IpAddr) -> Option<Known> {
        let known = self.known.remove(&address)?;
        match known {
            Known::Free { turn, .. } => drop(self.free.remove(&turn)),
            Known::Resting { turn, .. } => drop(self.resting.remove(&turn)),
            Known::Held(_) => {}
        }
        Some(known)
    }

    fn turn(&mut self) -> Turn {
        self.next += 1;
        self.next
    }

    /// Takes over what the directory shows of an address, from `now` on.
    fn learn(&mut self, address: IpAddr, recorded: Option<RecordedState>, now: Duration) {
        let turn = self.turn();
        let known = match recorded {
            None => Known::Free { turn, leftover: None },
            Some(RecordedState::Held(revision)) => Known::Held(Some(revision)),
            Some(RecordedState::Resting(record)) => Known::Resting { turn, since: now, record },
        };
        self.set(address, known);
    }

    fn free_first(&mut self, address: IpAddr, leftover: Option<Revision>) {
        let turn = self.free.first_key_value().map_or(0, |(turn, _)| *turn).min(0) - 1;
        self.set(address, Known::Free { turn, leftover });
    }

    /// Addresses that have rested, in the order in which they were freed, with the revisions of their records.
    fn quarantine_expired(&self, now: Duration) -> impl Iterator<Item = (IpAddr, Revision)> {
        let record = move |address: &IpAddr| match self.known.get(address) {
            Some(Known::Resting { since, record, .. }) if now.saturating_sub(*since) >= QUARANTINE => {
                Some((*address, *record))
            }
            _ => None,
        };
        self.resting.values().map_while(record)
    }

    fn of_net(&self, net: IpNet) -> impl Iterator<Item = (&IpAddr, &Known)> {
        self.known.range(net.network()..=net.broadcast())
    }
}

impl Allocator {
    /// Sets the addresses that are never assigned. Those in use stay in use until they are freed.
    pub fn set_special(&mut self, special: impl IntoIterator<Item = IpAddr>) {
        self.special = special.into_iter().collect();
        for address in &self.special {
            let pool = &mut self.pools[Family::of(*address) as usize];
            if let Some(Known::Free { .. }) = pool.known.get(address) {
                pool.forget(*address);
            }
        }
    }

    /// Adds a block whose lease has this revision, with the records of its addresses. Addresses without a record are
    /// free. A block that was added before only gets the new revision.
    pub fn add_block(
        &mut self,
        net: IpNet,
        lease: Revision,
        recorded: &BTreeMap<IpAddr, RecordedState>,
        now: Duration,
    ) {
        if self.blocks.insert(net, lease).is_some() {
            return;
        }
        let special = &self.special;
        let pool = &mut self.pools[Family::of_net(net) as usize];
        for address in addresses(net).filter(|address| !special.contains(address)) {
            pool.learn(address, recorded.get(&address).copied(), now);
        }
    }

    /// Removes a block that this node no longer leases.
    pub fn remove_block(&mut self, net: IpNet) {
        if self.blocks.remove(&net).is_none() {
            return;
        }
        let pool = &mut self.pools[Family::of_net(net) as usize];
        for address in pool.of_net(net).map(|(address, _)| *address).collect::<Vec<_>>() {
            pool.forget(address);
        }
    }

    /// The blocks that this node leases, with the revisions of the leases.
    pub fn blocks(&self) -> impl Iterator<Item = (IpNet, Revision)> {
        self.blocks.iter().map(|(net, lease)| (*net, *lease))
    }

    /// The block that an address is in, if this node leases it.
    #[must_use]
    pub fn block_of(&self, address: IpAddr) -> Option<(IpNet, Revision)> {
        // The blocks are disjoint, so only the last one that begins at or before the address can have it.
        let single = IpNet::new(address, if address.is_ipv4() { 32 } else { 128 }).ok()?;
        let (net, lease) = self.blocks.range(..=single).next_back().filter(|(net, _)| net.contains(&address))?;
        Some((*net, *lease))
    }

    /// How full each block is.
    #[must_use]
    pub fn usage(&self) -> Vec<BlockUsage> {
        let count = |net: &IpNet| {
            let mut fill = BlockUsage { net: *net, held: 0, resting: 0, free: 0 };
            for (_, known) in self.pools[Family::of_net(*net) as usize].of_net(*net) {
                match known {
                    Known::Held(_) => fill.held += 1,
                    Known::Resting { .. } => fill.resting += 1,
                    Known::Free { .. } => fill.free += 1,
                }
            }
            fill
        };
        self.blocks.keys().map(count).collect()
    }

    /// How many addresses of a family can be assigned now.
    #[must_use]
    pub fn available(&self, family: Family, now: Duration) -> usize {
        let pool = &self.pools[family as usize];
        pool.free.len() + pool.quarantine_expired(now).count()
    }

    /// Picks an address that is free and rested, and holds it; `None` if another block is needed.
    pub fn allocate(&mut self, family: Family, now: Duration) -> Option<Pick> {
        let pool = &self.pools[family as usize];
        // Addresses that have rested come before those never used, so that their records go.
        let rested = pool.quarantine_expired(now).map(|(address, _)| address).next();
        let address = rested.or_else(|| pool.free.first_key_value().map(|(_, address)| *address))?;
        self.suspend_writes(address)
    }

    /// Picks this address and holds it, or returns the state that prevents this.
    ///
    /// # Errors
    /// The address's [`AddressState`], if it is not [`AddressState::Free`].
    pub fn take(&mut self, address: IpAddr, now: Duration) -> Result<Pick, AddressState> {
        match self.state(address, now) {
            AddressState::Free => self.suspend_writes(address).ok_or(AddressState::Foreign),
            other => Err(other),
        }
    }

    /// Picks an address that is free or has rested.
    fn suspend_writes(&mut self, address: IpAddr) -> Option<Pick> {
        let (block, lease) = self.block_of(address)?;
        let pool = &mut self.pools[Family::of(address) as usize];
        let leftover = match pool.forget(address) {
            Some(Known::Free { leftover, .. }) => leftover,
            Some(Known::Resting { record, .. }) => Some(record),
            Some(Known::Held(_)) | None => None,
        };
        pool.set(address, Known::Held(None));
        Some(Pick { address, block, lease: Some(lease), leftover })
    }

    /// The state of an address.
    #[must_use]
    pub fn state(&self, address: IpAddr, now: Duration) -> AddressState {
        if self.special.contains(&address) {
            return AddressState::Special;
        }
        match self.pools[Family::of(address) as usize].known.get(&address) {
            Some(Known::Held(_)) => AddressState::Held,
            Some(Known::Free { .. }) => AddressState::Free,
            Some(Known::Resting { since, .. }) => match QUARANTINE.saturating_sub(now.saturating_sub(*since)) {
                Duration::ZERO => AddressState::Free,
                left => AddressState::Resting(left),
            },
            None if self.block_of(address).is_some() => AddressState::Free,
            None => AddressState::Foreign,
        }
    }

    /// Notes that a pick was recorded at this revision.
    pub fn confirm(&mut self, pick: &Pick, record: Revision) {
        let pool = &mut self.pools[Family::of(pick.address) as usize];
        if let Some(Known::Held(held)) = pool.known.get_mut(&pick.address) {
            *held = Some(record);
        }
    }

    /// Notes that a pick was not recorded and never will be: the address is free as before.
    pub fn put_back(&mut self, pick: &Pick) {
        let pool = &mut self.pools[Family::of(pick.address) as usize];
        if let Some(Known::Held(_)) = pool.known.get(&pick.address) {
            pool.free_first(pick.address, pick.leftover);
        }
    }

    /// Notes that the change of this revision freed an address and left a record that says so. Ignored for an address
    /// in another node's block: that node learns of it from the directory.
    pub fn quarantine(&mut self, address: IpAddr, record: Revision, now: Duration) {
        if self.block_of(address).is_none() || self.special.contains(&address) {
            return;
        }
        let pool = &mut self.pools[Family::of(address) as usize];
        let later = match pool.known.get(&address) {
            Some(Known::Resting { record: there, .. }) => *there >= record,
            // The address was assigned again after the use that ended.
            Some(Known::Held(held)) => held.is_none_or(|held| held > record),
            Some(Known::Free { .. }) | None => false,
        };
        if !later {
            pool.learn(address, Some(RecordedState::Resting(record)), now);
        }
    }

    /// Corrects an address whose pick failed because the directory has this record of it, or none.
    pub fn correct(&mut self, address: IpAddr, recorded: Option<RecordedState>, now: Duration) {
        if self.block_of(address).is_some() {
            self.pools[Family::of(address) as usize].learn(address, recorded, now);
        }
    }

    /// Updates a block from all that the directory recorded of it at `revision`. Newer state, and records that are
    /// being written, stay as they are.
    pub fn reconcile(
        &mut self,
        net: IpNet,
        recorded: &BTreeMap<IpAddr, RecordedState>,
        revision: Revision,
        now: Duration,
    ) {
        if !self.blocks.contains_key(&net) {
            return;
        }
        let Self { pools, special, .. } = self;
        let pool = &mut pools[Family::of_net(net) as usize];
        for address in addresses(net).filter(|address| !special.contains(address)) {
            let recorded = recorded.get(&address).copied();
            let (newer, same) = match (pool.known.get(&address), recorded) {
                (Some(Known::Held(held)), recorded) => {
                    (held.is_none_or(|held| held > revision), matches!(recorded, Some(RecordedState::Held(_))))
                }
                (Some(Known::Resting { record, .. }), recorded) => {
                    (*record > revision, recorded == Some(RecordedState::Resting(*record)))
                }
                (Some(Known::Free { leftover, .. }), recorded) => {
                    (false, recorded == leftover.map(RecordedState::Resting))
                }
                (None, recorded) => (false, recorded.is_none()),
            };
            if !newer && !same {
                pool.learn(address, recorded, now);
            }
        }
    }

    /// Addresses that have rested, with the revisions of their records, which can be removed. At most `limit`.
    #[must_use]
    pub fn quarantine_expired(&self, now: Duration, limit: usize) -> Vec<(IpAddr, Revision)> {
        self.pools.iter().flat_map(|pool| pool.quarantine_expired(now)).take(limit).collect()
    }

    /// Notes that the record of a rested address was removed.
    pub fn note_record_removed(&mut self, address: IpAddr, record: Revision) {
        let pool = &mut self.pools[Family::of(address) as usize];
        if let Some(Known::Resting { record: there, .. }) = pool.known.get(&address)
            && *there == record
        {
            pool.learn(address, None, Duration::ZERO);
        }
    }
}

/// Every address of a block, the first and the last included.
pub(crate) fn addresses(net: IpNet) -> impl Iterator<Item = IpAddr> {
    let (first, last) = match net.trunc() {
        IpNet::V4(net) => (u128::from(net.network().to_bits()), u128::from(net.broadcast().to_bits())),
        IpNet::V6(net) => (net.network().to_bits(), net.broadcast().to_bits()),
    };
    let v4 = net.addr().is_ipv4();
    let address = move |bits: u128| match u32::try_from(bits) {
        Ok(bits) if v4 => IpAddr::V4(bits.into()),
        _ => IpAddr::V6(bits.into()),
    };
    (first..=last).take(BLOCK_MAX).map(address)
}

#[cfg(test)]
mod tests;
