//! Collects this node's Prometheus metrics, at the time of a scrape.
//!
//! Every series has the label `node`. A job's series have `name`, because Prometheus reserves `job`, and exist only on
//! the job's node. No label has an ID or a command, so the number of series is bounded by the jobs and the peers.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use api::{HealthState, JobState, JobView, Pressure, StoreHealth};
use daemon_cluster::load::context::{JobSample, Sample};
use daemon_cluster::load::stats;
use daemon_node::node::registry::Phase;
use daemon_node::node::{Node, locate};
use daemon_node::task::boxed;
use daemon_storage::disks::health::{self, Disk};
use prometheus::{CounterVec, GaugeVec, Opts, Registry, TextEncoder};
use tokio::task::JoinSet;

use super::context::MonitorContext;

/// The metrics in Prometheus' text format.
///
/// # Errors
/// If a metric's definition is invalid.
#[boxed]
pub async fn render(node: &Arc<MonitorContext>) -> prometheus::Result<String> {
    let mut jobs = locate::local_views(&node.jobs).await;
    // Only the jobs that have not exited have unique names.
    jobs.retain(|job| job.state != JobState::Exited);
    let sample = node.load.sample();
    let mut metrics = Metrics::default();
    add_cluster(&mut metrics, node);
    if let Some(sample) = &sample {
        add_node(&mut metrics, sample);
    }
    health::disks(&node.paths).iter().for_each(|disk| add_disk(&mut metrics, disk));
    add_job_counts(&mut metrics, &jobs);
    for job in &jobs {
        add_service(&mut metrics, job);
        add_failover(&mut metrics, node, job);
        if let Some(sample) = sample.as_ref().and_then(|sample| sample.jobs.get(&job.id.job)) {
            add_job_load(&mut metrics, &job.name, sample);
        }
    }
    add_connections(&mut metrics, node).await;
    let registry = metrics.into_registry(&node.name)?;
    node.counters.register(&registry)?;
    TextEncoder::new().encode_to_string(&registry.gather())
}

fn add_cluster(metrics: &mut Metrics, node: &MonitorContext) {
    let version = [("version", env!("CARGO_PKG_VERSION"))];
    metrics.add("build_info", "The daemon's version.", &version, 1.0);
    let is_down = matches!(node.store.health(), StoreHealth::Unreachable { .. } | StoreHealth::EtcdUnreachable { .. });
    metrics.add("store_up", "Whether the last request to the cluster store succeeded.", &[], flag(!is_down));
    metrics.add("node_drained", "Whether the node is drained.", &[], flag(node.members.is_cached_as_drained()));
    let others = node.members.all().into_iter().filter(|member| member.record.name != node.name);
    let (up, down): (Vec<_>, Vec<_>) = others.partition(|member| member.is_alive());
    for (state, peers) in [("up", &up), ("down", &down)] {
        metrics.add("peers", "The other nodes, as this node sees them.", &[("state", state)], peers.len() as f64);
    }
    // A series for every pair of nodes would grow with the square of the cluster.
    for peer in &down {
        metrics.add("peer_down", "1 for each node that doesn't respond.", &[("peer", &peer.record.name)], 1.0);
    }
    if let Some(credentials) = node.peers.trust.credentials() {
        let expiry = credentials.not_after().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        metrics.add("certificate_expiry_timestamp_seconds", "When the node's certificate expires.", &[], expiry);
    }
    let outgoing = node.history.in_progress().iter().filter(|record| record.source == node.name).count();
    metrics.add("migrations_in_progress", "Migrations from this node that have not ended.", &[], outgoing as f64);
}

