//! Pre-copy: sends memory, idle sockets and files while the job still runs.

use std::time::{Duration, Instant};

use checkpoint::ExternalKey;
use checkpoint::memory::Next;
use handoff::message::{Message, SectionKind};
use handoff::source::Event;

use super::{Done, Driver, blocked, failed, gone};
use crate::migration::{error_chain, pack};
use netplane::SocketKey;

/// Sockets per preview message. The target has this many open in both its shim and the process at a time.
const PREVIEW_SLOTS: usize = 256;
/// Creating more sockets than this takes the target long enough to warrant another pre-copy round.
const MANY_SOCKETS: usize = 500;
/// If memory pre-copy took longer than this, the files get another round before the pause.
const LONG_PRECOPY: Duration = Duration::from_millis(100);

impl Driver {
    pub(super) fn copy_round(&mut self, number: u32) -> Done {
        let Some(mut tree) = self.tree.take() else { return gone() };
        if number == 1 {
            self.stats.enter("precopy", self.peer.sent_bytes());
        }
        let done = self.copy_round_of(&mut tree, number);
        self.tree = Some(tree);
        done
    }

    fn copy_round_of(&mut self, tree: &mut checkpoint::Source, number: u32) -> Done {
        if number == 1
            && let Err(error) = self.send_output()
        {
            return Done::Broken(error);
        }
        let begun = Instant::now();
        let mut sink = self.sink(Some(number));
        let result = tree.copy_round(&mut sink);
        if let Some(error) = sink.broken.take() {
            return Done::Broken(error);
        }
        let stats = match result {
            Ok(stats) => stats,
            Err(error) => return blocked(&error),
        };
        if let Err(error) = self.peer.flush() {
            return Done::Broken(error);
        }
        let next = self.policy.after_round(stats, begun.elapsed());
        tracing::info!(round = number, bytes = stats.bytes, left = stats.dirty_left, ?next, "round copied");
        let sockets = match (number == 1).then(|| self.send_preview(tree)).transpose() {
            Ok(sockets) => sockets.unwrap_or(0),
            Err(done) => return done,
        };
        if number == 1
            && self.wants_early_files
            && let Err(done) = self.send_early_files(tree)
        {
            return done;
        }
        // The job dirties more pages while the target creates many sockets, so run another round.
        let again = matches!(next, Next::Round) || sockets > MANY_SOCKETS;
        let is_behind = !again && self.files_copied.take_if(|copied| copied.elapsed() > LONG_PRECOPY).is_some();
        if is_behind {
            self.files.catch_up();
        }
        Done::With(Event::RoundCopied { again: again || is_behind })
    }

    /// Sends the list of the job's sockets, so that the target can create them during pre-copy. Returns their number.
    fn send_preview(&mut self, tree: &mut checkpoint::Source) -> Result<usize, Done> {
        let parts = tree.preview(&self.job.externals(), PREVIEW_SLOTS).map_err(|error| blocked(&error))?;
        for part in &parts {
            let data = pack(part).map_err(|error| failed(error.to_string()))?;
            let message = Message::Section { kind: SectionKind::Preview, data: &data };
            self.peer.send(&message).map_err(Done::Broken)?;
            self.precopy_sockets(part)?;
        }
        self.peer.flush().map_err(Done::Broken)?;
        Ok(parts.iter().map(|part| part.slots.len()).sum())
    }

    fn send_early_files(&mut self, tree: &mut checkpoint::Source) -> Result<(), Done> {
        let mut broken = None;
        let sent = tree.early_files(&mut |data| {
            self.peer.send(&Message::Section { kind: SectionKind::EarlyFiles, data }).map_err(|error| {
                let kind = error.kind();
                broken = Some(error);
                kind.into()
            })
        });
        match (broken, sent) {
            (Some(error), _) => Err(Done::Broken(error)),
            (None, sent) => sent.map_err(|error| blocked(&error)),
        }
    }

    /// Pre-copies the idle sockets in `part`.
    fn precopy_sockets(&mut self, part: &checkpoint::Preview) -> Result<(), Done> {
        if !self.sends_sockets() {
            return Ok(());
        }
        let key = |&(_, key): &(_, ExternalKey)| match key {
            ExternalKey::Socket(number) => Some(SocketKey(number)),
            ExternalKey::Stdio(_) => None,
        };
        let keys = part.slots.iter().filter_map(key).collect();
        let precopied = self.job.plane.preview(keys, !self.precopied).map_err(|error| failed(error_chain(&error)))?;
        self.precopied = true;
        if precopied.is_empty() {
            return Ok(());
        }
        let data = precopied.to_bytes().map_err(|error| failed(error.to_string()))?;
        let message = Message::Section { kind: SectionKind::NetPreview, data: &data };
        self.peer.send(&message).map_err(Done::Broken)
    }
}
