//! Tests of whole daemons on a fake machine. This file is the harness; each submodule covers one subject.

mod drain;
mod fake_machine;
mod jobs;
mod lost_nodes;
mod membership;
mod migration;
mod other_clusters;
mod replicas;
mod restore;
mod store_outages;
mod tcp_engines;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixListener as StdListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::{request, *};
use cluster_addr::store::{Outcome, Transaction};
use daemon_cluster::pki::enroll::{self, Enrollment};
use daemon_node::machine::firewall::Obstacle;
use daemon_node::machine::kernel_setup::Requirements;
use daemon_node::machine::tunnel_check::TunnelState;
use daemon_node::machine::{Machine, RunningShim, ShimExit};
use daemon_node::peer::protocol::{StoreReply, StoreRequest, StoreResponse};
use daemon_node::peer::request::PeerRequest;
use daemon_node::state_dir::write_json;
use daemon_node::topology::Reach;
use host::paths::{JobPaths, StatePaths};
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::watch;

use crate::membership::join::JoinMode;
use crate::startup::{Settings, serve};
use fake_machine::{FakeHost, FakeMachine, text};

const TIMEOUT: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_millis(5);

/// A daemon on a runtime of its own; dropping it is like killing it.
struct Daemon {
    runtime: Running,
    peer: SocketAddr,
    paths: StatePaths,
    client: Client,
}

struct TestCluster {
    host: Arc<FakeHost>,
    dir: tempfile::TempDir,
    /// The wanted number of store replicas.
    replicas: usize,
    /// The default engine of the daemons that are started next.
    tcp: TcpEngine,
}

impl TestCluster {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let host = Arc::new(FakeHost {
            runtime: Some(runtime),
            routes: Mutex::default(),
            faults: Mutex::default(),
            shims: Arc::default(),
        });
        Self { host, dir: tempfile::tempdir().unwrap(), replicas: 1, tcp: TcpEngine::User }
    }

    /// Starts a daemon and waits until it has joined.
    async fn daemon(&self, name: &str, listen: Option<SocketAddr>, mode: JoinMode) -> Daemon {
        self.daemon_with(name, listen, mode, Enrollment::Open).await
    }

    async fn daemon_with(
        &self,
        name: &str,
        listen: Option<SocketAddr>,
        mode: JoinMode,
        enrollment: Enrollment,
    ) -> Daemon {
        let (daemon, mut served) = self.start_with(name, listen, mode, enrollment);
        let status = until(async || {
            if served.is_finished() {
                panic!("the daemon of {name} ended: {:#}", (&mut served).await.unwrap().unwrap_err());
            }
            let status = daemon.client.call(&request::Status::new()).await;
            status.ok().filter(|status| status.cluster.is_some())
        })
        .await;
        Daemon { peer: status.peer, ..daemon }
    }

    /// Starts a daemon. Completes when the daemon fails.
    fn start(
        &self,
        name: &str,
        listen: Option<SocketAddr>,
        mode: JoinMode,
    ) -> (Daemon, tokio::task::JoinHandle<anyhow::Result<()>>) {
        self.start_with(name, listen, mode, Enrollment::Open)
    }

    fn start_with(
        &self,
        name: &str,
        listen: Option<SocketAddr>,
        mode: JoinMode,
        enrollment: Enrollment,
    ) -> (Daemon, tokio::task::JoinHandle<anyhow::Result<()>>) {
        self.start_as(name, name, listen, mode, enrollment)
    }

    /// Starts a daemon whose state directory is named `machine`.
    fn start_as(
        &self,
        machine: &str,
        name: &str,
        listen: Option<SocketAddr>,
        mode: JoinMode,
        enrollment: Enrollment,
    ) -> (Daemon, tokio::task::JoinHandle<anyhow::Result<()>>) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let paths = StatePaths::new(self.dir.path().join(machine));
        let listen = listen.unwrap_or_else(|| "127.0.0.1:0".parse().unwrap());
        let network = daemon_cluster::network::options::NodeOptions { tcp: self.tcp, ..Default::default() };
        let settings = Settings {
            name: name.into(),
            paths: paths.clone(),
            control: paths.control(),
            listen,
            hops: vec!["::1".parse().unwrap()],
            uplinks: Vec::new(),
            cpu_baseline: None,
            reach: Reach::Auto,
            entry: None,
            network,
            mode,
            etcd: None,
            enrollment,
            replicas: self.replicas,
            limits: api::RequestedLimits::default(),
            memory_max: u64::MAX,
        };
        let machine = FakeMachine { name: name.into(), host: Arc::clone(&self.host) };
        let served = runtime.spawn(serve(settings, Arc::new(machine), Arc::default()));
        let client = Client::new(paths.control());
        (Daemon { runtime: Running(Some(runtime)), peer: listen, paths, client }, served)
    }

    async fn pair(&self) -> (Daemon, Daemon) {
        let a = self.daemon("A", None, JoinMode::Create { prefixes: Vec::new() }).await;
        let b = self.daemon("B", None, JoinMode::Join(a.peer)).await;
        (a, b)
    }

    fn route(&self, node: &str, address: impl Into<IpAddr>) -> Option<IpAddr> {
        self.host.routes.lock().get(&(node.to_owned(), address.into())).copied()
    }
}

