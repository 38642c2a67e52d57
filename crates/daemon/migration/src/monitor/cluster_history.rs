//! `migd history`: merges the records of all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::{ApiError, ErrorKind, HistoryQuery, MigrationHistory, MigrationRecord, RecordedOutcome};
use daemon_node::node::{Node, locate};
use daemon_node::peer::client::REQUEST_TIMEOUT;
use daemon_node::peer::request;
use daemon_node::task::boxed;
use tokio::task::JoinSet;

use super::context::MonitorContext;
use super::history::certainty;
use super::peers::{self, CONCURRENCY};

/// Maximum number of records in a listing, which must fit into one frame.
const LISTING_MAX: usize = 10_000;

/// The cluster's records that a query selects.
///
/// # Errors
/// [`ErrorKind::NotFound`] if the query names a job that neither exists nor has a record.
#[boxed]
pub async fn list(node: &Arc<MonitorContext>, mut query: HistoryQuery) -> Result<MigrationHistory, ApiError> {
    query.job = query.job.map(|selector| expand_prefix(node, selector));
    let mut merged = Merged::new(query.last.unwrap_or(usize::MAX).min(LISTING_MAX));
    merged.add(&node.name, node.history.select(&query));
    let mut others = node.members.all().into_iter().filter(|member| member.record.name != node.name);
    let (mut asked, mut history) = (JoinSet::new(), MigrationHistory::default());
    loop {
        for member in others.by_ref().take(CONCURRENCY - asked.len()) {
            let (node, request) = (Arc::clone(node), request::History(query.clone()));
            asked.spawn(async move {
                let records = peers::ask(&node, &member, request, REQUEST_TIMEOUT).await?;
                Ok::<_, String>((member.record.name, records))
            });
        }
        let Some(response) = asked.join_next().await else { break };
        match response.map_err(ApiError::internal)? {
            Ok((name, records)) => merged.add(&name, records),
            Err(warning) => history.warnings.push(warning),
        }
    }
    history.warnings.sort();
    history.migrations = merged.into_records();
    if history.migrations.len() == LISTING_MAX && query.last != Some(LISTING_MAX) {
        history.warnings.push(format!("only the last {LISTING_MAX} migrations are listed"));
    }
    if let Some(selector) = &query.job
        && history == MigrationHistory::default()
        && query.since_ms.is_none()
        && query.last != Some(0)
        && let Err(error) = locate::find(node, selector).await
        && matches!(error.kind, ErrorKind::NotFound | ErrorKind::Ambiguous)
    {
        return Err(error);
    }
    Ok(history)
}

/// The full ID of the running job that `selector` is a unique prefix of, unless it is a job's name.
fn expand_prefix(node: &Node, selector: String) -> String {
    let jobs = node.job_cache.all();
    let matching: Vec<_> = jobs.iter().filter(|job| job.id.as_str().starts_with(&selector)).collect();
    match matching[..] {
        [job] if selector.len() > 1 && jobs.iter().all(|job| job.name != selector) => job.id.to_string(),
        _ => selector,
    }
}

/// The latest records, one for each migration.
struct Merged {
    /// By start and ID, each with its precedence.
    records: BTreeMap<(u64, String), ((bool, u8), MigrationRecord)>,
    most: usize,
}

impl Merged {
    fn new(most: usize) -> Merged {
        Merged { records: BTreeMap::new(), most }
    }

    /// Adds the records of node `keeper`.
    fn add(&mut self, keeper: &str, records: Vec<MigrationRecord>) {
        for record in records {
            // The target's conclusion is premature while the source sends pages or tries again.
            let is_conducted = record.source == keeper && record.outcome == RecordedOutcome::InProgress;
            let precedence = (is_conducted || record.duration_us.is_some(), certainty(&record));
            let key = (record.started_ms, record.id.clone());
            if self.records.get(&key).is_none_or(|(known, _)| *known < precedence) {
                self.records.insert(key, (precedence, record));
            }
            if self.records.len() > self.most {
                self.records.pop_first();
            }
        }
    }

    fn into_records(self) -> Vec<MigrationRecord> {
        self.records.into_values().map(|(_, record)| record).collect()
    }
}

#[cfg(test)]
mod tests {
    use RecordedOutcome::{Aborted, InProgress, Moved, Unknown};

    use super::*;

    #[test]
    fn the_record_that_says_most_is_listed_in_either_order() {
        let record = |(outcome, duration_us)| MigrationRecord {
            source: "A".into(),
            outcome,
            duration_us,
            ..MigrationRecord::default()
        };
        for (at_source, at_target, listed) in [
            ((InProgress, None), (Aborted, None), (InProgress, None)),
            ((InProgress, None), (Moved, Some(1)), (Moved, Some(1))),
            ((Moved, Some(1)), (Moved, None), (Moved, Some(1))),
            ((Unknown, None), (Moved, None), (Moved, None)),
            ((Aborted, None), (InProgress, None), (Aborted, None)),
        ] {
            for order in [[("A", at_source), ("B", at_target)], [("B", at_target), ("A", at_source)]] {
                let mut merged = Merged::new(5);
                order.into_iter().for_each(|(keeper, kept)| merged.add(keeper, vec![record(kept)]));
                assert_eq!(merged.into_records(), [record(listed)]);
            }
        }
    }
}
