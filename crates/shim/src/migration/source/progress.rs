//! Reports the progress of pre-copy to the client.

use std::time::{Duration, Instant};

use api::{MigrationEvent, Rates};
use checkpoint::throttle::ThrottleMeter;
use tokio::sync::mpsc::UnboundedSender;

/// How often progress is reported.
const INTERVAL: Duration = Duration::from_millis(100);
/// The weight of the previous copy rate in the estimate of the time left.
const SMOOTHING: f64 = 0.8;

/// What is known about a round when it begins.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outlook {
    pub round: u32,
    /// The bytes of memory that this round and all later ones are expected to send.
    pub bytes: u64,
    pub dirty_bytes_per_second: Option<u64>,
}

/// See the module documentation.
#[derive(Debug)]
pub struct Progress {
    events: UnboundedSender<MigrationEvent>,
    throttle: ThrottleMeter,
    outlook: Outlook,
    /// The bytes of memory copied since the last report, and their smoothed rate.
    copied: u64,
    copy_rate: Option<f64>,
    /// The time of the last report, and the bytes sent and the time throttled by then.
    reported: (Instant, u64, Duration),
}

impl Progress {
    pub fn new(events: UnboundedSender<MigrationEvent>, throttle: ThrottleMeter) -> Progress {
        let reported = (Instant::now(), 0, Duration::ZERO);
        Progress { events, throttle, outlook: Outlook::default(), copied: 0, copy_rate: None, reported }
    }

    pub fn begin_round(&mut self, outlook: Outlook) {
        self.outlook = outlook;
    }

    /// Records that `bytes` of memory were copied. `sent` is the total on the wire.
    pub fn advance(&mut self, bytes: u64, sent: u64) {
        self.copied += bytes;
        self.outlook.bytes = self.outlook.bytes.saturating_sub(bytes);
        let (at, sent_before, paused_before) = self.reported;
        if at.elapsed() < INTERVAL {
            return;
        }
        let (seconds, paused) = (at.elapsed().as_secs_f64(), self.throttle.paused());
        self.reported = (Instant::now(), sent, paused);
        let latest = std::mem::take(&mut self.copied) as f64 / seconds;
        let copy_rate = self.copy_rate.map_or(latest, |rate| rate * SMOOTHING + latest * (1.0 - SMOOTHING));
        self.copy_rate = Some(copy_rate);
        let mut rates = Rates {
            bytes_per_second: Some((sent.saturating_sub(sent_before) as f64 / seconds) as u64),
            dirty_bytes_per_second: self.outlook.dirty_bytes_per_second,
            ..Default::default()
        };
        let percent = ((paused - paused_before).as_secs_f64() / seconds * 100.0).ceil().min(100.0) as u8;
        rates.throttle_percent = (!paused.is_zero()).then_some(percent);
        rates.time_left = Duration::try_from_secs_f64(self.outlook.bytes as f64 / copy_rate).ok();
        let event =
            MigrationEvent::progress("precopy", Some(self.outlook.round), sent, Some(sent + self.outlook.bytes));
        // The client may have disconnected.
        let _ = self.events.send(event.with_rates(rates));
    }
}
