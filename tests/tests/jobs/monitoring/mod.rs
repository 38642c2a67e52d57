//! The history of migrations, events and Prometheus metrics.

mod events;
mod history;
mod metrics;
mod prometheus;
