//! Deprecated methods that were public in a release.

use crate::image::layout::Area;

#[doc(hidden)]
impl Area {
    #[deprecated(note = "renamed to `is_kernel_provided`")]
    #[must_use]
    pub fn is_kernels(&self) -> bool {
        self.is_kernel_provided()
    }
}
