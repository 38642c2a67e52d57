//! Names of earlier releases.

#![allow(missing_docs, deprecated)]

use std::path::Path;

use api::DaemonRequest;
pub use host::lab_paths::LabNames as Names;

pub use crate::commands::StoreBackend as Engine;
use crate::layout::Layout;
use crate::link::{DuplexFaults, EmulatedLink, Faults};

#[deprecated(note = "renamed to `EmulatedLink`")]
pub type BadLink = EmulatedLink;
#[deprecated(note = "renamed to `DuplexFaults`")]
pub type BothWays = DuplexFaults;

#[deprecated(note = "use `call`")]
pub fn ask<R: serde::de::DeserializeOwned>(control: &Path, request: &DaemonRequest) -> anyhow::Result<R> {
    send_request(control, request)
}

#[deprecated(note = "renamed to `unique_name`")]
#[must_use]
pub fn own_name(purpose: &str) -> String {
    crate::unique_name(purpose)
}

#[doc(hidden)]
impl DuplexFaults {
    #[deprecated(note = "renamed to `symmetric`")]
    #[must_use]
    pub const fn alike(faults: Faults) -> DuplexFaults {
        DuplexFaults::symmetric(faults)
    }
}

#[doc(hidden)]
impl Layout {
    #[deprecated(note = "renamed to `store_url`")]
    #[must_use]
    pub fn directory(&self) -> Option<String> {
        self.store_url()
    }
}

#[deprecated(note = "use `call`")]
pub fn send_request<R: serde::de::DeserializeOwned>(control: &Path, request: &DaemonRequest) -> anyhow::Result<R> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(api::Client::new(control).request(request))?)
}

#[doc(hidden)]
impl crate::Lab {
    #[deprecated(note = "use `migrate`")]
    pub fn try_move(&self, job: &str, from: &str, to: &str) -> anyhow::Result<api::MoveOutcome> {
        self.try_move_with(job, from, to, api::SocketPlacement::Along)
    }

    #[deprecated(note = "use `migrate`")]
    pub fn try_move_with(
        &self,
        job: &str,
        from: &str,
        to: &str,
        sockets: api::SocketPlacement,
    ) -> anyhow::Result<api::MoveOutcome> {
        Ok(serde_json::from_value(serde_json::to_value(self.migrate(job, from, to, sockets)?)?)?)
    }
}
