//! Watches that resume on another etcd member when their member fails.

use serde_bytes::ByteBuf;
use tokio::sync::mpsc;

use super::client::{Client, WatchStream};
use super::failure::{CallError, Failure, is_future_revision};
use super::location::end_of_prefix;
use super::messages::{EventType, RangeRequest, WatchCreateRequest};
use super::{Access, Etcd, EtcdLocation, READ_TIMEOUT, RETRY_DELAY, unsigned};
use crate::store::{Change, Revision, StoreError, Watch};

/// The state of the task that serves one watch.
struct Watcher {
    location: EtcdLocation,
    clients: Vec<Client>,
    /// Index of the member that was last used or tried.
    turn: usize,
    prefix: Vec<u8>,
    /// All changes up to this revision were reported.
    seen: Revision,
    sender: mpsc::UnboundedSender<Change>,
}

/// The reason why a watch stream ended.
enum End {
    ReceiverDropped,
    /// The member or the connection failed.
    Broken,
    /// Compaction has removed the next changes.
    Compacted,
}

impl Etcd {
    pub(super) async fn watch_from(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        self.check_not_compacted(after).await?;
        let prefix = self.location.key(prefix);
        // Open the first stream before returning, so that the caller gets an error if no member responds.
        let stream = {
            let prefix = prefix.clone();
            self.with_failover(Access::Read, move |member| open(&member.client, prefix.clone(), after)).await?
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        let watcher = Watcher {
            location: self.location.clone(),
            clients: self.members.iter().map(|member| member.client.clone()).collect(),
            turn: self.preferred.load(std::sync::atomic::Ordering::Relaxed),
            prefix,
            seen: after,
            sender,
        };
        tokio::spawn(watcher.run(stream));
        Ok(Watch(receiver))
    }

    /// Fails if the revision has been compacted. etcd itself would first confirm such a watch and only then cancel it.
    /// Also fails if etcd has not reached the revision, as after a restore from a snapshot. It would accept that watch
    /// and skip all changes until then.
    async fn check_not_compacted(&self, after: Revision) -> Result<(), StoreError> {
        match self.range(read_at(&self.location, after)).await {
            Err(StoreError::Compacted(_)) => Err(StoreError::Compacted(after)),
            Err(StoreError::Invalid(reason)) if is_future_revision(&reason) => Err(StoreError::Compacted(after)),
            other => other.map(drop),
        }
    }
}

/// A read that fails unless etcd has this revision.
fn read_at(location: &EtcdLocation, revision: Revision) -> RangeRequest {
    // Revision 1 is that of an empty etcd.
    let revision = i64::try_from(revision.max(1)).unwrap_or(i64::MAX);
    RangeRequest { key: location.key(""), revision, count_only: true, ..RangeRequest::default() }
}

/// Creates a watch and waits until the member confirms it.
async fn open(client: &Client, prefix: Vec<u8>, after: Revision) -> Result<WatchStream, CallError> {
    let range_end = end_of_prefix(&prefix);
    let start_revision = i64::try_from(after.saturating_add(1)).unwrap_or(i64::MAX);
    let create = WatchCreateRequest { key: prefix, range_end, start_revision, progress_notify: true };
    let mut stream = client.watch(create).await?;
    match stream.next().await? {
        Some(message) if message.created && !message.canceled => Ok(stream),
        _ => Err(CallError::Unknown("the member did not create the watch".to_owned())),
    }
}

impl Watcher {
    async fn run(mut self, mut stream: WatchStream) {
        loop {
            match self.forward(stream).await {
                End::ReceiverDropped => return,
                // The receiver sees the channel close, and gets the error when it starts a new watch.
                End::Compacted => return,
                End::Broken => {}
            }
            match self.reopen().await {
                Some(next) => stream = next,
                None => return,
            }
        }
    }

    async fn forward(&mut self, mut stream: WatchStream) -> End {
        loop {
            let message = tokio::select! {
                message = stream.next() => message,
                () = self.sender.closed() => return End::ReceiverDropped,
            };
            let message = match message {
                Ok(Some(message)) => message,
                Ok(None) | Err(_) => return End::Broken,
            };
            if message.compact_revision != 0 {
                return End::Compacted;
            }
            if message.canceled {
                return End::Broken;
            }
            // etcd sends all changes of a revision in one message, so `seen` never splits a revision.
            let mut newest = self.seen;
            for event in &message.events {
                let entry = &event.kv;
                let revision = unsigned(entry.mod_revision);
                // Skip changes that were already reported. `strip` can't fail for the cluster's own keys.
                let (Ok(key), true) = (self.location.strip(&entry.key), revision > self.seen) else { continue };
                let value = (event.r#type == i32::from(EventType::Put)).then(|| ByteBuf::from(entry.value.clone()));
                newest = newest.max(revision);
                if self.sender.send(Change { revision, key, value }).is_err() {
                    return End::ReceiverDropped;
                }
            }
            if message.events.is_empty() && !message.created {
                // A progress notification: the watch is complete up to this revision.
                newest = newest.max(unsigned(message.header.revision));
            }
            self.seen = newest;
        }
    }

    /// Tries each member in turn until one accepts the watch, an error is final, or the receiver is dropped.
    async fn reopen(&mut self) -> Option<WatchStream> {
        loop {
            self.turn = (self.turn + 1) % self.clients.len().max(1);
            let client = self.clients.get(self.turn)?.clone();
            let resume = async {
                // etcd may have been restored from a snapshot meanwhile.
                client.range(&read_at(&self.location, self.seen)).await?;
                open(&client, self.prefix.clone(), self.seen).await
            };
            let opened = tokio::select! {
                opened = tokio::time::timeout(READ_TIMEOUT, resume) => opened,
                () = self.sender.closed() => return None,
            };
            match opened {
                Ok(Ok(stream)) => return Some(stream),
                Ok(Err(error)) => {
                    if let Failure::Final(_) = Failure::of(error) {
                        return None;
                    }
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
