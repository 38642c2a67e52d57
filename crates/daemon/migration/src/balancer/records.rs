//! The store's records of the balancing setting and of lent nodes. Any node may write them, at an operator's request.

use std::sync::Arc;
use std::time::Duration;

use api::BalanceSetting;
use balance::balancer::Loan;
use cluster_addr::records::{decode, encode};
use cluster_addr::store::{ClusterStore, Listing, StoreError, Transaction};
use daemon_node::task::boxed;
use serde::de::DeserializeOwned;

use super::context::BalancerContext;

const PREFIX: &str = "balance/";
const SETTING_KEY: &str = "balance/setting";
/// Delay before a new watch after the last one ended.
const RETRY: Duration = Duration::from_secs(1);

fn loan_key(node: &str) -> String {
    format!("{PREFIX}lent/{node}")
}

/// Replaces the cluster's setting.
///
/// # Errors
/// If the store is unreachable.
pub(crate) async fn set_setting(store: &dyn ClusterStore, setting: &BalanceSetting) -> Result<(), StoreError> {
    store.transact(&Transaction::default().put(SETTING_KEY, encode(setting))).await.map(drop)
}

/// Whether a node is marked as lent.
///
/// # Errors
/// If the store is unreachable.
pub(crate) async fn is_lent(store: &dyn ClusterStore, node: &str) -> Result<bool, StoreError> {
    Ok(store.get(&loan_key(node)).await?.is_some())
}

/// Marks a node as lent, or removes the mark.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn set_loan(store: &dyn ClusterStore, node: &str, loan: Option<&Loan>) -> Result<(), StoreError> {
    let transaction = match loan {
        Some(loan) => Transaction::default().put(loan_key(node), encode(loan)),
        None => Transaction::default().delete(loan_key(node)),
    };
    store.transact(&transaction).await.map(drop)
}

/// Reads the cluster's setting.
///
/// # Errors
/// If the store is unreachable.
pub(crate) async fn setting(store: &dyn ClusterStore) -> Result<BalanceSetting, StoreError> {
    Ok(store.get(SETTING_KEY).await?.and_then(|found| parse(SETTING_KEY, &found.value)).unwrap_or_default())
}

/// Follows the records. While the store is unreachable, the last setting applies.
#[boxed]
pub async fn watch(node: Arc<BalancerContext>) -> ! {
    loop {
        if let Err(error) = watch_once(&node).await {
            tracing::debug!(%error, "can't watch the balancing setting");
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn watch_once(node: &BalancerContext) -> Result<(), StoreError> {
    let (store, own_key) = (node.store.client(), loan_key(&node.name));
    let mut moves = node.store.location().changes();
    let Listing { entries, revision } = store.list(PREFIX).await?;
    let value = |key: &str| entries.iter().find(|entry| entry.key == key).map(|entry| &entry.versioned.value[..]);
    apply_setting(node, value(SETTING_KEY));
    apply_loan(node, &own_key, value(&own_key));
    drop(entries);
    let mut changes = store.watch(PREFIX, revision).await?;
    loop {
        let change = tokio::select! {
            change = changes.next() => change,
            _ = moves.changed() => None,
        };
        let Some(change) = change else { return Ok(()) };
        let value = change.value.as_ref().map(|value| value.as_slice());
        if change.key == SETTING_KEY {
            apply_setting(node, value);
        } else if change.key == own_key {
            apply_loan(node, &own_key, value);
        }
    }
}

fn apply_setting(node: &BalancerContext, value: Option<&[u8]>) {
    let setting: BalanceSetting = value.and_then(|value| parse(SETTING_KEY, value)).unwrap_or_default();
    let mut shared = node.balancer.lock();
    if std::mem::replace(&mut shared.setting, setting) != setting {
        tracing::info!(mode = ?setting.mode, policy = %setting.policy, "the balancing setting has changed");
        shared.balancer.retry_now();
    }
}

fn apply_loan(node: &BalancerContext, key: &str, value: Option<&[u8]>) {
    let loan = value.and_then(|value| parse(key, value));
    let mut shared = node.balancer.lock();
    shared.loan = loan;
    shared.balancer.set_loan(loan);
}

/// A record that can't be read, such as one with the policy of a later release, counts as absent.
fn parse<T: DeserializeOwned>(key: &str, value: &[u8]) -> Option<T> {
    decode(key, value).inspect_err(|error| tracing::warn!(%error, "ignoring a record about balancing")).ok()
}
