//! Freeze and thaw.
//!
//! All of a stack's state is plain data, and all its times use the stack's own clock, which stops while the stack is
//! frozen. An image is therefore a copy of that data plus the clock's reading. Lookup tables and timer queues are
//! rebuilt from it. Freeze and thaw destructure their input exhaustively, so that a new field can't be forgotten.

use std::collections::{HashSet, VecDeque};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::clock::Clock;
use super::rate_limit::Limiter;
use super::reply::Replies;
use super::socket::{Kind, Socket};
use super::summary::{Summaries, Summary};
use super::{Flow, Stack};
use crate::fragments::{Fragments, Partial};
use crate::hash::Keys;
use crate::slab::{PartialSlab, Slab};
use crate::tcp::half_open::HalfOpen;
use crate::tcp::time_wait::TimeWait;
use crate::tuple::Tuple;
use crate::{Config, Instant, State, ip};

/// The image format's version. Increase it when an earlier release couldn't thaw a new image correctly. Released
/// formats stay readable, so a new field needs `#[serde(default)]`. The test `golden` thaws an image of every released
/// format.
const VERSION: u32 = 1;

/// A frozen stack with all its sockets. Created by [`Stack::freeze`] and consumed by [`Stack::thaw`].
///
/// It contains the stack's secrets and buffered payload, so protect it like the application's memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StackImage {
    version: u32,
    /// The time of the freeze. Like all times in the image, it uses the stack's own clock.
    pub(super) frozen_at: Instant,
    keys: Keys,
    pub(super) sockets: Slab<Socket>,
    half_open: Slab<HalfOpen>,
    time_wait: Slab<TimeWait>,
    /// The transmit queue: slots of connections that may have something to send.
    ready: VecDeque<u32>,
    changed: VecDeque<u32>,
    replies: Replies,
    looped: VecDeque<serde_bytes::ByteBuf>,
    limiter: Limiter,
    /// Incomplete datagrams.
    fragments: Slab<Partial>,
    /// Reassembled non-TCP packets that the driver hasn't fetched yet.
    foreign: VecDeque<serde_bytes::ByteBuf>,
    /// Replaces `sockets` in an image that omits the pre-copied ones.
    pub(super) rest: Option<PartialSlab<Socket>>,
    #[serde(skip)]
    pub(super) summaries: Summaries,
}

/// Why an image can't be thawed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// The image's format version is unknown to this release.
    #[error(
        "TCP stack image has format version {found}, but this release supports up to {known}: upgrade the older node"
    )]
    Version {
        /// The image's format.
        found: u32,
        /// The newest format that this release reads.
        known: u32,
    },
    /// The image is inconsistent.
    #[error("TCP stack image is corrupt: {0}")]
    Corrupt(String),
    /// The new configuration doesn't fit the image.
    #[error("TCP stack image does not match the configuration: {0}")]
    Mismatch(String),
}

impl StackImage {
    /// How many sockets, half-open connections and connections in TIME-WAIT the image holds.
    #[must_use]
    pub fn counts(&self) -> (usize, usize, usize) {
        (self.sockets.len(), self.half_open.len(), self.time_wait.len())
    }
}

impl Stack {
    /// Returns the stack's complete state. The stack is unchanged, so it can continue if the migration is aborted.
    ///
    /// [Reclaim](Stack::reclaim) delegated connections first, or the image can be neither encoded nor thawed.
    #[must_use]
    pub fn freeze(&self, now: Instant) -> StackImage {
        self.image(now, self.sockets.clone(), None)
    }

    /// Like [`Stack::freeze`], but omits sockets unchanged since [`Stack::precopy`]. [`StackImage::complete`] adds
    /// them.
    #[must_use]
    pub fn freeze_changed(&self, now: Instant) -> StackImage {
        self.image(now, Slab::default(), self.sockets.rest(|| true))
    }

    /// [`Stack::freeze_changed`] if `changed_only`, and otherwise [`Stack::freeze`], for a caller with a deadline. Returns
    /// `None` as soon as `may_continue`, which is called before each socket is copied, returns false.
    #[must_use]
    pub fn try_freeze(
        &self,
        now: Instant,
        changed_only: bool,
        may_continue: impl FnMut() -> bool,
    ) -> Option<StackImage> {
        Some(match changed_only {
            true => self.image(now, Slab::default(), Some(self.sockets.rest(may_continue)?)),
            false => self.image(now, self.sockets.clone_while(may_continue)?, None),
        })
    }

