//! The results of the demo, as data and as text.

use std::io::Write;
use std::time::{Duration, Instant};

use host::units::format_size;
use serde::Serialize;

use super::clients::{Counted, Downloaded, Operation};
use crate::Moved;
use api::MovePhase;

/// The interval covered by one line of the timeline.
const SLOT: Duration = Duration::from_millis(250);
/// Width of the bar that shows operations per second.
const BAR: usize = 30;

/// The result of the demo.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Report {
    /// The migrations, in order.
    pub moves: Vec<MoveReport>,
    /// Client connections that broke.
    pub connections_broken: u64,
    /// Acknowledged INCRs.
    pub ops: u64,
    /// Whether the counter in redis and every single reply agree with the number of acknowledged INCRs.
    pub counter_exact: bool,
    /// Whole downloads of the value.
    pub downloads: u64,
    /// Downloads with a wrong hash.
    pub hash_mismatches: u64,
    /// Whether the idle subscriber got the message published at the end.
    pub message_received: bool,
    /// Bytes from or to the job's address on the links of its former nodes, counted from 200 ms after each migration.
    pub bytes_via_old_node: u64,
    /// The longest operation outside any migration, for comparison.
    pub undisturbed_stall_ms: f64,
    /// Whether the demonstration succeeded.
    pub ok: bool,
}

/// One migration.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MoveReport {
    /// Source node.
    pub from: String,
    /// Target node.
    pub to: String,
    /// From the last instruction on the source to the first on the target.
    pub downtime_ms: f64,
    /// The client's longest operation during the migration.
    pub client_stall_ms: f64,
    /// From the request to the end of the migration.
    pub total_ms: f64,
    /// Bytes sent while the job ran.
    pub precopy_bytes: u64,
    /// Bytes sent while the job was paused.
    pub freeze_bytes: u64,
    /// Bytes through the source node, counted from 200 ms after the migration.
    pub bytes_via_old_node: u64,
    /// The phases of the migration.
    pub phases: Vec<PhaseReport>,
}

/// One phase of a migration.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct PhaseReport {
    /// Its name.
    pub name: String,
    /// Its duration in milliseconds.
    pub ms: f64,
    /// Bytes sent in it.
    pub bytes: u64,
}

impl MoveReport {
    /// Combines the measurements of the shims and of the client.
    pub(super) fn new(
        moved: &Moved,
        operations: &[Operation],
        settle: Duration,
        bytes_via_old_node: u64,
    ) -> MoveReport {
        let summary = &moved.summary;
        let phase = |phase: &MovePhase| PhaseReport {
            name: phase.name.clone(),
            ms: milliseconds(Duration::from_micros(phase.duration_us)),
            bytes: phase.bytes,
        };
        MoveReport {
            from: summary.from.clone(),
            to: summary.to.clone(),
            downtime_ms: milliseconds(Duration::from_micros(summary.downtime_us)),
            client_stall_ms: milliseconds(longest(operations, moved.began, moved.ended + settle)),
            total_ms: milliseconds(Duration::from_micros(summary.total_us)),
            precopy_bytes: summary.precopy_bytes,
            freeze_bytes: summary.freeze_bytes,
            bytes_via_old_node,
            phases: summary.phases.iter().map(phase).collect(),
        }
    }
}

/// The duration of the longest operation that overlaps the time between `from` and `to`.
pub(super) fn longest(operations: &[Operation], from: Instant, to: Instant) -> Duration {
    longest_operation(operations, from, to).map(Operation::duration).unwrap_or_default()
}

/// The longest operation that overlaps the time between `from` and `to`.
pub fn longest_operation(operations: &[Operation], from: Instant, to: Instant) -> Option<&Operation> {
    let first = operations.partition_point(|operation| operation.ended < from);
    let within = operations[first..].iter().take_while(|operation| operation.began <= to);
    within.max_by_key(|operation| operation.duration())
}

