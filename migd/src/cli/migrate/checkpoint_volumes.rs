//! The volumes in a checkpoint file: `migd checkpoint --volumes`, and their restore.
//!
//! The job's node takes the volumes in the checkpoint's pause, and sends them afterwards. Until they have arrived, the
//! job is in a plain checkpoint file beside the final one, so that no failure loses it.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::net::Shutdown;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Context;
use api::archive::ArchiveRequest;
use api::{ApiError, BEST_NODE, Client, ErrorKind, JobView, RestoreRequest, Source, StorageSnapshot};
use host::text::ShellWord;
use shim::job_file::{AtomicRename, VolumeWriter};

use crate::cli::shared::archive::{self, Session};
use crate::cli::shared::output;

/// The volumes of a job whose node waits for its checkpoint.
pub struct Saving {
    session: Session,
    output: (AtomicRename, File),
    plain: PathBuf,
}

impl Saving {
    /// Returns once the node is ready for the pause; `None` if the job has no volumes.
    pub async fn begin(client: &Client, job: &str, path: &Path) -> anyhow::Result<Option<Saving>> {
        let output = AtomicRename::begin(path).with_context(|| format!("can't write {}", path.display()))?;
        let plain = output.0.path().with_added_extension(format!("without-volumes-{}", std::process::id()));
        let request = ArchiveRequest::SaveVolumes { job: job.to_owned() };
        let mut session = Session::open(client, request, &format!("saving the volumes of {job}")).await?;
        Ok(session.await_ready()?.then_some(Saving { session, output, plain }))
    }

    /// The file that the checkpoint is to be written to.
    pub fn plain(&self) -> &Path {
        &self.plain
    }

    /// Writes the final file after the checkpoint, and returns its path and size.
    pub async fn finish(
        self,
        job: &JobView,
        is_running: bool,
        interrupted: impl Future<Output = ()>,
    ) -> anyhow::Result<(PathBuf, u64)> {
        let (plain, socket) = (self.plain.clone(), self.session.socket()?);
        let mut writing = tokio::task::spawn_blocking(move || self.write());
        let written = tokio::select! {
            written = &mut writing => written?,
            () = interrupted => {
                // The daemon may have closed the connection already.
                let _ = socket.shutdown(Shutdown::Both);
                writing.await?.map_err(|_| anyhow::anyhow!("interrupted"))
            }
        };
        if (written.is_ok() || is_running)
            && let Err(error) = std::fs::remove_file(&plain)
        {
            output::warning(&format!("can't remove {}: {error}", plain.display()));
        }
        written.map_err(|error| {
            let hint = match is_running {
                true => format!("the job is still running on node {}, and no file was written", job.node),
                false => {
                    format!("the job was checkpointed without them; to restore it: migd restore {}", ShellWord(plain))
                }
            };
            let message = format!("the volumes of job {} were not saved: {error:#}", job.name);
            ApiError::new(ErrorKind::Unavailable, message).hint(hint).into()
        })
    }

    fn write(mut self) -> anyhow::Result<(PathBuf, u64)> {
        let name = self.output.0.path().display().to_string();
        // If the connection broke, the download says why.
        let _ = api::archive::send_data(&mut self.session.socket()?, &[]);
        let mut file = VolumeWriter::new(self.output, &self.plain).with_context(|| format!("can't write {name}"))?;
        self.session.download(&mut file, &name)?;
        file.complete().with_context(|| format!("can't write {name}"))
    }
}

/// Gives the cluster the volumes as they were at a checkpoint, and enters their new records in `snapshot`. The file at
/// `path` has their archive in the range `archive`.
pub async fn restore(
    client: &Client,
    restore: &RestoreRequest,
    snapshot: &mut StorageSnapshot,
    path: &Path,
    archive: Range<u64>,
) -> anyhow::Result<()> {
    let (name, length) = (path.display().to_string(), archive.end - archive.start);
    for mount in 0..snapshot.storage.mounts.len() {
        let Source::Volume(saved) = snapshot.storage.mounts[mount].source.clone() else { continue };
        let request = ArchiveRequest::RestoreVolume {
            node: restore.node.clone().filter(|node| node != BEST_NODE),
            cluster: restore.cluster.clone(),
            job: restore.record.id.to_string(),
            snapshot: Box::new(snapshot.clone()),
            mount,
        };
        let mut file = File::open(path).with_context(|| format!("can't read {name}"))?;
        file.seek(SeekFrom::Start(archive.start))?;
        let (mut session, name) =
            (Session::open(client, request, &format!("restoring {}", saved.name())).await?, name.clone());
        let mut outcome =
            session.upload(Some(length), move |output| archive::copy(file.take(length), &name, output))?;
        let volume = outcome.volumes.pop().context("the daemon did not name the restored volume")?;
        let own = snapshot.definition.iter_mut().flat_map(|definition| &mut definition.own_volumes);
        own.filter(|id| **id == saved.id).for_each(|id| id.clone_from(&volume.id));
        snapshot.storage.mounts[mount].source = Source::Volume(volume);
    }
    if let Some(definition) = &mut snapshot.definition {
        definition.set_storage(&snapshot.storage);
    }
    Ok(())
}
