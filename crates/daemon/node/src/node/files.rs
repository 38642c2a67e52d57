//! The daemon's files in a job's directory. All functions block.
//!
//! `state.json` has the state machine's state, and `definition.json` the definition. `storage.json` and `job.json` are
//! derived for the shim. They are written in this order, so a directory with `job.json` is complete.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::{Exit, ExitFile, JobDefinition, JobFile, JobStorage, StorageFile};
use host::durable;
use host::paths::JobPaths;
use lifecycle::{Intent, State};
use serde::{Deserialize, Serialize};

use super::description::Description;

/// The extension of a directory that is being deleted.
pub const DELETED: &str = "deleted";

/// `state.json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct StateFile {
    state: State,
    last_exit: Option<Exit>,
}

/// The content of a job's directory.
#[derive(Debug, Clone)]
pub struct Saved {
    pub state: State,
    pub description: Description,
}

impl Saved {
    /// Reads the files beside `job.json`. `restore` is the store's latest restore that this node knows of.
    pub fn read(paths: &JobPaths, file: JobFile, restore: u64) -> Saved {
        let job = &file.spec.id;
        let mut definition = JobDefinition::read(paths).unwrap_or_else(|error| {
            tracing::error!(%job, %error, "can't read the job's definition, so it can't be restarted");
            None
        });
        let storage = StorageFile::read(paths).unwrap_or_else(|error| {
            tracing::error!(%job, %error, "can't read the job's mounts, so it can't migrate until it is restarted");
            StorageFile::default()
        });
        let read = match fs::read(state_path(paths)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Earlier releases recorded the volumes that a migration added only in `storage.json`.
                let has_storage = storage.storage != JobStorage::default();
                definition.iter_mut().filter(|_| has_storage).for_each(|it| it.set_storage(&storage.storage));
                crate::stored::job_state(paths, &file, restore).map(|(state, last_exit)| StateFile { state, last_exit })
            }
            bytes => bytes.and_then(|bytes| api::frame::decode(&bytes)),
        };
        let StateFile { state, last_exit } = read.unwrap_or_else(|error| {
            tracing::error!(%job, %error, "can't read the job's state; it is restarted only if the store says so");
            let mut state = State::default();
            (state.version.epoch, state.version.intent, state.restore) = (file.epoch, Intent::Exit, restore);
            StateFile { state, last_exit: None }
        });
        Saved { state, description: Description { last_exit, ..Description::of(file, definition, storage) } }
    }

    /// Writes the files that differ from `former`, or all.
    ///
    /// # Errors
    /// If one can't be written.
    pub fn write(&self, paths: &JobPaths, former: Option<&Saved>) -> io::Result<()> {
        let Description { definition, file, storage, last_exit, .. } = &self.description;
        let differs = |is_same: &dyn Fn(&Description) -> bool| !former.is_some_and(|it| is_same(&it.description));
        if former.is_none() {
            create_directory(paths)?;
        }
        if former.is_none_or(|former| former.state != self.state) || differs(&|it| it.last_exit == *last_exit) {
            // The shim doesn't wait for the disk.
            ignore_missing(fs::File::open(paths.exit()).and_then(|exit| exit.sync_all()))?;
            write_json(&state_path(paths), &StateFile { state: self.state, last_exit: *last_exit })?;
        }
        if let Some(definition) = definition.as_deref().filter(|_| differs(&|it| it.definition == *definition)) {
            write_json(&JobDefinition::path(paths), definition)?;
        }
        if former.map_or(**storage != StorageFile::default(), |former| former.description.storage != *storage) {
            write_json(&paths.storage(), &**storage)?;
        }
        if let Some(file) = file.as_deref().filter(|_| differs(&|it| it.file == *file)) {
            write_json(&paths.spec(), file)?;
        }
        Ok(())
    }
}

/// Creates a job's directory, unless it exists.
///
/// # Errors
/// As mkdir(2) and fsync(2).
pub fn create_directory(paths: &JobPaths) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).recursive(true).create(paths.root())?;
    durable::sync_entry(paths.root())
}

/// Deletes a job's directory, so that a power failure leaves all of it or nothing that counts.
///
/// # Errors
/// If the file system fails.
pub fn delete_directory(paths: &JobPaths) -> io::Result<()> {
    let (root, deleted) = (paths.root(), paths.root().with_extension(DELETED));
    // It is a symbolic link if the service has taken the job over from a hand-started daemon.
    if let Ok(linked) = fs::read_link(root) {
        ignore_missing(fs::remove_dir_all(linked))?;
    }
    if fs::rename(root, &deleted).is_err() {
        // A full disk may have no room for the new name.
        ignore_missing(fs::remove_file(paths.spec()))?;
        ignore_missing(fs::remove_dir_all(root))?;
    }
    durable::sync_entry(root)?;
    ignore_missing(fs::remove_dir_all(deleted))
}

/// Reads `exit.json`; `None` if there is none.
pub fn read_exit(paths: &JobPaths) -> Option<ExitFile> {
    let text = fs::read(paths.exit()).ok()?;
    Some(api::frame::decode(&text).unwrap_or_else(|error| {
        tracing::warn!(path = %paths.exit().display(), %error, "unreadable exit status");
        ExitFile::now(Exit::Lost)
    }))
}

/// Writes `exit.json` in place of a shim.
pub fn keep_exit(paths: &JobPaths, ended: &ExitFile) {
    if let Err(error) = ignore_missing(write_json(&paths.exit(), ended)) {
        tracing::warn!(path = %paths.exit().display(), %error, "can't save the exit status");
    }
}

/// The file that tells the next daemon that the machine's shutdown terminated the job.
pub fn shutdown_marker(paths: &JobPaths) -> PathBuf {
    paths.root().join("shut-down")
}

/// Treats a missing file as success.
///
/// # Errors
/// Any other error.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    durable::replace(path, host::json::to_string_pretty(value)?.as_bytes())
}

fn state_path(paths: &JobPaths) -> PathBuf {
    paths.root().join("state.json")
}
