//! Derives the state of a job whose directory an earlier release wrote.

use std::{fs, io};

use api::{Exit, JobFile};
use cluster_addr::JobRecord;
use host::paths::JobPaths;
use lifecycle::{Intent, State, Transit};
use serde::Deserialize;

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

/// The job's state, and how its previous run ended.
///
/// # Errors
/// If `history.json` exists and is unreadable.
pub fn read_state(paths: &JobPaths, file: &JobFile, restore: u64) -> io::Result<(State, Option<Exit>)> {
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
