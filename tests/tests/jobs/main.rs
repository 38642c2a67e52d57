//! Running, observing, upgrading and stopping jobs and containers.

mod command_line;
mod containers;
mod durable_jobs;
mod exec;
mod health;
mod isolation;
mod lifecycle;
mod load;
mod monitoring;
mod output;
mod run;
mod upgrade;
