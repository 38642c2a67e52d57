//! Picks the addresses for new jobs.
//!
//! No two jobs may have the same address, but starting a job should take only one request to the store. So each node
//! leases some blocks of each prefix, and picks addresses from them locally.
//!
//! # A pick is a guess
//!
//! A lease alone doesn't prevent duplicates. Suppose that node A is cut off, an operator releases its blocks, and node B
//! leases one and assigns 10.77.0.5. When A returns, its allocator still lists that address as free. Leases that expire
//! would need bounds on clocks and on the delay of A's requests.
//!
//! Instead, the allocator's state is only a cache. A pick becomes valid with the transaction that records it, which
//! requires that this node still leases the block ([`Pick::lease`]) and that the address's record is as expected
//! ([`Pick::leftover`]). A's transaction fails, and the conflict corrects its cache. The state therefore need not
//! survive a crash: an address that was picked but not recorded was never used, and a recorded one is in the store.
//!
//! # Quarantine
//!
//! The clients of a job that has exited may still retransmit, and a new job at its address would receive their
//! segments. So a released address is quarantined for longer than twice the maximum segment lifetime (RFC 9293 section
//! 3.4.1, MSL = 2 minutes). Its record has no time of release, because a node whose clock is five minutes ahead would
//! reuse the address at once. The lease holder measures the quarantine on its monotonic clock, from when it learned of
//! the release. A restart or a new holder can only lengthen it.
//!
//! The allocator does no I/O and reads no clock: `now` is the monotonic time since any fixed moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use ipnet::IpNet;

use crate::store::Revision;

/// How long a released address isn't reassigned: 2 MSL (4 minutes), plus one minute for delayed packets.
pub const QUARANTINE: Duration = Duration::from_secs(5 * 60);

/// The maximum number of addresses used from one block. The blocks that a cluster creates have at most 64.
const BLOCK_MAX: usize = 4096;

/// IPv4 or IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both families, in the order used for listings.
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

/// A picked address, and the conditions that must hold in the store for this node to assign it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pick {
    /// The address.
    pub address: IpAddr,
    /// The block that the address is in.
    pub block: IpNet,
    /// Revision of the block's lease; `None` when the same transaction leases the block.
    pub lease: Option<Revision>,
    /// Revision of the record left by the address's previous use; `None` if there is no record.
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
    /// Quarantined after its release; can be reused when this much time has passed.
    Resting(Duration),
    /// Never assigned, because the address has a special meaning in its prefix.
    Special,
}

/// The state of an address according to its record in the store, with the record's revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordedState {
    /// In use or reserved.
    Held(Revision),
    /// Quarantined.
    Resting(Revision),
}

/// The numbers of used and free addresses in a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockUsage {
    /// The addresses.
    pub net: IpNet,
    /// Number of addresses assigned or reserved.
    pub held: usize,
    /// Number of addresses in quarantine.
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

/// The addresses of one family, indexed by address and by queue position, so that no operation scans all of them.
#[derive(Debug, Default)]
struct Pool {
    slots: BTreeMap<IpAddr, Slot>,
    /// Addresses that can be assigned, in the order in which they will be picked.
    free: BTreeMap<Position, IpAddr>,
    /// Quarantined addresses, oldest first.
    quarantined: BTreeMap<Position, IpAddr>,
    /// The position last given out at the back of a queue.
    next: Position,
}

/// A position in a queue. Positions added at the front count down from -1.
type Position = i64;

#[derive(Debug, Clone, Copy)]
enum Slot {
    /// Can be assigned. `leftover` is the revision of the record from its previous use, if any.
    Free { position: Position, leftover: Option<Revision> },
    /// Assigned, with the revision of the record; `None` while the record is being written.
    Held(Option<Revision>),
    /// Quarantined; `record` is the revision that released it.
    Quarantined { position: Position, since: Duration, record: Revision },
}

impl Pool {
    fn set(&mut self, address: IpAddr, slot: Slot) {
        self.forget(address);
        match slot {
            Slot::Free { position, .. } => drop(self.free.insert(position, address)),
            Slot::Quarantined { position, .. } => drop(self.quarantined.insert(position, address)),
            Slot::Held(_) => {}
        }
        self.slots.insert(address, slot);
    }