pub(super) fn milliseconds(duration: Duration) -> f64 {
    // Round to three decimals.
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

impl Report {
    /// Prints the migrations and the results of the checks.
    pub(super) fn print(&self, with_phases: bool) {
        // Ignore write errors, such as a closed pipe.
        let _ = self.write_verdict(&mut std::io::stdout().lock(), with_phases);
    }

    fn write_verdict(&self, out: &mut impl Write, with_phases: bool) -> std::io::Result<()> {
        writeln!(out)?;
        for (number, one) in (1..).zip(&self.moves) {
            let MoveReport { from, to, client_stall_ms, downtime_ms, total_ms, .. } = one;
            writeln!(
                out,
                "migration {number}, {from} -> {to}: client stall {client_stall_ms:.1} ms, \
                 downtime {downtime_ms:.1} ms, total {total_ms:.0} ms"
            )?;
            if with_phases {
                for phase in &one.phases {
                    writeln!(out, "    {:<15} {:>9.2} ms {:>12}", phase.name, phase.ms, format_size(phase.bytes))?;
                }
                writeln!(out, "    {} through {from} after the first 200 ms\n", format_size(one.bytes_via_old_node))?;
            }
        }
        writeln!(
            out,
            "The client stall is the slowest request; without a migration, that took {:.1} ms.\n\
             The downtime is how long redis was paused.",
            self.undisturbed_stall_ms
        )?;
        let verdict = |ok: bool| if ok { "ok  " } else { "FAIL" };
        let Report { connections_broken, ops, downloads, hash_mismatches, .. } = self;
        writeln!(out)?;
        writeln!(out, "{} connections broken: {connections_broken}", verdict(*connections_broken == 0))?;
        let exact = if self.counter_exact { "exact" } else { "NOT exact" };
        writeln!(out, "{} counter after {ops} acknowledged INCRs: {exact}", verdict(self.counter_exact))?;
        let hashes_ok = *hash_mismatches == 0 && *downloads > 0;
        writeln!(out, "{} {downloads} downloads, {hash_mismatches} with a wrong SHA-256", verdict(hashes_ok))?;
        let received = if self.message_received { "got" } else { "did NOT get" };
        writeln!(out, "{} the idle subscriber {received} its message", verdict(self.message_received))?;
        let via = format_size(self.bytes_via_old_node);
        writeln!(out, "{} traffic through the server's former nodes: {via}", verdict(self.bytes_via_old_node == 0))?;
        writeln!(out, "\n{}", if self.ok { "The demo succeeded." } else { "The demo FAILED." })
    }
}

/// Prints what the clients observed, one line per 250 ms, and marks the migrations.
pub(super) fn print_timeline(counted: &Counted, downloaded: &Downloaded, moves: &[Moved]) {
    // Ignore write errors, such as a closed pipe.
    let _ = write_timeline(&mut std::io::stdout().lock(), counted, downloaded, moves);
}

fn write_timeline(
    out: &mut impl Write,
    counted: &Counted,
    downloaded: &Downloaded,
    moves: &[Moved],
) -> std::io::Result<()> {
    let (Some(first), Some(last)) = (counted.operations.first(), counted.operations.last()) else { return Ok(()) };
    let origin = first.began;
    let mut slots = Vec::new();
    let mut begin = origin;
    while begin < last.ended {
        slots.push(Slot::of(counted, downloaded, begin, begin + SLOT));
        begin += SLOT;
    }
    let most = slots.iter().map(|slot| slot.operations).max().unwrap_or(1).max(1);
    writeln!(out, "\n    time    ops/s  longest    download")?;
    for slot in &slots {
        let end = slot.begin + SLOT;
        let seconds = (slot.begin - origin).as_secs_f64();
        let rate = slot.operations * 1000 / usize::try_from(SLOT.as_millis()).unwrap_or(1);
        let bar = "#".repeat(slot.operations * BAR / most);
        let stall = milliseconds(slot.longest);
        #[allow(clippy::cast_precision_loss)]
        let megabytes = slot.downloaded as f64 / 1e6 / SLOT.as_secs_f64();
        write!(out, "{seconds:>7.2}s {rate:>8} {stall:>6.1}ms {megabytes:>6.0}MB/s |{bar:<BAR$}|")?;
        for one in moves {
            let (from, to) = (&one.summary.from, &one.summary.to);
            if (slot.begin..end).contains(&one.began) {
                write!(out, " {from} -> {to} begins")?;
            }
            if (slot.begin..end).contains(&one.ended) {
                write!(out, " {from} -> {to} done")?;
            }
        }
        writeln!(out)?;
    }
    Ok(())
}

/// The activity in one line of the timeline.
struct Slot {
    begin: Instant,
    operations: usize,
    longest: Duration,
    downloaded: usize,
}

impl Slot {
    fn of(counted: &Counted, downloaded: &Downloaded, begin: Instant, end: Instant) -> Slot {
        let all = &counted.operations;
        let first = all.partition_point(|operation| operation.ended < begin);
        let after = all.partition_point(|operation| operation.ended < end);
        let parts = &downloaded.parts;
        let from = parts.partition_point(|&(time, _)| time < begin);
        let to = parts.partition_point(|&(time, _)| time < end);
        Slot {
            begin,
            operations: after - first,
            longest: longest(all, begin, end),
            downloaded: parts[from..to].iter().map(|&(_, size)| size).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operations(origin: Instant, times_ms: &[(u64, u64)]) -> Vec<Operation> {
        let at = |ms| origin + Duration::from_millis(ms);
        times_ms.iter().map(|&(began, ended)| Operation { began: at(began), ended: at(ended) }).collect()
    }

    #[test]
    fn operations_that_overlap_the_window_count() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let all = operations(origin, &[(0, 90), (90, 91), (91, 120), (120, 121), (121, 190), (200, 500)]);
        assert_eq!(longest(&all, at(91), at(119)), Duration::from_millis(29));
        assert_eq!(longest(&all, at(95), at(125)), Duration::from_millis(69));
        assert_eq!(longest(&all, at(600), at(700)), Duration::ZERO);
        assert_eq!(longest(&[], at(0), at(700)), Duration::ZERO);
    }

    #[test]
    fn phases_are_shown_only_on_request() {
        let migration = MoveReport {
            from: "A".into(),
            to: "B".into(),
            downtime_ms: 10.0,
            client_stall_ms: 12.0,
            total_ms: 300.0,
            precopy_bytes: 0,
            freeze_bytes: 0,
            bytes_via_old_node: 0,
            phases: vec![PhaseReport { name: "freeze".into(), ms: 1.0, bytes: 0 }],
        };
        let report = Report {
            moves: vec![migration],
            connections_broken: 1,
            ops: 9,
            counter_exact: true,
            downloads: 1,
            hash_mismatches: 0,
            message_received: true,
            bytes_via_old_node: 0,
            undisturbed_stall_ms: 2.0,
            ok: false,
        };
        for with_phases in [false, true] {
            let mut out = Vec::new();
            report.write_verdict(&mut out, with_phases).expect("a vector takes all");
            let text = String::from_utf8(out).expect("text");
            assert_eq!(text.contains("freeze"), with_phases, "{text}");
            assert!(text.contains("A -> B: client stall 12.0 ms, downtime 10.0 ms, total 300 ms\n"), "{text}");
            assert!(text.contains("FAIL connections broken: 1") && text.ends_with("The demo FAILED.\n"), "{text}");
        }
    }

    #[test]
    fn the_timeline_has_a_line_for_each_quarter_of_a_second() {
        let origin = Instant::now();
        let counted =
            Counted { operations: operations(origin, &[(0, 10), (10, 300), (300, 510)]), ..Counted::default() };
        let mut out = Vec::new();
        write_timeline(&mut out, &counted, &Downloaded::default(), &[]).expect("a vector takes all");
        let text = String::from_utf8(out).expect("text");
        let lines: Vec<_> = text.lines().skip(2).collect();
        assert_eq!(lines.len(), 3, "{text}");
        assert!(lines[1].contains(" 290.0ms"), "{text}");
    }
}
