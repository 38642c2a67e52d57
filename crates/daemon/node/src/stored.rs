//! Converts what earlier releases have stored to today's types: the files of a job, and its restart record.

use std::{fs, io};

use api::{Exit, JobDefinition, JobFile, NetworkRules, RunRequest, StorageRequest};
use cluster_addr::JobRecord;
use host::paths::JobPaths;
use lifecycle::{Intent, State, Transit};
use serde::Deserialize;

/// The forms of a [restart record](crate::store::restart_record). Up to release 0.5, its key named the newest option
/// that the job used, so that a daemon without that option couldn't read it.
#[derive(Deserialize)]
#[serde(untagged)]
enum RestartRecord {
    Whole {
        #[serde(alias = "standby", alias = "kernel_tcp", alias = "constrained", alias = "definition")]
        settings: Box<JobDefinition>,
    },
    WithStorage {
        request: Box<RunRequest>,
        storage: Box<StorageRequest>,
        #[serde(default)]
        network: NetworkRules,
    },
    Bare(Box<RunRequest>),
}

/// Reads a restart record of any release.
pub fn decode_restart_record(bytes: &[u8]) -> io::Result<JobDefinition> {
    Ok(match serde_json::from_slice(bytes)? {
        RestartRecord::Whole { settings } => *settings,
        RestartRecord::WithStorage { request, storage, network } => {
            JobDefinition { storage: *storage, network, ..JobDefinition::new(*request) }
        }
        RestartRecord::Bare(request) => JobDefinition::new(*request),
    })
}

/// `history.json` of release 0.3.
#[derive(Default, Deserialize)]
#[serde(default)]
struct History {
    intent: FormerIntent,
    exit_by_ms: u64,
    restarts: u32,
    delay_ms: u64,
    last_exit: Option<Exit>,
    released: Option<JobRecord>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum FormerIntent {
    #[default]
    Run,
    Restart,
    Exit,
    Stop,
}

/// The state of a job whose directory has no `state.json`, and how its previous run ended.
pub fn job_state(paths: &JobPaths, file: &JobFile, restore: u64) -> io::Result<(State, Option<Exit>)> {
    let history: History = match fs::read(paths.root().join("history.json")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => History::default(),
        bytes => api::frame::decode(&bytes?)?,
    };
    let mut state = State::default();
    (state.version.intent, state.is_due) = match (history.intent, &history.released) {
        (FormerIntent::Stop, _) => (Intent::Stop, false),
        (FormerIntent::Exit, _) | (_, Some(_)) => (Intent::Exit, false),
        (FormerIntent::Restart, None) => (Intent::Run, true),
        (FormerIntent::Run, None) => (Intent::Run, false),
    };
    (state.version.epoch, state.version.generation, state.version.starts) = (file.epoch, 1, 1);
    if file.receive {
        let next = file.epoch.saturating_add(1);
        state.since_epoch = file.epoch;
        match paths.begun(next).exists() || paths.exit().exists() {
            true => state.version.epoch = next,
            false => state.transit = Some(Transit::Migration),
        }
    }
    state.version.epoch = state.version.epoch.max(history.released.map_or(0, |record| record.owner.epoch));
    (state.restore, state.exit_by_ms) = (restore, history.exit_by_ms);
    (state.restarts, state.delay_ms) = (history.restarts, history.delay_ms);
    Ok((state, history.last_exit))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_form_of_the_restart_record_is_read() {
        let request = json!({"argv": ["true"], "env": [["A", "b"]], "cwd": "/", "restart": true});
        let plain = JobDefinition::new(serde_json::from_value(request.clone()).unwrap());
        let decode = |record: serde_json::Value| decode_restart_record(record.to_string().as_bytes()).unwrap();
        assert_eq!(decode(request.clone()), plain);
        let mut storage = plain.storage.clone();
        storage.ship = true;
        assert_eq!(decode(json!({"request": request, "storage": storage})).storage, storage);
        let mut pinned = plain;
        pinned.constraints.pin = true;
        for key in ["definition", "constrained", "kernel_tcp", "standby", "settings"] {
            assert_eq!(decode(json!({key: pinned})), pinned, "{key}");
        }
    }
}
