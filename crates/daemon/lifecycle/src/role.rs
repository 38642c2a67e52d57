//! Decides whether a node holds a job, from the job's state on its disk and its records in the store.

use crate::state::{State, Transit};
use crate::store_view::{Custody, ManifestView, Ownership, StoreView};

/// A node's relation to a job whose directory it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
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

impl Role {
    /// For a job whose processes run on this node.
    pub(crate) fn of_running(state: &State, stored: &StoreView) -> Role {
        match stored.ownership {
            Some(Ownership::Own(_)) => Role::Holder,
            Some(claim) if claim.epoch() >= state.version.epoch => Role::Undecided,
            // The processes may have left since they were last seen.
            _ if state.transit.is_some() => Role::Undecided,
            _ if tombstone(state, stored).is_some() => Role::Retired,
            _ => Role::Holder,
        }
    }

    /// For a job that has no processes on this node.
    pub(crate) fn of_idle(state: &State, stored: &StoreView, may_be_elsewhere: bool) -> Role {
        let awaits_census = may_be_elsewhere && stored.restore != state.restore && !stored.is_complete;
        match (state.transit, tombstone(state, stored)) {
            (_, Some(manifest)) if manifest.is_own => Role::Retired,
            (_, Some(_)) => Role::Superseded,
            (None, None) => match at_rest(state, stored) {
                Role::Holder if awaits_census => Role::Candidate,
                role => role,
            },
            (Some(_), None) if stored.restore != state.restore => after_restore(state, stored),
            (Some(transit), None) if has_stayed(transit, state, stored) => Role::Holder,
            (Some(_), None) => Role::Superseded,
        }
    }
}

/// The job's tombstone, unless a checkpoint has revived the job since.
fn tombstone(state: &State, stored: &StoreView) -> Option<ManifestView> {
    let applies =
        |manifest: &ManifestView| manifest.custody == Custody::Removed && manifest.version.epoch >= state.since_epoch;
    stored.manifest.filter(|manifest| stored.ownership.is_none() && applies(manifest))
}

/// Without a mark, the job can have left only if the mark couldn't be written, or through a checkpoint file.
fn at_rest(state: &State, stored: &StoreView) -> Role {
    let epoch = state.version.epoch;
    match (stored.ownership, stored.manifest) {
        (Some(Ownership::Foreign(other)), _) if other >= epoch => Role::Superseded,
        (Some(Ownership::Own(own)), Some(manifest)) if own >= manifest.version.epoch => Role::Holder,
        (_, Some(manifest)) if !manifest.is_own && manifest.version.epoch > epoch => Role::Superseded,
        // Two nodes reach one epoch if the store was restored while one of them was forgotten. The last to register wins.
        (None, Some(ManifestView { is_own: false, version, custody: Custody::Held }))
            if version.epoch == epoch && stored.restore == state.restore =>
        {
            Role::Superseded
        }
        // The restore of the checkpoint may still fail.
        (Some(Ownership::InFile(other)), _) if other >= epoch => Role::Undecided,
        _ => Role::Holder,
    }
}

fn has_stayed(transit: Transit, state: &State, stored: &StoreView) -> bool {
    match (stored.ownership, stored.manifest) {
        (Some(claim), _) => matches!(claim, Ownership::Own(_)),
        (None, Some(manifest)) if manifest.is_own => manifest.version.epoch >= state.since_epoch,
        (None, Some(manifest)) => transit == Transit::Arriving && manifest.version.epoch == state.version.epoch,
        (None, None) => false,
    }
}

/// The store has lost the outcome of the transit, so the latest version on any node wins.
fn after_restore(state: &State, stored: &StoreView) -> Role {
    let epoch = match stored.ownership {
        Some(Ownership::Own(own)) => own.max(state.version.epoch),
        _ => state.version.epoch,
    };
    let is_later = |manifest: ManifestView| {
        let (theirs, ours) = ((manifest.version.epoch, manifest.version.generation), (epoch, state.version.generation));
        !manifest.is_own && (theirs > ours || theirs == ours && manifest.custody != Custody::Missing)
    };
    let is_claimed =
        stored.ownership.is_some_and(|claim| !matches!(claim, Ownership::Own(_)) && claim.epoch() >= epoch);
    match (is_claimed || stored.manifest.is_some_and(is_later), stored.is_complete) {
        (true, true) => Role::Superseded,
        (true, false) => Role::Undecided,
        (false, true) => Role::Holder,
        (false, false) => Role::Candidate,
    }
}
