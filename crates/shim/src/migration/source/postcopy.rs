//! The source's steps of a [post-copy](crate::migration::postcopy) migration.

use checkpoint::source::DumpedMemory;
use tokio::sync::mpsc::UnboundedSender;

use super::{Done, Driver, blocked, failed, gone};
use crate::migration::connection::extension::POST_COPY;
use crate::migration::postcopy::PageServer;
use api::{ApiError, ErrorKind, MigrationEvent, MigrationOutcome, MigrationSummary, Obstacle};

/// The target frees this much in about a millisecond.
const FREED_IN_PAUSE_BYTES: u64 = 8 << 20;

impl Driver {
    /// Refuses a target that can't do post-copy, if that was requested.
    pub(super) fn check_post_copy(&self) -> Result<(), Done> {
        if !self.limits.post_copy || self.peer.counterpart().features().post_copy {
            return Ok(());
        }
        let target = &self.target.name;
        let message = format!("node {target} doesn't support post-copy, which needs userfaultfd");
        let remedy = format!("upgrade the kernel on node {target}, or use --no-post-copy");
        Err(Done::Failed(vec![Obstacle::new("post_copy_unsupported", message).remedy(remedy).at(target)]))
    }

    /// Makes the pause leave the dirty pages behind, and has the target free its stale copies. A further call gives up
    /// the pages dirtied since. Returns whether the job should keep running until the target has freed them.
    pub(super) fn switch_to_post_copy(&mut self) -> Result<bool, Done> {
        let Some(tree) = &mut self.tree else { return Err(gone()) };
        if self.page_server.is_none() {
            let server = PageServer::start(&self.job.shared, self.job.epoch, self.limits.bandwidth);
            self.page_server = Some(server.map_err(|error| failed(format!("can't serve pages: {error}")))?);
        }
        let mut notices = Vec::new();
        let bytes = tree.begin_post_copy(&mut |notice| {
            notices.push(notice.to_vec());
            Ok(())
        });
        let bytes = bytes.map_err(|error| blocked(&error))?;
        notices.iter().try_for_each(|notice| self.peer.send_pages(POST_COPY, 0, notice)).map_err(Done::Broken)?;
        tracing::info!(bytes, "dirty pages are left for post-copy");
        let before = std::mem::replace(&mut self.given_up_bytes, bytes);
        Ok(bytes > FREED_IN_PAUSE_BYTES && bytes < before / 2)
    }

    /// In the pause, tells the target which pages stay behind. Does nothing without a switch to post-copy.
    pub(super) fn leave_pages(&mut self, tree: &mut checkpoint::Source, memory: &DumpedMemory) -> Result<(), Done> {
        if self.page_server.is_none() {
            return Ok(());
        }
        let mut sink = self.sink(None);
        let store = tree.leave_pages(memory, &mut sink);
        if let Some(error) = sink.broken.take() {
            return Err(Done::Broken(error));
        }
        let store = store.map_err(|error| blocked(&error))?;
        let Some(server) = &self.page_server else { return Ok(()) };
        server.serve(store).announce(&mut |notice| self.peer.send_pages(POST_COPY, 0, notice)).map_err(Done::Broken)
    }
}

/// After the commit, serves the missing pages if there are any. Returns the migration's last event.
pub(super) fn finish(
    server: Option<PageServer>,
    job: &str,
    mut summary: MigrationSummary,
    progress: &UnboundedSender<MigrationEvent>,
) -> MigrationEvent {
    if let Some(server) = server {
        // The client may have disconnected.
        let report = |sent, total| {
            _ = progress.send(MigrationEvent::progress(MigrationEvent::POST_COPY, None, sent, Some(total)))
        };
        let Some(post_copy) = server.finish(&summary.to, summary.epoch, report) else {
            let message = format!("job {job} was lost on node {} before all its memory had arrived", summary.to);
            tracing::error!(message);
            return MigrationEvent::Failed(ApiError::new(ErrorKind::Unavailable, message));
        };
        summary.total_us += u64::try_from(post_copy.duration.as_micros()).unwrap_or(0);
        summary.post_copy = Some(post_copy);
    }
    tracing::info!(?summary, "the job has moved");
    MigrationEvent::Done(MigrationOutcome::Moved(Box::new(summary)))
}
