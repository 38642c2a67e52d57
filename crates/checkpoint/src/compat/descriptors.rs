//! Deprecated names of items in [`checkpoint_descriptors`] and [`checkpoint_memory`].

/// Re-exported by [`checkpoint_descriptors`].
pub(crate) mod in_descriptors {}
