//! `migd events`: streams the events of all nodes to a client.
//!
//! One task for each node asks it for the events after a cursor, and asks again only when the client has room for them.
//! So a slow client costs at most one page for each node, and misses events instead of delaying a daemon.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, Connection, ErrorKind, EventBatch, EventQuery, Reply, Sender, unix_ms};
use daemon_node::node::Node;
use daemon_node::node::events::Reader;
use daemon_node::peer::client::REQUEST_TIMEOUT;
use daemon_node::peer::protocol::monitor::{Page, Position};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};

use super::peers::{self, CONCURRENCY};

/// Maximum number of clients that follow events, for root and for other users. Each has a connection to every node.
const FOLLOWERS_MAX: usize = 32;
static FOLLOWERS: [Semaphore; 2] = [const { Semaphore::const_new(FOLLOWERS_MAX) }; 2];
/// Maximum number of past events that are sent, which must fit into one frame.
const PAST_MAX: usize = 10_000;
/// How often a node that doesn't respond is asked again, and how soon a new node is asked.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Responds to [`api::DaemonRequest::Events`].
///
/// # Errors
/// If the connection fails.
#[boxed]
pub async fn serve(node: &Arc<Node>, mut connection: Connection, query: EventQuery, is_root: bool) -> io::Result<()> {
    let slot = FOLLOWERS[usize::from(is_root)].try_acquire();
    if slot.is_err() {
        let message = format!("{FOLLOWERS_MAX} clients read events from node {} already", node.name);
        let error = ApiError::new(ErrorKind::Unavailable, message).hint("stop some of them: pgrep -af 'migd events'");
        return connection.send(&Reply::<()>::Error(error)).await;
    }
    connection.send(&Reply::Ok(())).await?;
    let (mut receiver, mut sender) = connection.split();
    tokio::select! {
        ended = stream(node, &mut sender, query) => ended,
        // The client sends nothing more; this notices when it disconnects.
        _ = receiver.receive::<serde_json::Value>() => Ok(()),
    }
}

async fn stream(node: &Arc<Node>, client: &mut Sender, mut query: EventQuery) -> io::Result<()> {
    let begun_ms = unix_ms();
    let past = past_events(node, &query).await;
    client.send(&past).await?;
    if !query.follow {
        return Ok(());
    }
    query.since_ms.get_or_insert(begun_ms);
    query.cursors.extend(past.cursors);
    drop(past.events);
    let (batches, mut queue) = mpsc::channel(1);
    let (mut tasks, mut followed) = (JoinSet::new(), HashMap::<String, AbortHandle>::new());
    let mut ticks = tokio::time::interval(RETRY_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                while tasks.try_join_next().is_some() {}
                followed.retain(|_, task| !task.is_finished());
                for name in names(node) {
                    followed.entry(name).or_insert_with_key(|name| {
                        tasks.spawn(follow(Arc::clone(node), name.clone(), position(&query, name), batches.clone()))
                    });
                }
            }
            Some(batch) = queue.recv() => {
                client.send(&batch).await?;
                query.cursors.extend(batch.cursors);
            }
        }
    }
}

/// The cluster's nodes. Before this node has joined, it knows only itself.
fn names(node: &Node) -> Vec<String> {
    let others = node.members.all().into_iter().map(|member| member.record.name).filter(|name| *name != node.name);
    others.chain([node.name.clone()]).collect()
}

fn position(query: &EventQuery, name: &str) -> Position {
    match query.cursors.get(name) {
        Some(cursor) => Position::After(*cursor),
        None => query.since_ms.map_or(Position::End, Position::Since),
    }
}

/// The events that have already happened, in the order of their times.
async fn past_events(node: &Arc<Node>, query: &EventQuery) -> EventBatch {
    let (mut names, mut asked, mut past) = (names(node).into_iter(), JoinSet::new(), EventBatch::default());
    let mut is_truncated = false;
    loop {
        for name in names.by_ref().take(CONCURRENCY - asked.len()) {
            let (node, from) = (Arc::clone(node), position(query, &name));
            asked.spawn(async move { (read(&node, &name, from, false).await, name) });
        }
        match asked.join_next().await {
            Some(Ok((Ok(page), name))) => add(&mut past, &name, page),
            Some(Ok((Err(warning), _))) => past.warnings.push(warning),
            Some(Err(error)) => past.warnings.push(error.to_string()),
            None => break,
        }
        past.events.sort_by_key(|event| event.time_ms);
        is_truncated |= past.events.drain(..past.events.len().saturating_sub(PAST_MAX)).count() > 0;
    }
    past.warnings.sort();
    past.warnings.extend(is_truncated.then(|| format!("only the last {PAST_MAX} events are listed")));
    past
}

/// Passes on a node's events, until it leaves the cluster.
async fn follow(node: Arc<Node>, name: String, mut from: Position, batches: mpsc::Sender<EventBatch>) {
    while name == node.name || node.members.get(&name).is_some() {
        // A node's failure is an event of its own, and the cursor catches up when the node returns.
        let Ok(page) = read(&node, &name, from, true).await else {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };
        from = Position::After(page.cursor);
        let mut batch = EventBatch::default();
        add(&mut batch, &name, page);
        if batches.send(batch).await.is_err() {
            return;
        }
    }
}

async fn read(node: &Node, name: &str, from: Position, wait: bool) -> Result<Page, String> {
    if name == node.name {
        return Ok(if wait {
            node.events.wait(from, Reader::Client).await
        } else {
            node.events.read(from, Reader::Client)
        });
    }
    let member = node.members.all().into_iter().find(|member| member.record.name == name);
    let member = member.ok_or_else(|| format!("node {name} has left the cluster"))?;
    // TCP keepalive ends the wait for a machine that has lost power.
    let limit = if wait { Duration::MAX } else { REQUEST_TIMEOUT };
    peers::ask(node, &member, request::Events { from, wait }, limit).await
}

fn add(batch: &mut EventBatch, name: &str, page: Page) {
    if page.missed > 0 {
        batch.warnings.push(format!("{} events of node {name} were overwritten before they were read", page.missed));
    }
    batch.events.extend(page.events);
    batch.cursors.insert(name.to_owned(), page.cursor);
}
