//! Watches that continue at another member when theirs goes away.

use serde_bytes::ByteBuf;
use tokio::sync::mpsc;

use super::client::{Changes, Client};
use super::grpc::CallError;
use super::location::end_of_prefix;
use super::messages::{RangeRequest, WatchCreateRequest};
use super::{ATTEMPT, Etcd, EtcdLocation, Failure, PAUSE, unsigned};
use crate::store::{Change, Revision, StoreError, Watch};

/// What a watch needs to go on by itself.
struct Watcher {
    place: EtcdLocation,
    clients: Vec<Client>,
    /// Index of the member to ask next.
    turn: usize,
    prefix: Vec<u8>,
    /// All changes up to this revision were reported.
    seen: Revision,
    sender: mpsc::UnboundedSender<Change>,
}

/// How a stream of changes ended.
enum End {
    /// Nobody listens any more.
    Unwanted,
    /// The member went away, or its connection did.
    Broken,
    /// The next changes are no longer kept.
    Compacted,
}

impl Etcd {
    pub(super) async fn watch_from(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        self.refuse_compacted(after).await?;
        let prefix = self.place.key(prefix);
        // The first stream is opened here, so that the caller learns when no member answers.
        let stream = {
            let prefix = prefix.clone();
            self.ask(false, move |member| open(&member.client, prefix.clone(), after)).await?
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        let watcher = Watcher {
            place: self.place.clone(),
            clients: self.members.iter().map(|member| member.client.clone()).collect(),
            turn: self.preferred.load(std::sync::atomic::Ordering::Relaxed),
            prefix,
            seen: after,
            sender,
        };
        tokio::spawn(watcher.run(stream));
        Ok(Watch(receiver))
    }

    /// etcd would first confirm a watch from a revision that it no longer has, and then cancel it. So this reads at the
    /// revision first.
    async fn refuse_compacted(&self, after: Revision) -> Result<(), StoreError> {
        // Revision 1 is that of an empty etcd.
        let revision = i64::try_from(after.max(1)).unwrap_or(i64::MAX);
        let key = self.place.key("");
        match self.range(RangeRequest { key, revision, count_only: true, ..RangeRequest::default() }).await {
            Err(StoreError::Compacted(_)) => Err(StoreError::Compacted(after)),
            // The revision is still to come, so nothing was missed.
            Ok(_) | Err(StoreError::Invalid(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Begins a watch and waits until the member confirms it.
async fn open(client: &Client, prefix: Vec<u8>, after: Revision) -> Result<Changes, CallError> {
    let range_end = end_of_prefix(&prefix);
    let start_revision = i64::try_from(after.saturating_add(1)).unwrap_or(i64::MAX);
    let create = WatchCreateRequest { key: prefix, range_end, start_revision };
    let mut stream = client.watch(&create).await?;
    match stream.next().await? {
        Some(message) if message.created && !message.canceled => Ok(stream),
        _ => Err(CallError::Unclear("the member did not begin the watch".to_owned())),
    }
}

impl Watcher {
    async fn run(mut self, mut stream: Changes) {
        loop {
            match self.pass_on(stream).await {
                End::Unwanted => return,
                // The receiver sees the end, watches again from the last change it saw, and gets the error.
                End::Compacted => return,
                End::Broken => {}
            }
            match self.again().await {
                Some(next) => stream = next,
                None => return,
            }
        }
    }

    async fn pass_on(&mut self, mut stream: Changes) -> End {
        loop {
            let message = tokio::select! {
                message = stream.next() => message,
                () = self.sender.closed() => return End::Unwanted,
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
            // All changes of one revision are in one message, so that `seen` is never in the middle of one.
            let mut newest = self.seen;
            for event in &message.events {
                let entry = &event.kv;
                let revision = unsigned(entry.mod_revision);
                // A key under the prefix is never foreign. Changes that were reported before are skipped.
                let (Ok(key), true) = (self.place.strip(&entry.key), revision > self.seen) else { continue };
                let value = (!event.deleted).then(|| ByteBuf::from(entry.value.clone()));
                newest = newest.max(revision);
                if self.sender.send(Change { revision, key, value }).is_err() {
                    return End::Unwanted;
                }
            }
            if message.events.is_empty() && !message.created {
                // A progress report: nothing was missed up to this revision.
                newest = newest.max(unsigned(message.revision));
            }
            self.seen = newest;
        }
    }

    /// Starts the watch again at the next member, for as long as somebody listens.
    async fn again(&mut self) -> Option<Changes> {
        loop {
            self.turn = (self.turn + 1) % self.clients.len().max(1);
            let client = self.clients.get(self.turn)?.clone();
            let begun = tokio::select! {
                begun = tokio::time::timeout(ATTEMPT, open(&client, self.prefix.clone(), self.seen)) => begun,
                () = self.sender.closed() => return None,
            };
            match begun {
                Ok(Ok(stream)) => return Some(stream),
                Ok(Err(error)) => {
                    if let Failure::Final(_) = Failure::of(error) {
                        return None;
                    }
                }
                Err(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