    fn image(&self, now: Instant, copied: Slab<Socket>, rest: Option<PartialSlab<Socket>>) -> StackImage {
        let Stack {
            config: _,
            budget: _,
            is_lean: _,
            keys,
            clock,
            sockets: _,
            half_open,
            time_wait,
            flows: _,
            ports: _,
            socket_timers: _,
            half_open_timers: _,
            time_wait_timers: _,
            ready,
            more_queued: _,
            held,
            changed,
            replies,
            limiter,
            fragments,
            foreign,
            looped,
            scratch: _,
            default_options: _,
            idle_acks: _,
            takeover: _,
            delegation: _,
            foreign_tcp: _,
        } = self;
        StackImage {
            version: VERSION,
            frozen_at: clock.peek(now),
            keys: keys.clone(),
            sockets: copied,
            rest,
            summaries: Summaries::default(),
            half_open: half_open.clone(),
            time_wait: time_wait.clone(),
            ready: ready.iter().chain(held.iter().filter(|slot| !ready.contains(slot))).copied().collect(),
            changed: changed.clone(),
            replies: replies.clone(),
            looped: looped.iter().map(|packet| serde_bytes::ByteBuf::from(packet.clone())).collect(),
            limiter: limiter.clone(),
            fragments: fragments.freeze(),
            foreign: foreign.iter().map(|packet| serde_bytes::ByteBuf::from(packet.clone())).collect(),
        }
    }

    /// Recreates a stack from an image. Connections that aren't idle send an ACK at the next [`Stack::poll_transmit`].
    pub fn thaw(image: StackImage, now: Instant, config: Config) -> Result<Stack, ImageError> {
        let frozen_at = image.frozen_at;
        let (mut stack, summaries) = Stack::from_image(image, now, config)?;
        stack.ack_after_thaw(frozen_at, &summaries);
        stack.reset_precopied();
        Ok(stack)
    }

    /// Like [`Stack::thaw`], but without the extra ACKs: the stack sends exactly the segments that the original would
    /// have sent. Prefer [`Stack::thaw`] after a migration, during which packets may have been lost.
    pub fn thaw_silently(image: StackImage, now: Instant, config: Config) -> Result<Stack, ImageError> {
        let (mut stack, _) = Stack::from_image(image, now, config)?;
        stack.reset_precopied();
        Ok(stack)
    }

    fn from_image(image: StackImage, now: Instant, config: Config) -> Result<(Stack, Summaries), ImageError> {
        image.check(&config)?;
        let StackImage {
            version: _,
            frozen_at,
            keys,
            sockets,
            half_open,
            time_wait,
            ready,
            changed,
            replies,
            looped,
            limiter,
            fragments,
            foreign,
            rest: _,
            summaries,
        } = image;
        let mut stack = Stack::with_keys(config, keys, Clock::resume(frozen_at, now));
        stack.sockets = sockets;
        stack.half_open = half_open;
        stack.time_wait = time_wait;
        stack.replies = replies;
        stack.looped = looped.into_iter().map(serde_bytes::ByteBuf::into_vec).collect();
        stack.limiter = limiter;
        stack.fragments = Fragments::thaw(fragments);
        stack.foreign = foreign.into_iter().map(serde_bytes::ByteBuf::into_vec).collect();
        for &slot in &ready {
            if let Some(socket) = stack.sockets.get_mut(slot) {
                socket.ready = true;
            }
        }
        stack.ready = ready;
        stack.changed = changed;
        stack.rebuild(&summaries);
        Ok((stack, summaries))
    }

    /// Rebuilds the lookup tables and timer queues.
    fn rebuild(&mut self, summaries: &Summaries) {
        self.flows.reserve(self.sockets.len() + self.half_open.len() + self.time_wait.len());
        for slot in self.sockets.indices() {
            let socket = || self.sockets.get(slot);
            let summary = summaries.get(&self.sockets, slot).copied().or_else(|| Summary::of(socket()?));
            if let Some(port) = summary.map_or_else(|| Some(socket()?.bound?.port()), |summary| summary.bound_port) {
                self.ports.add_owner(port, slot);
            }
            let Some(Summary { tuple, is_open, counted, reuse, deadline, .. }) = summary else { continue };
            if is_open {
                self.flows.insert(tuple, Flow::Socket(slot));
            }
            if counted {
                self.ports.add_connection(tuple.local_address(), reuse);
            }
            if let Some(deadline) = deadline {
                self.socket_timers.at_latest(slot, deadline);
            }
        }
        for (index, entry) in self.half_open.iter() {
            self.flows.insert(entry.tuple, Flow::HalfOpen(index));
            self.half_open_timers.at_latest(index, entry.deadline());
        }
        for (index, entry) in self.time_wait.iter() {
            self.flows.insert(entry.tuple, Flow::TimeWait(index));
            self.ports.add_connection(entry.tuple.local_address(), entry.reuse());
            self.time_wait_timers.at_latest(index, entry.ends_at);
        }
    }
}

