//! Local copies of objects of the API server, for work that is derived from all of them.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// Changes are collected for this long, because each pass looks at all objects.
const BATCH: Duration = Duration::from_millis(50);
/// A failed pass is repeated after this long.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The watches. They end when it is dropped.
pub struct Mirror {
    client: Client,
    changed: Arc<Notify>,
    watches: JoinSet<()>,
}

impl Mirror {
    pub fn new(client: Client) -> Mirror {
        Mirror { client, changed: Arc::default(), watches: JoinSet::new() }
    }

    /// Copies the objects with these labels from all namespaces, and returns once the copy is complete. `trim` removes
    /// what needn't be kept.
    pub async fn watch<K>(&mut self, labels: &str, trim: fn(&mut K)) -> anyhow::Result<Store<K>>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
    {
        let ((store, writer), changed) = (reflector::store(), Arc::clone(&self.changed));
        let events = watcher(Api::all(self.client.clone()), watcher::Config::default().labels(labels));
        let events = events.default_backoff().modify(move |object: &mut K| {
            object.meta_mut().managed_fields = None;
            trim(object);
        });
        self.watches.spawn(events.reflect(writer).for_each(move |event| {
            match event {
                Ok(_) => changed.notify_one(),
                Err(error) => tracing::warn!(%error, "can't watch the cluster's {}; retrying", K::plural(&())),
            }
            std::future::ready(())
        }));
        store.wait_until_ready().await?;
        Ok(store)
    }

    /// Returns when an object has changed since the last call.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Makes a pass now and after every change, forever.
    pub async fn follow(self, mut pass: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
        loop {
            if let Err(error) = pass() {
                tracing::error!("{error:#}; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            } else {
                self.changed.notified().await;
                tokio::time::sleep(BATCH).await;
            }
        }
    }
}

/// The protocol with this name, whose default is TCP. Jobs have no SCTP.
pub fn transport(protocol: Option<&str>) -> Option<api::Transport> {
    match protocol {
        None | Some("TCP") => Some(api::Transport::Tcp),
        Some("UDP") => Some(api::Transport::Udp),
        Some(_) => None,
    }
}
