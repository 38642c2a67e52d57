//! The copies of a volume, as a state machine without I/O.
//!
//! A volume leaves a copy on each node that it has been on, so that its return transfers only the changes. One copy is
//! *current*. The danger is to mistake another for it, or to overwrite one that has the only version of some writes.
//!
//! The store's record alone can't prevent that. Suppose that a job on node A fails over to a standby copy on node B that
//! is a minute old. The record now names B, and A's copy looks like any other old one, but it has a minute of
//! acknowledged writes that B lacks. A migration back to A would overwrite them. Or suppose that the store is restored
//! from a backup, and names a node that the volume has left since: a job would start on old data without a warning.
//!
//! So each copy describes itself. Its [`Mark`] says whether it is complete and when it last equalled the current copy,
//! and its [`Lineage`] says whose writes it has. A copy is current only if the record and its mark agree. Any other is
//! *stale* if the current copy has all its writes, and *diverged* if not. Only a stale or partial copy is overwritten.
//!
//! A node reads its [`VolumeCopy`] from the disk and the volume's [`Record`] from the store, asks the copy whether a
//! transition is allowed, and then carries that out. All state is durable, so a crash leaves nothing to rebuild.
//!
//! ```text
//!                 receive                  commit
//!   absent ----------------> Partial ------------------> Current <--+
//!     ^  ^                      ^                          |  |     | fork; the commit
//!     |  +------- prune --------+---------- Stale <- leave +  |     | of a journal
//!     |                          receive     |  +-------------|-----+
//!     +-- set aside, prune --- Diverged <----+----------------+
//!                                  a later generation begins on an older copy
//! ```
//!
//! | Path | Asks |
//! | --- | --- |
//! | A start, and the source of a fetch | [`VolumeCopy::attach`], [`VolumeCopy::is_in_doubt`], [`VolumeCopy::fork`] |
//! | A restart without the store | [`VolumeCopy::is_settled`] |
//! | The target of a migration, a fetch or a refresh | [`VolumeCopy::receive`], [`VolumeCopy::must_yield`] |
//! | A command that writes to the files, such as `migd cp` | [`VolumeCopy::write`] |
//! | The source of an interrupted transfer | [`VolumeCopy::has_left`] |
//! | A node that registers in a restored store | [`VolumeCopy::register`], [`VolumeCopy::awaits_rival`] |
//! | A node that returns with a lost job | [`Reclaim::judge`], [`VolumeCopy::is_superseded`] |
//! | `migd volume revert` | [`VolumeCopy::origin`], [`Origin::revert`] |
//! | Pruning | [`spared_by_prune`], [`VolumeCopy::prune`] |
//!
//! # Invariants
//!
//! * No registration or returning job lowers the record's generation.
//! * A copy with writes that the current one lacks is never overwritten, and is deleted only on a request that names
//!   diverged copies. Only a standby copy that was [altered](VolumeCopy::is_altered) is repaired, once the files with such
//!   writes are saved.
//! * An altered copy has no age, so no job starts on it unless [any age](ANY_AGE_MS) is allowed.
//! * A command writes only to the current copy, and each transition of that copy first ends the command.
//! * A copy on which a job runs is never overwritten, deleted or renamed.

mod lineage;

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

pub use lineage::Lineage;

/// The value of `--allow-stale any`: 100 years. Only it accepts an [altered](VolumeCopy::is_altered) copy.
pub const ANY_AGE_MS: u64 = 876_000 * 3_600_000;

/// What one node's disk says about its copy of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeCopy {
    /// Its durable state.
    pub mark: Mark,
    /// `None` if an earlier release has made the copy. It then counts as one of the record's generation.
    pub lineage: Option<Lineage>,
    /// Whether it was written since it was marked, or may have been just before a power failure. Finding that out
    /// takes a scan, which a copy that [is current](Self::is_current) needs only for its [rank](Self::rank).
    pub is_modified: bool,
    /// Whether another program has changed the stale copy in any way, so that it may be no state that the volume ever had.
    /// The same scan finds that out. If the program has only removed files, the copy is not modified.
    pub is_altered: bool,
    /// Whether a transfer from it has begun whose outcome the node doesn't know.
    pub is_leaving: bool,
    /// Whether a job of the node runs on it.
    pub is_in_use: bool,
}

