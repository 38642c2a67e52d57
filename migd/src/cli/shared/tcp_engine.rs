//! The option `--tcp`.

use api::{ApiError, Client, DaemonStatus, ErrorKind, request};

/// The releases whose daemons drop the option from a request, even from one that they pass on to a newer node.
const WITHOUT_ENGINES: [&str; 3] = ["0.1.", "0.2.", "0.3."];

/// Checks that the daemon knows the option.
///
/// # Errors
/// If it doesn't, or doesn't respond.
pub async fn require_support(client: &Client) -> anyhow::Result<()> {
    let DaemonStatus { node, version, .. } = client.call(&request::Status::new()).await?;
    if WITHOUT_ENGINES.iter().any(|release| version.starts_with(release)) {
        let message = format!("node {node} runs an older release of migd, which doesn't support --tcp");
        let hint = format!("update migd on node {node}, or run the command on an updated node");
        return Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint).into());
    }
    Ok(())
}
