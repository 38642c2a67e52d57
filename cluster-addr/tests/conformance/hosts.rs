//! Test hosts that run, restart and kill each backend.

use std::assert_matches;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use cluster_addr::store::{ClusterStore, Expect, Outcome, StoreError, Transaction};
use cluster_addr::{Embedded, Etcd};

use super::members::Members;

/// If set, the test process writes to the named store file until it is killed.
pub const WRITER: &str = "CLUSTER_ADDR_TEST_WRITER";
/// If set, the test process fills the file system of the named directory.
pub const FULL: &str = "CLUSTER_ADDR_TEST_FULL";

/// The embedded backend's history in these tests: more revisions than any test writes between two reads.
const HISTORY: u64 = 200;

pub type Handle = Arc<dyn ClusterStore>;

/// Runs a backend.
pub trait Host {
    /// Returns a handle to the store; there may be several at a time.
    async fn handle(&mut self) -> Handle;
    /// Stops the backend and restarts it on the same data.
    fn restart(&mut self);
    /// Removes all revisions so far from the history.
    async fn compact(&mut self);
    /// Writes `count/N` = N for increasing N, kills the backend during the writes, and restarts it. Returns the last
    /// acknowledged N.
    async fn kill_while_writing(&mut self, first: u64) -> u64;
}

pub struct EmbeddedHost {
    directory: tempfile::TempDir,
    backend: Option<Handle>,
}

impl EmbeddedHost {
    pub fn new() -> Self {
        Self { directory: tempfile::tempdir().expect("a temporary directory"), backend: None }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("store.redb")
    }
}

impl Host for EmbeddedHost {
    async fn handle(&mut self) -> Handle {
        let path = self.path();
        let open = || -> Handle { Arc::new(Embedded::open_with_history(&path, HISTORY).expect("a valid file")) };
        Arc::clone(self.backend.get_or_insert_with(open))
    }

    fn restart(&mut self) {
        let backend = self.backend.take();
        assert!(backend.is_none_or(|backend| Arc::strong_count(&backend) == 1), "handles would keep the file open");
    }

    async fn compact(&mut self) {
        let backend = self.handle().await;
        for _ in 0..=HISTORY {
            backend.transact(&Transaction::default().put("filler", vec![0])).await.expect("written");
        }
    }

    async fn kill_while_writing(&mut self, first: u64) -> u64 {
        self.restart();
        let mut child = Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", "conformance::embedded_survives_kills_during_writes", "--nocapture", "--test-threads=1"])
            .env(WRITER, self.path())
            .env("FIRST", first.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let newest = listen_and_kill(&mut child, first);
        child.wait().expect("ours");
        newest
    }
}

/// Reads the writer's acknowledgements, kills it after a few, and returns the last one that it printed.
fn listen_and_kill(child: &mut Child, first: u64) -> u64 {
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let mut newest = None;
    while let Some(Ok(line)) = lines.next() {
        if let Some(number) = line.strip_prefix("ack ") {
            newest = number.parse().ok();
            if newest >= Some(first + 30) {
                // Repeating the kill is harmless.
                let _ = child.kill();
            }
        }
    }
    newest.expect("something was written")
}

/// The main function of the writer process.
pub fn write_until_killed(path: &Path) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let backend = Embedded::open(path).expect("a valid file");
    let first: u64 = std::env::var("FIRST").expect("told").parse().expect("a number");
    for number in first..first + 1_000_000 {
        runtime.block_on(write_count(&backend, number)).expect("written");
        println!("ack {number}");
        std::io::stdout().flush().expect("a pipe");
    }
}

/// Writes two keys that must always change together, and one key for this number.
pub async fn write_count(backend: &dyn ClusterStore, number: u64) -> Result<Outcome, StoreError> {
    let text = number.to_string().into_bytes();
    let transaction = Transaction::default()
        .expect(format!("count/{number:020}"), Expect::Absent)
        .put("left", text.clone())
        .put("right", text.clone())
        .put(format!("count/{number:020}"), text);
    backend.transact(&transaction).await
}

pub struct EtcdHost {
    pub members: Members,
}

impl EtcdHost {
    pub fn new(count: usize) -> Self {
        Self { members: Members::start(count, &[]) }
    }

    fn location(&self) -> cluster_addr::store::etcd::EtcdLocation {
        format!("etcd:{}", self.members.endpoints().join(",")).parse().expect("a place")
    }
}

impl Host for EtcdHost {
    async fn handle(&mut self) -> Handle {
        Arc::new(Etcd::connect(self.location()).await.expect("endpoints"))
    }

    fn restart(&mut self) {
        self.members.kill(0);
        self.members.restart(0);
    }

