//! Adds prefixes, and leases, renews, releases and takes over their address blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
};

use ipnet::IpNet;

use super::{Cluster, ClusterError, RACES_MAX, State, assignment::Assignment, jobs::recorded};
use crate::{
    allocator::{Family, Pick, RecordedState, addresses},
    records::{
        BlockRecord, CLUSTER_KEY, ClusterRecord, JOBS, JobRecord, NodeRecord, Owner, Prefix, address_key,
        address_of_key, addresses_of_block, block_key, decode, encode, encode_over, node_key,
    },
    store::{Expect, Outcome, Revision, TRANSACTION_MAX, Transaction, Versioned},
};

/// Prefix length of IPv4 blocks (64 addresses).
const BLOCK_LENGTH_V4: u8 = 26;
/// Prefix length of IPv6 blocks (64 addresses).
const BLOCK_LENGTH_V6: u8 = 122;
/// Number of completely free blocks per family that a node keeps leasing.
const SPARE_BLOCKS: usize = 1;
/// Maximum number of expired quarantine records that one transaction deletes.
const SWEEP_RECORDS_MAX: usize = 64;
/// After lost races, a node chooses its next block among at most two to this power free blocks.
const SPREAD_BITS_MAX: u32 = 8;
/// How many jobs an error message names.
const NAMED_JOBS_MAX: usize = 3;

/// The blocks and jobs that were released when a node was removed.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct NodeRemoval {
    /// Blocks whose leases were released.
    pub blocks: Vec<IpNet>,
    /// Jobs whose records were removed.
    pub jobs: Vec<String>,
}

impl Cluster {
    /// Claims an address from this node's blocks, or the first address of a free block that the same transaction
    /// leases.
    pub(super) async fn pick_any(&self, family: Family) -> Result<Assignment, ClusterError> {
        if let Some(pick) = self.pick(family) {
            return Ok(Assignment::of(pick));
        }
        // The known leases may be outdated.
        let recorded = self.refresh_blocks().await?;
        self.refresh_cluster_record().await?;
        if let Some(pick) = self.pick(family) {
            return Ok(Assignment::of(pick));
        }
        if self.take_over(family, recorded).await?
            && let Some(pick) = self.pick(family)
        {
            return Ok(Assignment::of(pick));
        }
        let nets: Vec<_> = self.record().of_family(family).map(|prefix| prefix.net.to_string()).collect();
        Err(ClusterError::Exhausted { prefixes: nets.join(", ") })
    }

    /// Picks an address without a request to the store, from a leased block or from one that appears to be free.
    fn pick(&self, family: Family) -> Option<Pick> {
        let now = self.now();
        let mut state = self.state();
        let State { record, allocator, leased, races_lost, .. } = &mut *state;
        if let Some(pick) = allocator.allocate(family, now) {
            return Some(pick);
        }
        let (record, _) = record.as_ref()?;
        let special: BTreeSet<IpAddr> = record.special().into_iter().collect();
        let fresh = record.of_family(family).flat_map(|prefix| free_blocks(prefix, leased));
        let fresh = fresh.filter_map(|net| {
            let address = addresses(net).find(|address| !special.contains(address))?;
            Some(Pick { address, block: net, lease: None, leftover: None })
        });
        // Normally the lowest free block. After a lost race, nodes choose among several by a hash, so that they don't
        // collide again.
        let among = 1 << (*races_lost).min(SPREAD_BITS_MAX);
        let mut hasher = DefaultHasher::new();
        (&self.node.name, *races_lost).hash(&mut hasher);
        let chosen = usize::try_from(hasher.finish() % among).unwrap_or(0);
        fresh.take(chosen + 1).last()
    }

    /// Updates the known leases after another node leased a block that seemed to be free.
    pub(super) async fn handle_lease_conflict(&self) -> Result<(), ClusterError> {
        {
            let mut state = self.state();
            state.races_lost = state.races_lost.saturating_add(1);
        }
        self.refresh_blocks().await?;
        Ok(())
    }

