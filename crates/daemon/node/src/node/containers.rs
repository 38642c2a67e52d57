//! The containers of a job of this node, and the selectors `JOB/NAME` that name them.

use std::path::PathBuf;
use std::sync::Arc;

use api::added_containers::{ContainerState, ContainerStatus, split_selector};
use api::{ApiError, ErrorKind, JobDefinition};
use host::job_log;
use host::paths::JobPaths;
use lifecycle::containers::Member;

use super::registry::LocalJob;

/// Appends the container of `selector`, if it names one, to a job's ID or name.
pub fn qualify(job: &str, selector: &str) -> String {
    split_selector(selector).1.map_or_else(|| job.to_owned(), |name| format!("{job}/{name}"))
}

/// A job, or one of its several containers.
#[derive(Debug, Clone)]
pub struct Part {
    pub job: Arc<LocalJob>,
    /// `None` for the whole job, and for its only container.
    pub container: Option<Member>,
}

impl Part {
    /// The container with this name, or the whole job.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`].
    pub fn new(job: Arc<LocalJob>, name: Option<&str>) -> Result<Part, ApiError> {
        let (own, description) = (&job.file.spec.name, job.handle.description());
        let added = Vec::from_iter(description.definition.iter().flat_map(|it| &it.added).map(|it| it.name.as_str()));
        let first = description.definition.as_ref().is_none_or(|it| it.has_first()).then_some(own.as_str());
        let container = match name {
            None => None,
            Some(name) if added.contains(&name) => Some(Member::Added(name.to_owned())),
            Some(_) if name == first => (!added.is_empty()).then_some(Member::First),
            Some(name) => {
                let message = format!("job {own} on node {} has no container {name:?}", job.file.node.name);
                let names = [first.as_slice(), &added[..]].concat().join(", ");
                return Err(ApiError::new(ErrorKind::NotFound, message).hint(format!("its containers are: {names}")));
            }
        };
        Ok(Part { job, container })
    }

    /// As [`Part::new`], for a command that can't apply to several containers.
    ///
    /// # Errors
    /// Also if `name` is `None`, and the job's first container has been removed.
    pub fn of_container(job: Arc<LocalJob>, name: Option<&str>) -> Result<Part, ApiError> {
        let definition = job.handle.description().definition.filter(|it| name.is_none() && !it.has_first());
        if let Some(other) = definition.as_ref().and_then(|definition| definition.added.first()) {
            let (own, node) = (&job.file.spec.name, &job.file.node.name);
            let message = format!("the first container of job {own} on node {node} has been removed");
            let hint = format!("select another one, such as {own}/{}", other.name);
            return Err(ApiError::new(ErrorKind::Invalid, message).hint(hint));
        }
        Part::new(job, name)
    }

    /// The name of the added container.
    pub fn added(&self) -> Option<&str> {
        self.container.as_ref()?.name()
    }

    /// Its output log.
    pub fn log(&self) -> PathBuf {
        self.job.paths.output_of(self.added())
    }

    /// The status of the container, and whether any other one runs or is about to.
    pub fn status(&self) -> Option<(ContainerStatus, bool)> {
        let name = self.container.as_ref()?.name().unwrap_or(&self.job.file.spec.name);
        let (own, others): (Vec<_>, Vec<_>) = statuses(&self.job).into_iter().partition(|it| it.name == name);
        Some((own.into_iter().next()?, others.iter().any(|other| other.state.is_active())))
    }
}

/// The containers of a job that has several, as its shim has last reported them.
pub fn statuses(job: &LocalJob) -> Vec<ContainerStatus> {
    let Some(definition) = job.handle.description().definition.filter(|it| !it.added.is_empty()) else {
        return Vec::new();
    };
    let (reported, ended) = (ContainerStatus::read(&job.paths).unwrap_or_default(), job.ended());
    let added = definition.added.iter().map(|added| (&added.name, &added.definition));
    let describe = |(name, own): (&String, &JobDefinition)| {
        let mut status = reported.iter().find(|status| status.name == *name).cloned().unwrap_or_default();
        (status.name, status.image, status.limits) =
            (name.clone(), own.storage.image.clone(), own.request.isolation.limits);
        // The shim has died.
        if ended.is_some() && status.state.is_active() {
            (status.state, status.pid, status.exit) = (ContainerState::Exited, None, ended.clone());
        }
        status
    };
    definition
        .has_first()
        .then_some((&job.file.spec.name, &*definition))
        .into_iter()
        .chain(added)
        .map(describe)
        .collect()
}

/// The files of a job's directory that its processes' output and exits have left, apart from the job's own exit.
pub fn output_files(paths: &JobPaths, definition: Option<&JobDefinition>) -> Vec<PathBuf> {
    let added = definition.iter().flat_map(|definition| &definition.added).map(|added| Some(added.name.as_str()));
    let logs = std::iter::once(None).chain(added).flat_map(|name| job_log::files(&paths.output_of(name)));
    logs.chain([ContainerStatus::path(paths)]).collect()
}
