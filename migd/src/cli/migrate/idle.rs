//! The second part of `migd drain`: the node's stopped jobs and unused volumes.

use api::{Client, ClientError, ErrorKind, IdleItem, IdleRequest, request};
use host::stdout::print;

use crate::cli::shared::output::{self, sanitize};

/// The treatment of the stopped jobs and unused volumes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Plan,
    Move,
    /// They survive a reboot, whereas a copy that the shutdown interrupts would spoil the target's stale one.
    Leave,
}

/// Handles a node's items and prints the results. `items` is accurate whenever this is cancelled.
///
/// # Errors
/// If the daemon or the store doesn't respond.
pub async fn drain(client: &Client, node: &str, mode: Mode, items: &mut Vec<IdleItem>) -> anyhow::Result<()> {
    *items = match client.call(&request::Idle::new(IdleRequest::Plan(node.to_owned()))).await {
        Err(ClientError::Api(error)) if error.kind == ErrorKind::Unavailable && mode != Mode::Leave => {
            return Err(error.into());
        }
        planned => planned.unwrap_or_else(|_| {
            output::note(&format!(
                "any stopped jobs and unused volumes stay on node {node}: the daemon can't list them"
            ));
            Vec::new()
        }),
    };
    let reason = if mode == Mode::Leave { "a shutdown moves only running jobs" } else { "the drain has ended early" };
    for item in items.iter_mut().filter(|_| mode != Mode::Plan) {
        (item.to, item.reason) = (None, Some(reason.to_owned()));
    }
    let mut index = 0;
    while let Some(item) = items.get_mut(index) {
        if mode == Mode::Move {
            let request = request::Idle::new(IdleRequest::Move { node: node.to_owned(), id: item.id.clone() });
            let Some(outcome) = client.call(&request).await?.pop() else {
                items.remove(index);
                continue;
            };
            *item = outcome;
        }
        if let Some(to) = item.to.as_ref().filter(|_| !output::is_json()) {
            let verb = if mode == Mode::Plan { "would move" } else { "moved" };
            print(&format!("{verb} {} to node {to}\n", label(item)))?;
        }
        index += 1;
    }
    Ok(())
}

/// A sentence for each item that stays on the node.
pub fn staying(node: &str, items: &[IdleItem]) -> Vec<String> {
    let sentence = |item: &IdleItem| Some(format!("{} stays on node {node}: {}", label(item), item.reason.as_ref()?));
    items.iter().filter_map(sentence).collect()
}

fn label(item: &IdleItem) -> String {
    let volumes = format!("volume{} {}", if item.volumes.len() == 1 { "" } else { "s" }, item.volumes.join(", "));
    sanitize(&match &item.job {
        Some(job) if item.volumes.is_empty() => format!("stopped job {job}"),
        Some(job) => format!("stopped job {job} with {volumes}"),
        None => volumes,
    })
}