    fn forget(&mut self, address: IpAddr) -> Option<Slot> {
        let slot = self.slots.remove(&address)?;
        match slot {
            Slot::Free { position, .. } => drop(self.free.remove(&position)),
            Slot::Quarantined { position, .. } => drop(self.quarantined.remove(&position)),
            Slot::Held(_) => {}
        }
        Some(slot)
    }

    fn position(&mut self) -> Position {
        self.next += 1;
        self.next
    }

    /// Sets an address to the state recorded in the store. A quarantine starts at `now`.
    fn set_recorded(&mut self, address: IpAddr, recorded: Option<RecordedState>, now: Duration) {
        let position = self.position();
        let slot = match recorded {
            None => Slot::Free { position, leftover: None },
            Some(RecordedState::Held(revision)) => Slot::Held(Some(revision)),
            Some(RecordedState::Resting(record)) => Slot::Quarantined { position, since: now, record },
        };
        self.set(address, slot);
    }

    fn free_first(&mut self, address: IpAddr, leftover: Option<Revision>) {
        let position = self.free.first_key_value().map_or(0, |(position, _)| *position).min(0) - 1;
        self.set(address, Slot::Free { position, leftover });
    }

    /// Addresses whose quarantine has expired, in order of release, with the revisions of their records.
    fn quarantine_expired(&self, now: Duration) -> impl Iterator<Item = (IpAddr, Revision)> {
        let record = move |address: &IpAddr| match self.slots.get(address) {
            Some(Slot::Quarantined { since, record, .. }) if now.saturating_sub(*since) >= QUARANTINE => {
                Some((*address, *record))
            }
            _ => None,
        };
        self.quarantined.values().map_while(record)
    }

    fn of_net(&self, net: IpNet) -> impl Iterator<Item = (&IpAddr, &Slot)> {
        self.slots.range(net.network()..=net.broadcast())
    }
}

impl Allocator {
    /// Sets the addresses that are never assigned. Those in use stay in use until they are freed.
    pub fn set_special(&mut self, special: impl IntoIterator<Item = IpAddr>) {
        self.special = special.into_iter().collect();
        for address in &self.special {
            let pool = &mut self.pools[Family::of(*address) as usize];
            if let Some(Slot::Free { .. }) = pool.slots.get(address) {
                pool.forget(*address);
            }
        }
    }