fn add_node(metrics: &mut Metrics, Sample { node: load, totals, .. }: &Sample) {
    for (name, help, value) in [
        ("node_cpus", "CPUs that the node's jobs may use.", load.cpus.as_f64()),
        ("node_cpu_seconds_total", "CPU time used on these CPUs.", totals.cpu_time.as_secs_f64()),
        ("node_runnable_tasks", "Smoothed number of runnable tasks.", load.runnable.as_f64()),
        ("node_memory_size_bytes", "Memory that the node's jobs may use.", load.memory_total_bytes as f64),
        ("node_memory_available_bytes", "Memory available without swapping.", load.memory_available_bytes as f64),
        ("node_network_receive_bytes_total", "Traffic to the node.", totals.received_bytes as f64),
        ("node_network_transmit_bytes_total", "Traffic from the node.", totals.transmitted_bytes as f64),
    ] {
        metrics.add(name, help, &[], value);
    }
    for (resource, ratio) in ratios(load.pressure) {
        metrics.add("node_pressure_ratio", "Share of time in which a task waited.", &[("resource", resource)], ratio);
    }
}

fn add_disk(metrics: &mut Metrics, Disk { role, usage, .. }: &Disk) {
    for (name, help, value) in [
        ("disk_size_bytes", "Size of the disk of the state directory or the volumes.", usage.total_bytes as f64),
        ("disk_available_bytes", "Free space of that disk.", usage.available_bytes as f64),
        ("disk_full", "Whether that disk is full.", flag(usage.is_full())),
    ] {
        metrics.add(name, help, &[("disk", role)], value);
    }
}

fn add_job_counts(metrics: &mut Metrics, jobs: &[JobView]) {
    let state = |job: &JobView| match job.state {
        _ if job.restart_at_ms.is_some() => "restarting",
        JobState::Starting => "starting",
        JobState::Running => "running",
        JobState::Moving => "moving",
        _ => "unreachable",
    };
    for name in ["starting", "running", "moving", "restarting", "unreachable"] {
        let count = jobs.iter().filter(|job| state(job) == name).count();
        metrics.add("jobs", "The node's jobs that have not exited.", &[("state", name)], count as f64);
    }
}

fn add_service(metrics: &mut Metrics, job: &JobView) {
    let name = [("name", job.name.as_str())];
    let is_up = matches!(job.state, JobState::Running | JobState::Moving);
    metrics.add("job_up", "Whether the job runs.", &name, flag(is_up));
    metrics.add("job_start_time_seconds", "When the job's program started.", &name, job.created_ms as f64 / 1e3);
    metrics.add("job_restarts_total", "Restarts by the job's restart policy.", &name, job.restarts.into());
    let is_waiting = !is_up && job.start_error.is_some();
    metrics.add("job_waiting", "Whether the job waits after a failed attempt to start.", &name, flag(is_waiting));
    let storage = &job.storage_health;
    for (state, volumes) in [("full", &storage.full_volumes), ("failed", &storage.failed_volumes)] {
        let labels = [name[0], ("state", state)];
        metrics.add("job_volumes", "The job's volumes that are full or have failed.", &labels, volumes.len() as f64);
    }
    if let Some(standby) = &job.standby {
        let age = standby.since_ms.map_or(f64::INFINITY, |ms| api::unix_ms().saturating_sub(ms) as f64 / 1e3);
        metrics.add("job_standby_age_seconds", "The age of the job's standby copy.", &name, age);
        let interval = standby.interval_ms as f64 / 1e3;
        metrics.add("job_standby_interval_seconds", "The time between its refreshes.", &name, interval);
    }
    if let Some(health) = &job.health {
        for state in [HealthState::Starting, HealthState::Healthy, HealthState::Unhealthy] {
            let labels = [name[0], ("state", &state.to_string())];
            metrics.add(
                "job_health",
                "1 for the state of the job's health check.",
                &labels,
                flag(health.state == state),
            );
        }
    }
}

fn add_failover(metrics: &mut Metrics, node: &Node, job: &JobView) {
    let Some(run) = node.jobs.get(job.id.job).filter(|_| !job.failover.is_manual()) else { return };
    let is_ready = job.witness.is_some() && !run.is_failover_blocked.load(Ordering::Relaxed);
    let help = "Whether the job would fail over if its node went down.";
    metrics.add("job_failover_ready", help, &[("name", &job.name)], flag(is_ready));
}