    /// Updates the cache after a block's lease in the store turned out to differ from the cached one.
    pub(super) async fn update_lease(&self, net: IpNet, found: Option<&Versioned>) -> Result<(), ClusterError> {
        let stored: Option<BlockRecord> = found.map(|found| decode(&block_key(net), &found.value)).transpose()?;
        let lease = {
            let mut state = self.state();
            match (stored, found) {
                (Some(stored), Some(found)) => {
                    let own = stored.node == self.node.name && stored.incarnation == state.incarnation;
                    state.leased.insert(net, stored.node);
                    own.then_some(found.revision)
                }
                _ => {
                    state.leased.remove(&net);
                    None
                }
            }
        };
        match lease {
            // The lease has a different revision than expected, or the response to leasing the block was lost.
            Some(lease) => self.load_block(net, lease).await,
            None => {
                self.state().allocator.remove_block(net);
                Ok(())
            }
        }
    }

    /// Leases a free block, or renews this node's lease of it, and loads the records of its addresses.
    pub(super) async fn lease(&self, net: IpNet) -> Result<(), ClusterError> {
        let key = block_key(net);
        let before = match self.read_block(net).await? {
            None => Expect::Absent,
            Some((stored, revision)) if stored.node == self.node.name => Expect::Revision(revision),
            Some((stored, _)) => {
                self.state().leased.insert(net, stored.node);
                return Ok(());
            }
        };
        // The block's prefix may have been removed.
        let identity = self.state().identity.clone();
        if self.prefix_of(net.addr()).is_none() {
            return Ok(());
        }
        let lease = Transaction::default()
            .expect(CLUSTER_KEY, Expect::value(identity))
            .expect(&key, before)
            .put(&key, encode(&self.lease_of(net)));
        match self.store.transact(&lease).await? {
            Outcome::Conflict { key, .. } if key == CLUSTER_KEY => self.refresh_cluster_record().await,
            Outcome::Done(revision) => self.load_block(net, revision).await,
            Outcome::Conflict { found, .. } => self.update_lease(net, found.as_ref()).await,
        }
    }

    async fn load_block(&self, net: IpNet, lease: Revision) -> Result<(), ClusterError> {
        let (recorded, _) = self.read_address_records(net).await?;
        let mut state = self.state();
        state.allocator.add_block(net, lease, &recorded, self.now());
        state.leased.insert(net, self.node.name.clone());
        Ok(())
    }

    async fn read_address_records(
        &self,
        net: IpNet,
    ) -> Result<(BTreeMap<IpAddr, RecordedState>, Revision), ClusterError> {
        let listing = self.store.list(&addresses_of_block(net)).await?;
        let mut found = BTreeMap::new();
        for entry in listing.entries {
            if let Some(address) = address_of_key(&entry.key).filter(|address| net.contains(address)) {
                found.insert(address, recorded(&entry.key, &entry.versioned)?);
            }
        }
        Ok((found, listing.revision))
    }

    /// Updates the cached state of one of this node's blocks from the store.
    pub(super) async fn reconcile_block(&self, net: IpNet) -> Result<(), ClusterError> {
        let (recorded, revision) = self.read_address_records(net).await?;
        self.state().allocator.reconcile(net, &recorded, revision, self.now());
        Ok(())
    }

