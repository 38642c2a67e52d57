//! Decides whether a node *holds* a job: whether it, and no other node, may start, change and remove the job.
//!
//! A node has two sources for that, the job's [`State`] on its disk and the job's records in the store, and neither can
//! always be trusted. Suppose that a job runs on node A at epoch 3 when the store is backed up. The job then migrates to
//! node B, at epoch 4, and A loses power before it has deleted the job's directory. Finally the store is restored from the
//! backup. When A returns, both its disk and the store say that it holds the job, while B runs it.
//!
//! Always trusting the store fails in the opposite case too: a job that was created after the backup has no records at
//! all, and must not be deleted for that. So the disk says when it may be wrong. Before a job can change its node, both
//! nodes save a [`Transit`] mark, and the rule is:
//!
//! | Mark | Store | Who decides |
//! | --- | --- | --- |
//! | None | Any | The disk: the node holds the job, unless the store shows a later holder or a tombstone |
//! | Set | Not restored since | The store, which has the outcome of the transit |
//! | Set | Restored since | All disks together: each node registers its version, and the latest wins |
//!
//! In the example, A has a mark and finds a restored store. It is a [`Role::Candidate`] and starts nothing. B registers
//! epoch 4, and once all nodes have registered, A is [`Role::Superseded`] and deletes the directory.
//!
//! A job whose processes run on the node is never superseded, because those prove that it hasn't left.

use crate::state::{State, Transit};
use crate::store_view::{Custody, ManifestView, Ownership, StoreView};

/// A node's relation to a job whose directory it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The node holds the job. With a transit mark it must first raise the epoch in the store, so that a transfer
    /// that is still in flight fails.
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

    /// For a job that has no processes on this node. `may_be_elsewhere` is whether it may have been replaced or stopped
    /// without this node, which a restored store shows only once all nodes have registered.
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

/// Whether a store that has not been restored shows that a transit has ended with the job on this node.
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
