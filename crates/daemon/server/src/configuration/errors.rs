//! The errors of a daemon's start that have an exit status of their own.

use std::path::Path;

use cluster_addr::ClusterError;

use super::file;

/// The node lacks its address or an uplink. At boot, these may still appear, so the daemon should be restarted.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NetworkNotReady(pub(super) String);

/// The file, line and key of a setting that turned out to be invalid while the daemon started. A restart won't help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSetting(String);

/// The node's name differs from that in its certificate.
#[derive(Debug, thiserror::Error)]
#[error("this node's certificate is for node {certified}, so it can't be started as {name}")]
pub(crate) struct OtherName {
    pub certified: String,
    pub name: String,
}

/// Adds an [`InvalidSetting`] to an error that a setting in the configuration file has caused.
pub(crate) fn locate(error: anyhow::Error, configuration: Option<&Path>) -> anyhow::Error {
    let key = match error.downcast_ref() {
        Some(ClusterError::BadPrefix { .. } | ClusterError::OtherCluster(_)) => "prefix",
        _ if error.is::<OtherName>() => "name",
        _ => return error,
    };
    // A pipe can't be read again.
    match configuration
        .filter(|path| path.is_file())
        .and_then(|path| file::position(path, &file::read(path).ok()?, key))
    {
        Some(position) => error.context(InvalidSetting(position)),
        None => error,
    }
}