    /// Renews the leases of this node's blocks at startup, and loads the blocks. Any transactions still in flight from
    /// an earlier run of the daemon then fail.
    pub(super) async fn renew_blocks(&self) -> Result<(), ClusterError> {
        for _ in 0..RACES_MAX {
            let recorded = self.read_blocks().await?;
            let mut own = Vec::new();
            {
                let mut state = self.state();
                state.leased = recorded.iter().map(|(block, _)| (block.net, block.node.clone())).collect();
            }
            let mut all_done = true;
            let here: Vec<_> = recorded.into_iter().filter(|(block, _)| block.node == self.node.name).collect();
            for chunk in here.chunks(TRANSACTION_MAX) {
                let mut renew = Transaction::default();
                for (block, revision) in chunk {
                    let key = block_key(block.net);
                    renew = renew.expect(&key, Expect::Revision(*revision)).put(key, encode(&self.lease_of(block.net)));
                }
                match self.store.transact(&renew).await? {
                    Outcome::Done(revision) => own.extend(chunk.iter().map(|(block, _)| (block.net, revision))),
                    Outcome::Conflict { .. } => all_done = false,
                }
            }
            for (net, lease) in own {
                self.load_block(net, lease).await?;
            }
            if all_done {
                return Ok(());
            }
        }
        Err(ClusterError::Contended)
    }

    async fn refresh_blocks(&self) -> Result<Vec<(BlockRecord, Revision)>, ClusterError> {
        let recorded = self.read_blocks().await?;
        self.state().leased = recorded.iter().map(|(block, _)| (block.net, block.node.clone())).collect();
        Ok(recorded)
    }

    pub(super) async fn refresh_cluster_record(&self) -> Result<(), ClusterError> {
        let Some(found) = self.store.get(CLUSTER_KEY).await? else { return Err(ClusterError::NoCluster) };
        let record: ClusterRecord = decode(CLUSTER_KEY, &found.value)?;
        self.check_same_cluster(&record)?;
        let mut state = self.state();
        if state.record.as_ref().is_none_or(|(_, revision)| *revision != found.revision) {
            state.allocator.set_special(record.special());
            state.record = Some((record, found.revision));
            state.identity = found.value;
        }
        Ok(())
    }

