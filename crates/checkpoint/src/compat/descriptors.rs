//! Deprecated names of items in [`crate::descriptors`] and [`crate::memory`].
