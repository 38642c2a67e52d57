//! Removes a prefix from the cluster.
//!
//! A transaction that assigns an address depends on the cluster record or on the lease of the address's block. Once the
//! record lacks the prefix and its blocks are released, no address of it can be assigned. So a second look at the
//! addresses is final; if one was assigned meanwhile, the prefix is put back.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Cluster, ClusterError, RACES_MAX, Snapshot};
use crate::{
    allocator::Family,
    records::{AddressRecord, CLUSTER_KEY, ClusterRecord, Prefix, address_key, decode, encode, encode_over},
    store::{ClusterStore, Expect, Outcome, TRANSACTION_MAX, Transaction},
};

/// Key of the list of prefixes that were ever removed.
const REMOVED_KEY: &str = "removed-prefixes";
/// How many users of a prefix an error message names.
const NAMED_USERS_MAX: usize = 3;

impl Cluster {
    /// Removes a prefix with its block leases and quarantine records. Calling it again completes an interrupted removal.
    ///
    /// # Errors
    /// [`ClusterError::NotFound`] if the cluster has no such prefix; [`ClusterError::AddressUnavailable`] if one of its
    /// addresses is in use or reserved, or it is the last IPv4 prefix; [`ClusterError::Directory`];
    /// [`ClusterError::Contended`].
    pub async fn remove_prefix(&self, net: IpNet) -> Result<ClusterRecord, ClusterError> {
        let before = self.snapshot().await?;
        let prefix = before.cluster.prefixes.iter().find(|prefix| prefix.net == net).copied();
        if prefix.is_none() && (overlaps(&before.cluster, net) || !removed(&*self.store).await?.contains(&net)) {
            let prefixes = before.cluster.format_prefixes();
            return Err(ClusterError::NotFound(format!("the cluster has no prefix {net}; it has {prefixes}")));
        }
        refuse_if_used(&before, net)?;
        self.change_prefixes(net, |record| {
            record.prefixes.retain(|prefix| prefix.net != net);
            if record.of_family(Family::V4).next().is_some() {
                return Ok(());
            }
            let why = format!("{net} is the cluster's only IPv4 prefix; add another first: migd addr add PREFIX");
            Err(ClusterError::AddressUnavailable { address: net.addr(), why })
        })
        .await?;
        for (block, _) in self.read_blocks().await?.into_iter().filter(|(block, _)| net.contains(&block.net)) {
            match self.release_block(block.net).await {
                Ok(_) | Err(ClusterError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let after = self.snapshot().await?;
        if let Err(error) = refuse_if_used(&after, net) {
            self.put_back_prefix(prefix).await?;
            return Err(error);
        }
        let quarantined: Vec<_> = after.addresses.iter().filter(|(address, _)| net.contains(*address)).collect();
        for chunk in quarantined.chunks(TRANSACTION_MAX) {
            let mut delete = Transaction::default();
            for (address, (_, revision)) in chunk {
                let key = address_key(**address);
                delete = delete.expect(&key, Expect::Revision(*revision)).delete(key);
            }
            if let Outcome::Conflict { .. } = self.store.transact(&delete).await? {
                return Err(ClusterError::Contended);
            }
        }
        Ok(self.record())
    }

    async fn put_back_prefix(&self, prefix: Option<Prefix>) -> Result<(), ClusterError> {
        let Some(prefix) = prefix else { return Ok(()) };
        let add = |record: &mut ClusterRecord| {
            if !overlaps(record, prefix.net) {
                record.prefixes.push(prefix);
                record.prefixes.sort_by_key(|prefix| prefix.net);
            }
            Ok(())
        };
        self.change_prefixes(prefix.net, add).await
    }

    /// Changes the cluster record, and lists `net` as removed.
    async fn change_prefixes(
        &self,
        net: IpNet,
        change: impl Fn(&mut ClusterRecord) -> Result<(), ClusterError>,
    ) -> Result<(), ClusterError> {
        for _ in 0..RACES_MAX {
            let Some(found) = self.store.get(CLUSTER_KEY).await? else { return Err(ClusterError::NoCluster) };
            let mut record: ClusterRecord = decode(CLUSTER_KEY, &found.value)?;
            change(&mut record)?;
            // The list changes only together with the record, so the condition on the record covers both.
            let mut removed = removed(&*self.store).await?;
            removed.retain(|other| *other != net);
            removed.push(net);
            let write = Transaction::default()
                .expect(CLUSTER_KEY, Expect::Revision(found.revision))
                .put(CLUSTER_KEY, encode_over(&record, &found.value)?)
                .put(REMOVED_KEY, encode(&removed));
            if let Outcome::Done(_) = self.store.transact(&write).await? {
                return self.refresh_cluster_record().await;
            }
        }
        Err(ClusterError::Contended)
    }
}

/// The prefixes that were ever removed. The options of the daemon that created the cluster may still name them.
pub(super) async fn removed(store: &dyn ClusterStore) -> Result<Vec<IpNet>, ClusterError> {
    let found = store.get(REMOVED_KEY).await?;
    Ok(found.map(|found| decode(REMOVED_KEY, &found.value)).transpose()?.unwrap_or_default())
}

fn overlaps(record: &ClusterRecord, net: IpNet) -> bool {
    record.prefixes.iter().any(|prefix| prefix.net.contains(&net) || net.contains(&prefix.net))
}

fn refuse_if_used(snapshot: &Snapshot, net: IpNet) -> Result<(), ClusterError> {
    let remedy = |(address, (record, _)): (&IpAddr, &(AddressRecord, _))| match record {
        AddressRecord::Resting { .. } => None,
        AddressRecord::Reserved { name } => Some((*address, format!("migd addr release {name}"))),
        AddressRecord::Held { job } => Some(match snapshot.jobs.get(job) {
            Some(job) if job.is_in_file() => (*address, format!("migd rm {}", job.name)),
            Some(job) => (*address, format!("migd kill {}", job.name)),
            None => (*address, "migd addr check --repair".to_owned()),
        }),
    };
    let users: Vec<_> =
        snapshot.addresses.iter().filter(|(address, _)| net.contains(*address)).filter_map(remedy).collect();
    let Some((address, _)) = users.first() else { return Ok(()) };
    let remedies: Vec<_> = users.iter().take(NAMED_USERS_MAX).map(|(_, remedy)| remedy.as_str()).collect();
    let why = format!(
        "jobs or reservations have {} of the addresses of {net} (see `migd addr ls`); free them first: {}",
        users.len(),
        remedies.join("; ")
    );
    Err(ClusterError::AddressUnavailable { address: *address, why })
}