    /// Adds a leased block, given the lease's revision and the records of the block's addresses. Addresses without a
    /// record are free. For a known block, only the lease's revision is updated.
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
            pool.set_recorded(address, recorded.get(&address).copied(), now);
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
        // The blocks are disjoint, so only the last one that begins at or before the address can contain it.
        let single = IpNet::new(address, if address.is_ipv4() { 32 } else { 128 }).ok()?;
        let (net, lease) = self.blocks.range(..=single).next_back().filter(|(net, _)| net.contains(&address))?;
        Some((*net, *lease))
    }

    /// The usage of each leased block.
    #[must_use]
    pub fn usage(&self) -> Vec<BlockUsage> {
        let count = |net: &IpNet| {
            let mut usage = BlockUsage { net: *net, held: 0, resting: 0, free: 0 };
            for (_, slot) in self.pools[Family::of_net(*net) as usize].of_net(*net) {
                match slot {
                    Slot::Held(_) => usage.held += 1,
                    Slot::Quarantined { .. } => usage.resting += 1,
                    Slot::Free { .. } => usage.free += 1,
                }
            }
            usage
        };
        self.blocks.keys().map(count).collect()
    }

    /// How many addresses of a family can be assigned now.
    #[must_use]
    pub fn available(&self, family: Family, now: Duration) -> usize {
        let pool = &self.pools[family as usize];
        pool.free.len() + pool.quarantine_expired(now).count()
    }

    /// Picks an available address and marks it as in use; `None` if another block is needed.
    pub fn allocate(&mut self, family: Family, now: Duration) -> Option<Pick> {
        let pool = &self.pools[family as usize];
        // Prefer addresses whose quarantine has expired to unused ones, so that their leftover records are replaced.
        let expired = pool.quarantine_expired(now).map(|(address, _)| address).next();
        let address = expired.or_else(|| pool.free.first_key_value().map(|(_, address)| *address))?;
        self.mark_in_use(address)
    }

    /// Picks a specific address and marks it as in use.
    ///
    /// # Errors
    /// The address's [`AddressState`], if it is not [`AddressState::Free`].
    pub fn take(&mut self, address: IpAddr, now: Duration) -> Result<Pick, AddressState> {
        match self.state(address, now) {
            AddressState::Free => self.mark_in_use(address).ok_or(AddressState::Foreign),
            other => Err(other),
        }
    }

    /// Marks an available address as in use and returns its pick.
    fn mark_in_use(&mut self, address: IpAddr) -> Option<Pick> {
        let (block, lease) = self.block_of(address)?;
        let pool = &mut self.pools[Family::of(address) as usize];
        let leftover = match pool.forget(address) {
            Some(Slot::Free { leftover, .. }) => leftover,
            Some(Slot::Quarantined { record, .. }) => Some(record),
            Some(Slot::Held(_)) | None => None,
        };
        pool.set(address, Slot::Held(None));
        Some(Pick { address, block, lease: Some(lease), leftover })
    }

    /// The state of an address.
    #[must_use]
    pub fn state(&self, address: IpAddr, now: Duration) -> AddressState {
        if self.special.contains(&address) {
            return AddressState::Special;
        }
        match self.pools[Family::of(address) as usize].slots.get(&address) {
            Some(Slot::Held(_)) => AddressState::Held,
            Some(Slot::Free { .. }) => AddressState::Free,
            Some(Slot::Quarantined { since, .. }) => match QUARANTINE.saturating_sub(now.saturating_sub(*since)) {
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
        if let Some(Slot::Held(held)) = pool.slots.get_mut(&pick.address) {
            *held = Some(record);
        }
    }

    /// Frees a picked address again. The caller must be sure that the pick was not and will not be recorded.
    pub fn put_back(&mut self, pick: &Pick) {
        let pool = &mut self.pools[Family::of(pick.address) as usize];
        if let Some(Slot::Held(_)) = pool.slots.get(&pick.address) {
            pool.free_first(pick.address, pick.leftover);
        }
    }

    /// Quarantines an address that was released at revision `record`. Ignored for an address in another node's block:
    /// that node learns of the release from the store.
    pub fn quarantine(&mut self, address: IpAddr, record: Revision, now: Duration) {
        if self.block_of(address).is_none() || self.special.contains(&address) {
            return;
        }
        let pool = &mut self.pools[Family::of(address) as usize];
        let later = match pool.slots.get(&address) {
            Some(Slot::Quarantined { record: stored, .. }) => *stored >= record,
            // The address may have been assigned again since that release.
            Some(Slot::Held(held)) => held.is_none_or(|held| held > record),
            Some(Slot::Free { .. }) | None => false,
        };
        if !later {
            pool.set_recorded(address, Some(RecordedState::Resting(record)), now);
        }
    }

    /// Corrects the state of an address after a pick failed because the store has a different record, or none.
    pub fn correct(&mut self, address: IpAddr, recorded: Option<RecordedState>, now: Duration) {
        if self.block_of(address).is_some() {
            self.pools[Family::of(address) as usize].set_recorded(address, recorded, now);
        }
    }

    /// Updates a block from its address records as read at `revision`. Addresses whose cached state is newer, or whose
    /// record is being written, are left unchanged.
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
            let (newer, same) = match (pool.slots.get(&address), recorded) {
                (Some(Slot::Held(held)), recorded) => {
                    (held.is_none_or(|held| held > revision), matches!(recorded, Some(RecordedState::Held(_))))
                }
                (Some(Slot::Quarantined { record, .. }), recorded) => {
                    (*record > revision, recorded == Some(RecordedState::Resting(*record)))
                }
                (Some(Slot::Free { leftover, .. }), recorded) => {
                    (false, recorded == leftover.map(RecordedState::Resting))
                }
                (None, recorded) => (false, recorded.is_none()),
            };
            if !newer && !same {
                pool.set_recorded(address, recorded, now);
            }
        }
    }

    /// Up to `limit` addresses whose quarantine has expired, with the revisions of their records, which can be deleted.
    #[must_use]
    pub fn quarantine_expired(&self, now: Duration, limit: usize) -> Vec<(IpAddr, Revision)> {
        self.pools.iter().flat_map(|pool| pool.quarantine_expired(now)).take(limit).collect()
    }

    /// Notes that an address's record was deleted after its quarantine.
    pub fn note_record_removed(&mut self, address: IpAddr, record: Revision) {
        let pool = &mut self.pools[Family::of(address) as usize];
        if let Some(Slot::Quarantined { record: stored, .. }) = pool.slots.get(&address)
            && *stored == record
        {
            pool.set_recorded(address, None, Duration::ZERO);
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
