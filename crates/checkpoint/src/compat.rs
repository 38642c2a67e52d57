//! Deprecated paths of items that were public in a release.

#![allow(deprecated)]

#[deprecated(note = "renamed to `MoveObstacle`")]
pub type StayReason = checkpoint_model::obstacles::move_obstacle::MoveObstacle;

/// Deprecated names within modules that still exist. Each of those modules re-exports its names from here.
pub(crate) mod renamed {
    #[deprecated(note = "renamed to `SyscallInjector`")]
    pub use crate::descriptors::SyscallInjector as Tapes;
    #[deprecated(note = "renamed to `obstacles`")]
    pub use crate::descriptors::obstacles as stay_reasons;

    #[deprecated(note = "renamed to `QueuedData`")]
    pub type Waiting = checkpoint_model::image::terminals::QueuedData;
    #[deprecated(note = "renamed to `ThreadFsContext`")]
    pub type ThreadPlaces = checkpoint_model::image::ThreadFsContext;
    #[deprecated(note = "renamed to `IpcPermissions`")]
    pub type Rights = checkpoint_model::image::sysv::IpcPermissions;

    /// A version that the first release gave to images.
    #[deprecated(note = "images have `VERSION`; those from `VERSION_FIRST` on are read")]
    pub const VERSION_FOURTH: u32 = 4;
    /// A version that the first release gave to images.
    #[deprecated(note = "images have `VERSION`; those from `VERSION_FIRST` on are read")]
    pub const VERSION_THIRD: u32 = 3;
    /// A version that the first release gave to images.
    #[deprecated(note = "images have `VERSION`; those from `VERSION_FIRST` on are read")]
    pub const VERSION_SECOND: u32 = 2;
}

#[doc(hidden)]
impl crate::Source {
    #[deprecated(note = "renamed to `obstacles`")]
    pub fn stay_reasons(
        &mut self,
        external: &dyn checkpoint_model::external::External,
    ) -> checkpoint_model::error::Result<Vec<checkpoint_model::obstacles::move_obstacle::MoveObstacle>> {
        self.obstacles(external)
    }
}

#[doc(hidden)]
impl crate::Offer {
    #[deprecated(note = "renamed to `limit_cpu`")]
    pub fn limit_processor(&mut self, may_use: impl Fn(&str) -> bool, xstate_features: u64) {
        self.limit_cpu(may_use, xstate_features);
    }
}

#[deprecated(note = "moved to `obstacles::move_obstacle`")]
pub mod stay {
    pub use super::StayReason;
}

#[deprecated(note = "moved to `process::state::seccomp`")]
pub mod filters {
    pub use crate::process::state::seccomp::*;
}

#[deprecated(note = "moved to `preflight::machine`")]
pub mod machine {
    pub use crate::preflight::machine::*;
}

#[deprecated(note = "moved to `obstacles::move_obstacle`")]
pub mod move_obstacle {
    pub use checkpoint_model::obstacles::move_obstacle::*;
}

#[deprecated(note = "moved to `namespaces::nested`")]
pub mod nested {
    pub use crate::namespaces::nested::*;
    pub use checkpoint_model::image::namespaces::MountOrigin as Shown;
}

#[deprecated(note = "moved to `preflight::offer`")]
pub mod offer {
    pub use crate::preflight::offer::*;
}

#[deprecated(note = "moved to `files::tmpfs`")]
pub mod shm {
    pub use crate::files::tmpfs::*;
    pub use checkpoint_model::image::tmpfs::EntryKind as What;
}

#[deprecated(note = "moved to `files::sparse`")]
pub mod sparse {
    pub use crate::files::sparse::*;
}

#[deprecated(note = "moved to `process::state::thread_settings`")]
pub mod thread_settings {
    pub use crate::process::state::thread_settings::*;
}