/// The latest plausible freeze time. Near the end of the clock's range, deadlines would saturate and fire forever.
const LATEST: Instant = Instant::from_nanos(1 << 62);

impl StackImage {
    /// Validates the image. It comes from an authenticated peer, but a bug in that peer must not cause a panic on thaw.
    fn check(&self, config: &Config) -> Result<(), ImageError> {
        if !(1..=VERSION).contains(&self.version) {
            return Err(ImageError::Version { found: self.version, known: VERSION });
        }
        let corrupt = |what: String| Err(ImageError::Corrupt(what));
        if self.rest.is_some() {
            return corrupt("the pre-copied sockets are missing".into());
        }
        if self.frozen_at > LATEST {
            return corrupt("the freeze time is out of range".into());
        }
        if !self.sockets.is_consistent()
            || !self.half_open.is_consistent()
            || !self.time_wait.is_consistent()
            || !self.fragments.is_consistent()
        {
            return corrupt("a free list is inconsistent".into());
        }
        let mut flows = HashSet::with_capacity_and_hasher(self.sockets.len(), self.keys.table);
        let mut claim = |tuple: &Tuple| -> Result<(), ImageError> {
            if !tuple.local.is_loopback() && !config.addresses.contains(&tuple.local) {
                let text = format!("a connection uses the local address {}, which is not configured", tuple.local);
                return Err(ImageError::Mismatch(text));
            }
            if !flows.insert(*tuple) {
                return Err(ImageError::Corrupt(format!("duplicate connection {tuple:?}")));
            }
            Ok(())
        };
        for slot in self.sockets.indices() {
            if let Some(summary) = self.summaries.get(&self.sockets, slot) {
                claim(&summary.tuple)?;
                continue;
            }
            let Some(socket) = self.sockets.get(slot) else { continue };
            if socket.id.index() != slot {
                return corrupt(format!("socket {:?} is in the wrong slot {slot}", socket.id));
            }
            if !socket.options.is_consistent() {
                return corrupt(format!("socket {:?} has a timeout option that is out of range", socket.id));
            }
            match &socket.kind {
                Kind::Idle => {}
                Kind::Delegated(_) => return corrupt(format!("connection {:?} wasn't reclaimed", socket.id)),
                Kind::Listener(listener) => {
                    let mut queued = HashSet::with_capacity_and_hasher(listener.queue.len(), self.keys.table);
                    let waits_once = |&waiting: &u32| {
                        let waits_here = |other: &Socket| other.connection().is_some() && other.waits_at == Some(slot);
                        self.sockets.get(waiting).is_some_and(waits_here) && queued.insert(waiting)
                    };
                    if socket.bound.is_none() || !listener.queue.iter().all(waits_once) {
                        return corrupt(format!("listener {:?} is unbound or has an invalid accept queue", socket.id));
                    }
                }
                Kind::Connection(connection) => {
                    if !connection.is_consistent() {
                        return corrupt(format!(
                            "connection {:?} ({:?}) has inconsistent state",
                            socket.id, connection.state
                        ));
                    }
                    if connection.state != State::Closed {
                        claim(&connection.tuple)?;
                    }
                }
            }
        }
        let own = |address: IpAddr| address.is_loopback() || config.addresses.contains(&address);
        let to_itself = |packet: &[u8]| {
            ip::parse(packet, false).is_some_and(|datagram| own(datagram.source) && own(datagram.destination))
        };
        if !self.looped.iter().all(|packet| to_itself(packet)) || !self.replies.looped().all(to_itself) {
            return corrupt("a loopback packet has a non-local address".into());
        }
        if !self.replies.is_consistent() || !self.foreign.iter().all(|packet| ip::is_whole(packet)) {
            return corrupt("a queued packet is malformed".into());
        }
        for (_, datagram) in self.fragments.iter() {
            if !datagram.is_consistent() || !config.addresses.contains(&datagram.destination()) {
                return corrupt("the fragments of a datagram are inconsistent".into());
            }
        }
        for (_, entry) in self.half_open.iter() {
            if !entry.is_consistent() {
                return Err(ImageError::Corrupt("a half-open connection has inconsistent state".into()));
            }
            claim(&entry.tuple)?;
        }
        for (_, entry) in self.time_wait.iter() {
            claim(&entry.tuple)?;
        }
        Ok(())
    }
}
