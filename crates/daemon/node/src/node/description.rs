//! The description of a job that its state machine keeps, and that its shim reads from the job's directory.

use std::fmt;
use std::sync::Arc;

use api::{
    ApiError, ErrorKind, Exit, ExitFile, JobDefinition, JobFile, JobSpec, JobStorage, Lifecycle, Recovery,
    RequestedSource, RestartPolicy, StorageFile, User,
};
use cluster_addr::{JobId, JobRecord, Owner};
use lifecycle::{End, Termination};

use crate::truncate;

/// A job's definition, and the data that was derived from it for the job's latest run.
#[derive(Debug, Clone)]
pub struct Description {
    pub id: JobId,
    pub name: String,
    /// A job has none if it has been on a node of release 0.2 or earlier, or in a checkpoint file of 0.3 or earlier.
    pub definition: Option<Arc<JobDefinition>>,
    /// A new job has none until it has its addresses.
    pub file: Option<Arc<JobFile>>,
    pub storage: Arc<StorageFile>,
    /// How the run before the latest ended.
    pub last_exit: Option<Exit>,
}

/// A change of a [`Description`].
pub struct Edit(pub Box<dyn FnOnce(&mut Description) + Send>);

impl fmt::Debug for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Edit")
    }
}

/// The options of one start.
#[derive(Debug, Clone, Default)]
pub struct StartOptions {
    pub recovery: Recovery,
    /// The user of a new job.
    pub user: Option<User>,
    /// The last claim of the job whose addresses a new job gets.
    pub former: Option<Box<JobRecord>>,
    /// Whether a new job replaces a lost one without an operator's request.
    pub is_failover: bool,
}

impl Description {
    /// The description of a job that has run.
    pub fn of(file: JobFile, definition: Option<JobDefinition>, storage: StorageFile) -> Description {
        Description {
            id: file.spec.id,
            name: file.spec.name.clone(),
            definition: definition.map(Arc::new),
            file: Some(Arc::new(file)),
            storage: Arc::new(storage),
            last_exit: None,
        }
    }

    /// The job's name and short ID, for messages.
    pub fn label(&self) -> String {
        format!("{} ({})", self.name, self.id.short())
    }

    pub fn lifecycle(&self) -> Lifecycle {
        self.definition.as_ref().map(|definition| definition.lifecycle.clone()).unwrap_or_default()
    }

    pub fn policy(&self) -> RestartPolicy {
        self.definition.as_ref().map(|definition| definition.restart_policy()).unwrap_or_default()
    }

    /// Whether the job has `--failover auto`.
    pub fn has_failover(&self) -> bool {
        self.definition.as_ref().is_some_and(|definition| !definition.failover.is_manual())
    }

    /// The definition of a job that is to be `done`, such as "started".
    ///
    /// # Errors
    /// If it has none.
    pub fn require_definition(&self, done: &str) -> Result<JobDefinition, ApiError> {
        self.definition.as_deref().cloned().ok_or_else(|| {
            let (name, node) = (&self.name, self.file.as_ref().map_or("", |file| &file.node.name));
            let message = format!(
                "job {} can't be {done}: node {node} doesn't have its environment, because it comes from an older \
                 release of migd or its definition is unreadable",
                self.label()
            );
            ApiError::new(ErrorKind::Conflict, message)
                .hint(format!("replace it: migd stop {name} && migd run --name {name} ..."))
        })
    }

    /// Changes the definition, and the specification with it.
    pub fn change(&mut self, edit: impl FnOnce(&mut JobDefinition)) {
        let Some(definition) = self.definition.as_mut().map(Arc::make_mut) else { return };
        edit(definition);
        let api::RunRequest { argv, env, cwd, isolation, .. } = definition.request.clone();
        self.change_spec(|spec| (spec.argv, spec.env, spec.cwd, spec.isolation) = (argv, env, cwd, isolation));
    }

    pub fn change_spec(&mut self, edit: impl FnOnce(&mut JobSpec)) {
        if let Some(file) = &mut self.file {
            edit(&mut Arc::make_mut(file).spec);
        }
    }

    /// Records a new version, and that it has just started. Repeating this changes nothing else.
    pub fn upgrade(&mut self, change: api::upgrade::VersionChange) {
        self.change(|definition| change.apply_to(definition));
        self.change_spec(|spec| spec.created_ms = api::unix_ms());
        if let Some(version) = change.container {
            let mut file = version.storage.unwrap_or_else(|| StorageFile::clone(&self.storage));
            // The same image may have been given under another name.
            file.storage.image = version.definition.storage.image;
            self.storage = Arc::new(file);
        }
    }