    async fn compact(&mut self) {
        let revision = self.handle().await.list("").await.expect("listed").revision;
        let url = format!("{}/v3/kv/compaction", self.members.endpoints().first().expect("a member"));
        let request = format!("{{\"revision\": {revision}, \"physical\": true}}");
        let status = Command::new("curl").args(["-sf", "-d", &request, "-o", "/dev/null", &url]).status();
        assert!(status.expect("curl runs").success(), "compacted");
    }

    async fn kill_while_writing(&mut self, first: u64) -> u64 {
        let backend = self.handle().await;
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let writer = tokio::spawn(async move {
            for number in first.. {
                if !matches!(write_count(&*backend, number).await, Ok(Outcome::Done(_))) {
                    return;
                }
                if sender.send(number).is_err() {
                    return;
                }
            }
        });
        let mut newest = None;
        while let Some(number) = receiver.recv().await {
            newest = Some(number);
            if number == first + 30 {
                self.members.kill(0);
            }
        }
        writer.await.expect("it ends with the member");
        self.members.restart(0);
        newest.expect("something was written")
    }
}

/// Reruns the full-disk test in a new mount namespace with a small tmpfs.
pub fn on_small_disk() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let script = "mount -t tmpfs -o size=3m small \"$CLUSTER_ADDR_TEST_FULL\" && exec \"$0\" \"$@\"";
    let status = Command::new("unshare")
        .args(["--mount", "sh", "-c", script])
        .arg(std::env::current_exe().expect("this program"))
        .args(["--exact", "conformance::embedded_recovers_from_a_full_disk", "--nocapture"])
        .env(FULL, directory.path())
        .status();
    assert!(status.expect("unshare runs (this needs root)").success());
}

/// Fills the disk. The error is reported, earlier writes survive, and the store recovers when there is space again.
pub async fn fill_disk(directory: PathBuf) {
    let backend = Embedded::open(&directory.join("store.redb")).expect("a new file");
    let mut acknowledged = 0u64;
    let failure = loop {
        let put = Transaction::default().put(format!("big/{acknowledged:06}"), vec![7; 60_000]);
        match backend.transact(&put).await {
            Ok(Outcome::Done(_)) => acknowledged += 1,
            Ok(other) => panic!("{other:?}"),
            Err(error) => break error,
        }
        assert!(acknowledged < 1000, "the disk is small");
    };
    assert_matches!(failure, StoreError::Storage(_) | StoreError::Unknown(_));
    assert!(acknowledged > 0);
    // While the disk is full, writes keep failing.
    let again = backend.transact(&Transaction::default().put("more", vec![7; 60_000])).await;
    assert_matches!(again, Err(StoreError::Storage(_) | StoreError::Unknown(_)));
    let status = Command::new("mount").args(["-o", "remount,size=64m"]).arg(&directory).status().expect("mount runs");
    assert!(status.success());
    backend.transact(&Transaction::default().put("after", vec![1])).await.expect("there is room again");
    let listing = backend.list("big/").await.expect("listed");
    let count = u64::try_from(listing.entries.len()).expect("few");
    // The failed write may or may not have been applied.
    assert!(count == acknowledged || count == acknowledged + 1, "{count} of {acknowledged}");
    assert!(backend.get("after").await.expect("read").is_some());
}

/// Like [`fill_disk`] for etcd, with its space quota instead of a full disk.
pub async fn fill_etcd() {
    let members = Members::start(1, &["--quota-backend-bytes", "2097152"]);
    let place = format!("etcd:{}", members.endpoints().join(",")).parse().expect("a place");
    let backend = Etcd::connect(place).await.expect("endpoints");
    let mut acknowledged = 0u64;
    let failure = loop {
        let put = Transaction::default().put(format!("big/{acknowledged:06}"), vec![7; 60_000]);
        match backend.transact(&put).await {
            Ok(Outcome::Done(_)) => acknowledged += 1,
            Ok(other) => panic!("{other:?}"),
            Err(error) => break error,
        }
        assert!(acknowledged < 1000, "it is small");
    };
    assert_matches!(failure, StoreError::Unknown(_));
    let count = u64::try_from(backend.list("big/").await.expect("it can be read").entries.len()).expect("few");
    // The failed write may or may not have been applied.
    assert!(count == acknowledged || count == acknowledged + 1, "{count} of {acknowledged}");
    // If the conditions show that the write wasn't applied, the error is definite, so a migration can abort.
    let swap = Transaction::default().expect("owner", Expect::Absent).put("owner", vec![7; 60_000]);
    let refused = backend.transact(&swap).await;
    assert_matches!(refused, Err(StoreError::Storage(_)));
    assert!(backend.get("owner").await.expect("it can be read").is_none());
}
