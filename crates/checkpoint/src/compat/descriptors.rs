//! Deprecated names of items in [`crate::descriptors`] and [`crate::memory`].

/// Re-exported by [`crate::descriptors`].
pub(crate) mod in_descriptors {
    #[deprecated(note = "renamed to `SyscallInjector`")]
    pub use crate::descriptors::SyscallInjector as Tapes;
    #[deprecated(note = "renamed to `obstacles`")]
    pub use crate::descriptors::obstacles as stay_reasons;
}

#[doc(hidden)]
impl crate::memory::Area {
    #[deprecated(note = "renamed to `is_kernel_provided`")]
    #[must_use]
    pub fn is_kernels(&self) -> bool {
        self.is_kernel_provided()
    }
}
