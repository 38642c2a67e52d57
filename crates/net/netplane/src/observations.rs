//! The facts about a job that its trapped system calls have revealed.

use crate::bridge::DescriptorKeys;

/// Facts about a job that only its trapped calls reveal.
#[derive(Debug, Default)]
pub struct Observations {
    /// See [`crate::NetPlane::descriptor_keys`].
    pub keys: DescriptorKeys,
    /// The number of landlock_restrict_self(2) calls.
    pub landlock_calls: u64,
    /// The number of calls that add or look up a kernel key.
    pub key_calls: u64,
    /// The options that the job has used on this node, and that only [`sys::file_internals`] can read.
    pub lost_options: Vec<crate::LostOption>,
}