fn add_job_load(metrics: &mut Metrics, job: &str, JobSample { load, totals, .. }: &JobSample) {
    let labels = [("name", job)];
    for (name, help, value) in [
        ("job_cpu_seconds_total", "CPU time of the job and its TCP/IP stack.", totals.cpu_time.as_secs_f64()),
        ("job_runnable_tasks", "Smoothed number of the job's runnable threads.", load.runnable.as_f64()),
        ("job_memory_bytes", "The job's resident anonymous and shared memory.", load.memory_bytes as f64),
        ("job_network_receive_bytes_total", "Traffic to the job.", totals.received_bytes as f64),
        ("job_network_transmit_bytes_total", "Traffic from the job.", totals.transmitted_bytes as f64),
    ] {
        metrics.add(name, help, &labels, value);
    }
    if let Some(rate) = load.dirty_bytes_per_second {
        metrics.add("job_dirty_bytes_per_second", "How fast the job changes its memory.", &labels, rate as f64);
    }
    for (resource, ratio) in ratios(load.pressure) {
        let labels = [labels[0], ("resource", resource)];
        metrics.add("job_pressure_ratio", "Share of time in which a task of the job waited.", &labels, ratio);
    }
}

async fn add_connections(metrics: &mut Metrics, node: &Node) {
    let running = node.jobs.all().into_iter().filter(|job| job.status().phase == Phase::Running);
    let counted: JoinSet<_> = running.map(|job| async move { (stats::connections(&job).await, job) }).collect();
    for (count, job) in counted.join_all().await {
        if let Some(count) = count {
            metrics.add(
                "job_connections",
                "The job's TCP connections.",
                &[("name", &job.file.spec.name)],
                count as f64,
            );
        }
    }
}

fn flag(is_set: bool) -> f64 {
    u8::from(is_set).into()
}

fn ratios(pressure: Option<Pressure>) -> impl Iterator<Item = (&'static str, f64)> {
    let percents = pressure.map(|it| [("cpu", it.cpu_percent), ("memory", it.memory_percent), ("io", it.io_percent)]);
    percents.into_iter().flatten().map(|(resource, percent)| (resource, f64::from(percent) / 100.0))
}

/// The series of one scrape, by the name of their metric without the prefix.
#[derive(Default)]
struct Metrics(BTreeMap<&'static str, Family>);

struct Family {
    help: &'static str,
    labels: Vec<&'static str>,
    series: BTreeMap<Vec<String>, f64>,
}

impl Metrics {
    /// Adds a series. It is a counter if its name ends with `_total`, and otherwise a gauge.
    fn add(&mut self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)], value: f64) {
        let family = self.0.entry(name).or_insert_with(|| Family {
            help,
            labels: labels.iter().map(|(label, _)| *label).collect(),
            series: BTreeMap::new(),
        });
        family.series.insert(labels.iter().map(|(_, value)| (*value).to_owned()).collect(), value);
    }

    fn into_registry(self, node: &str) -> prometheus::Result<Registry> {
        let registry = Registry::new_custom(Some("migd".into()), Some(HashMap::from([("node".into(), node.into())])))?;
        for (name, Family { help, labels, series }) in self.0 {
            if name.ends_with("_total") {
                let counters = CounterVec::new(Opts::new(name, help), &labels)?;
                for (values, value) in series {
                    counters.get_metric_with_label_values(&values)?.inc_by(value);
                }
                registry.register(Box::new(counters))?;
            } else {
                let gauges = GaugeVec::new(Opts::new(name, help), &labels)?;
                for (values, value) in series {
                    gauges.get_metric_with_label_values(&values)?.set(value);
                }
                registry.register(Box::new(gauges))?;
            }
        }
        Ok(registry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        let mut metrics = Metrics::default();
        metrics.add("job_restarts_total", "Help.", &[("name", "a\"} 1\n\\")], 2.0);
        let text = TextEncoder::new().encode_to_string(&metrics.into_registry("A").unwrap().gather()).unwrap();
        let series = r#"migd_job_restarts_total{name="a\"} 1\n\\",node="A"} 2"#;
        assert_eq!(text.lines().skip(1).collect::<Vec<_>>(), ["# TYPE migd_job_restarts_total counter", series]);
    }
}
