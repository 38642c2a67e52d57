//! `migd bench`. Each benchmark creates a temporary lab and alternates between the compared stacks within each round,
//! so that background load affects all of them alike.
//!
//! | modules | purpose |
//! | --- | --- |
//! | `compare`, `downtime`, `flood`, `loss`, `results`, `rr`, `simulation`, `soak`, `throughput`, `timeline` | one subcommand each |
//! | `testbed`, `stack`, `programs`, `resident`, `criu`, `pasta` | the lab and the servers in it |
//! | `latency`, `stream`, `tools`, `iperf3`, `cpu`, `pauses`, `procfs`, `machine` | clients and measurement |
//! | `statistics`, `output`, `report`, `chart` | results |

mod bridge;
mod chart;
mod compare;
mod cpu;
mod criu;
mod downtime;
mod flood;
mod iperf3;
mod latency;
mod loss;
mod machine;
mod output;
mod pasta;
mod pauses;
mod procfs;
mod programs;
mod published;
mod report;
mod resident;
mod results;
mod rr;
mod simulation;
mod soak;
mod stack;
mod statistics;
mod stream;
mod testbed;
mod throughput;
mod timeline;
mod tools;

use std::process::ExitCode;
use std::time::Duration;

use lab_servers::{peer, smoltcp};

/// Arguments of `migd bench`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, clap::Subcommand)]
enum BenchCommand {
    /// Measure bulk throughput of kernel TCP, smoltcp, and migd before and after a migration
    Throughput {
        /// Print as JSON
        #[arg(long)]
        json: bool,
        /// Number of measurements per combination
        #[arg(long, value_name = "N", default_value_t = 5)]
        rounds: u32,
        /// Numbers of parallel streams to measure
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 8], value_parser = clap::value_parser!(u32).range(1..=16))]
        streams: Vec<u32>,
        /// Duration of each measurement in milliseconds
        #[arg(long, value_name = "MS", default_value_t = 1000)]
        interval_ms: u64,
        /// Also measure home-routed sockets, over encrypted and unencrypted links
        #[arg(long)]
        with_unencrypted: bool,
    },
    /// Measure round-trip latency, redis-benchmark and connection rate of kernel TCP and migd
    Rr {
        /// Print as JSON
        #[arg(long)]
        json: bool,
        /// Number of measurements per combination
        #[arg(long, value_name = "N", default_value_t = 7)]
        rounds: u32,
        /// Duration of each latency measurement in milliseconds
        #[arg(long, value_name = "MS", default_value_t = 1000)]
        interval_ms: u64,
    },
    /// Measure bulk throughput through a published port, relative to the job's own address
    Published(published::Args),
    /// Measure goodput of kernel TCP and migd over links with loss and delay
    Loss(loss::Args),
    /// Measure throughput and new connections of kernel TCP and migd under floods of forged segments
    Flood(flood::Args),
    /// Compare all stacks: kernel TCP, migd before and after a migration, home-routed sockets, --tcp kernel, pasta, smoltcp and CRIU
    Compare(compare::Args),
    /// Measure the client stall of migd and CRIU for synthetic and real servers, on fast and slow links
    Downtime(Box<downtime::Args>),
    /// Migrate a redis under load many times; check its connections, look for leaks, and measure the client stall
    Soak(soak::Args),
    /// Compare the balancing policies in a simulated cluster of thousands of nodes
    Simulation(simulation::Args),
    /// Record request latency and throughput over the course of a migration
    Timeline(timeline::Args),
    /// Run compare, downtime and timeline, and write a report with charts
    Results(results::Args),
    /// Run the server for throughput and latency measurements (started by the benchmarks)
    #[command(hide = true)]
    Peer {
        /// Port to listen on
        #[arg(long)]
        port: u16,
        /// Congestion control algorithm
        #[arg(long)]
        congestion: Option<String>,
    },
    /// Run an echo server that keeps dirtying its memory (started by the benchmarks)
    #[command(hide = true)]
    Resident(resident::Args),
    /// Run a server on smoltcp over a TUN device (started by the benchmarks)
    #[command(hide = true)]
    Smoltcp {
        /// The server's address
        #[arg(long)]
        address: std::net::Ipv4Addr,
    },
}

/// Runs `migd bench`.
///
/// # Errors
/// Any failure, to be shown to the user.
pub fn main(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        BenchCommand::Throughput { json, rounds, streams, interval_ms, with_unencrypted } => {
            throughput::main(json, rounds, &streams, Duration::from_millis(interval_ms), with_unencrypted)
        }
        BenchCommand::Rr { json, rounds, interval_ms } => rr::main(json, rounds, Duration::from_millis(interval_ms)),
        BenchCommand::Compare(args) => compare::main(&args),
        BenchCommand::Downtime(args) => downtime::main(&args),
        BenchCommand::Soak(args) => soak::main(&args),
        BenchCommand::Simulation(args) => simulation::main(&args),
        BenchCommand::Results(args) => results::main(&args),
        BenchCommand::Timeline(args) => timeline::main(&args),
        BenchCommand::Resident(args) => resident::main(&args),
        BenchCommand::Smoltcp { address } => smoltcp::main(address),
        BenchCommand::Published(args) => published::main(&args),
        BenchCommand::Loss(args) => loss::main(&args),
        BenchCommand::Flood(args) => flood::main(&args),
        BenchCommand::Peer { port, congestion } => peer::main(port, congestion.as_deref()),
    }
}
