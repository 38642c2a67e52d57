//! Reads this node's replica while the store has no quorum.
//!
//! A member that has lost its quorum still serves stale reads. One that was started without a quorum serves no client
//! at all. A copy of its data is then started as an etcd of its own, which has no connection to any other member.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, bail};
use cluster_addr::store::Listing;
use cluster_addr::store::etcd::{Etcd, EtcdLocation};
use tokio::sync::Mutex;

use super::program::DATA;
use super::{COPY, Daemons, EtcdMember, Start};
use crate::task::boxed;

/// How long the copy's etcd may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Held while the copy exists.
static LOCK: Mutex<()> = Mutex::const_new(());

/// Lists all records of this node's replica, which may lack the latest changes.
///
/// # Errors
/// If the replica's data can't be copied or is damaged.
#[boxed]
pub async fn list(member: &Arc<EtcdMember>) -> anyhow::Result<Listing> {
    if member.runs()
        && let Ok(listing) = list_once(member).await
    {
        return Ok(listing);
    }
    let _alone = LOCK.lock().await;
    let copy = Arc::new(EtcdMember::new(&member.node, member.daemon, member.dir.join(COPY), Arc::clone(&member.peers)));
    let listed = async {
        copy.delete()?;
        let (from, to) = (member.dir.join(DATA), copy.dir.join(DATA));
        tokio::task::spawn_blocking(move || copy_data(&from, &to)).await?.context("can't copy its data")?;
        copy.start(&Daemons::new(), Start::Alone)?;
        loop {
            match list_once(&copy).await {
                Ok(listing) => return Ok(listing),
                Err(_) if !copy.runs() => bail!(copy.report().exit.unwrap_or_default()),
                Err(_) => {}
            }
        }
    };
    let listed = tokio::time::timeout(START_TIMEOUT, listed).await;
    copy.delete()?;
    listed.context("etcd does not start on a copy of its data")?
}

async fn list_once(member: &Arc<EtcdMember>) -> anyhow::Result<Listing> {
    let etcd = Etcd::connect_through(EtcdLocation::of_nodes([member.daemon]), Arc::clone(member) as _).await?;
    Ok(etcd.list_serializable("").await?)
}

/// Copies the database before the write-ahead log, which must not be the older of the two. Without a quorum, the member
/// commits nothing meanwhile.
fn copy_data(from: &Path, to: &Path) -> io::Result<()> {
    for part in ["member/snap", "member/wal"] {
        fs::create_dir_all(to.join(part))?;
        for entry in fs::read_dir(from.join(part))? {
            let name = Path::new(part).join(entry?.file_name());
            // These are preallocated, empty log segments.
            if name.extension().is_none_or(|extension| extension != "tmp") {
                fs::copy(from.join(&name), to.join(&name))?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster_addr::store::{ClusterStore, Transaction};

    use super::*;
    use crate::peer::{Peers, Trust};

    #[tokio::test]
    async fn only_a_member_that_has_joined_has_data_and_that_is_readable_while_it_is_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let peers = Arc::new(Peers::new("a", Trust::load(dir.path()).unwrap()));
        let member = Arc::new(EtcdMember::new("a", ([127, 0, 0, 1], 1).into(), dir.path().join("replica"), peers));
        // There is no etcd to join.
        member.start(&Daemons::new(), Start::Join(&[])).unwrap();
        while member.runs() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        member.restart_if_stopped().unwrap();
        assert!(member.dir.join(DATA).exists() && !member.has_data() && !member.runs());
        assert!(member.report().exit.is_some_and(|exit| exit.contains("cannot fetch cluster info")));

        member.start(&Daemons::new(), Start::Found).unwrap();
        let place = EtcdLocation::of_nodes([member.daemon]);
        let etcd = Etcd::connect_through(place, Arc::clone(&member) as _).await.unwrap();
        while etcd.transact(&Transaction::default().put("key", vec![1])).await.is_err() {
            assert!(member.runs(), "{:?}", member.report());
        }
        drop(etcd);
        member.terminate().await;
        member.wait_for_exit();
        assert!(member.has_data() && !member.runs());
        assert_eq!(list(&member).await.unwrap().entries[0].key, "key");
        assert!(!member.dir.join(COPY).exists());
    }
}
