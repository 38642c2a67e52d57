//! Types that both state machines use: timeouts, the result of an ownership request, and optional messages.

use std::time::Duration;

use crate::message::Message;

/// The timeouts of a migration.
///
/// The state machines only name a [`Timer`]; the driver runs it. A timeout limits the time without progress, so the
/// driver restarts the timer whenever data of the current phase is transferred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Timeout for the peer's `Hello`.
    pub hello: Duration,
    /// Timeout for the offer, and for the response to it.
    pub offer: Duration,
    /// Timeout for progress during pre-copy, while the job runs.
    pub precopy: Duration,
    /// Timeout for progress of the residual transfer, while the job is paused.
    pub residual: Duration,
    /// Timeout for the target's response to the residual, while the job is paused.
    pub commit: Duration,
    /// Delay before a failed request to the cluster store is retried.
    pub retry: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            hello: Duration::from_secs(5),
            offer: Duration::from_secs(15),
            precopy: Duration::from_secs(20),
            residual: Duration::from_secs(10),
            commit: Duration::from_secs(5),
            retry: Duration::from_millis(200),
        }
    }
}

/// A protocol timer. Only one runs at a time: arming a timer replaces the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Timer {
    /// Waiting for the peer's `Hello`.
    Hello,
    /// Waiting for the offer or the response to it.
    Offer,
    /// Waiting for progress of the pre-copy.
    Precopy,
    /// Waiting for progress of the residual transfer.
    Residual,
    /// Waiting for the target's response to the residual.
    Commit,
    /// Waiting to retry a request to the cluster store.
    Retry,
}

impl Limits {
    /// The duration of `timer`.
    pub fn duration(&self, timer: Timer) -> Duration {
        match timer {
            Timer::Hello => self.hello,
            Timer::Offer => self.offer,
            Timer::Precopy => self.precopy,
            Timer::Residual => self.residual,
            Timer::Commit => self.commit,
            Timer::Retry => self.retry,
        }
    }
}

/// The result of a compare-and-swap on a job's owner in the cluster store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ownership {
    /// The swap succeeded.
    Won {
        /// The new epoch.
        epoch: u64,
    },
    /// The swap failed, because the record has another owner or epoch than expected.
    Lost {
        /// The owner in the record.
        owner: String,
        /// The epoch in the record.
        epoch: u64,
    },
    /// No response arrived: the swap may or may not have been applied.
    Unknown,
    /// This request definitely had no effect: it was never sent, or the store reported that it didn't apply it.
    Unasked,
}

impl Ownership {
    /// Interprets the result for `node`, which requested `(before, _) -> (before + 1, node)`. A retry that finds its
    /// own earlier write in the record counts as won.
    pub(crate) fn interpreted_for(self, node: &str, before: u64) -> Ownership {
        match self {
            Ownership::Lost { owner, epoch } if owner == node && epoch == before + 1 => Ownership::Won { epoch },
            other => other,
        }
    }
}

/// The `process` numbers of [`Message::Pages`] that mark an [`Extension`]. No process has such a number.
const PACKET: u32 = u32::MAX - 8;
const TIME_LIMIT: u32 = u32::MAX - 9;

/// An optional message from the source, which may be sent only to a target that is known to support it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Extension<'a> {
    /// A packet that reached the paused job on the source. It follows `ResidualEnd`, and the target delivers it if it
    /// runs the job.
    Packet(&'a [u8]),
    /// The target must abort instead of requesting ownership once this time has passed since it sent its last
    /// `RoundAck`. It follows `Freezing`. Counting from an event on the target needs no synchronized clocks.
    TimeLimit(Duration),
}

impl<'a> Extension<'a> {
    /// The extension that a message carries, if any.
    pub fn of(message: &Message<'a>) -> Option<Extension<'a>> {
        match *message {
            Message::Pages { process: PACKET, data, .. } => Some(Extension::Packet(data)),
            Message::Pages { process: TIME_LIMIT, address, .. } => {
                Some(Extension::TimeLimit(Duration::from_micros(address)))
            }
            _ => None,
        }
    }

    /// The message that carries this extension.
    pub fn message(self) -> Message<'a> {
        match self {
            Extension::Packet(data) => Message::Pages { process: PACKET, address: 0, data },
            Extension::TimeLimit(limit) => {
                let address = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
                Message::Pages { process: TIME_LIMIT, address, data: &[] }
            }
        }
    }
}
