//! Measures the parts of a pause, and says why a downtime misses its goal or its limit.

use std::time::{Duration, Instant};

use api::{DowntimeCause, Obstacle};

use super::breakdown::Breakdown;
use super::shape::Path;

/// Divides a pause among its causes. Work that runs in parallel counts only while the pause waits for it.
#[derive(Debug, Clone, Default)]
pub struct Timeline {
    parts: Breakdown,
    current: Option<(DowntimeCause, Instant)>,
    /// The bytes sent for each cause.
    sent: Vec<(DowntimeCause, u64)>,
}

impl Timeline {
    /// Ends the current part, and begins one. The last one is [`DowntimeCause::Restore`].
    pub fn enter(&mut self, cause: DowntimeCause) {
        if let Some((ended, since)) = self.current.replace((cause, Instant::now())) {
            self.parts.add(ended, since.elapsed());
        }
    }

    /// Attributes some of the current part's time to another cause.
    pub fn reassign(&mut self, cause: DowntimeCause, time: Duration) {
        self.parts.add(cause, time);
        self.current.iter_mut().for_each(|(_, since)| *since += time);
    }

    pub fn note_sent(&mut self, cause: DowntimeCause, bytes: u64) {
        self.sent.push((cause, bytes));
    }

    /// The parts up to `end`. `steps` are the target's, in microseconds, if it has reported them. Its work on the sockets
    /// counts as `sockets`.
    pub fn finish(&self, end: Instant, path: Path, steps: &[(String, u64)], sockets: DowntimeCause) -> Breakdown {
        let mut parts = self.parts.clone();
        let Some((last, since)) = self.current else { return parts };
        let mut left = end.saturating_duration_since(since);
        let mut take = |cause, time: Duration| {
            parts.add(cause, time.min(left));
            left = left.saturating_sub(time);
            left
        };
        if last == DowntimeCause::Restore {
            let mut unexplained = take(DowntimeCause::Latency, path.rtt);
            // The first steps may have overlapped the dump.
            for (name, micros) in steps.iter().rev() {
                let cause = match name.as_str() {
                    "transfer" => DowntimeCause::Latency,
                    "containers" => DowntimeCause::Containers,
                    "sockets" | "fetch" | "thaw" => sockets,
                    _ => DowntimeCause::Processes,
                };
                unexplained = take(cause, Duration::from_micros(*micros));
            }
            // Writes return before their data has crossed the link.
            let total: u64 = self.sent.iter().map(|(_, bytes)| bytes).sum();
            let in_transit = if steps.is_empty() { path.transfer_time(total).min(unexplained) } else { unexplained };
            for (cause, bytes) in &self.sent {
                take(*cause, in_transit.mul_f64(*bytes as f64 / total.max(1) as f64));
            }
        }
        take(last, Duration::MAX);
        parts
    }
}

/// A note for a migration whose downtime has exceeded the goal.
pub fn missed_goal(measured: &Breakdown, goal: Duration) -> Option<String> {
    (measured.total() > goal)
        .then(|| format!("the downtime exceeded the goal of {goal:?}{}", largest(measured, "measured")))
}

/// The obstacle for a pause that was aborted in `phase`.
pub fn aborted(measured: &Breakdown, limit: Duration, phase: &str) -> Obstacle {
    let message = format!(
        "the pause could not end within --max-downtime ({} ms), and was aborted after {:.1} ms in the {phase} phase{}",
        limit.as_micros() as f64 / 1e3,
        measured.total().as_secs_f64() * 1e3,
        largest(measured, "measured")
    );
    Obstacle::new(Obstacle::DOWNTIME_LIMIT, message).remedy(higher_limit(limit.max(measured.total())))
}

/// The obstacle for a predicted downtime above the limit.
pub fn refused(predicted: &Breakdown, limit: Duration, may_throttle: bool) -> Obstacle {
    let (downtime, part) = (predicted.total(), largest(predicted, "predicted"));
    let message = format!("it would be paused for about {downtime:.1?}; the limit is {limit:?}{part}");
    let memory = predicted.part(DowntimeCause::DirtyMemory) + predicted.part(DowntimeCause::UntrackedMemory);
    Obstacle::new(Obstacle::DOWNTIME_LIMIT, message).remedy(match may_throttle {
        _ if downtime - memory > limit => higher_limit(downtime),
        true => "raise --max-downtime or --bandwidth, or use --post-copy".to_owned(),
        false => "raise --max-downtime, omit --no-throttle, or use --post-copy".to_owned(),
    })
}

fn largest(parts: &Breakdown, origin: &str) -> String {
    let describe = |(cause, time)| format!("; the largest {origin} part is {time:.1?} for {cause}");
    parts.largest().map(describe).unwrap_or_default()
}

fn higher_limit(needed: Duration) -> String {
    let higher = (2 * needed.as_millis()).max(1).next_multiple_of(10);
    format!("repeat the command with a higher limit, such as --max-downtime {higher}ms")
}

#[cfg(test)]
mod tests {
    use DowntimeCause::{Containers, Latency, Processes, Restore, SocketData, Sockets};

    use super::*;

    /// The largest part of a wait of 500 ms for the target, after `bytes` of socket data were written.
    fn largest_ms(bytes: u64, steps_ms: &[(&str, u64)]) -> (DowntimeCause, u128) {
        let (begun, ms) = (Instant::now(), Duration::from_millis);
        let timeline =
            Timeline { current: Some((Restore, begun)), sent: vec![(SocketData, bytes)], ..Timeline::default() };
        let path = Path { rtt: ms(80), store_latency: None, bytes_per_second: Some(10_000_000) };
        let steps = Vec::from_iter(steps_ms.iter().map(|(name, time)| ((*name).to_owned(), time * 1000)));
        let parts = timeline.finish(begun + ms(500), path, &steps, Sockets);
        assert_eq!(parts.total(), ms(500));
        parts.largest().map(|(cause, time)| (cause, time.as_millis())).unwrap()
    }

    #[test]
    fn the_wait_for_the_target_is_divided_by_its_steps() {
        assert_eq!(largest_ms(4_000_000, &[("restore", 10), ("transfer", 10)]), (SocketData, 400));
        assert_eq!(largest_ms(100, &[("restore", 10), ("transfer", 400)]), (Latency, 480));
        assert_eq!(largest_ms(100, &[("thaw", 900), ("restore", 400)]), (Processes, 400));
        assert_eq!(largest_ms(100, &[("containers", 300), ("restore", 100)]), (Containers, 300));
    }

    #[test]
    fn an_abort_blames_the_data_only_for_the_time_that_the_link_needs() {
        assert_eq!(largest_ms(40_000_000, &[]), (SocketData, 420));
        assert_eq!(largest_ms(100_000, &[]), (Restore, 410));
    }
}
