//! Prints a foreground job's output on a thread of its own.
//!
//! A reader that stalls, such as a pager, must not keep the command from following the job to another node, from
//! reconnecting, or from forwarding signals. So the command keeps receiving, and its receipts slow the job down.

use std::sync::mpsc;

use api::Output;
use tokio::sync::watch;

use crate::cli::shared::streams::Sink;

/// A shim that takes receipts sends at most its two log files ahead. This limits the output of any other.
const QUEUED_BYTES_MAX: u64 = 3 * host::job_log::SEGMENT_BYTES;

/// See the module documentation.
pub struct Printer {
    queue: mpsc::Sender<Output>,
    /// The offset up to which output was queued.
    queued: u64,
    progress: watch::Receiver<Progress>,
}

/// The state of the printing thread.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// The offset up to which output was printed.
    pub printed: u64,
    /// The number of streams whose reader is gone.
    pub broken_pipes: usize,
    /// The error that has ended the printing.
    pub failure: Option<String>,
}

impl Printer {
    /// Begins at this offset of the job's output.
    pub fn start(offset: u64) -> Printer {
        let (queue, outputs) = mpsc::channel::<Output>();
        let (report, progress) = watch::channel(Progress { printed: offset, ..Progress::default() });
        std::thread::spawn(move || {
            let mut sink = Sink::default();
            for output in outputs {
                match sink.write(&output) {
                    Ok(is_gone) => report.send_modify(|progress| {
                        progress.printed = output.offset + output.bytes.len() as u64;
                        progress.broken_pipes += usize::from(is_gone);
                    }),
                    Err(error) => return report.send_modify(|progress| progress.failure = Some(error.to_string())),
                }
            }
        });
        Printer { queue, queued: offset, progress }
    }

    /// The offset at which the next output belongs.
    pub fn queued(&self) -> u64 {
        self.queued
    }

    /// Whether more output should be received.
    pub fn has_room(&self) -> bool {
        self.queued.saturating_sub(self.progress().printed) < QUEUED_BYTES_MAX
    }

    pub fn push(&mut self, output: Output) {
        self.queued = output.offset + output.bytes.len() as u64;
        // The progress has the reason why the thread has exited.
        let _ = self.queue.send(output);
    }

    pub fn progress(&self) -> Progress {
        self.progress.borrow().clone()
    }

    /// Waits for a change of the progress.
    pub async fn advanced(&mut self) {
        // As in `push`.
        let _ = self.progress.changed().await;
    }

    /// Waits until all output is printed, or that has failed.
    pub async fn flush(&mut self) {
        // As in `push`.
        let _ = self.progress.wait_for(|progress| progress.printed >= self.queued).await;
    }
}
