//! The pause: stops the job and sends its remaining state (the residual).

use std::io;

use handoff::message::{Message, SectionKind};
use handoff::source::Event;

use super::{Done, Driver, blocked, failed, gone};
use crate::daemon;
use crate::job::Externals;
use crate::migration::{error_chain, pack_image};
use crate::stdio::StdioImage;
use api::{Obstacle, SocketPlacement};
use netplane::PendingFreeze;

/// The commit timeout is at least this multiple of the downtime so far. PostgreSQL takes three times as long to restore
/// as to dump.
const COMMIT_TIME_FACTOR: u32 = 8;

/// Why the sockets' image was not sent.
enum Unsent {
    NotEncoded(String),
    /// The connection broke.
    Broken(io::Error),
}

impl Driver {
    pub(super) fn freeze(&mut self) -> Done {
        if let Err(reason) = daemon::check(&self.job.shared.file.control) {
            let remedy = "repeat the command when the daemon and the cluster store respond again; see migd doctor";
            return Done::Failed(vec![Obstacle::new("store_unavailable", reason).remedy(remedy.to_owned())]);
        }
        if let Err(error) = self.peer.flush() {
            return Done::Broken(error);
        }
        self.stats.enter("freeze", self.peer.sent_bytes());
        if let Some(group) = self.job.shared.group.get() {
            group.lift_cpu_limit();
        }
        self.stats.stop(self.peer.sent_bytes());
        let Some(tree) = &mut self.tree else { return gone() };
        if let Err(error) = tree.freeze() {
            return blocked(&error);
        }
        self.files.begin_last_round();
        // Query the net thread first: it can't respond while it freezes the sockets.
        let externals = self.job.externals();
        let net = match self.job.plane.begin_freeze(self.sockets == SocketPlacement::Home, self.precopied) {
            Ok(net) => net,
            Err(error) => return failed(error_chain(&error)),
        };
        let stdio = match self.job.stdio.freeze() {
            Ok(stdio) => stdio,
            Err(error) => return failed(format!("the job's standard input: {error}")),
        };
        self.frozen = Some((net, stdio, externals));
        Done::With(Event::Frozen)
    }

    pub(super) fn send_residual(&mut self) -> Done {
        self.stats.enter("dump", self.peer.sent_bytes());
        let (Some(mut tree), Some((net, stdio, externals))) = (self.tree.take(), self.frozen.take()) else {
            return gone();
        };
        let done = self.send_residual_of(&mut tree, net, &stdio, &externals);
        self.tree = Some(tree);
        done
    }

    fn send_residual_of(
        &mut self,
        tree: &mut checkpoint::Source,
        net: PendingFreeze,
        stdio: &StdioImage,
        externals: &Externals,
    ) -> Done {
        let mut sink = self.sink(None);
        let memory = tree.dump_memory(&mut sink);
        if let Some(error) = sink.broken.take() {
            return Done::Broken(error);
        }
        let memory = match memory {
            Ok(memory) => memory,
            Err(error) => return blocked(&error),
        };
        // All output must arrive before the image of the standard streams, from which the target continues the log.
        if let Err(error) = self.send_output() {
            return Done::Broken(error);
        }
        // Send the sockets' image from a second thread, so that the target can thaw it while the processes are dumped.
        let sends_sockets = self.sends_sockets();
        let peer = &mut self.peer;
        let (image, sent) = std::thread::scope(|scope| {
            let sent = scope.spawn(|| {
                let net = net.finish().map_err(|error| Unsent::NotEncoded(error_chain(&error)))?;
                let error_chain = |error: io::Error| Unsent::NotEncoded(error.to_string());
                let stdio = pack_image(stdio).map_err(error_chain)?;
                let net = net.to_bytes().map_err(|error| Unsent::NotEncoded(error.to_string()))?;
                peer.send_section(SectionKind::Shim, &stdio).map_err(Unsent::Broken)?;
                peer.send_section(SectionKind::Net, &net).map_err(Unsent::Broken)?;
                if sends_sockets {
                    let whole = Message::Section { kind: SectionKind::Net, data: &[] };
                    peer.send(&whole).and_then(|()| peer.flush()).map_err(Unsent::Broken)?;
                }
                Ok([(SectionKind::Shim, stdio.len() as u64), (SectionKind::Net, net.len() as u64)])
            });
            let image = tree.dump_rest(externals, memory);
            let panicked = |_| Err(Unsent::NotEncoded("the thread that packs the sockets panicked".to_owned()));
            (image, sent.join().unwrap_or_else(panicked))
        });
        self.stats.enter("residual", self.peer.sent_bytes());
        let mut sections = match sent {
            Ok(sections) => sections.to_vec(),
            Err(Unsent::Broken(error)) => return Done::Broken(error),
            Err(Unsent::NotEncoded(reason)) => return failed(reason),
        };
        let (late, image) = match image.and_then(|image| Ok((self.files.late(tree, &image)?, image.to_bytes()))) {
            Ok((late, Ok(image))) => (late, image),
            Ok((_, Err(error))) => return failed(error.to_string()),
            Err(error) => return blocked(&error),
        };
        let sent = self.peer.send_section(SectionKind::Tree, &image);
        if let Err(error) = sent.and_then(|()| self.peer.flush()) {
            return Done::Broken(error);
        }
        sections.extend([(SectionKind::Tree, image.len() as u64), (SectionKind::Output, self.output_bytes)]);
        if self.files.are_copied() || late.is_some() {
            self.stats.enter("files", self.peer.sent_bytes());
            if let Err(obstacles) = self.files.finish(late) {
                return Done::Failed(obstacles);
            }
        }
        // A slow dump predicts a slow restore. Timing out then would only lengthen the pause.
        self.peer.allow_commit(COMMIT_TIME_FACTOR * self.stats.downtime());
        self.stats.enter("commit", self.peer.sent_bytes());
        Done::With(Event::ResidualSent { sections })
    }
}
