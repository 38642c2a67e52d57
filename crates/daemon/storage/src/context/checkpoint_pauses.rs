//! Tells the thread that saves a job's volumes when a checkpoint has paused the job.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::mpsc;

use api::{ApiError, ErrorKind, HeldFile, JobId, JobStorage, Source, Usage};
use daemon_node::task::boxed;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// Ends the wait of a pause, with the result of the last round.
type Reply = oneshot::Sender<Result<(), ApiError>>;

/// The subscribers, by their jobs' IDs.
#[derive(Default)]
pub struct CheckpointPauses(Mutex<HashMap<JobId, mpsc::Sender<Reply>>>);

/// Receives the pauses of one job until it is dropped.
pub(crate) struct Subscription<'a> {
    pub receiver: mpsc::Receiver<Reply>,
    all: &'a CheckpointPauses,
    job: JobId,
}

impl CheckpointPauses {
    /// `None` if the job has a subscriber already.
    pub(crate) fn subscribe(&self, job: JobId) -> Option<Subscription<'_>> {
        let (sender, receiver) = mpsc::channel();
        match self.subscribers().entry(job.to_owned()) {
            Entry::Vacant(vacant) => vacant.insert(sender),
            Entry::Occupied(_) => return None,
        };
        Some(Subscription { receiver, all: self, job: job.to_owned() })
    }

    /// Waits until the subscriber of a paused job, if any, has its volumes. The job holds these `files`.
    ///
    /// # Errors
    /// If the volumes can't be saved.
    #[boxed]
    pub async fn announce(&self, job: JobId, storage: &JobStorage, files: &[HeldFile]) -> Result<(), ApiError> {
        let Some(subscriber) = self.subscribers().get(&job).cloned() else { return Ok(()) };
        let is_in_volume = |file: &&HeldFile| {
            storage.mounts.iter().any(|it| {
                matches!(it.source, Source::Volume(_) | Source::Alias(_)) && file.path.starts_with(&it.target)
            })
        };
        if let Some(file) = files.iter().filter(is_in_volume).find(|file| file.usage == Usage::HalfReadDirectory) {
            let message = format!(
                "the job has half read {}, whose entries get another order from an archive",
                file.path.display()
            );
            return Err(ApiError::new(ErrorKind::Unavailable, message));
        }
        let (reply, replied) = oneshot::channel();
        // If the subscriber is gone, the reply is dropped.
        let _ = subscriber.send(reply);
        replied.await.unwrap_or_else(|_| Err(ApiError::new(ErrorKind::Conflict, "the copy of the volumes has failed")))
    }

    fn subscribers(&self) -> MutexGuard<'_, HashMap<JobId, mpsc::Sender<Reply>>> {
        self.0.lock()
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        self.all.subscribers().remove(&self.job);
    }
}