/// The state that a copy records. Each time is one at which it equalled the current copy, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mark {
    /// A transfer to it has not finished.
    #[default]
    Partial,
    /// It was the current copy, or about to become it.
    Complete(u64),
    /// The volume has left it, or it is a standby copy.
    Stale(u64),
}

/// A volume's record in the store, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// Whether it names the node's copy as the current one.
    pub is_here: bool,
    /// That of the current copy.
    pub lineage: Lineage,
}

/// The relation of a copy to the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// It is the current one.
    Current,
    /// The current copy has all its writes.
    Stale,
    /// It has writes that the current copy lacks.
    Diverged,
    /// It is no consistent state of the volume.
    Partial,
}

/// Why a copy must stay as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// A job runs on it.
    InUse,
    /// It is, or may be about to become, the current one.
    MayBeCurrent,
    /// It has writes that the current copy lacks.
    Diverged,
    /// It is partial or altered, or older than allowed.
    Unusable,
}

/// When a command may write to the current copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writing {
    /// At once.
    Allowed,
    /// After it has rewritten the volume's record, so that an interrupted transfer from the copy can't commit any more.
    AfterFence,
}

/// Orders the complete copies of one generation. Several exist after a transfer whose outcome a node hasn't learned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank {
    is_in_use: bool,
    /// The target of a transfer that never committed has had no job.
    has_had_job: bool,
    /// The source of one that did was marked before its target.
    marked_ms: u64,
}

/// The lineage and the time of a copy that was set aside. An earlier release hasn't recorded them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin(Option<(Lineage, u64)>);

impl Origin {
    /// The record's lineage after the copy has become the current one again.
    pub fn revert(&self, replaced: &Lineage, now_ms: u64) -> Lineage {
        match &self.0 {
            Some((lineage, as_of_ms)) => lineage.fork(*as_of_ms, replaced, now_ms),
            None => Lineage::unrelated(replaced, now_ms),
        }
    }
}

/// Whether a node enters its copy in the store as the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Registration {
    /// It doesn't.
    No,
    /// It does.
    Yes,
    /// It does unless the node that the store names has a current copy of at least this rank. A transfer in
    /// progress must end first, because the store may have its outcome already.
    UnlessOutranked(Rank),
}

impl VolumeCopy {
    /// The store can be wrong, as after its restore from a backup, so a mark that says otherwise wins.
    pub fn is_current(&self, record: &Record) -> bool {
        record.is_here && matches!(self.mark, Mark::Complete(_))
    }

    /// Compares the copy with the current one.
    pub fn relation(&self, record: &Record) -> Relation {
        match self.mark {
            _ if self.is_current(record) => Relation::Current,
            _ if self.is_modified || self.is_abandoned(&record.lineage) => Relation::Diverged,
            _ if self.is_altered => Relation::Partial,
            Mark::Partial => Relation::Partial,
            Mark::Complete(_) | Mark::Stale(_) => Relation::Stale,
        }
    }

    /// The time before which a copy that isn't current has all writes of the current one. Its age counts from then.
    pub fn complete_until_ms(&self, record: &Record) -> Option<u64> {
        let as_of_ms = self.marked_ms().filter(|_| !self.is_altered)?;
        record.lineage.shared_until_ms(self.lineage.as_ref().unwrap_or(&record.lineage), as_of_ms)
    }

    /// Lets a command write to the copy's files. It must have registered as a writer first, so that no transition follows
    /// without ending it.
    ///
    /// # Errors
    /// If the copy is not the current one.
    pub fn write(&self, record: &Record) -> Result<Writing, Refusal> {
        match self.is_current(record) {
            true if self.is_leaving && !self.is_in_use => Ok(Writing::AfterFence),
            true => Ok(Writing::Allowed),
            false => Err(Refusal::Unusable),
        }
    }

    /// Lets a job or a transfer have the copy. The store doesn't know that a job runs on it if that is cut off, or the
    /// store is from a backup.
    ///
    /// # Errors
    /// If the copy is in use.
    pub fn attach(&self) -> Result<(), Refusal> {
        if self.is_in_use { Err(Refusal::InUse) } else { Ok(()) }
    }