    /// Takes over a block in `recorded` from a node that owns no job. Addresses of the block that jobs on other nodes
    /// use are protected by their records. Returns whether an address became available.
    async fn take_over(&self, family: Family, recorded: Vec<(BlockRecord, Revision)>) -> Result<bool, ClusterError> {
        /// The only field of a job's record that is needed here.
        #[derive(serde::Deserialize)]
        struct Owned {
            owner: Owner,
        }
        let jobs = self.store.list(JOBS).await?.entries;
        let owners = jobs.iter().map(|job| Ok(decode::<Owned>(&job.key, &job.versioned.value)?.owner.node));
        let busy: BTreeSet<String> = owners.collect::<Result<_, ClusterError>>()?;
        for (block, revision) in recorded {
            let other = block.node != self.node.name && Family::of_net(block.net) == family;
            if !other || busy.contains(&block.node) {
                continue;
            }
            let key = block_key(block.net);
            let take = Transaction::default()
                .expect(&key, Expect::Revision(revision))
                .put(&key, encode(&self.lease_of(block.net)));
            if let Outcome::Done(lease) = self.store.transact(&take).await? {
                self.load_block(block.net, lease).await?;
                if self.state().allocator.available(family, self.now()) > 0 {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Housekeeping, to be called every few seconds: resolves unconfirmed writes, deletes expired quarantine records,
    /// releases surplus blocks, and reconciles one block with the store.
    ///
    /// # Errors
    /// [`ClusterError::Directory`]; the next call retries the remaining work.
    pub async fn maintain(&self) -> Result<(), ClusterError> {
        self.resolve_unconfirmed().await?;
        self.refresh_cluster_record().await?;
        self.sweep().await?;
        self.release_surplus_blocks().await?;
        let next = {
            let mut state = self.state();
            let nets: Vec<_> = state.allocator.blocks().map(|(net, _)| net).collect();
            state.reconciled = state.reconciled.wrapping_add(1);
            nets.get(state.reconciled.checked_rem(nets.len()).unwrap_or(0)).copied()
        };
        match next {
            Some(net) => self.reconcile_block(net).await,
            None => Ok(()),
        }
    }

    /// Updates the cached state of all this node's blocks from the store. Call this if changes may have been missed.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn reconcile(&self) -> Result<(), ClusterError> {
        let nets: Vec<_> = self.state().allocator.blocks().map(|(net, _)| net).collect();
        for net in nets {
            self.reconcile_block(net).await?;
        }
        Ok(())
    }

    async fn sweep(&self) -> Result<(), ClusterError> {
        let expired = self.state().allocator.quarantine_expired(self.now(), SWEEP_RECORDS_MAX);
        if expired.is_empty() {
            return Ok(());
        }
        let mut sweep = Transaction::default();
        for (address, record) in &expired {
            let key = address_key(*address);
            sweep = sweep.expect(&key, Expect::Revision(*record)).delete(key);
        }
        match self.store.transact(&sweep).await? {
            Outcome::Done(_) => {
                let mut state = self.state();
                for (address, record) in expired {
                    state.allocator.note_record_removed(address, record);
                }
            }
            Outcome::Conflict { key, found } => {
                // The address was reassigned, or an earlier attempt, whose response was lost, deleted the record.
                if let Some((block, _)) =
                    address_of_key(&key).and_then(|address| self.state().allocator.block_of(address))
                {
                    drop(found);
                    self.reconcile_block(block).await?;
                }
            }
        }
        Ok(())
    }

    async fn release_surplus_blocks(&self) -> Result<(), ClusterError> {
        for family in Family::BOTH {
            let surplus: Vec<_> = {
                let mut state = self.state();
                let spare = |usage: &crate::allocator::BlockUsage| {
                    Family::of_net(usage.net) == family && usage.held == 0 && usage.resting == 0
                };
                let spare: Vec<_> = state.allocator.usage().into_iter().filter(spare).map(|usage| usage.net).collect();
                let leases: BTreeMap<_, _> = state.allocator.blocks().collect();
                let surplus: Vec<_> = spare.into_iter().skip(SPARE_BLOCKS).map(|net| (net, leases[&net])).collect();
                // Remove the blocks before releasing their leases, so that no address is picked from them meanwhile.
                for (net, _) in &surplus {
                    state.allocator.remove_block(*net);
                }
                surplus
            };
            for (net, lease) in surplus {
                let key = block_key(net);
                let end = Transaction::default().expect(&key, Expect::Revision(lease)).delete(&key);
                match self.store.transact(&end).await {
                    Ok(Outcome::Done(_)) => drop(self.state().leased.remove(&net)),
                    Ok(Outcome::Conflict { found, .. }) => self.update_lease(net, found.as_ref()).await?,
                    Err(error) => {
                        // If the lease still exists, this node finds out when it needs the block or restarts.
                        self.state().leased.remove(&net);
                        return Err(error.into());
                    }
                }
            }
        }
        Ok(())
    }

    /// Adds a prefix, or widens one: a prefix that contains existing ones replaces them.
    ///
    /// # Errors
    /// [`ClusterError::BadPrefix`], [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn add_prefix(&self, net: IpNet) -> Result<ClusterRecord, ClusterError> {
        for _ in 0..RACES_MAX {
            let Some(found) = self.store.get(CLUSTER_KEY).await? else { return Err(ClusterError::NoCluster) };
            let mut record: ClusterRecord = decode(CLUSTER_KEY, &found.value)?;
            widen(&mut record, net)?;
            check_no_node_inside(net, &self.nodes().await?)?;
            let change = Transaction::default()
                .expect(CLUSTER_KEY, Expect::Revision(found.revision))
                .put(CLUSTER_KEY, encode_over(&record, &found.value)?);
            if let Outcome::Done(_) = self.store.transact(&change).await? {
                self.refresh_cluster_record().await?;
                return Ok(record);
            }
        }
        Err(ClusterError::Contended)
    }

    /// Releases the lease of a block, whichever node holds it. Addresses in use stay in use. The former holder notices
    /// when it next tries to assign an address from the block.
    ///
    /// # Errors
    /// [`ClusterError::NotFound`], [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn release_block(&self, net: IpNet) -> Result<BlockRecord, ClusterError> {
        for _ in 0..RACES_MAX {
            let Some((block, revision)) = self.read_block(net).await? else {
                return Err(ClusterError::NotFound(format!("no node leases the block {net}; see `migd addr blocks`")));
            };
            let key = block_key(net);
            let end = Transaction::default().expect(&key, Expect::Revision(revision)).delete(&key);
            if let Outcome::Done(_) = self.store.transact(&end).await? {
                self.update_lease(net, None).await?;
                return Ok(block);
            }
        }
        Err(ClusterError::Contended)
    }

    /// Removes a node and releases its blocks. With `gone`, the operator confirms that none of the node's jobs still
    /// runs: their records are deleted and their addresses are quarantined.
    ///
    /// # Errors
    /// [`ClusterError::NodeHasJobs`] without `gone`, [`ClusterError::NotFound`], [`ClusterError::Directory`].
    pub async fn forget_node(&self, node: &str, gone: bool) -> Result<NodeRemoval, ClusterError> {
        self.remove_node(node, gone, None).await
    }

    /// Like [`Cluster::forget_node`] with `gone`, but records the node's jobs as lost at `since_ms` (Unix time).
    ///
    /// # Errors
    /// As [`Cluster::forget_node`].
    pub async fn mark_node_lost(&self, node: &str, since_ms: u64) -> Result<NodeRemoval, ClusterError> {
        self.remove_node(node, true, Some(since_ms)).await
    }

    async fn remove_node(&self, node: &str, gone: bool, since_ms: Option<u64>) -> Result<NodeRemoval, ClusterError> {
        if node == self.node.name {
            let why = format!("node {node} can't remove itself; run the command on another node");
            return Err(ClusterError::NotFound(why));
        }
        if self.store.get(&node_key(node)).await?.is_none() {
            return Err(ClusterError::NotFound(format!("there is no node {node}; see `migd nodes`")));
        }
        let mut removal = NodeRemoval::default();
        // Release the blocks first: without them, the node can't start a job that the listing below would miss.
        for (block, _) in self.read_blocks().await?.into_iter().filter(|(block, _)| block.node == node) {
            if !gone {
                let jobs = self.jobs_of(node).await?;
                if let Some(first) = node_has_jobs_error(node, &jobs) {
                    return Err(first);
                }
            }
            if self.release_block(block.net).await.is_ok() {
                removal.blocks.push(block.net);
            }
        }
        let jobs = self.jobs_of(node).await?;
        if let (false, Some(node_has_jobs_error)) = (gone, node_has_jobs_error(node, &jobs)) {
            return Err(node_has_jobs_error);
        }
        for job in jobs {
            if self.release_lost(&job, since_ms).await? {
                removal.jobs.push(job.name);
            }
        }
        self.store.transact(&Transaction::default().delete(node_key(node))).await?;
        Ok(removal)
    }

    async fn jobs_of(&self, node: &str) -> Result<Vec<JobRecord>, ClusterError> {
        let (mut jobs, _) = self.jobs().await?;
        jobs.retain(|job| job.owner.node == node);
        Ok(jobs)
    }
}

fn node_has_jobs_error(node: &str, jobs: &[JobRecord]) -> Option<ClusterError> {
    let names: Vec<_> = jobs.iter().take(NAMED_JOBS_MAX).map(|job| job.name.as_str()).collect();
    (!jobs.is_empty()).then(|| ClusterError::NodeHasJobs {
        node: node.to_owned(),
        count: jobs.len(),
        jobs: names.join(", "),
    })
}

/// Adds a prefix to the cluster's prefixes, replacing those it contains.
pub(super) fn widen(record: &mut ClusterRecord, net: IpNet) -> Result<(), ClusterError> {
    let bad = |why: String| Err(ClusterError::BadPrefix { net, why });
    if net != net.trunc() {
        return bad(format!("it has host bits set; did you mean {}?", net.trunc()));
    }
    let (usual, width) = match net {
        IpNet::V4(_) => (BLOCK_LENGTH_V4, 32),
        IpNet::V6(_) => (BLOCK_LENGTH_V6, 128),
    };
    if net.prefix_len() > width - 2 {
        return bad(format!("it is too small: a cluster needs at least a /{}", width - 2));
    }
    if net.prefix_len() == 0 {
        return bad("it contains every address".to_owned());
    }
    if let Some((_, purpose)) = special_nets().find(|(special, _)| special.contains(&net) || net.contains(special)) {
        return bad(format!("it contains {purpose} addresses"));
    }
    if let Some(wider) = record.prefixes.iter().find(|prefix| prefix.net.contains(&net)) {
        return bad(format!("it is already part of the cluster's prefix {}", wider.net));
    }
    let inside = |prefix: &&Prefix| net.contains(&prefix.net);
    // Leased blocks keep their size, so that no two overlap. A new prefix gets at least four blocks, for small
    // clusters.
    let kept = record.prefixes.iter().find(inside).map(|prefix| prefix.block_length);
    let block_length = kept.unwrap_or((net.prefix_len() + 2).clamp(usual, width));
    if record.prefixes.iter().filter(inside).any(|prefix| prefix.block_length != block_length) {
        return bad("the prefixes it contains have blocks of different sizes".to_owned());
    }
    record.prefixes.retain(|prefix| !net.contains(&prefix.net));
    record.prefixes.push(Prefix { net, block_length });
    record.prefixes.sort_by_key(|prefix| prefix.net);
    Ok(())
}

/// Rejects a prefix that contains a node's address, which could otherwise be assigned to a job.
pub(super) fn check_no_node_inside(net: IpNet, nodes: &[NodeRecord]) -> Result<(), ClusterError> {
    let addresses = |node: &NodeRecord| std::iter::once(node.peer.ip()).chain(node.hops.clone()).collect::<Vec<_>>();
    let inside = |node: &NodeRecord| addresses(node).into_iter().find(|address| net.contains(address));
    match nodes.iter().find_map(|node| Some((node, inside(node)?))) {
        Some((node, address)) => {
            let why =
                format!("it contains {address}, the address of node {}; choose a prefix no machine uses", node.name);
            Err(ClusterError::BadPrefix { net, why })
        }
        None => Ok(()),
    }
}

/// Networks whose addresses no reachable host can have (RFC 6890), and the purpose of each.
fn special_nets() -> impl Iterator<Item = (IpNet, &'static str)> {
    let nets = [
        ("0.0.0.0/8", "\"this network\""),
        ("127.0.0.0/8", "loopback"),
        ("169.254.0.0/16", "link-local"),
        ("224.0.0.0/4", "multicast"),
        ("240.0.0.0/4", "reserved"),
        ("::/8", "reserved"),
        ("fe80::/10", "link-local"),
        ("ff00::/8", "multicast"),
    ];
    nets.into_iter().filter_map(|(net, purpose)| Some((net.parse().ok()?, purpose)))
}

/// The free blocks of a prefix, lowest first.
fn free_blocks<'a>(prefix: &Prefix, leased: &'a BTreeMap<IpNet, String>) -> Box<dyn Iterator<Item = IpNet> + 'a> {
    // Fails only if the record is corrupt.
    let Ok(subnets) = prefix.net.subnets(prefix.block_length) else { return Box::new(std::iter::empty()) };
    let mut taken = leased.range(prefix.net.trunc()..).map(|(net, _)| *net).peekable();
    Box::new(subnets.filter(move |net| {
        while taken.next_if(|other| other < net).is_some() {}
        taken.peek() != Some(net)
    }))
}
