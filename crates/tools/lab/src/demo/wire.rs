//! Counts the traffic on a member's uplink.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use sys::namespaces::netns::NetNamespace;
use sys::net::capture::{Capture, CaptureFilter};
use sys::net::netlink::Netlink;

/// Interval at which queued frames are read.
const POLL: Duration = Duration::from_millis(2);
/// How many bytes of a frame are read.
const HEAD: usize = 96;
/// How many frames are kept as samples.
const KEPT: usize = 16;

/// The traffic that was counted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Passed {
    /// Frames.
    pub frames: u64,
    /// Their bytes, link headers included.
    pub bytes: u64,
    /// The first bytes of the first few frames.
    pub samples: Vec<Vec<u8>>,
    /// Frames that the capture dropped because its buffer was full.
    pub lost: u32,
}

/// A running traffic counter.
#[derive(Debug)]
pub struct Watch {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<Passed>>,
}

impl Watch {
    /// Starts counting on the uplink (`eth0`) of a namespace; all traffic after the return is counted.
    ///
    /// # Errors
    /// When the interface does not exist or the capture is not permitted.
    pub fn start(namespace: &NetNamespace, sieve: CaptureFilter) -> io::Result<Watch> {
        let capture = namespace.run(|| Capture::open(Netlink::open()?.link("eth0")?.index, sieve))?;
        let stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut passed = Passed::default();
            loop {
                // Read the flag before draining the queue, so that all frames before the stop are counted.
                let last = flag.load(Ordering::Acquire);
                let mut head = [0; HEAD];
                while let Some(length) = capture.next(&mut head)? {
                    passed.frames += 1;
                    passed.bytes += u64::try_from(length).unwrap_or(u64::MAX);
                    if passed.samples.len() < KEPT {
                        passed.samples.push(head[..length.min(HEAD)].to_vec());
                    }
                }
                if last {
                    passed.lost = capture.lost()?;
                    return Ok(passed);
                }
                std::thread::sleep(POLL);
            }
        });
        Ok(Watch { stop, thread })
    }

    /// Stops, and returns the count.
    ///
    /// # Errors
    /// When the device went away meanwhile.
    ///
    /// # Panics
    /// When the counting thread panicked.
    pub fn stop(self) -> io::Result<Passed> {
        self.stop.store(true, Ordering::Release);
        match self.thread.join() {
            Ok(passed) => passed,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}
