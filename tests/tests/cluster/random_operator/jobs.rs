//! The jobs, which run `programs/ledger.c`, and their clients.

use std::collections::HashSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, RwLock};
use std::time::Duration;

use serde_json::Value;
use tests::Fixture;

use super::cluster::Cluster;
use super::commands::Attempt;
use super::history::History;

/// The name, the volume, and whether it is a container.
const KINDS: [(&str, &str, bool); 4] = [
    ("plain-directory", "/srv/ledgers/plain", false),
    ("plain-managed", "plain", false),
    ("container-directory", "/srv/ledgers/container", true),
    ("container-managed", "container", true),
];
/// The ports of all servers.
pub const PORTS: RangeInclusive<u16> = 7000..=7199;
/// The distance from a job's port to that of its added container.
const SIDE_PORTS: u16 = 100;
/// The request that makes a server replace its table.
const RELOAD: u64 = 1;
/// The request that makes it change files with flags.
const SET_FLAGS: u64 = 2;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Job {
    pub name: &'static str,
    pub volume: &'static str,
    /// The path of its checkpoint file. As an argument, it also identifies the job's processes.
    pub file: String,
    /// A command that could create a namesake has the job to itself.
    pub turn: RwLock<()>,
    /// Each job has its own, because addresses are reused.
    port: u16,
    root: String,
    is_container: bool,
    known: Mutex<Known>,
}

/// The test's knowledge of a job.
#[derive(Default)]
pub struct Known {
    pub history: History,
    /// The numbers that the job must have, each with a Unix time in milliseconds at which it had it.
    pub acknowledged: Vec<(u64, u64)>,
    /// The times and actions of the events that were taken into account.
    pub seen_events: HashSet<(u64, String)>,
    /// For each start on a stale copy in this round, the acknowledged numbers that it may have lost.
    pub superseded: Vec<Vec<u64>>,
    /// The numbers of the uploads since the last check, each with whether it has succeeded.
    pub uploads: Vec<(u64, bool)>,
    /// The commands of this round that have failed with a remedy.
    pub failed: Vec<Attempt>,
    pub address: Option<Ipv4Addr>,
    /// Whether the job or its volume was on a node that was forgotten in this round.
    pub is_lost: bool,
    /// The managed volume that may have replaced its directory in this round.
    pub converted: Option<String>,
    /// Whether the store was restored from a backup in this round.
    pub is_store_restored: bool,
    /// Whether an operator has tried to remove its first container.
    pub may_lack_first: bool,
}

impl Known {
    /// Accepts that the job has just these numbers.
    pub fn reset_writes(&mut self, numbers: Vec<u64>) {
        self.acknowledged = numbers.into_iter().map(|number| (number, api::unix_ms())).collect();
    }
}

