//! Addresses that a transaction is about to assign.

use std::net::IpAddr;

use crate::{allocator::Pick, store::Expect};

/// An address about to be assigned, with its expected record and the allocator's pick.
#[derive(Debug, Clone)]
pub(super) struct Assignment {
    pub(super) address: IpAddr,
    pub(super) before: Expect,
    /// `None` for an address outside this node's blocks.
    pub(super) pick: Option<Pick>,
}

impl Assignment {
    pub(super) fn of(pick: Pick) -> Self {
        let before = pick.leftover.map_or(Expect::Absent, Expect::Revision);
        Self { address: pick.address, before, pick: Some(pick) }
    }
}
