//! Decides whether a node holds a job, from the job's state on its disk and its records in the store.

use crate::state::{State, Transit};
use crate::stored::{Claim, Custody, Entry, Stored};

/// A node's relation to a job whose directory it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The node holds the job. With a transit mark it must still win a fence.
    Holder,
    /// The job may have been in transit when the store was lost, and no node has registered a later version so far.
    Candidate,
    /// Another node has to act first.
    Undecided,
    /// The job has left this node.
    Superseded,
    /// See [`State::is_retired`].
    Retired,
}

impl Standing {
    /// For a job whose processes run on this node.
    pub(crate) fn of_running(state: &State, stored: &Stored) -> Standing {
        match stored.claim {
            Some(Claim::Own(_)) => Standing::Holder,
            Some(claim) if claim.epoch() >= state.version.epoch => Standing::Undecided,
            // The processes may have left since they were last seen.
            _ if state.transit.is_some() => Standing::Undecided,
            _ if tombstone(state, stored).is_some() => Standing::Retired,
            _ => Standing::Holder,
        }
    }

    /// For a job that has no processes on this node.
    pub(crate) fn of_idle(state: &State, stored: &Stored, may_be_elsewhere: bool) -> Standing {
        let awaits_census = may_be_elsewhere && stored.restore != state.restore && !stored.is_complete;
        match (state.transit, tombstone(state, stored)) {
            (_, Some(entry)) if entry.is_own => Standing::Retired,
            (_, Some(_)) => Standing::Superseded,
            (None, None) => match at_rest(state, stored) {
                Standing::Holder if awaits_census => Standing::Candidate,
                standing => standing,
            },
            (Some(_), None) if stored.restore != state.restore => after_restore(state, stored),
            (Some(transit), None) if has_stayed(transit, state, stored) => Standing::Holder,
            (Some(_), None) => Standing::Superseded,
        }
    }
}

/// The job's tombstone, unless a checkpoint has revived the job since.
fn tombstone(state: &State, stored: &Stored) -> Option<Entry> {
    let applies = |entry: &Entry| entry.custody == Custody::Removed && entry.version.epoch >= state.since_epoch;
    stored.entry.filter(|entry| stored.claim.is_none() && applies(entry))
}

/// Without a mark, the job can have left only if the mark couldn't be written, or through a checkpoint file.
fn at_rest(state: &State, stored: &Stored) -> Standing {
    let epoch = state.version.epoch;
    match (stored.claim, stored.entry) {
        (Some(Claim::Foreign(other)), _) if other >= epoch => Standing::Superseded,
        (Some(Claim::Own(own)), Some(entry)) if own >= entry.version.epoch => Standing::Holder,
        (_, Some(entry)) if !entry.is_own && entry.version.epoch > epoch => Standing::Superseded,
        // Two nodes reach one epoch if the store was restored while one of them was forgotten. The last to register wins.
        (None, Some(Entry { is_own: false, version, custody: Custody::Held }))
            if version.epoch == epoch && stored.restore == state.restore =>
        {
            Standing::Superseded
        }
        // The restore of the checkpoint may still fail.
        (Some(Claim::InFile(other)), _) if other >= epoch => Standing::Undecided,
        _ => Standing::Holder,
    }
}

fn has_stayed(transit: Transit, state: &State, stored: &Stored) -> bool {
    match (stored.claim, stored.entry) {
        (Some(claim), _) => matches!(claim, Claim::Own(_)),
        (None, Some(entry)) if entry.is_own => entry.version.epoch >= state.since_epoch,
        (None, Some(entry)) => transit == Transit::Arriving && entry.version.epoch == state.version.epoch,
        (None, None) => false,
    }
}

/// The store has lost the outcome of the transit, so the latest version on any node wins.
fn after_restore(state: &State, stored: &Stored) -> Standing {
    let epoch = match stored.claim {
        Some(Claim::Own(own)) => own.max(state.version.epoch),
        _ => state.version.epoch,
    };
    let is_later = |entry: Entry| {
        let (theirs, ours) = ((entry.version.epoch, entry.version.generation), (epoch, state.version.generation));
        !entry.is_own && (theirs > ours || theirs == ours && entry.custody != Custody::Missing)
    };
    let is_claimed = stored.claim.is_some_and(|claim| !matches!(claim, Claim::Own(_)) && claim.epoch() >= epoch);
    match (is_claimed || stored.entry.is_some_and(is_later), stored.is_complete) {
        (true, true) => Standing::Superseded,
        (true, false) => Standing::Undecided,
        (false, true) => Standing::Holder,
        (false, false) => Standing::Candidate,
    }
}
