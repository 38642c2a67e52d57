//! The threads that write the pages of the target's [lanes](super::lanes) into the job.

use std::io;
use std::thread;

use checkpoint_memory::Placement;
use checkpoint_model::ranges::{Span, SpanSet};
use crossbeam::channel::{self, Receiver, Sender};
use handoff::message::Message;

use super::{Frame, batch};

/// One thread for each lane, and the batches that they haven't finished.
#[derive(Debug)]
pub struct Placers {
    queues: Vec<Sender<(Frame, Placement)>>,
    results: (Sender<io::Result<()>>, Receiver<io::Result<()>>),
    unfinished: usize,
    /// The addresses of those batches, in whichever process.
    addresses: SpanSet,
}

impl Default for Placers {
    fn default() -> Placers {
        Placers { queues: Vec::new(), results: channel::unbounded(), unfinished: 0, addresses: SpanSet::new() }
    }
}

impl Placers {
    /// Starts the thread of the next lane, to which `recycle` returns its frames.
    pub fn add_lane(&mut self, recycle: Sender<Frame>) -> io::Result<()> {
        let ((queue, work), results) = (channel::bounded::<(Frame, Placement)>(1), self.results.0.clone());
        thread::Builder::new().name("placer".into()).spawn(move || {
            for (frame, placement) in work {
                let result = match frame.message() {
                    Ok(Message::Pages { address: runs, data, .. }) => {
                        batch::chunks(runs, data).and_then(|chunks| placement.write(&chunks))
                    }
                    _ => Err(io::ErrorKind::InvalidData.into()),
                };
                // The migration may have ended.
                let _ = (recycle.send(frame), results.send(result));
            }
        })?;
        self.queues.push(queue);
        Ok(())
    }

    /// Starts writing a batch whose pages lie within `extent`, after any earlier batch that may overlap it.
    pub fn place(&mut self, lane: usize, frame: Frame, placement: Placement, extent: Span) -> io::Result<()> {
        if !self.addresses.within(extent).is_empty() {
            self.finish()?;
        }
        self.addresses.push(extent);
        // The caller has verified its checksum.
        let frame = Frame { authentic: true, ..frame };
        self.queues[lane].send((frame, placement)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        self.unfinished += 1;
        Ok(())
    }

    /// Waits until all batches are written.
    pub fn finish(&mut self) -> io::Result<()> {
        self.addresses = SpanSet::new();
        let results = Vec::from_iter(self.results.1.iter().take(std::mem::take(&mut self.unfinished)));
        results.into_iter().collect()
    }
}