impl Daemon {
    /// Stops the daemon as SIGKILL would: at once, leaving its socket behind.
    fn kill(mut self) -> SocketAddr {
        let runtime = self.runtime.0.take().unwrap();
        // On a separate thread, because this blocks until the daemon has released everything, including its locks.
        std::thread::spawn(move || runtime.shutdown_timeout(TIMEOUT)).join().unwrap();
        self.peer
    }

    async fn run(&self, name: &str, program: &str, home: &str) -> Result<JobView, ClientError> {
        self.run_for(name, program, home, false).await
    }

    async fn run_for(&self, name: &str, program: &str, home: &str, restart: bool) -> Result<JobView, ClientError> {
        self.client.call(&request::Run::new(Box::new(definition(name, program, home, restart)))).await
    }

    async fn jobs(&self) -> JobListing {
        self.client.call(&request::Jobs::new(true)).await.unwrap()
    }

    async fn job(&self, name: &str) -> Option<JobView> {
        self.jobs().await.jobs.into_iter().find(|job| job.name == name)
    }

    async fn kill_job(&self, job: &str, signal: i32) -> Result<(), ClientError> {
        self.client.call(&request::Kill::new(job.into(), signal)).await
    }

    async fn lifecycle(&self, job: &str, request: LifecycleRequest) -> Result<LifecycleReport, ClientError> {
        self.client.call(&request::Lifecycle::new(job.into(), request)).await
    }

    async fn move_job(&self, job: &str, node: &str) -> MigrationEvent {
        let request = request::Migrate::new(job.into(), node.into(), Default::default());
        let (_, mut connection) = self.client.stream(&request).await.unwrap();
        loop {
            match connection.receive::<MigrationEvent>().await.unwrap().expect("an end") {
                MigrationEvent::Progress { .. } => {}
                end => return end,
            }
        }
    }

    async fn attach(&self, job: &str) -> Connection {
        let request = request::Attach::new(job.into(), 0, false);
        self.client.stream(&request).await.unwrap().1
    }

    async fn transfer(&self, job: &JobView, from_epoch: u64, from: &str, to: &str) -> TransferReply {
        let (job, from_node, to_node) = (job.id.clone(), from.to_owned(), to.to_owned());
        self.client.call(&request::Transfer::new(job.job, from_epoch, from_node, to_node, None)).await.unwrap()
    }
}

/// A runtime that shuts down without blocking when it is dropped.
struct Running(Option<tokio::runtime::Runtime>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Polls until `ask` returns a value.
#[track_caller]
fn until<T>(mut ask: impl AsyncFnMut() -> Option<T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    let wait = async move {
        loop {
            if let Some(response) = ask().await {
                return response;
            }
            tokio::time::sleep(STEP).await;
        }
    };
    async move { tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("timed out at {caller}")) }
}

/// Reads a stream until at least `bytes` of output came, or to its end; checks that nothing is lost or doubled.
async fn read_output(connection: &mut Connection, next: &mut u64, bytes: u64) -> Option<Exit> {
    while *next < bytes {
        let event = tokio::time::timeout(TIMEOUT, connection.receive::<AttachEvent>()).await.expect("in time");
        match event.unwrap().expect("an end is reported") {
            AttachEvent::Output(output) => {
                assert_eq!(output.offset, *next, "nothing lost, nothing doubled");
                *next += output.bytes.len() as u64;
                assert_eq!(output.bytes, text(output.offset, *next));
            }
            AttachEvent::Exited(exit) => return Some(exit),
            AttachEvent::Moved { .. } | AttachEvent::Accepted { .. } => {}
            other => panic!("{other:?}"),
        }
    }
    None
}

fn kind(error: ClientError) -> ErrorKind {
    match error {
        ClientError::Api(error) => error.kind,
        other => panic!("{other:#}"),
    }
}

fn definition(name: &str, program: &str, home: &str, restart: bool) -> JobDefinition {
    JobDefinition::new(RunRequest {
        name: Some(name.into()),
        argv: vec![program.into()],
        env: Vec::new(),
        cwd: "/".into(),
        node: Some(home.into()),
        address: None,
        user: None,
        isolation: Isolation::default(),
        restart,
        in_place_of: None,
    })
}

fn drain_request(node: &str) -> DrainRequest {
    DrainRequest { node: Some(node.into()), ..DrainRequest::default() }
}