    /// Whether a copy that a restored store calls current may be used only once all nodes have registered. It may be left
    /// over from a transfer, or from before a later generation. Only the record's own job goes on with what it has had.
    pub fn is_in_doubt(&self, is_for_own_job: bool) -> bool {
        self.is_leaving || !is_for_own_job
    }

    /// Whether the volume can't have left the copy or got another job, so that its job may restart without the store.
    pub fn is_settled(&self) -> bool {
        matches!(self.mark, Mark::Complete(_)) && !self.is_leaving && !self.is_in_use
    }

    /// Makes an old copy the current one, and returns the record's new lineage. All nodes must have registered.
    ///
    /// # Errors
    /// If the copy is in use, partial, altered, or older than `allowed_ms`.
    pub fn fork(&self, record: &Record, allowed_ms: u64, now_ms: u64) -> Result<Lineage, Refusal> {
        self.attach()?;
        let is_recent = self.complete_until_ms(record).is_some_and(|it| now_ms.saturating_sub(it) <= allowed_ms);
        let is_allowed = is_recent || self.is_altered && allowed_ms == ANY_AGE_MS;
        let as_of_ms = self.marked_ms().filter(|_| is_allowed).ok_or(Refusal::Unusable)?;
        Ok(self.lineage.as_ref().unwrap_or(&record.lineage).fork(as_of_ms, &record.lineage, now_ms))
    }

    /// Lets a transfer of data with this lineage update the copy. The transfer itself refuses one that was modified.
    ///
    /// # Errors
    /// If the copy is in use, or of a generation that the data doesn't contain.
    pub fn receive(&self, source: &Lineage) -> Result<(), Refusal> {
        self.attach()?;
        if self.is_abandoned(source) { Err(Refusal::Diverged) } else { Ok(()) }
    }

    /// Whether the copy must be marked as stale before it takes the lineage of a transfer. If that is interrupted, the
    /// copy would otherwise pass for the current one of a generation whose writes it lacks.
    pub fn must_yield(&self, source: &Lineage) -> bool {
        let generation = self.lineage.as_ref().map_or(0, |own| own.generation);
        matches!(self.mark, Mark::Complete(_)) && !self.is_modified && generation != source.generation
    }

    /// Whether an interrupted transfer from the copy has committed, so that it is to be marked as stale. After a later
    /// generation has begun, the copy may instead have the only version of the last writes.
    pub fn has_left(&self, record: &Record) -> bool {
        let is_replaced = self.lineage.as_ref().is_some_and(|own| own.generation != record.lineage.generation);
        self.is_leaving && matches!(self.mark, Mark::Complete(_)) && !record.is_here && !is_replaced
    }

    /// Compares the copy with a store that may be older than it. `stored` is the lineage in the volume's record.
    pub fn register(&self, stored: Option<&Lineage>) -> Registration {
        let generation = self.lineage.as_ref().map_or(0, |own| own.generation);
        match (self.mark, stored.map(|stored| generation.cmp(&stored.generation))) {
            (Mark::Partial, _) | (Mark::Stale(_), Some(_)) | (_, Some(Ordering::Less)) => Registration::No,
            // A stale copy may be the last. Its mark keeps it from passing for current.
            (_, None | Some(Ordering::Greater)) => Registration::Yes,
            (Mark::Complete(_), Some(Ordering::Equal)) => Registration::UnlessOutranked(self.rank()),
        }
    }

    /// Whether the node's registration waits for a silent node that has registered a copy of the same generation. That one
    /// may be left from an interrupted transfer, while this one has had a job and has never begun to leave.
    pub fn awaits_rival(&self) -> bool {
        self.rank().has_had_job && !self.is_leaving
    }

    /// The rank of a complete copy.
    pub fn rank(&self) -> Rank {
        let has_had_job = self.is_in_use || self.is_modified;
        Rank { is_in_use: self.is_in_use, has_had_job, marked_ms: self.marked_ms().unwrap_or(0) }
    }

    /// Whether the copy may be set aside under another name, so that the node can get the volume again.
    pub fn is_superseded(&self, record: &Record) -> bool {
        !self.is_in_use && !record.is_here && self.relation(record) == Relation::Diverged
    }

