//! Sends the output logs of the job and of its added containers.

use std::io;
use std::sync::Arc;

use handoff::message::{Message, SectionKind};
use host::job_log::Reader;

use crate::migration::connection::{Peer, extension};
use crate::stdio::Stdio;

/// The logs, in the order of their numbers on the connection.
pub(super) struct Outputs {
    logs: Vec<Log>,
    /// The length of the frames that were sent.
    pub sent_bytes: u64,
}

struct Log {
    stdio: Arc<Stdio>,
    reader: Reader,
    /// The offset from which the target keeps the log; `u64::MAX` while it may rotate freely.
    kept_from: u64,
}

impl Outputs {
    pub fn new(job: &Arc<Stdio>) -> Outputs {
        let added = job.added_names().into_iter().filter_map(|name| job.of(Some(&name)));
        let log = |stdio: Arc<Stdio>| Log { reader: Reader::new(stdio.log_path(), 0), stdio, kept_from: u64::MAX };
        Outputs { logs: std::iter::once(Arc::clone(job)).chain(added).map(log).collect(), sent_bytes: 0 }
    }

    /// Sends the output that was written between the last call and this one.
    pub fn send(&mut self, peer: &mut Peer) -> io::Result<()> {
        for (number, Log { stdio, reader, kept_from }) in (0..=u8::MAX).zip(&mut self.logs) {
            let end = stdio.written();
            // If the log can't be read, the job still moves, and readers see the gap.
            while reader.offset() < end
                && let Ok(Some(frame)) = reader
                    .next_frame()
                    .inspect_err(|error| tracing::error!(%error, "a part of the job's output is lost in the migration"))
            {
                let address = stdio.needed_from().unwrap_or(u64::MAX);
                if peer.counterpart().features().kept_output && std::mem::replace(kept_from, address) != address {
                    peer.send(&Message::Pages { process: extension::KEPT_OUTPUT, address, data: &[number] })?;
                }
                let data = frame.encode_for(number);
                self.sent_bytes += data.len() as u64;
                peer.send(&Message::Section { kind: SectionKind::Output, data: &data })?;
            }
        }
        Ok(())
    }
}
