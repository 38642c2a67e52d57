//! The description of a job, and the files in which the daemon and the shim record its start and exit.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use host::CpuBaseline;
use serde::{Deserialize, Serialize};

use crate::JobId;
use crate::process::isolation::{Isolation, User, names_only};

pub use host::NodeAddress;

/// The parameters of a job. They migrate with it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// Never reused.
    pub id: JobId,
    /// Unique in the cluster; chosen by the user or derived from the program's name.
    pub name: String,
    /// Program and arguments, at least one element.
    pub argv: Vec<String>,
    /// The job's whole environment. The values are needed only at the start, so they are serialized as `(hidden)`.
    #[serde(serialize_with = "names_only::serialize")]
    pub env: Vec<(String, String)>,
    /// Absolute working directory.
    pub cwd: String,
    /// When the job was started, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The baseline CPU level. Without one, the job may use every CPU feature of the node where it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_baseline: Option<CpuBaseline>,
    /// The user that the job was started as; `None` for root.
    #[serde(default)]
    pub user: Option<User>,
    /// The job's privileges and resource limits.
    #[serde(default)]
    pub isolation: Isolation,
}

impl fmt::Debug for JobSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let JobSpec { id, name, argv, env, cwd, created_ms, cpu_baseline, user, isolation } = self;
        f.debug_struct("JobSpec")
            .field("id", id)
            .field("name", name)
            .field("argv", argv)
            .field("env", &names_only::hide(env))
            .field("cwd", cwd)
            .field("created_ms", created_ms)
            .field("cpu_baseline", cpu_baseline)
            .field("user", user)
            .field("isolation", isolation)
            .finish()
    }
}

/// `job.json`: a shim's startup parameters. The daemon writes it; the shim only reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFile {
    /// The job to run or to receive.
    pub spec: JobSpec,
    /// The job's cluster address.
    pub address: Ipv4Addr,
    /// Length of that address's prefix, for the netmask that the job sees.
    pub prefix_length: u8,
    /// The job's IPv6 cluster address, if the cluster has an IPv6 prefix.
    pub address6: Option<Ipv6Addr>,
    /// Length of that address's prefix; 0 without one.
    pub prefix_length6: u8,
    /// This node.
    pub node: NodeAddress,
    /// Epoch at which this node owns the job; for a job to be received, the epoch at which the source owns it.
    pub epoch: u64,
    /// Whether the job is to be received from another node ([`crate::ShimRequest::Receive`]) instead of being started.
    pub receive: bool,
    /// The network interfaces on which the job's addresses are announced.
    pub uplinks: Vec<String>,
    /// The daemon's control socket, for [`crate::request::Transfer`] and [`crate::request::JobExited`].
    pub control: std::path::PathBuf,
}

impl JobFile {
    /// All the job's addresses.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.networks().into_iter().map(|(address, _)| address).collect()
    }

    /// All the job's addresses, with the lengths of their prefixes.
    pub fn networks(&self) -> Vec<(IpAddr, u8)> {
        let v4 = (IpAddr::V4(self.address), self.prefix_length);
        let v6 = self.address6.map(|address| (IpAddr::V6(address), self.prefix_length6));
        std::iter::once(v4).chain(v6).collect()
    }
}

/// How a job terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// Exited with this status.
    Code(u8),
    /// Killed by this signal.
    Signal(i32),
    /// The job's shim died (killed, or the machine went down), and the job with it.
    Lost,
}

impl Exit {
    /// The exit status as a shell reports it: the status, or 128 plus the signal number; 255 for a lost job.
    pub fn shell_status(self) -> u8 {
        match self {
            Exit::Code(code) => code,
            Exit::Signal(signal) => u8::try_from(signal).map_or(255, |signal| signal.saturating_add(128)),
            Exit::Lost => 255,
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exit::Code(code) => write!(f, "exited ({code})"),
            Exit::Signal(signal) => match nix::sys::signal::Signal::try_from(*signal) {
                Ok(name) => write!(f, "killed ({name})"),
                Err(_) => write!(f, "killed (signal {signal})"),
            },
            Exit::Lost => f.write_str("lost"),
        }
    }
}

/// `exit.json`: the shim writes it atomically before it reports the job's exit, so that the status survives a crash of
/// the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitFile {
    /// How the job terminated.
    pub exit: Exit,
    /// The time of the exit in milliseconds since the Unix epoch.
    pub finished_ms: u64,
    /// Whether the OOM killer killed a process of the job.
    #[serde(default)]
    pub out_of_memory: bool,
    /// The length of the job's output, in bytes. The log is shorter if its disk was full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_bytes: Option<u64>,
    /// Whether the shim went on to deliver data that the job had sent, and needs the job's addresses until it exits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_delivering: bool,
}

impl ExitFile {
    /// The record of a job that has just terminated.
    pub fn now(exit: Exit) -> ExitFile {
        ExitFile { exit, finished_ms: unix_ms(), out_of_memory: false, output_bytes: None, is_delivering: false }
    }
}

/// The location of a job's addresses and sockets after a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum SocketPlacement {
    /// Move the job's IP addresses and sockets to the target with the job
    #[default]
    Along,
    /// Keep them on the job's home node, where they are now; that node then relays all the job's traffic
    Home,
}

/// The home node of a job: the node that keeps its sockets while it runs on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeView {
    /// The home node's name.
    pub node: String,
    /// Bytes sent to the home node, for the job's peers.
    pub sent_bytes: u64,
    /// Bytes received from the home node.
    pub received_bytes: u64,
    /// The error, if the home node has become unreachable. The job's connections are then lost.
    pub lost: Option<String>,
}

/// The current time in milliseconds since the Unix epoch.
pub fn unix_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
