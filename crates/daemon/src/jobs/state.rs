//! The state of a job that outlasts its shim: its definition, and the history that its restart policy depends on.
//!
//! Both are files in the job's directory, which only root can read.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::{Exit, ExitFile, JobDefinition, JobSpec, Lifecycle, RestartPolicy};
use cluster_addr::JobRecord;
use host::paths::JobPaths;
use serde::{Deserialize, Serialize};

use crate::state_dir::{sync_entry, write_json};

/// The delay before the first restart. It doubles with each further one, as in Docker.
pub const DELAY_MIN: Duration = Duration::from_millis(100);
/// The longest delay.
pub const DELAY_MAX: Duration = Duration::from_secs(60);
/// A job that has run for this long starts again with the shortest delay.
pub const STABLE_AFTER: Duration = Duration::from_secs(10);

/// What is to happen when a job exits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Intent {
    /// Its restart policy decides.
    #[default]
    Run,
    /// It is restarted at once.
    Restart,
    /// It is not restarted.
    Exit,
    /// It is not restarted, and its addresses are reserved for `migd start`.
    Stop,
}

/// `history.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    pub intent: Intent,
    /// When a job that was told to exit is expected to have done so, in Unix milliseconds.
    pub exit_by_ms: u64,
    /// How often the policy has restarted the job since an operator started it.
    pub restarts: u32,
    /// The delay before the last restart.
    pub delay_ms: u64,
    /// How the job's previous run ended.
    pub last_exit: Option<Exit>,
    /// Why the last attempt to start the job again failed.
    pub error: Option<String>,
    /// The job's last record, from just before its release.
    pub released: Option<JobRecord>,
}

/// A job's definition and history, and their files.
#[derive(Debug)]
pub struct StoredState {
    paths: JobPaths,
    spec: Mutex<JobSpec>,
    definition: Mutex<Option<Arc<JobDefinition>>>,
    history: Mutex<History>,
}

impl StoredState {
    /// Reads the files of a job, if it has any.
    pub fn read(paths: &JobPaths, spec: &JobSpec) -> StoredState {
        let definition = JobDefinition::read(paths).unwrap_or_else(|error| {
            tracing::error!(job = spec.id, %error, "can't read the job's definition, so it can't be restarted");
            None
        });
        let history = fs::read(history_path(paths)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        StoredState {
            paths: paths.clone(),
            spec: Mutex::new(spec.clone()),
            definition: Mutex::new(definition.map(Arc::new)),
            history: Mutex::new(history.unwrap_or_default()),
        }
    }

    /// The job's specification, with the changes since its shim was started.
    pub fn spec(&self) -> MutexGuard<'_, JobSpec> {
        lock(&self.spec)
    }

    /// The job's definition. A job has none if it has been on a node of an earlier release or in a checkpoint file.
    pub fn definition(&self) -> Option<Arc<JobDefinition>> {
        lock(&self.definition).clone()
    }

    /// Replaces the definition and its file.
    ///
    /// # Errors
    /// If the file can't be written. Nothing is changed then.
    pub fn set_definition(&self, definition: JobDefinition) -> io::Result<()> {
        let mut known = lock(&self.definition);
        if known.as_deref() != Some(&definition) {
            let path = JobDefinition::path(&self.paths);
            let temporary = path.with_extension("tmp");
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(host::json::to_string_pretty(&definition)?.as_bytes())?;
            fs::rename(temporary, path)?;
            *known = Some(Arc::new(definition));
        }
        Ok(())
    }

    /// How the job is stopped and restarted.
    pub fn lifecycle(&self) -> Lifecycle {
        self.definition().map(|definition| definition.lifecycle.clone()).unwrap_or_default()
    }

    pub fn policy(&self) -> RestartPolicy {
        self.definition().map(|definition| definition.restart_policy()).unwrap_or_default()
    }

    pub fn history(&self) -> History {
        lock(&self.history).clone()
    }

    pub fn intent(&self) -> Intent {
        lock(&self.history).intent
    }

