//! The options that daemons of earlier releases would ignore.

use api::{ApiError, Client, DaemonStatus, ErrorKind, request};

/// The releases whose daemons drop such an option from a request, even from one that they pass on to a newer node.
const EARLIER: [&str; 3] = ["0.1.", "0.2.", "0.3."];

/// Checks that the daemon knows an option.
///
/// # Errors
/// If it doesn't, or doesn't respond.
pub async fn require_support(client: &Client, option: &str) -> anyhow::Result<()> {
    let DaemonStatus { node, version, .. } = client.call(&request::Status::new()).await?;
    if EARLIER.iter().any(|release| version.starts_with(release)) {
        let message = format!("node {node} runs an older release of migd, which doesn't support {option}");
        let hint = format!("update migd on node {node}, or run the command on an updated node");
        return Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint).into());
    }
    Ok(())
}
