//! The source's side of a standby copy: a transfer that lasts, and whose target advances only by consistent *points*.
//!
//! A refresh consists of [`Transfer::approach_point`], [`Transfer::prepare_point`], [`Transfer::capture`] while nothing writes,
//! and [`Transfer::commit_point`]. The transfer can also end as a migration does, with a last round and a commit.

use std::time::Duration;

use super::pause::{End, PauseLimit};
use super::protocol::Request;
use super::{Round, Transfer};
use crate::error::{Result, StorageError};

/// After a round that has sent more than this, a capture would be long.
const CAPTURE_BYTES_MAX: u64 = 16 << 20;
/// A journal may exceed twice the size of the data by this much.
const JOURNAL_SLACK_BYTES: u64 = 64 << 20;

/// How much a standby copy lacks after [`Transfer::approach_point`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    /// Nothing has changed since the last point, so committing it again needs no capture.
    None,
    /// A capture is likely to be short.
    Small,
    /// The trees change about as fast as the changes are sent, or faster.
    Large,
    /// The target's journal has outgrown the trees. End the transfer, which discards it.
    Excessive,
}

/// Why the target journals the changes to its consistent copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Journaling {
    None,
    Standby,
    /// See [`Transfer::set_idle`].
    Idle,
}

/// The progress of a standby copy.
#[derive(Default)]
pub(super) struct Points {
    /// The numbers of changes and bytes that were sent up to the last point.
    changes: Option<u64>,
    bytes: u64,
    /// What the target was last told.
    is_migrating: Option<bool>,
    /// The duration of the latest round, if no point has followed it.
    unfinished: Option<Duration>,
    capture_limit: Option<(Duration, End)>,
}

/// Errors are as for the other methods.
impl Transfer {
    /// Makes this the transfer of a standby copy. Call it first. The target must [serve it as one](super::serve_standby).
    pub fn set_standby(&mut self) {
        self.journaling = Journaling::Standby;
    }

    /// Declares that nothing writes to the trees during the transfer, so that the target's consistent copies can stay
    /// usable until their replacements are complete. Call it first.
    pub fn set_idle(&mut self) {
        self.journaling = Journaling::Idle;
    }

    /// Tells the target whether a migration uses the standby copy. Its shim then adds entries to the copy, and its changes are
    /// applied if they just fit. Otherwise the points are sealed.
    pub fn set_migrating(&mut self, is_migrating: bool) -> Result<()> {
        if self.has_target_of_0_5 || self.points.is_migrating.replace(is_migrating) == Some(is_migrating) {
            return Ok(());
        }
        self.connection.confirm(&Request::Migrating(is_migrating))
    }

    /// Sends what it can before a capture.
    pub fn approach_point(&mut self) -> Result<Backlog> {
        if self.points.unfinished.is_some() && self.is_journal_excessive() {
            return Ok(Backlog::Excessive);
        }
        self.prepare_point()?;
        let (round, took) = self.converge_after(self.points.unfinished.unwrap_or(Duration::MAX))?;
        self.points.unfinished = Some(took);
        Ok(match round.sent_bytes {
            _ if self.is_at_point() => Backlog::None,
            ..=CAPTURE_BYTES_MAX => Backlog::Small,
            _ => Backlog::Large,
        })
    }

    fn is_journal_excessive(&self) -> bool {
        let has_journal = self.points.changes.is_some() || self.mirrors.iter().any(|mirror| mirror.is_journaled);
        let excess = (self.connection.bytes() - self.points.bytes).saturating_sub(JOURNAL_SLACK_BYTES);
        has_journal && excess > 0 && excess / 2 > self.mirrors.iter().map(|mirror| mirror.data_bytes()).sum()
    }

    /// Makes the next capture call `end_pause` before it would wait for the target, or once a capture of tracked trees
    /// has taken `limit`. The trees may be written from then on. Such a capture must not be committed.
    pub fn limit_capture(&mut self, limit: Duration, end_pause: impl FnOnce() + Send + 'static) {
        self.points.capture_limit = Some((limit, Box::new(end_pause)));
    }

    /// Lets the target note the time of the next point, which is therefore never too late, whatever the clocks say.
    pub fn prepare_point(&mut self) -> Result<()> {
        self.connection.confirm(&Request::PreparePoint)
    }

    /// Whether nothing has been sent since the last point. If that includes a round since [`Transfer::prepare_point`],
    /// the point is still current and needs no capture.
    pub(crate) fn is_at_point(&self) -> bool {
        self.points.changes == Some(self.connection.changes) && self.mirrors.iter().all(|mirror| mirror.is_tracked())
    }

    /// Reads the last changes, while nothing writes to the trees. They are kept in memory, so this rarely waits for the target.
    pub fn capture(&mut self) -> Result<Round> {
        let mut round = Round::default();
        self.connection.is_paced = false;
        self.connection.hold_back();
        let is_tracked = self.mirrors.iter().all(|mirror| mirror.is_tracked());
        let limit = self.points.capture_limit.take().map(|(it, end)| PauseLimit::start(is_tracked.then_some(it), end));
        self.connection.limit_pause(limit.transpose().map_err(StorageError::Cancelled)?);
        for mirror in &mut self.mirrors {
            if !self.connection.has_ended_pause() {
                mirror.round(&mut self.connection, true, &mut round)?;
            }
        }
        self.connection.limit_pause(None);
        self.resume();
        Ok(round)
    }

    /// Makes the captured state the target's. Returns the bytes sent since the point before.
    pub fn commit_point(&mut self) -> Result<u64> {
        self.connection.confirm(&Request::Point)?;
        (self.points.changes, self.points.unfinished) = (Some(self.connection.changes), None);
        Ok(self.connection.bytes() - std::mem::replace(&mut self.points.bytes, self.connection.bytes()))
    }

    /// Gives files of an image their birth times, which points don't keep. Call it right after a point.
    pub fn set_birth_times(&mut self, owner: &str, paths: &[&[u8]]) -> Result<()> {
        let mirror = self.mirrors.iter().find(|it| it.spec.owner == owner).ok_or_else(StorageError::unexpected)?;
        self.connection.queue(&Request::Select(mirror.id))?;
        self.connection.confirm(&Request::BirthTimes(mirror.birth_times(paths)?))
    }
}
