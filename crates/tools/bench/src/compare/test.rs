//! The workloads of `migd bench compare`.

use crate::programs::Program;
use crate::tools::{REDIS_CLIENTS, WRK_CONNECTIONS};

/// A workload. Sending and receiving are from the server's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Test {
    BulkSend,
    BulkReceive,
    Rr,
    RedisBenchmark,
    Connect,
    Iperf3Send,
    Iperf3Receive,
    RedisConnect,
    Wrk,
}

/// The tests with their numbers of connections.
pub(super) const TESTS: [(Test, u32); 13] = [
    (Test::BulkSend, 1),
    (Test::BulkSend, 8),
    (Test::BulkReceive, 1),
    (Test::BulkReceive, 8),
    (Test::Rr, 1),
    (Test::RedisBenchmark, REDIS_CLIENTS),
    (Test::Connect, WRK_CONNECTIONS),
    (Test::Iperf3Send, 1),
    (Test::Iperf3Send, 8),
    (Test::Iperf3Receive, 1),
    (Test::Iperf3Receive, 8),
    (Test::RedisConnect, REDIS_CLIENTS),
    (Test::Wrk, WRK_CONNECTIONS),
];

impl Test {
    /// The test's name in JSON.
    pub(super) fn name(self) -> &'static str {
        match self {
            Test::BulkSend => "bulk-send",
            Test::BulkReceive => "bulk-receive",
            Test::Rr => "rr",
            Test::RedisBenchmark => "redis-benchmark",
            Test::Connect => "connect",
            Test::Iperf3Send => "iperf3-send",
            Test::Iperf3Receive => "iperf3-receive",
            Test::RedisConnect => "redis-connect",
            Test::Wrk => "wrk",
        }
    }

    pub(super) fn unit(self) -> &'static str {
        match self {
            Test::BulkSend | Test::BulkReceive | Test::Iperf3Send | Test::Iperf3Receive => "Gbit/s",
            Test::Rr => "us",
            Test::RedisBenchmark | Test::Wrk => "requests/s",
            Test::Connect | Test::RedisConnect => "connections/s",
        }
    }

    /// Whether the test counts bytes, and not requests.
    pub(super) fn is_bulk(self) -> bool {
        matches!(self, Test::BulkSend | Test::BulkReceive | Test::Iperf3Send | Test::Iperf3Receive)
    }

    /// Whether smoltcp can serve the test. It has no socket API, so it needs a server that is written for it.
    pub(super) fn has_smoltcp_server(self) -> bool {
        matches!(self, Test::BulkSend | Test::BulkReceive | Test::Rr | Test::Connect)
    }

    pub(super) fn program(self) -> Program {
        match self {
            Test::BulkSend | Test::BulkReceive | Test::Rr => Program::Peer,
            Test::RedisBenchmark | Test::RedisConnect => Program::Redis,
            Test::Connect | Test::Wrk => Program::Nginx,
            Test::Iperf3Send | Test::Iperf3Receive => Program::Iperf3,
        }
    }

    /// The test's name in a report.
    pub(super) fn title(self, streams: u32) -> String {
        let counted = if streams == 1 { "1 stream".to_owned() } else { format!("{streams} streams") };
        match self {
            Test::BulkSend => format!("Sending, {counted}"),
            Test::BulkReceive => format!("Receiving, {counted}"),
            Test::Iperf3Send => format!("iperf3, sending, {counted}"),
            Test::Iperf3Receive => format!("iperf3, receiving, {counted}"),
            Test::Rr => "Round trip, 1 byte".to_owned(),
            Test::RedisBenchmark => format!("redis-benchmark, {streams} connections"),
            Test::RedisConnect => "redis-benchmark, no keep-alive".to_owned(),
            Test::Connect => "wrk to nginx, no keep-alive".to_owned(),
            Test::Wrk => format!("wrk to nginx, {streams} connections"),
        }
    }
}
