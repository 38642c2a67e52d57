//! The record of the node's files that the job has used. A job with images has none, because it sees only its mounts.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{ApiError, ErrorKind, FilePath, FileRecordPage, NodeSource, StorageFile};
use file_record::{Cursor, JobView, Recorder};
use host::paths::StatePaths;
use parking_lot::Mutex;

use crate::Shared;

/// The recorder, while the job is on this node. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct FileRecord(Arc<Mutex<Option<Arc<Recorder>>>>);

impl FileRecord {
    /// Whether a job is recorded. One that arrives without a record has run under release 0.5.
    pub fn is_wanted(storage: &StorageFile, is_new: bool) -> bool {
        !storage.storage.has_images() && (is_new || storage.storage.has_file_record)
    }

    pub fn start(&self, shared: &Shared, init: sys::Pid, storage: &StorageFile, is_new: bool) -> io::Result<()> {
        let (state, spec) = (StatePaths::new(shared.file.control.with_file_name("")), shared.current_spec());
        let mut excluded = super::hidden(&shared.file.control);
        excluded.extend([state.volumes(), state.images()]);
        for mount in &storage.mounts {
            excluded.push(PathBuf::from(&mount.target));
            if let (NodeSource::Bind(source), false) = (&mount.source, mount.read_only) {
                excluded.push(source.into());
            }
        }
        let view = JobView { init, excluded, directory: spec.cwd.into(), arguments: spec.argv };
        let file = state.volumes().join(spec.id.as_str()).with_added_extension(file_record::EXTENSION);
        *self.0.lock() = Some(Arc::new(Recorder::start(view, &state.watcher(), file, is_new)?));
        Ok(())
    }

    pub fn get(&self) -> Option<Arc<Recorder>> {
        self.0.lock().clone()
    }

    /// Ends the recording, because the job has left or exited.
    pub fn stop(&self) {
        let recorder = self.0.lock().take();
        drop(recorder);
    }

    /// Serves [`api::ShimRequest::FileRecord`].
    pub async fn page(&self, after: u64, is_new_pass: bool) -> Result<FileRecordPage, ApiError> {
        let unavailable = |cause: String| ApiError::new(ErrorKind::Unavailable, cause);
        let recorder = self.get().ok_or_else(|| unavailable("the job has left or exited".to_owned()))?;
        let page = tokio::task::spawn_blocking(move || recorder.page(Cursor(after), is_new_pass)).await;
        Ok(FileRecordPage(page.map_err(ApiError::internal)?.map_err(|error| unavailable(error.to_string()))?.encode()))
    }

    /// Serves [`api::ShimRequest::NoteFiles`].
    pub fn note(&self, paths: &[FilePath]) {
        self.get().iter().for_each(|recorder| paths.iter().for_each(|path| recorder.note_written(path as &Path)));
    }
}