    /// Changes the history. The change holds even if the file can't be written, so that a full disk doesn't keep an
    /// operator from stopping a job.
    pub fn change_history<T>(&self, change: impl FnOnce(&mut History) -> T) -> T {
        let mut history = lock(&self.history);
        let before = history.clone();
        let result = change(&mut history);
        if *history != before
            && let Err(error) = write_json(&history_path(&self.paths), &*history)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %history_path(&self.paths).display(), %error, "can't save the job's history");
        }
        result
    }

    /// Sets the intent, and returns the previous one.
    pub fn set_intent(&self, intent: Intent) -> Intent {
        self.change_history(|history| std::mem::replace(&mut history.intent, intent))
    }

    /// As [`StoredState::set_intent`], for a job that is told to exit within `timeout`.
    pub fn expect_exit(&self, intent: Intent, timeout: Duration) -> Intent {
        self.change_history(|history| {
            history.exit_by_ms = api::unix_ms().saturating_add(millis(timeout));
            std::mem::replace(&mut history.intent, intent)
        })
    }

    /// The delay after which the job is to be restarted, given its exit; `None` if it is not to be.
    pub fn restart_delay(&self, ended: &ExitFile) -> Option<Duration> {
        let ran = Duration::from_millis(ended.finished_ms.saturating_sub(self.spec().created_ms));
        restart_delay(self.policy(), &self.history(), ended.exit, ran, self.was_shut_down())
    }

    /// Whether the job was terminated because its machine shut down.
    pub fn was_shut_down(&self) -> bool {
        shutdown_marker(&self.paths).exists()
    }

    /// Starts to write the job's files to the disk, so that it can be started after a power failure. The future
    /// completes once they are there; dropping it doesn't cancel the writes.
    pub fn sync(&self) -> impl Future<Output = ()> + use<> {
        let paths = self.paths.clone();
        let synced = tokio::task::spawn_blocking(move || {
            let files =
                [paths.spec(), paths.storage(), JobDefinition::path(&paths), history_path(&paths), paths.exit()];
            let sync = |path: &Path| ignore_missing(File::open(path).and_then(|file| file.sync_all()));
            let synced = files.iter().try_for_each(|path| sync(path));
            if let Err(error) = synced.and_then(|()| ignore_missing(sync_entry(&paths.spec()))) {
                tracing::warn!(path = %paths.root().display(), %error, "can't write the job's files to the disk");
            }
        });
        // A panic has already been logged.
        async move { drop(synced.await) }
    }
}

/// The file that tells the next daemon that the machine's shutdown terminated the job.
pub fn shutdown_marker(paths: &JobPaths) -> PathBuf {
    paths.root().join("shut-down")
}

/// A duration in milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Treats a missing file as success.
///
/// # Errors
/// Any other error.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn history_path(paths: &JobPaths) -> PathBuf {
    paths.root().join("history.json")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every value is valid between any two assignments.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn restart_delay(
    policy: RestartPolicy,
    history: &History,
    exit: Exit,
    ran: Duration,
    was_shut_down: bool,
) -> Option<Duration> {
    match (history.intent, policy) {
        _ if history.released.is_some() => None,
        (Intent::Exit | Intent::Stop, _) => None,
        (Intent::Restart, _) => Some(Duration::ZERO),
        _ if !policy.is_local() => None,
        _ if was_shut_down => Some(Duration::ZERO),
        (_, RestartPolicy::OnFailure(most))
            if exit == Exit::Code(0) || most.is_some_and(|most| history.restarts >= most) =>
        {
            None
        }
        _ if ran >= STABLE_AFTER => Some(DELAY_MIN),
        _ => Some(Duration::from_millis(history.delay_ms.saturating_mul(2)).clamp(DELAY_MIN, DELAY_MAX)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRIEFLY: Duration = Duration::from_secs(1);

    #[test]
    fn the_policy_the_exit_and_the_intent_decide() {
        // Whether the job is restarted after status 0, status 1, its loss and a shutdown.
        for (policy, intent, restarts, expected) in [
            ("no", Intent::Run, 0, [false; 4]),
            ("on-node-loss", Intent::Run, 0, [false; 4]),
            ("no", Intent::Restart, 0, [true; 4]),
            ("on-failure", Intent::Run, 99, [false, true, true, true]),
            ("on-failure:2", Intent::Run, 1, [false, true, true, true]),
            ("on-failure:2", Intent::Run, 2, [false, false, false, true]),
            ("unless-stopped", Intent::Run, 0, [true; 4]),
            ("unless-stopped", Intent::Stop, 0, [false; 4]),
            ("always", Intent::Run, 0, [true; 4]),
            ("always", Intent::Exit, 0, [false; 4]),
        ] {
            let history = History { intent, restarts, ..History::default() };
            let cases = [(Exit::Code(0), false), (Exit::Code(1), false), (Exit::Lost, false), (Exit::Code(0), true)];
            let restarted = cases.map(|(exit, was_shut_down)| {
                restart_delay(policy.parse().unwrap(), &history, exit, BRIEFLY, was_shut_down).is_some()
            });
            assert_eq!(restarted, expected, "{policy}, {intent:?}, {restarts} restarts");
        }
    }

    #[test]
    fn the_delay_doubles_up_to_a_minute_and_a_long_run_resets_it() {
        let next = |delay_ms, ran| {
            let history = History { delay_ms, ..History::default() };
            restart_delay(RestartPolicy::Always, &history, Exit::Code(1), ran, false).unwrap().as_millis()
        };
        assert_eq!([0, 100, 51_200, u64::MAX].map(|last| next(last, BRIEFLY)), [100, 200, 60_000, 60_000]);
        assert_eq!(next(60_000, STABLE_AFTER), 100);
    }
}
