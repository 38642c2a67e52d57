//! The controller's metrics. They name no object, because every pod can read them.

use std::sync::LazyLock;

use prometheus::{
    Histogram, IntCounterVec, IntGauge, IntGaugeVec, TextEncoder, exponential_buckets, register_histogram,
    register_int_counter_vec, register_int_gauge, register_int_gauge_vec,
};

pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics::new().expect("the names are valid and distinct"));

pub struct Metrics {
    pub is_leader: IntGauge,
    pub migrations: IntCounterVec,
    pub downtime: Histogram,
    pub failures: IntCounterVec,
    pub reviews: IntCounterVec,
    pub claims: IntGaugeVec,
}

impl Metrics {
    fn new() -> prometheus::Result<Metrics> {
        let buckets = exponential_buckets(0.005, 2.0, 12)?;
        Ok(Metrics {
            is_leader: register_int_gauge!("migd_controller_leader", "Whether this replica holds the Lease")?,
            migrations: register_int_counter_vec!("migd_controller_migrations_total", "Ended migrations", &["result"])?,
            downtime: register_histogram!("migd_controller_downtime_seconds", "Downtime of migrated pods", buckets)?,
            failures: register_int_counter_vec!("migd_controller_errors_total", "Failed reconciliations", &["kind"])?,
            reviews: register_int_counter_vec!("migd_controller_reviews_total", "Webhook requests", &["code"])?,
            claims: register_int_gauge_vec!("migd_controller_claims", "Claims by their data's state", &["state"])?,
        })
    }
}

/// All metrics in Prometheus's text format.
pub fn render() -> prometheus::Result<String> {
    LazyLock::force(&METRICS);
    TextEncoder::new().encode_to_string(&prometheus::gather())
}
