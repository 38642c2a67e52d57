//! Deprecated names of items in [`checkpoint_descriptors`] and [`checkpoint_memory`].

/// Re-exported by [`checkpoint_descriptors`].
pub(crate) mod in_descriptors {
    #[deprecated(note = "renamed to `SyscallInjector`")]
    pub use checkpoint_descriptors::job::SyscallInjector as Tapes;
    #[deprecated(note = "renamed to `obstacles`")]
    pub use checkpoint_descriptors::obstacles as stay_reasons;
}
