//! The source's side of a standby copy: a transfer that lasts, and whose target advances only by consistent *points*.
//!
//! A refresh consists of [`Transfer::round`]s, [`Transfer::prepare_point`], [`Transfer::capture`] while nothing writes,
//! and [`Transfer::commit_point`]. The transfer can also end as a migration does, with a last round and a commit.

use super::protocol::Request;
use super::{Round, Transfer};
use crate::error::{Result, StorageError};

/// Errors are as for the other methods.
impl Transfer {
    /// Makes this the transfer of a standby copy. Call it first. The target must [serve it as one](super::serve_standby).
    pub fn set_standby(&mut self) {
        self.is_standby = true;
    }

    /// Lets the target note the time of the next point, which is therefore never too late, whatever the clocks say.
    pub fn prepare_point(&mut self) -> Result<()> {
        self.connection.confirm(&Request::PreparePoint)
    }

    /// Whether nothing has been sent since the last point. If that includes a round since [`Transfer::prepare_point`],
    /// the point is still current and needs no capture.
    pub fn is_at_point(&self) -> bool {
        self.point_changes == Some(self.connection.changes) && self.mirrors.iter().all(|mirror| mirror.is_tracked())
    }

    /// Reads the last changes, while nothing writes to the trees. They are kept in memory, so this rarely waits for the target.
    pub fn capture(&mut self) -> Result<Round> {
        let mut round = Round::default();
        self.connection.is_paced = false;
        self.connection.hold_back();
        self.mirrors.iter_mut().try_for_each(|mirror| mirror.round(&mut self.connection, true, &mut round))?;
        self.resume();
        Ok(round)
    }

    /// Makes the captured state the target's. Returns the bytes sent since the point before.
    pub fn commit_point(&mut self) -> Result<u64> {
        self.connection.confirm(&Request::Point)?;
        self.point_changes = Some(self.connection.changes);
        Ok(self.connection.bytes() - std::mem::replace(&mut self.point_bytes, self.connection.bytes()))
    }

    /// Gives files of an image their birth times, which points don't keep. Call it right after a point.
    pub fn set_birth_times(&mut self, owner: &str, paths: &[&[u8]]) -> Result<()> {
        let mirror = self.mirrors.iter().find(|it| it.spec.owner == owner).ok_or_else(StorageError::unexpected)?;
        self.connection.queue(&Request::Select(mirror.id))?;
        self.connection.confirm(&Request::BirthTimes(mirror.birth_times(paths)?))
    }
}