    /// What to record about a copy that is set aside at `now_ms`.
    pub fn origin(&self, now_ms: u64) -> Origin {
        // A job has written to it until its generation ended.
        let is_last = self.is_modified && !self.is_leaving && matches!(self.mark, Mark::Complete(_));
        Origin(self.lineage.clone().zip(if is_last { Some(now_ms) } else { self.marked_ms() }))
    }

    /// Lets the copy be deleted. The current one must be known to exist, and this one not be [spared](spared_by_prune).
    ///
    /// # Errors
    /// If the copy is in use or may be current. Without `with_diverged`, also if it has writes of its own.
    pub fn prune(&self, record: &Record, with_diverged: bool) -> Result<(), Refusal> {
        self.attach()?;
        match (self.mark, self.relation(record)) {
            _ if record.is_here => Err(Refusal::MayBeCurrent),
            _ if with_diverged => Ok(()),
            (_, Relation::Diverged) => Err(Refusal::Diverged),
            (Mark::Complete(_), _) => Err(Refusal::MayBeCurrent),
            _ => Ok(()),
        }
    }

    /// Whether it has writes of a generation that `other` contains only in part, or not at all.
    fn is_abandoned(&self, other: &Lineage) -> bool {
        let as_of_ms = match self.mark {
            Mark::Complete(_) if self.is_modified => Some(u64::MAX),
            _ => self.marked_ms(),
        };
        self.lineage.as_ref().zip(as_of_ms).is_some_and(|(own, as_of_ms)| !other.contains(own, as_of_ms))
    }

    fn marked_ms(&self) -> Option<u64> {
        match self.mark {
            Mark::Partial => None,
            Mark::Complete(as_of_ms) | Mark::Stale(as_of_ms) => Some(as_of_ms),
        }
    }
}

/// One node's copy, as a survey of all nodes finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Surveyed<N> {
    /// The node that has it.
    pub node: N,
    /// See [`VolumeCopy::relation`].
    pub relation: Relation,
    /// See [`VolumeCopy::complete_until_ms`].
    pub complete_until_ms: Option<u64>,
}

/// The nodes whose copies protect a job that has a standby, whether or not they are being refreshed: the node that the
/// job has `named`, and the one with the newest copy, on which it would restart.
pub fn spared_by_prune<N: Copy + PartialEq>(copies: &[Surveyed<N>], named: Option<N>) -> Vec<N> {
    let old = || copies.iter().filter(|copy| matches!(copy.relation, Relation::Stale | Relation::Partial));
    let newest_ms = old().filter_map(|copy| copy.complete_until_ms).max();
    let is_newest = |copy: &Surveyed<N>| newest_ms.is_some() && copy.complete_until_ms == newest_ms;
    old().filter(|copy| is_newest(copy) || Some(copy.node) == named).map(|copy| copy.node).collect()
}

/// How a node comes to claim a job again, after the store has lost that claim.
#[derive(Debug, Clone, Copy)]
pub struct Reclaim {
    /// Whether the job has processes on the node.
    pub is_running: bool,
    /// Whether the store was restored since it last agreed with the node, and so may be wrong.
    pub is_after_restore: bool,
}

/// The last job of a volume according to its record, as a job that is claimed again sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastJob {
    /// That job itself.
    Same,
    /// None, or another job without a claim. One from a backup doesn't count until its node has registered.
    Idle,
    /// Another job that has a claim.
    Claimed,
}

/// What becomes of a volume's record when its job is claimed again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reclaimed {
    /// It names the job and its node.
    Rewritten,
    /// It stays, and the job's next start fetches the volume.
    Unchanged,
    /// Another job has got the volume, so this one must not restart.
    Taken,
}

impl Reclaim {
    /// `own` is the lineage of the job's last run, and `stored` that in the record.
    pub fn judge(self, own: &Lineage, stored: &Lineage, user: LastJob) -> Reclaimed {
        match (stored.generation > own.generation, user) {
            (true, LastJob::Idle | LastJob::Claimed) => Reclaimed::Taken,
            (true, LastJob::Same) => Reclaimed::Unchanged,
            // Shared storage keeps its generation when it gets another job, and so did any volume in release 0.4.
            (false, LastJob::Claimed) => Reclaimed::Taken,
            _ if self.is_running || self.is_after_restore => Reclaimed::Rewritten,
            _ => Reclaimed::Unchanged,
        }
    }
}