    /// Replaces the job's storage, also in its definition. Its mounts on this node stay.
    pub fn set_storage(&mut self, storage: JobStorage) {
        self.definition.iter_mut().for_each(|definition| Arc::make_mut(definition).set_storage(&storage));
        Arc::make_mut(&mut self.storage).storage = storage;
    }

    /// The storage that the job's next run asks for.
    pub fn requested_storage(&self) -> api::StorageRequest {
        self.definition.as_ref().map_or_else(|| self.storage.storage.to_request(), |it| it.storage.clone())
    }

    /// The IDs of the volumes that the job mounts.
    pub fn volumes(&self) -> Vec<String> {
        self.requested_storage().mounts.into_iter().filter_map(volume_of).collect()
    }

    /// The IDs of the volumes that are deleted with the job. As in Docker, these are its writable layers, and with
    /// `--rm` the anonymous volumes that were created for it.
    pub fn own_volumes(&self) -> Vec<String> {
        let (mounted, has_rm) = (self.volumes(), self.lifecycle().remove_after_ms.is_some());
        let roots = self.requested_storage().mounts.into_iter().filter(api::Mount::is_root);
        let layers = Vec::from_iter(roots.filter_map(volume_of));
        let created = self.definition.iter().flat_map(|definition| &definition.own_volumes);
        let others = created.filter(|id| !layers.contains(id) && (has_rm || !mounted.contains(id)));
        others.cloned().chain(layers.clone()).collect()
    }

    /// The claim that the job has on its node at this epoch; `None` if it has never had addresses.
    pub fn claim(&self, epoch: u64) -> Option<JobRecord> {
        let file = self.file.as_ref()?;
        Some(JobRecord {
            id: self.id,
            name: self.name.clone(),
            address: file.address,
            address6: file.address6,
            reservation: None,
            owner: Owner { node: file.node.name.clone(), epoch },
            home: None,
            command: truncate::command(&file.spec.argv, truncate::COMMAND_BYTES),
            started_ms: file.spec.created_ms,
        })
    }
}

impl lifecycle::Definition for Description {
    type Exit = ExitFile;
    type Error = ApiError;
    type Options = StartOptions;
    type Edit = Edit;

    fn restarts_after(&self, end: &End<ExitFile>, restarts: u32) -> bool {
        // Whatever would restart the job on another node also does so on its own. That includes an expired lease.
        self.has_failover() && (end.is_shutdown || end.exit.exit == Exit::Lost)
            || restarts_after(self.policy(), end.exit.exit, end.is_shutdown, restarts)
    }

    fn remove_after_ms(&self) -> Option<u64> {
        self.lifecycle().remove_after_ms
    }

    fn termination(&self) -> Termination {
        let lifecycle = self.lifecycle();
        Termination { signal: lifecycle.stop_signal, timeout_ms: lifecycle.stop_timeout_ms }
    }

    fn fails_over(&self) -> bool {
        self.has_failover()
    }

    fn apply(&mut self, edit: Edit) {
        edit.0(self);
    }
}

fn volume_of(mount: api::Mount<RequestedSource>) -> Option<String> {
    if let RequestedSource::Volume(id) = mount.source { Some(id) } else { None }
}

fn restarts_after(policy: RestartPolicy, exit: Exit, is_shutdown: bool, restarts: u32) -> bool {
    is_shutdown && policy.is_local() || policy.restarts_after(exit, restarts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_and_the_exit_decide() {
        let cases = [(Exit::Code(0), false), (Exit::Code(1), false), (Exit::Lost, false), (Exit::Code(0), true)];
        for (policy, restarts, expected) in [
            ("no", 0, [false; 4]),
            ("on-node-loss", 0, [false; 4]),
            ("on-failure", 99, [false, true, true, true]),
            ("on-failure:2", 1, [false, true, true, true]),
            ("on-failure:2", 2, [false, false, false, true]),
            ("unless-stopped", 0, [true; 4]),
            ("always", 0, [true; 4]),
        ] {
            let restarted =
                cases.map(|(exit, shutdown)| restarts_after(policy.parse().unwrap(), exit, shutdown, restarts));
            assert_eq!(restarted, expected, "{policy}, {restarts} restarts");
        }
    }
}
