//! The transfers of files that are under way from this node, by their jobs' IDs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::plan::Planner;
use super::standby::link::StandbyLink;
use super::standby::receiver::Incoming;

/// A planner that the migration and the shim's requests share; `None` once the migration has ended.
pub type Shared = Arc<Mutex<Option<Planner>>>;

/// The transfers from this node.
#[derive(Default)]
pub struct Transfers {
    planners: Mutex<HashMap<String, Shared>>,
    /// The IDs of jobs that have migrated away but whose stopped processes still hold their files, one entry per shim.
    remains: Mutex<Vec<String>>,
    standby_links: Mutex<HashMap<String, Weak<StandbyLink>>>,
    incoming: Mutex<Vec<Weak<Incoming>>>,
}

impl Transfers {
    /// The planners.
    pub fn planners(&self) -> MutexGuard<'_, HashMap<String, Shared>> {
        self.planners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The links to the jobs' standby copies.
    pub fn standby_links(&self) -> MutexGuard<'_, HashMap<String, Weak<StandbyLink>>> {
        self.standby_links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The links to the standby copies on this node.
    pub fn incoming(&self) -> MutexGuard<'_, Vec<Weak<Incoming>>> {
        self.incoming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a job has left, until [`Transfers::remove_leftover`].
    pub fn add_leftover(&self, job: &str) {
        self.remains().push(job.to_owned());
    }

    /// Records that the shim of a job that has left has exited.
    pub fn remove_leftover(&self, job: &str) {
        let mut remains = self.remains();
        if let Some(index) = remains.iter().position(|id| id == job) {
            remains.swap_remove(index);
        }
    }

    /// Whether an earlier migration of a job still uses its files on this node.
    pub fn is_busy_with(&self, job: &str) -> bool {
        self.planners().contains_key(job) || self.remains().iter().any(|id| id == job)
    }

    fn remains(&self) -> MutexGuard<'_, Vec<String>> {
        self.remains.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
