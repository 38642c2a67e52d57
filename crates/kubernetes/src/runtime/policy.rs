//! The network policy with which a pod's job starts.

use std::io;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use api::NetworkPolicy;

use crate::paths::{self, NodeSettings};

/// The agent learns of a pod at about the same time as the kubelet. After this long, the kubelet gets an error and retries.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until the agent has compiled the NetworkPolicies of the pod with this UID.
pub async fn of_pod(uid: &str) -> anyhow::Result<NetworkPolicy> {
    if !NodeSettings::read()?.has_policies {
        return Ok(NetworkPolicy::default());
    }
    let (path, began) = (paths::policies().join(uid), Instant::now());
    loop {
        match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            json => {
                let policy = json.and_then(|json| Ok(serde_json::from_slice(&json)?));
                return policy.with_context(|| format!("can't read {}", path.display()));
            }
        }
        ensure!(
            began.elapsed() < TIMEOUT,
            "its NetworkPolicies are unknown; check that the node's migd-agent pod runs"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
