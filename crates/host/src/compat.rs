//! Deprecated methods of types that earlier releases exported from the `api` crate.

#![allow(missing_docs)]

use std::path::PathBuf;

use crate::cgroups::JobCgroup;
use crate::paths::StatePaths;

#[doc(hidden)]
impl JobCgroup {
    #[deprecated(note = "renamed to `lift_cpu_limit`")]
    pub fn hurry(&self) {
        self.lift_cpu_limit();
    }
}

#[doc(hidden)]
impl StatePaths {
    #[deprecated(note = "renamed to `store_file`")]
    pub fn directory(&self) -> PathBuf {
        self.store_file()
    }
}
