//! Benchmarks. Each makes a lab of its own, measures all that it compares in the same run, in turn within each round,
//! so that other load on the machine affects all alike, and takes the lab down.

mod chart;
mod compare;
mod cpu;
mod criu;
mod downtime;
mod flood;
mod latency;
mod loss;
mod machine;
mod output;
mod pauses;
mod programs;
mod report;
mod resident;
mod results;
mod rr;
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
    /// Bulk streams in each direction: kernel TCP, migd, migd after a move of the running streams, smoltcp's TCP over TUN
    Throughput {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// How often each combination is measured
        #[arg(long, value_name = "N", default_value_t = 5)]
        rounds: u32,
        /// Numbers of parallel streams, measured one after the other
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 8], value_parser = clap::value_parser!(u32).range(1..=16))]
        streams: Vec<u32>,
        /// How long each measurement takes, in milliseconds
        #[arg(long, value_name = "MS", default_value_t = 1000)]
        interval_ms: u64,
        /// Measure also streams that pass between the nodes, because the job's sockets stayed at home: encrypted and in
        /// clear
        #[arg(long)]
        with_plain: bool,
    },
    /// Request and response over one connection, redis-benchmark, and new connections: kernel TCP and migd
    Rr {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// How often each combination is measured
        #[arg(long, value_name = "N", default_value_t = 7)]
        rounds: u32,
        /// How long requests and responses over one connection are measured each time, in milliseconds
        #[arg(long, value_name = "MS", default_value_t = 1000)]
        interval_ms: u64,
    },
    /// One bulk stream over links with loss and delay: the kernel's TCP and migd
    Loss(loss::Args),
    /// Running transfers and new connections during floods of forged segments: the kernel's TCP and migd
    Flood(flood::Args),
    /// All stacks compared: kernel TCP, a job before and after a move, home-routed, smoltcp, CRIU
    Compare(compare::Args),
    /// How long a client waits during a move, against memory, dirty rate and connections: migd and CRIU
    Downtime(downtime::Args),
    /// What clients see during a move: throughput in steps of 10 ms, and every request's latency
    Timeline(timeline::Args),
    /// Compare, downtime and timeline in one run, as a page with pictures
    Results(results::Args),
    /// The far end of a measured stream (started by the benchmarks)
    #[command(hide = true)]
    Peer {
        /// Port to listen on
        #[arg(long)]
        port: u16,
        /// Congestion control to use
        #[arg(long)]
        congestion: Option<String>,
    },
    /// A server that keeps writing to a part of its memory (started by the benchmarks)
    #[command(hide = true)]
    Resident(resident::Args),
    /// A server on smoltcp's own sockets over a TUN device (started by the benchmarks)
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
        BenchCommand::Throughput { json, rounds, streams, interval_ms, with_plain } => {
            throughput::main(json, rounds, &streams, Duration::from_millis(interval_ms), with_plain)
        }
        BenchCommand::Rr { json, rounds, interval_ms } => rr::main(json, rounds, Duration::from_millis(interval_ms)),
        BenchCommand::Compare(args) => compare::main(&args),
        BenchCommand::Downtime(args) => downtime::main(&args),
        BenchCommand::Results(args) => results::main(&args),
        BenchCommand::Timeline(args) => timeline::main(&args),
        BenchCommand::Resident(args) => resident::main(&args),
        BenchCommand::Smoltcp { address } => smoltcp::main(address),
        BenchCommand::Loss(args) => loss::main(&args),
        BenchCommand::Flood(args) => flood::main(&args),
        BenchCommand::Peer { port, congestion } => peer::main(port, congestion.as_deref()),
    }
}