/// A number that no other write, version or limit has.
pub fn unique_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(100);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Job {
    pub fn all(fixture: &Fixture) -> Vec<Job> {
        let (root, source) = (fixture.path("root"), concat!(env!("CARGO_MANIFEST_DIR"), "/programs/ledger.c"));
        std::fs::create_dir(&root).expect("the test's directory");
        let built = Command::new("cc").args(["-static", "-o", &format!("{root}/ledger"), source]).status();
        assert!(built.expect("cc is installed").success());
        let job = |((name, volume, is_container), port)| {
            let (turn, known) = Default::default();
            Job { name, volume, file: fixture.path(name), turn, port, root: root.clone(), is_container, known }
        };
        KINDS.into_iter().zip(PORTS).map(job).collect()
    }

    pub fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().expect("no thread has panicked")
    }

    /// Whether the round has left it with its volume and its server.
    pub fn is_ordinary(&self) -> bool {
        let known = self.known();
        !known.is_lost && !known.may_lack_first && known.converted.is_none()
    }

    /// The option that names its image, if it has one.
    pub fn image(&self) -> String {
        if self.is_container { format!("--rootfs {}", self.root) } else { String::new() }
    }

    /// The options that mount the files of [`Cluster::create_origins`].
    pub fn binds(&self) -> &'static str {
        match self.is_container {
            true => "-v /srv/origin:/srv/view:ro -v /srv/origin/file:/file:ro --security-opt seccomp=builtin",
            false => "-v /srv/origin:/srv/view:ro",
        }
    }

    pub fn program(&self, version: u64) -> String {
        let root = if self.is_container { "" } else { &self.root };
        format!("{root}/ledger {} {version} /mnt/numbers {}", self.port, self.file)
    }

    /// The command of a plain job that adds a number to the volume.
    pub fn appending_program(&self, number: u64) -> String {
        format!("{}/ledger append {number} /mnt/numbers", self.root)
    }

    /// The command of its added container.
    pub fn side_program(&self) -> String {
        format!("/ledger {} 0 /mnt/numbers {}.side", self.port + SIDE_PORTS, self.file)
    }

    /// The number of processes of its main program, or with the `suffix` `.side`, of its added container.
    pub fn instances(&self, suffix: &str) -> usize {
        self.processes(suffix).len()
    }

    /// Its volume, as its main program sees it.
    pub fn mounted_volume(&self) -> Result<PathBuf, String> {
        let pid = self.processes("").pop().ok_or_else(|| format!("job {} doesn't run", self.name))?;
        Ok(format!("/proc/{pid}/root/mnt").into())
    }

    fn processes(&self, suffix: &str) -> Vec<u32> {
        let marker = format!("{}{suffix}", self.file);
        let is_server = |pid: &u32| std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"ledger\n");
        tests::processes::with_argument(|it| it == marker.as_bytes()).into_iter().filter(is_server).collect()
    }

    /// The job's row in `migd ps -a`. Its client learns the address from it.
    pub fn find(&self, cluster: &Cluster, node: &str) -> Result<Option<Value>, String> {
        let mut rows = cluster.list(node, "ps -a")?;
        rows.retain(|row| row["name"] == self.name && row["replaced"] != true);
        if rows.len() > 1 {
            return Err(format!("job {} is listed more than once: {}", self.name, Value::from(rows)));
        }
        self.known().address = rows.first().and_then(|row| row["address"].as_str()?.parse().ok());
        Ok(rows.pop())
    }

    pub fn write(&self, cluster: &Cluster) -> Result<(), String> {
        let number = unique_number();
        if self.ask(cluster, self.port, number)? != [number] {
            return Err(format!("job {} can't write", self.name));
        }
        self.known().acknowledged.push((number, api::unix_ms()));
        Ok(())
    }

    /// Replaces the file that takes most of a managed volume.
    pub fn reload(&self, cluster: &Cluster) -> Result<(), String> {
        self.ask(cluster, self.port, RELOAD).map(drop)
    }

    /// Changes its append-only and immutable files.
    pub fn set_flags(&self, cluster: &Cluster) -> Result<(), String> {
        self.ask(cluster, self.port, SET_FLAGS).map(drop)
    }

    /// The version that serves, and the numbers that it has.
    pub fn read(&self, cluster: &Cluster) -> Result<(u64, Vec<u64>), String> {
        let response = self.ask(cluster, self.port, 0)?;
        let (version, numbers) = response.split_first().ok_or("the response is empty")?;
        Ok((*version, numbers.to_vec()))
    }

    /// The numbers that its added container finds in the volume.
    pub fn read_side(&self, cluster: &Cluster) -> Result<Vec<u64>, String> {
        Ok(self.ask(cluster, self.port + SIDE_PORTS, 0)?.into_iter().skip(1).collect())
    }

    /// Whether a connection to a port without a server is dropped instead of refused.
    pub fn has_policy(&self, cluster: &Cluster) -> Result<bool, String> {
        let server = (self.known().address.ok_or("the job has no address")?, PORTS.end() + 1).into();
        match cluster.client.run(|| TcpStream::connect_timeout(&server, REQUEST_TIMEOUT)).map_err(|it| it.kind()) {
            Err(ErrorKind::TimedOut) => Ok(true),
            Err(ErrorKind::ConnectionRefused) => Ok(false),
            other => Err(format!("job {} at {server}: {other:?}", self.name)),
        }
    }

    fn ask(&self, cluster: &Cluster, port: u16, number: u64) -> Result<Vec<u64>, String> {
        let server = (self.known().address.ok_or("the job has no address")?, port).into();
        let mut response = Vec::new();
        let exchange = cluster.client.run(|| {
            let mut stream = TcpStream::connect_timeout(&server, REQUEST_TIMEOUT)?;
            stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
            stream.write_all(&number.to_ne_bytes())?;
            stream.read_to_end(&mut response)
        });
        exchange.map_err(|error| format!("job {} at {server}: {error}", self.name))?;
        Ok(response.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect())
    }
}
