//! The metrics of the migrations from this node, since its daemon started.

use api::{MigrationRecord, RecordedOutcome};
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, Opts, Registry};

const DOWNTIME_BUCKETS: [f64; 12] = [0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const DURATION_BUCKETS: [f64; 12] = [0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0];
const OUTCOMES: [&str; 5] = ["moved", "refused", "aborted", "failed", "unknown"];
const INITIATORS: [&str; 5] = ["operator", "drain", "return", "balancer", "eviction"];

/// The counters and histograms.
pub struct Counters {
    migrations: IntCounterVec,
    bytes: IntCounter,
    downtime: Histogram,
    duration: Histogram,
}

impl Default for Counters {
    fn default() -> Self {
        let histogram = |name: &str, help: &str, buckets: &[f64]| {
            Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets.to_vec())).expect("it is constant")
        };
        let migrations = Opts::new("migrations_total", "Migrations from this node that have ended.");
        let migrations = IntCounterVec::new(migrations, &["outcome", "initiator"]).expect("it is constant");
        // increase() overlooks the first increment of a series that didn't exist before.
        for outcome in OUTCOMES {
            for initiator in INITIATORS {
                migrations.with_label_values(&[outcome, initiator]).reset();
            }
        }
        let bytes = IntCounter::new("migration_sent_bytes_total", "Memory and files sent by successful migrations.");
        Counters {
            migrations,
            bytes: bytes.expect("it is constant"),
            downtime: histogram("migration_downtime_seconds", "Downtime of successful migrations.", &DOWNTIME_BUCKETS),
            duration: histogram("migration_duration_seconds", "Duration of successful migrations.", &DURATION_BUCKETS),
        }
    }
}

impl Counters {
    /// Counts a migration that has ended.
    pub(crate) fn count(&self, record: &MigrationRecord) {
        self.migrations.with_label_values(&[record.outcome.name(), record.initiator.kind()]).inc();
        if let (RecordedOutcome::Moved, Some(downtime_us), Some(duration_us)) =
            (record.outcome, record.downtime_us, record.duration_us)
        {
            self.bytes.inc_by(record.bytes.unwrap_or(0));
            self.downtime.observe(downtime_us as f64 / 1e6);
            self.duration.observe(duration_us as f64 / 1e6);
        }
    }

    /// Adds the metrics to a registry.
    ///
    /// # Errors
    /// If it has metrics of these names.
    pub(crate) fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.migrations.clone()))?;
        registry.register(Box::new(self.bytes.clone()))?;
        registry.register(Box::new(self.downtime.clone()))?;
        registry.register(Box::new(self.duration.clone()))
    }
}
