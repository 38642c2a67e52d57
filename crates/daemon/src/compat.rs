//! Deprecated names of items that were public in a release.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::{ClusterFile, Configuration};

#[deprecated(note = "renamed to `ClusterFile`")]
pub type Remembered = ClusterFile;

#[deprecated(note = "renamed to `BOOTSTRAP_FILE`")]
pub const CHOICE: &str = crate::BOOTSTRAP_FILE;

#[deprecated(note = "renamed to `check_admission`")]
pub async fn greet(through: SocketAddr, node: &str, state: &Path) -> anyhow::Result<()> {
    crate::check_admission(through, node, state).await
}

#[deprecated(note = "renamed to `remove_routes`")]
pub fn retire(cluster: &ClusterFile) -> std::io::Result<()> {
    crate::remove_routes(cluster)
}

#[deprecated(note = "renamed to `configuration::write_bootstrap_file`")]
pub fn choose(state: &Path, lines: &[String]) -> anyhow::Result<()> {
    crate::write_bootstrap_file(state, lines)
}

#[deprecated(note = "moved to `host::units::parse_size`")]
pub fn parse_size(text: &str) -> Result<u64, String> {
    host::units::parse_size(text).map_err(|error| error.to_string())
}

impl Configuration {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `cluster_file`")]
    pub fn remembered(&self) -> anyhow::Result<Option<(PathBuf, ClusterFile)>> {
        self.cluster_file()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `selects_cluster`")]
    pub fn chooses(&self) -> bool {
        self.selects_cluster()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `listen_and_uplinks`")]
    pub fn place(&self) -> anyhow::Result<(String, Vec<String>)> {
        self.listen_and_uplinks()
    }
}

#[deprecated(note = "renamed to `NodeOptions`")]
pub type NetworkArgs = crate::NodeOptions;

#[deprecated(note = "renamed to `run`")]
pub use crate::run as main_with_options;

#[deprecated(note = "use `run`")]
pub fn main(args: crate::Args) -> anyhow::Result<std::process::ExitCode> {
    crate::run(args, Default::default(), Default::default())
}
