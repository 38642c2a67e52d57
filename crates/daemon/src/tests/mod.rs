//! Whole daemons with a machine and shims that are only played: no namespace, no route, no process.
//!
//! A played shim writes its offset as output every few milliseconds, echoes nothing, ends at SIGTERM, dies at SIGKILL without a
//! word, and moves by sending its offset over the connection between the daemons.

mod lost_nodes;
mod membership;
mod replicas;
mod restore;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixListener as StdListener;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::*;
use cluster_addr::directory::{Outcome, Transaction};
use ipnet::IpNet;
use sys::netlink::Monitor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::watch;

use crate::machine::{Machine, RunningShim, ShimEnd};
use crate::membership::join::Way;
use crate::network::firewall::Obstacle;
use crate::network::kernel_setup::Needs;
use crate::network::topology::Reach;
use crate::network::tunnel_check::Passage;
use crate::peer::protocol::{DirectoryAnswer, DirectoryReply, DirectoryRequest, PeerRequest};
use crate::pki::enroll::{self, Enrolment};
use crate::startup::{Settings, serve};
use crate::state_dir::write_json;

const PATIENCE: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_millis(5);

/// One machine for all daemons of a test. Shims run on its runtime, so that they survive daemons.
struct Stage {
    runtime: Option<tokio::runtime::Runtime>,
    routes: Mutex<BTreeMap<(String, IpAddr), IpAddr>>,
    /// What is wrong with a node.
    faults: Mutex<BTreeMap<String, Finding>>,
    /// Started and not ended, by their nodes' names.
    shims: Arc<Mutex<Vec<(String, RunningShim)>>>,
}

impl Drop for Stage {
    fn drop(&mut self) {
        // The last to hold it may be a task, where waiting is not allowed.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

struct PlayedMachine {
    name: String,
    stage: Arc<Stage>,
}

impl Machine for PlayedMachine {
    fn refuse_limits(&self, _: &Limits) -> Result<(), ApiError> {
        Ok(())
    }

    fn start_shim(&self, job: &JobPaths, listener: StdListener, _: EnvironmentFile) -> io::Result<ShimEnd> {
        listener.set_nonblocking(true)?;
        let job = job.clone();
        let id = job.root().file_name().unwrap().to_string_lossy().into_owned();
        let running = RunningShim { job: id, directory: job.root().to_owned(), process: 1 };
        let entry = (self.name.clone(), running);
        let shims = Arc::clone(&self.stage.shims);
        shims.lock().unwrap().push(entry.clone());
        let shim = self.stage.runtime.as_ref().unwrap().spawn(async move {
            let slowly = Shim::play(job, UnixListener::from_std(listener).unwrap()).await;
            shims.lock().unwrap().retain(|shim| *shim != entry);
            slowly
        });
        Ok(Box::pin(async move {
            if shim.await.unwrap_or_default() {
                // The kernel takes down what it held, and takes its time.
                std::future::pending::<()>().await;
            }
        }))
    }

    fn follow(&self, address: IpAddr, node: &NodeAddress, _: bool) -> io::Result<bool> {
        let via = node.hop_for(address).ok_or(io::ErrorKind::AddrNotAvailable)?;
        self.stage.routes.lock().unwrap().insert((self.name.clone(), address), via);
        Ok(false)
    }

    fn announce(&self, _: &[IpAddr]) {}

    fn uplink_networks(&self) -> Vec<IpNet> {
        vec!["127.0.0.0/8".parse().unwrap()]
    }

    fn is_on_link(&self, _: IpAddr) -> io::Result<bool> {
        Ok(true)
    }

    fn unfollow(&self, address: IpAddr, _: bool) -> io::Result<()> {
        self.stage.routes.lock().unwrap().remove(&(self.name.clone(), address));
        Ok(())
    }

    fn followed(&self) -> Vec<IpAddr> {
        let routes = self.stage.routes.lock().unwrap();
        routes.keys().filter(|(name, _)| *name == self.name).map(|(_, address)| *address).collect()
    }

    fn keep_network(&self, _: &Needs) -> io::Result<()> {
        Ok(())
    }

    fn passage(&self, _: &NodeAddress) -> Passage {
        Passage::Open
    }

    fn leave_network(&self) -> io::Result<()> {
        Ok(())
    }

    fn watch_network(&self) -> io::Result<Monitor> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn clean_up(&self, _: &[IpAddr], _: &[String]) -> io::Result<()> {
        Ok(())
    }

    fn faults(&self, _: &std::path::Path) -> Vec<Finding> {
        self.stage.faults.lock().unwrap().get(&self.name).cloned().into_iter().collect()
    }

    fn respects_firewall(&self) -> bool {
        false
    }

    fn obstacles(&self, _: IpAddr) -> Vec<Obstacle> {
        Vec::new()
    }

    fn shims(&self) -> Vec<RunningShim> {
        let shims = self.stage.shims.lock().unwrap();
        shims.iter().filter(|(name, _)| *name == self.name).map(|(_, shim)| shim.clone()).collect()
    }

    fn remove_group(&self, _: &str) -> ShimEnd {
        Box::pin(async {})
    }
}

/// A played shim.
struct Shim {
    paths: JobPaths,
    file: JobFile,
    event: watch::Sender<ShimEvent>,
    /// Bytes of output so far: the text of all numbers from 0, a line each.
    output: AtomicU64,
    dead: watch::Sender<bool>,
}

/// The output of a played job from `offset` to `end`: the same bytes wherever it runs.
fn text(offset: u64, end: u64) -> Vec<u8> {
    (offset..end).map(|at| b'a' + u8::try_from(at % 26).unwrap()).collect()
}

impl Shim {
    /// Plays until its job has ended or moved away. Returns whether its process is then to take for ever to end.
    async fn play(paths: JobPaths, listener: UnixListener) -> bool {
        let file: JobFile = serde_json::from_slice(&std::fs::read(paths.spec()).unwrap()).unwrap();
        let first = match file.spec.argv[0].as_str() {
            "missing" => ShimEvent::Failed(ApiError::new(ErrorKind::NoSuchProgram, "no such program")),
            _ if file.receive => ShimEvent::Receiving,
            _ => ShimEvent::Running { epoch: file.epoch },
        };
        let shim = Arc::new(Shim {
            paths,
            file,
            event: watch::Sender::new(first),
            output: AtomicU64::new(0),
            dead: watch::Sender::new(false),
        });
        let mut event = shim.event.subscribe();
        let mut dead = shim.dead.subscribe();
        let mut tasks = tokio::task::JoinSet::new();
        let last = loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let shim = Arc::clone(&shim);
                    tasks.spawn(async move { shim.answer(accepted.unwrap().0.into()).await });
                }
                _ = dead.wait_for(|dead| *dead) => return false,
                () = tokio::time::sleep(STEP) => {
                    if matches!(*shim.event.borrow(), ShimEvent::Running { .. }) {
                        shim.output.fetch_add(1, Ordering::SeqCst);
                    }
                }
                event = event.wait_for(crate::jobs::supervise::is_final) => break event.unwrap().clone(),
            }
        };
        if let ShimEvent::Exited(exit) = last {
            write_json(&shim.paths.exit(), &ExitFile::now(exit)).unwrap();
        }
        // Those who listen, or are about to, hear the end.
        let farewell = async {
            while let Ok((stream, _)) = listener.accept().await {
                let shim = Arc::clone(&shim);
                tasks.spawn(async move { shim.answer(stream.into()).await });
            }
        };
        let _ = tokio::time::timeout(Duration::from_millis(200), farewell).await;
        shim.file.spec.argv[0] == "ends slowly" && matches!(last, ShimEvent::Moved { .. })
    }

    async fn answer(self: Arc<Self>, mut connection: Connection) {
        let Ok(Some(request)) = connection.receive::<ShimRequest>().await else { return };
        match request {
            ShimRequest::Status | ShimRequest::Inspect | ShimRequest::Sockets | ShimRequest::Capture { .. } => {
                let error = ApiError::new(ErrorKind::Internal, "only played");
                let _ = connection.send(&Reply::<()>::Error(error)).await;
            }
            ShimRequest::File => drop(connection.send(&Reply::Ok(&self.file)).await),
            ShimRequest::Kill { signal } => {
                let _ = connection.send(&Reply::Ok(())).await;
                match signal {
                    nix::libc::SIGKILL => drop(self.dead.send_replace(true)),
                    signal => self.exit(Exit::Signal(signal)),
                }
            }
            ShimRequest::Watch => {
                let mut event = self.event.subscribe();
                loop {
                    let now = event.borrow_and_update().clone();
                    let last = crate::jobs::supervise::is_final(&now);
                    if connection.send(&now).await.is_err() || last || event.changed().await.is_err() {
                        return;
                    }
                }
            }
            ShimRequest::Attach { from_offset, .. } => self.attach(connection, from_offset).await,
            ShimRequest::MoveOut { target, epoch, .. } => self.move_out(connection, target, epoch).await,
            ShimRequest::Receive { source } => self.receive(connection, source.name).await,
            ShimRequest::Line { .. } | ShimRequest::Cancel | ShimRequest::RepairLinks { .. } => {}
            ShimRequest::GiveUpAddresses => drop(connection.send(&Reply::Ok(())).await),
            // As a shim of the first release, which doesn't know these requests.
            ShimRequest::Encrypted { .. }
            | ShimRequest::EndLinks { .. }
            | ShimRequest::MoveOutWithFiles { .. }
            | ShimRequest::OpenFiles => {}
        }
    }

    fn exit(&self, exit: Exit) {
        write_json(&self.paths.exit(), &ExitFile::now(exit)).unwrap();
        self.event.send_replace(ShimEvent::Exited(exit));
    }

    async fn attach(&self, mut connection: Connection, mut offset: u64) {
        connection.send(&Reply::Ok(())).await.unwrap();
        loop {
            let event = self.event.borrow().clone();
            let end = self.output.load(Ordering::SeqCst);
            if offset < end {
                let output = Output { stream: Stream::Out, offset, bytes: text(offset, end) };
                offset = end;
                if connection.send(&AttachEvent::Output(output)).await.is_err() {
                    return;
                }
            }
            let last = match event {
                ShimEvent::Exited(exit) => AttachEvent::Exited(exit),
                ShimEvent::Moved { to, .. } => AttachEvent::Moved { node: to },
                _ => {
                    tokio::time::sleep(STEP).await;
                    continue;
                }
            };
            let _ = connection.send(&last).await;
            return;
        }
    }

    async fn move_out(&self, mut connection: Connection, target: NodeAddress, epoch: u64) {
        let mut stream = stream_of(&mut connection);
        self.event.send_replace(ShimEvent::Moving { to: target.name.clone() });
        stream.write_u64(self.output.load(Ordering::SeqCst)).await.unwrap();
        let mut epoch = epoch;
        if self.file.spec.argv[0] == "stays undecided" {
            epoch = self.fence(epoch).await;
            self.event.send_replace(ShimEvent::Running { epoch });
            return;
        }
        let outcome = match stream.read_u64().await {
            Ok(won) => {
                self.event.send_replace(ShimEvent::Moved { to: target.name.clone(), epoch: won });
                MoveOutcome::Moved(MoveSummary {
                    from: self.file.node.name.clone(),
                    to: target.name,
                    epoch: won,
                    downtime_us: 1,
                    total_us: 2,
                    precopy_bytes: 0,
                    freeze_bytes: 8,
                    phases: Vec::new(),
                })
            }
            Err(error) => {
                self.event.send_replace(ShimEvent::Running { epoch });
                MoveOutcome::Aborted { phase: "residual".into(), reason: error.to_string() }
            }
        };
        let _ = connection.send(&MoveEvent::Done(outcome)).await;
    }

    /// Asks for the job until it is certain that it is here, as after a move whose target is silent.
    async fn fence(&self, epoch: u64) -> u64 {
        let node = &self.file.node.name;
        let fence = DaemonRequest::Transfer {
            job: self.file.spec.id.clone(),
            from_epoch: epoch,
            from_node: node.clone(),
            to_node: node.clone(),
            home: None,
        };
        loop {
            // The test ends the directory's node meanwhile.
            tokio::time::sleep(STEP * 40).await;
            if let Ok(TransferReply::Won { epoch }) = Client::new(self.file.control.clone()).ask(&fence).await {
                return epoch;
            }
        }
    }

    async fn receive(&self, mut connection: Connection, source: String) {
        let mut stream = stream_of(&mut connection);
        connection.send(&Reply::Ok(())).await.unwrap();
        let offset = stream.read_u64().await.unwrap();
        let JobFile { spec, node, epoch, control, .. } = &self.file;
        if ["never arrives", "stays undecided"].contains(&spec.argv[0].as_str()) {
            return std::future::pending().await;
        }
        if spec.argv[0] == "refuses" {
            let error = ApiError::new(ErrorKind::Internal, "this shim refuses");
            self.event.send_replace(ShimEvent::Failed(error));
            return;
        }
        let transfer = DaemonRequest::Transfer {
            job: spec.id.clone(),
            from_epoch: *epoch,
            from_node: source,
            to_node: node.name.clone(),
            home: None,
        };
        let client = Client::new(control.clone());
        let won = loop {
            match client.ask::<TransferReply>(&transfer).await {
                Ok(TransferReply::Won { epoch }) => break epoch,
                Ok(TransferReply::Lost { .. }) => panic!("nobody else is there to win"),
                Ok(TransferReply::Unknown { .. } | TransferReply::NotMade { .. }) | Err(_) => {
                    tokio::time::sleep(STEP).await
                }
            }
        };
        if spec.argv[0] == "wins and dies" {
            self.dead.send_replace(true);
            return;
        }
        std::fs::File::create(self.paths.begun(won)).unwrap();
        self.output.store(offset, Ordering::SeqCst);
        self.event.send_replace(ShimEvent::Running { epoch: won });
        if spec.argv[0] == "is not heard" && won == 2 {
            return std::future::pending().await;
        }
        stream.write_u64(won).await.unwrap();
    }
}

fn stream_of(connection: &mut Connection) -> TcpStream {
    let stream = std::net::TcpStream::from(connection.take_descriptor().expect("comes with the request"));
    stream.set_nonblocking(true).unwrap();
    TcpStream::from_std(stream).unwrap()
}

/// A daemon on a runtime of its own; dropping it is like killing it.
struct Daemon {
    runtime: Running,
    peer: SocketAddr,
    paths: StatePaths,
    client: Client,
}

struct Scene {
    stage: Arc<Stage>,
    directory: tempfile::TempDir,
    /// On how many nodes the directory is to be.
    replicas: usize,
}

impl Scene {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let stage = Arc::new(Stage {
            runtime: Some(runtime),
            routes: Mutex::default(),
            faults: Mutex::default(),
            shims: Arc::default(),
        });
        Self { stage, directory: tempfile::tempdir().unwrap(), replicas: 1 }
    }

    /// Starts a daemon and waits until it has joined.
    async fn daemon(&self, name: &str, listen: Option<SocketAddr>, way: Way) -> Daemon {
        self.daemon_with(name, listen, way, Enrolment::Open).await
    }

    async fn daemon_with(&self, name: &str, listen: Option<SocketAddr>, way: Way, enrolment: Enrolment) -> Daemon {
        let (daemon, mut served) = self.start_with(name, listen, way, enrolment);
        let status = until(async || {
            if served.is_finished() {
                panic!("the daemon of {name} ended: {:#}", (&mut served).await.unwrap().unwrap_err());
            }
            let status = daemon.client.ask::<DaemonStatus>(&DaemonRequest::Status).await;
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
        way: Way,
    ) -> (Daemon, tokio::task::JoinHandle<anyhow::Result<()>>) {
        self.start_with(name, listen, way, Enrolment::Open)
    }

    fn start_with(
        &self,
        name: &str,
        listen: Option<SocketAddr>,
        way: Way,
        enrolment: Enrolment,
    ) -> (Daemon, tokio::task::JoinHandle<anyhow::Result<()>>) {
        self.start_as(name, name, listen, way, enrolment)
    }

    /// Starts the daemon of a machine whose state directory is not called like its node.
    fn start_as(
        &self,
        machine: &str,
        name: &str,
        listen: Option<SocketAddr>,
        way: Way,
        enrolment: Enrolment,
    ) -> (Daemon, tokio::task::JoinHandle<anyhow::Result<()>>) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let paths = StatePaths::new(self.directory.path().join(machine));
        let listen = listen.unwrap_or_else(|| "127.0.0.1:0".parse().unwrap());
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
            way,
            etcd: None,
            enrolment,
            replicas: self.replicas,
        };
        let machine = PlayedMachine { name: name.into(), stage: Arc::clone(&self.stage) };
        let served = runtime.spawn(serve(settings, Arc::new(machine)));
        let client = Client::new(paths.control());
        (Daemon { runtime: Running(Some(runtime)), peer: listen, paths, client }, served)
    }

    async fn pair(&self) -> (Daemon, Daemon) {
        let a = self.daemon("A", None, Way::Create { prefixes: Vec::new() }).await;
        let b = self.daemon("B", None, Way::Join(a.peer)).await;
        (a, b)
    }

    fn route(&self, node: &str, address: impl Into<IpAddr>) -> Option<IpAddr> {
        self.stage.routes.lock().unwrap().get(&(node.to_owned(), address.into())).copied()
    }
}

impl Daemon {
    /// Ends it as SIGKILL would: at once, with the socket left behind.
    fn kill(mut self) -> SocketAddr {
        let runtime = self.runtime.0.take().unwrap();
        // In a thread of its own: it waits until nothing of the daemon is left, its locks above all.
        std::thread::spawn(move || runtime.shutdown_timeout(PATIENCE)).join().unwrap();
        self.peer
    }

    async fn run(&self, name: &str, program: &str, home: &str) -> Result<JobView, ClientError> {
        self.run_for(name, program, home, false).await
    }

    async fn run_for(&self, name: &str, program: &str, home: &str, restart: bool) -> Result<JobView, ClientError> {
        let request = RunRequest {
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
        };
        self.client.ask(&DaemonRequest::Run(request)).await
    }

    async fn jobs(&self) -> JobList {
        self.client.ask(&DaemonRequest::Jobs { all: true }).await.unwrap()
    }

    async fn job(&self, name: &str) -> Option<JobView> {
        self.jobs().await.jobs.into_iter().find(|job| job.name == name)
    }

    async fn kill_job(&self, job: &str, signal: i32) -> Result<(), ClientError> {
        self.client.ask(&DaemonRequest::Kill { job: job.into(), signal }).await
    }

    async fn move_job(&self, job: &str, node: &str) -> MoveEvent {
        let request = DaemonRequest::Move { job: job.into(), node: node.into(), sockets: SocketPlace::Along };
        let (_, mut connection) = self.client.open::<JobView>(&request).await.unwrap();
        loop {
            match connection.receive::<MoveEvent>().await.unwrap().expect("an end") {
                MoveEvent::Progress { .. } => {}
                end => return end,
            }
        }
    }

    async fn attach(&self, job: &str) -> Connection {
        let request = DaemonRequest::Attach { job: job.into(), from_offset: 0, input: false };
        self.client.open::<JobView>(&request).await.unwrap().1
    }

    async fn transfer(&self, job: &JobView, from_epoch: u64, from: &str, to: &str) -> TransferReply {
        let (job, from_node, to_node) = (job.id.clone(), from.to_owned(), to.to_owned());
        self.client.ask(&DaemonRequest::Transfer { job, from_epoch, from_node, to_node, home: None }).await.unwrap()
    }
}

/// Ends without waiting.
struct Running(Option<tokio::runtime::Runtime>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Asks until there is an answer.
async fn until<T>(mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let wait = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            tokio::time::sleep(STEP).await;
        }
    };
    tokio::time::timeout(PATIENCE, wait).await.expect("in time")
}

/// Reads a stream until at least `bytes` of output came, or to its end; checks that nothing is lost or doubled.
async fn read_output(connection: &mut Connection, next: &mut u64, bytes: u64) -> Option<Exit> {
    while *next < bytes {
        let event = tokio::time::timeout(PATIENCE, connection.receive::<AttachEvent>()).await.expect("in time");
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

#[tokio::test]
async fn a_request_that_is_too_long_is_refused_and_a_long_command_is_listed_in_brief() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    // The length alone is enough.
    let mut stream = tokio::net::UnixStream::connect(a.paths.control()).await.unwrap();
    stream.write_all(&(17u32 << 20).to_be_bytes()).await.unwrap();
    match Connection::from(stream).receive::<Reply<()>>().await.unwrap() {
        Some(Reply::Error(error)) => assert!(error.message.contains("too long") && error.hint.is_some(), "{error:?}"),
        other => panic!("{other:?}"),
    }
    a.run("long", &"x".repeat(1 << 16), "A").await.unwrap();
    for daemon in [&a, &b] {
        let listed = daemon.job("long").await.unwrap().argv.concat();
        assert!(listed.len() < 5000 && listed.ends_with('…'), "{} bytes", listed.len());
    }
}

#[tokio::test]
async fn a_job_is_seen_and_ended_from_any_node() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = b.run("web", "prog", "A").await.unwrap();
    assert_eq!((job.node.as_str(), job.state, job.epoch), ("A", JobState::Running, 1));
    assert_eq!(kind(b.run("web", "prog", "B").await.unwrap_err()), ErrorKind::Conflict, "names are unique");
    let seen = b.job("web").await.unwrap();
    assert_eq!((seen.id.as_str(), seen.state), (job.id.as_str(), JobState::Running));
    until(async || scene.route("B", job.address)).await;
    assert_eq!(scene.route("B", job.address), Some(a.peer.ip()));
    let address6 = job.address6.unwrap();
    until(async || scene.route("B", address6)).await;
    assert_eq!(scene.route("B", address6), "::1".parse().ok());
    assert_eq!(scene.route("A", job.address), None);

    let mut output = b.attach(&job.id[..8]).await;
    let mut next = 0;
    assert_eq!(read_output(&mut output, &mut next, 5).await, None);
    b.kill_job("web", 15).await.unwrap();
    assert_eq!(read_output(&mut output, &mut next, u64::MAX).await, Some(Exit::Signal(15)));

    until(async || a.job("web").await.filter(|job| job.exit == Some(Exit::Signal(15)))).await;
    until(async || scene.route("B", job.address).is_none().then_some(())).await;
    until(async || scene.route("B", job.address6.unwrap()).is_none().then_some(())).await;
    let again = until(async || b.run("web", "prog", "B").await.ok()).await;
    assert_ne!(again.address, job.address, "the address rests");
    assert_eq!(
        kind(a.client.ask::<()>(&DaemonRequest::Remove { job: "web".into() }).await.unwrap_err()),
        ErrorKind::Conflict
    );
    a.kill_job("web", 15).await.unwrap();
    until(async || a.client.ask::<()>(&DaemonRequest::Remove { job: again.id.clone() }).await.ok()).await;
    b.client.ask::<()>(&DaemonRequest::Remove { job: job.id.clone() }).await.unwrap();
    assert_eq!(a.jobs().await.jobs, []);
    assert_eq!(kind(a.kill_job("web", 15).await.unwrap_err()), ErrorKind::NotFound);
}

#[tokio::test]
async fn a_program_that_can_not_be_started_leaves_nothing() {
    let scene = Scene::new();
    let (a, _b) = scene.pair().await;
    assert_eq!(kind(a.run("web", "missing", "A").await.unwrap_err()), ErrorKind::NoSuchProgram);
    assert_eq!(a.jobs().await, JobList::default());
    assert_eq!(std::fs::read_dir(a.paths.jobs()).unwrap().count(), 0);
    a.run("web", "prog", "A").await.expect("the name is free");
    assert_eq!(kind(a.run("no name!", "prog", "A").await.unwrap_err()), ErrorKind::Invalid);
    assert_eq!(kind(a.run("x", "prog", "C").await.unwrap_err()), ErrorKind::NotFound, "there is no node C");
}

#[tokio::test]
async fn output_and_routes_follow_a_move() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = a.run("web", "prog", "A").await.unwrap();
    let mut output = a.attach("web").await;
    let mut next = 0;
    read_output(&mut output, &mut next, 3).await;

    // Asked at the node that does not have it.
    let end = b.move_job("web", "B").await;
    let MoveEvent::Done(MoveOutcome::Moved(summary)) = end else { panic!("{end:?}") };
    assert_eq!((summary.from.as_str(), summary.to.as_str(), summary.epoch), ("A", "B", 2));
    let seen = until(async || a.job("web").await.filter(|job| job.node == "B")).await;
    assert_eq!((seen.address, seen.epoch, seen.state), (job.address, 2, JobState::Running));
    until(async || scene.route("A", job.address)).await;
    until(async || scene.route("B", job.address).is_none().then_some(())).await;
    until(async || scene.route("B", job.address6.unwrap()).is_none().then_some(())).await;
    let goal = next + 10;
    assert_eq!(read_output(&mut output, &mut next, goal).await, None, "the stream goes on");
    until(async || (!a.paths.job(&job.id).root().exists()).then_some(())).await;

    a.kill_job("web", 15).await.unwrap();
    assert_eq!(read_output(&mut output, &mut next, u64::MAX).await, Some(Exit::Signal(15)));
}

/// The played shims can't encrypt, like those of the first release, so the daemons do it for them.
#[tokio::test]
async fn a_job_with_an_old_shim_moves_between_nodes_with_certificates() {
    let scene = Scene::new();
    let a = scene.secured().await;
    let b = scene.join("B", &a, a.token(None).await).await;
    a.run("web", "prog", "A").await.unwrap();
    let mut output = a.attach("web").await;
    let mut next = 0;
    read_output(&mut output, &mut next, 3).await;
    let end = b.move_job("web", "B").await;
    assert!(matches!(end, MoveEvent::Done(MoveOutcome::Moved(_))), "{end:?}");
    let goal = next + 10;
    assert_eq!(read_output(&mut output, &mut next, goal).await, None, "the stream goes on");
}

#[tokio::test]
async fn a_job_comes_back_while_the_process_of_its_former_shim_still_ends() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = a.run("web", "ends slowly", "A").await.unwrap();
    for (epoch, name, node, other) in [(2, "B", &b, &a), (3, "A", &a, &b), (4, "B", &b, &a), (5, "A", &a, &b)] {
        let end = a.move_job("web", name).await;
        assert!(matches!(end, MoveEvent::Done(MoveOutcome::Moved(_))), "{end:?}");
        let runs = |job: &JobView| (job.node.as_str(), job.epoch, job.state) == (name, epoch, JobState::Running);
        until(async || node.job("web").await.filter(runs)).await;
        until(async || (!other.paths.job(&job.id).root().exists()).then_some(())).await;
        assert!(node.paths.job(&job.id).root().exists());
    }
}

#[tokio::test]
async fn a_move_that_fails_leaves_the_job_where_it_was() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = a.run("web", "refuses", "A").await.unwrap();
    let end = a.move_job("web", "B").await;
    assert!(matches!(end, MoveEvent::Done(MoveOutcome::Aborted { .. })), "{end:?}");
    // Again at once, while the shim that refused it is still there.
    let end = a.move_job("web", "B").await;
    assert!(matches!(end, MoveEvent::Done(MoveOutcome::Aborted { .. })), "{end:?}");
    let seen = until(async || b.job("web").await.filter(|job| job.state == JobState::Running)).await;
    assert_eq!((seen.node.as_str(), seen.epoch), ("A", 1));
    until(async || (!b.paths.job(&job.id).root().exists()).then_some(())).await;
    let to_itself = DaemonRequest::Move { job: "web".into(), node: "A".into(), sockets: SocketPlace::Along };
    assert_eq!(kind(a.client.open::<JobView>(&to_itself).await.unwrap_err()), ErrorKind::Invalid);
}

#[tokio::test]
async fn jobs_outlive_their_daemon() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    let brief = b.run("brief", "prog", "B").await.unwrap();
    let mut output = a.attach("web").await;
    let mut next = 0;
    read_output(&mut output, &mut next, 3).await;

    let peer = b.kill();
    let gone = a.job("web").await.unwrap();
    assert_eq!(gone.state, JobState::Unreachable);
    assert!(!a.jobs().await.warnings.is_empty(), "it is said why");
    // The job ends while its daemon is down.
    let shim = Client::new(scene.directory.path().join("B/jobs").join(&brief.id).join("shim.sock"));
    shim.ask_with::<_, ()>(&ShimRequest::Kill { signal: 1 }).await.unwrap();

    let b = scene.daemon("B", Some(peer), Way::Join(a.peer)).await;
    let found = until(async || b.job("web").await.filter(|job| job.state == JobState::Running)).await;
    assert_eq!((found.id, found.epoch), (job.id, 1));
    let goal = next + 10;
    read_output(&mut output, &mut next, goal).await;
    until(async || a.job("brief").await.filter(|job| job.exit == Some(Exit::Signal(1)))).await;
    until(async || a.run("brief", "prog", "A").await.ok()).await;
}

#[tokio::test]
async fn jobs_outlive_an_older_copy_of_the_directory() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let old = a.run("old", "prog", "B").await.unwrap();
    let file = a.paths.directory();
    let restart = async |a: Daemon, change: &dyn Fn()| {
        let peer = a.kill();
        change();
        scene.daemon("A", Some(peer), Way::Create { prefixes: Vec::new() }).await
    };
    let copy = scene.directory.path().join("copy");
    let a = restart(a, &|| assert!(std::fs::copy(&file, &copy).is_ok())).await;
    let started = b.run("new", "prog", "B").await.unwrap();
    let MoveEvent::Done(MoveOutcome::Moved(_)) = b.move_job("old", "A").await else { panic!("moved") };

    let a = restart(a, &|| assert!(std::fs::copy(&copy, &file).is_ok())).await;
    let found = until(async || a.job("new").await).await;
    assert_eq!((found.id, found.address, found.node.as_str()), (started.id, started.address, "B"));
    until(async || a.job("old").await.filter(|job| job.node == "A")).await;
    let next = a.run("next", "prog", "B").await.unwrap();
    assert!(next.address != started.address && next.address != old.address);
    // Until then only its node knows it.
    until(async || a.client.ask::<JobInspection>(&DaemonRequest::Inspect { job: "new".into() }).await.ok()).await;
    let MoveEvent::Done(MoveOutcome::Moved(_)) = a.move_job("new", "A").await else { panic!("moved") };
}

#[tokio::test]
async fn a_job_whose_record_vanishes_during_its_move_runs_on() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = b.run("web", "never arrives", "B").await.unwrap();
    let forget = async || {
        let delete = DirectoryRequest::Transact(Transaction::default().delete(format!("job/{}", job.id)));
        let peers = super::peer::Peers::new("B", super::peer::Trust::load(&a.paths.root().join("nobody")).unwrap());
        let done = peers.exchange::<DirectoryReply>(a.peer, &PeerRequest::Directory(delete), STEP * 1000).await;
        assert!(matches!(done, Ok(Ok(DirectoryAnswer::Transact(Outcome::Done(_))))), "{done:?}");
    };
    // Nobody waits for the end of the move.
    let _ = tokio::time::timeout(STEP * 50, b.move_job("web", "A")).await;
    let shim = a.paths.job(&job.id).socket();
    until(async || shim.exists().then_some(())).await;
    forget().await;
    let reply = b.transfer(&job, 1, "B", "B").await;
    assert!(matches!(reply, TransferReply::Unknown { .. }), "A may still get it: {reply:?}");

    Connection::connect(&shim).await.unwrap().send(&ShimRequest::Kill { signal: 9 }).await.unwrap();
    until(async || (b.transfer(&job, 1, "B", "B").await == TransferReply::Won { epoch: 2 }).then_some(())).await;
    b.kill_job("web", 15).await.unwrap();
    until(async || a.run("web", "prog", "A").await.ok()).await;
    let lost = TransferReply::Lost { owner: None, epoch: 0 };
    assert_eq!(b.transfer(&job, 2, "B", "B").await, lost, "it has ended");
}

#[tokio::test]
async fn a_job_that_its_target_can_not_start_comes_back() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = b.run("web", "wins and dies", "B").await.unwrap();
    let MoveEvent::Done(MoveOutcome::Aborted { .. }) = b.move_job("web", "A").await else { panic!("not moved") };
    let back = until(async || match b.transfer(&job, 1, "B", "B").await {
        TransferReply::Unknown { .. } => None,
        answer => Some(answer),
    });
    assert_eq!(back.await, TransferReply::Won { epoch: 3 });
    assert_eq!(b.transfer(&job, 1, "B", "B").await, TransferReply::Won { epoch: 3 }, "asked again");
    until(async || (!a.paths.job(&job.id).root().exists()).then_some(())).await;
    b.kill_job("web", 15).await.unwrap();
    until(async || a.run("web", "prog", "A").await.ok()).await;
}

#[tokio::test]
async fn a_move_without_a_directory_ends_once_its_target_gives_up() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let c = scene.daemon("C", None, Way::Join(a.peer)).await;
    let jobs =
        [b.run("web", "stays undecided", "B").await.unwrap(), b.run("old", "stays undecided", "B").await.unwrap()];
    for job in &jobs {
        let _ = tokio::time::timeout(STEP * 10, b.move_job(&job.name, "C")).await;
        until(async || c.paths.job(&job.id).socket().exists().then_some(())).await;
    }
    let (at, peer) = (c.kill(), a.kill());
    let resolve = async |job: &str, gone: Option<&str>| {
        let request = DaemonRequest::ResolveMove { job: job.into(), gone: gone.map(Into::into) };
        b.client.ask::<ResolvedMove>(&request).await.map(|resolved| resolved.node)
    };
    assert_eq!(kind(resolve("old", Some("A")).await.unwrap_err()), ErrorKind::Conflict, "it doesn't move to A");
    assert_eq!(kind(resolve("old", None).await.unwrap_err()), ErrorKind::Unavailable, "C may run it");
    assert_eq!(resolve("old", Some("C")).await.unwrap(), "B");
    assert_eq!(kind(resolve("old", None).await.unwrap_err()), ErrorKind::Conflict, "it runs");

    // The target's word is enough.
    let (c, _served) = scene.start("C", Some(at), Way::Join(peer));
    until(async || b.job("web").await.filter(|job| job.state == JobState::Running)).await;

    let a = scene.daemon("A", Some(peer), Way::Create { prefixes: Vec::new() }).await;
    for job in ["web", "old"] {
        let known = until(async || a.job(job).await.filter(|job| job.epoch == 3)).await;
        assert_eq!((known.node.as_str(), known.state), ("B", JobState::Running));
    }
    let lost = TransferReply::Lost { owner: Some("B".into()), epoch: 1 };
    until(async || c.client.ask::<DaemonStatus>(&DaemonRequest::Status).await.ok()?.cluster).await;
    assert_eq!(c.transfer(&jobs[0], 1, "B", "C").await, lost, "C never runs it");
}

#[tokio::test]
async fn a_job_that_runs_at_its_target_stays_there_whatever_an_old_copy_of_the_directory_says() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let c = scene.daemon("C", None, Way::Join(a.peer)).await;
    let job = b.run("web", "is not heard", "B").await.unwrap();
    let (file, copy) = (a.paths.directory(), scene.directory.path().join("copy"));
    let restart = async |a: Daemon, from: &std::path::Path, to: &std::path::Path| {
        let peer = a.kill();
        std::fs::copy(from, to).unwrap();
        scene.daemon("A", Some(peer), Way::Create { prefixes: Vec::new() }).await
    };
    let a = restart(a, &file, &copy).await;
    // The move needs the directory, which B finds again after a moment.
    until(async || b.run("probe", "prog", "B").await.ok()).await;
    let _ = tokio::time::timeout(STEP * 50, b.move_job("web", "C")).await;
    until(async || c.paths.job(&job.id).begun(2).exists().then_some(())).await;
    let _a = restart(a, &copy, &file).await;
    let answer = until(async || match b.transfer(&job, 1, "B", "B").await {
        TransferReply::Unknown { .. } | TransferReply::NotMade { .. } => None,
        answer => Some(answer),
    });
    assert_eq!(answer.await, TransferReply::Lost { owner: Some("C".into()), epoch: 2 });
}

#[tokio::test]
async fn a_job_that_has_moved_on_is_not_run_again_on_request() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let c = scene.daemon("C", None, Way::Join(a.peer)).await;
    let job = b.run("web", "is not heard", "B").await.unwrap();
    let _ = tokio::time::timeout(STEP * 50, b.move_job("web", "C")).await;
    until(async || c.job("web").await.filter(|job| job.node == "C" && job.state == JobState::Running)).await;
    let MoveEvent::Done(MoveOutcome::Moved(_)) = c.move_job("web", "A").await else { panic!("moved") };
    until(async || (!c.paths.job(&job.id).root().exists()).then_some(())).await;
    a.kill();
    let request = DaemonRequest::ResolveMove { job: "web".into(), gone: None };
    let refused = b.client.ask::<ResolvedMove>(&request).await.unwrap_err();
    assert_eq!(kind(refused), ErrorKind::Unavailable, "it runs on A");
    let answer = b.transfer(&job, 1, "B", "B").await;
    assert!(!matches!(answer, TransferReply::Won { .. }), "B would run it too: {answer:?}");
}

#[tokio::test]
async fn a_damaged_job_file_costs_no_job() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    let path = scene.directory.path().join("B/jobs").join(&job.id).join("job.json");
    let whole = std::fs::read(&path).unwrap();
    let peer = b.kill();
    std::fs::write(&path, &whole[..whole.len() / 2]).unwrap();

    let b = scene.daemon("B", Some(peer), Way::Join(a.peer)).await;
    let found = until(async || b.job("web").await.filter(|job| job.state == JobState::Running)).await;
    assert_eq!((found.id, found.address), (job.id, job.address));
    assert_eq!(kind(a.run("web", "prog", "A").await.unwrap_err()), ErrorKind::Conflict, "the name is taken");
    assert_eq!(std::fs::read(&path).unwrap(), whole);
}

#[tokio::test]
async fn a_job_whose_shim_dies_is_lost_and_its_name_free() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    a.run("web", "prog", "A").await.unwrap();
    let mut output = b.attach("web").await;
    b.kill_job("web", 9).await.unwrap();
    let mut next = 0;
    assert_eq!(read_output(&mut output, &mut next, u64::MAX).await, Some(Exit::Lost));
    assert_eq!(b.job("web").await.unwrap().exit, Some(Exit::Lost));
    until(async || b.run("web", "prog", "B").await.ok()).await;
}

#[tokio::test]
async fn an_owner_changes_once_per_epoch() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = a.run("web", "prog", "A").await.unwrap();
    assert_eq!(b.transfer(&job, 1, "A", "B").await, TransferReply::Won { epoch: 2 });
    assert_eq!(b.transfer(&job, 1, "A", "B").await, TransferReply::Won { epoch: 2 }, "asked again");
    let lost = TransferReply::Lost { owner: Some("B".into()), epoch: 2 };
    assert_eq!(a.transfer(&job, 1, "A", "A").await, lost, "the fence comes too late");
    assert_eq!(a.transfer(&job, 2, "B", "B").await, TransferReply::Won { epoch: 3 }, "a fence");
    assert_eq!(a.transfer(&job, 2, "B", "A").await, TransferReply::Lost { owner: Some("B".into()), epoch: 3 });
}

#[tokio::test]
async fn without_the_directory_what_is_local_goes_on_and_nothing_is_guessed() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    until(async || b.job("web").await).await;
    let peer = a.kill();

    let list = b.jobs().await;
    assert_eq!(list.jobs.iter().map(|job| job.state).collect::<Vec<_>>(), [JobState::Running]);
    assert!(list.warnings.iter().any(|warning| warning.contains("directory")), "{:?}", list.warnings);
    let nodes: NodeList = b.client.ask(&DaemonRequest::Nodes).await.unwrap();
    assert_eq!(nodes.nodes.iter().map(|node| node.alive).collect::<Vec<_>>(), [false, true]);
    let reply = b.transfer(&job, 1, "B", "A").await;
    assert!(matches!(reply, TransferReply::Unknown { .. } | TransferReply::NotMade { .. }), "{reply:?}");
    assert_eq!(kind(b.run("more", "prog", "B").await.unwrap_err()), ErrorKind::Unavailable);
    b.kill_job("web", 15).await.unwrap();
    until(async || b.job("web").await.filter(|job| job.exit.is_some())).await;

    let a = scene.daemon("A", Some(peer), Way::Create { prefixes: Vec::new() }).await;
    until(async || a.run("web", "prog", "A").await.ok()).await;
}

#[tokio::test]
async fn nodes_that_do_not_belong_together_refuse_each_other() {
    let scene = Scene::new();
    let (a, _b) = scene.pair().await;
    let c = scene.daemon("C", None, Way::Create { prefixes: Vec::new() }).await;
    let peers = super::peer::Peers::new("B", super::peer::Trust::load(&a.paths.root().join("nobody")).unwrap());
    peers.set_cluster("another");
    let refused = peers.connect(a.peer).await.unwrap_err();
    assert!(refused.to_string().contains("belongs to cluster"), "{refused}");
    assert_eq!(c.job("web").await, None);
}

impl Daemon {
    async fn drain(&self, request: DrainRequest) -> Result<DrainReport, ClientError> {
        let (mut report, mut connection) = self.client.open::<DrainReport>(&DaemonRequest::Drain(request)).await?;
        while report.outcome.is_none() {
            let event = tokio::time::timeout(PATIENCE, connection.receive::<DrainEvent>()).await.expect("in time");
            match event.unwrap().expect("an end") {
                DrainEvent::Job(job) => match report.jobs.iter_mut().find(|known| known.id == job.id) {
                    Some(known) => *known = job,
                    None => report.jobs.push(job),
                },
                DrainEvent::Done(outcome) => report.outcome = Some(outcome),
            }
        }
        Ok(report)
    }

    async fn drained(&self) -> Vec<bool> {
        let nodes: NodeList = self.client.ask(&DaemonRequest::Nodes).await.unwrap();
        nodes.nodes.iter().map(|node| node.drained).collect()
    }
}

fn of(node: &str) -> DrainRequest {
    DrainRequest { node: Some(node.into()), ..DrainRequest::default() }
}

#[tokio::test]
async fn a_drained_node_stays_empty_until_it_is_undrained() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let c = scene.daemon("C", None, Way::Join(a.peer)).await;
    until(async || (a.drained().await.len() == 3).then_some(())).await;
    for name in ["one", "two", "three", "four"] {
        a.run(name, "prog", "B").await.unwrap();
    }
    let planned = c.drain(DrainRequest { dry_run: true, ..of("B") }).await.unwrap();
    assert_eq!((planned.outcome, planned.jobs.len()), (Some(DrainOutcome::Planned), 4));
    assert_eq!(c.drained().await, [false; 3], "nothing was done");

    let report = c.drain(DrainRequest { parallel: 2, ..of("B") }).await.unwrap();
    assert_eq!(report.outcome, Some(DrainOutcome::Empty), "{report:?}");
    assert!(report.jobs.iter().all(|job| job.state == DrainState::Moved && job.downtime_us == Some(1)), "{report:?}");
    let mut at: Vec<_> = a.jobs().await.jobs.into_iter().map(|job| job.node).collect();
    at.sort();
    assert_eq!(at, ["A", "A", "C", "C"]);
    assert_eq!(std::fs::read_dir(b.paths.jobs()).unwrap().count(), 0);

    // Also over a restart of its daemon.
    let peer = b.kill();
    let b = scene.daemon("B", Some(peer), Way::Join(a.peer)).await;
    assert_eq!(a.drained().await, [false, true, false]);
    let refused = a.run("five", "prog", "B").await.unwrap_err().to_string();
    assert_eq!(refused, "node B is drained and takes no jobs");
    let MoveEvent::Done(MoveOutcome::Refused { reasons }) = a.move_job("one", "B").await else { panic!("refused") };
    assert!(reasons[0].contains("migd undrain B"), "{reasons:?}");
    assert_eq!(c.drain(of("B")).await.unwrap().outcome, Some(DrainOutcome::Empty), "it may be asked again");

    assert!(a.client.ask::<bool>(&DaemonRequest::Undrain { node: Some("B".into()) }).await.unwrap());
    assert!(!b.client.ask::<bool>(&DaemonRequest::Undrain { node: None }).await.unwrap());
    b.run("five", "prog", "B").await.unwrap();
    assert_eq!(kind(a.drain(of("D")).await.unwrap_err()), ErrorKind::NotFound);
}

#[tokio::test]
async fn jobs_that_no_node_takes_are_named_before_any_moves() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    until(async || (a.drained().await.len() == 2).then_some(())).await;
    a.run("web", "prog", "A").await.unwrap();
    a.run("stubborn", "refuses", "A").await.unwrap();
    b.drain(of("B")).await.unwrap();
    let report = a.drain(of("A")).await.unwrap();
    assert_eq!(report.outcome, Some(DrainOutcome::Refused));
    assert!(report.jobs.iter().all(|job| job.state == DrainState::Stays), "{report:?}");
    assert!(report.jobs[0].obstacles[0].remedy.contains("migd undrain"), "{report:?}");
    assert_eq!(a.drained().await, [false, true], "the node is as it was");

    a.client.ask::<bool>(&DaemonRequest::Undrain { node: Some("B".into()) }).await.unwrap();
    let report = a.drain(DrainRequest { keep_going: true, ..of("A") }).await.unwrap();
    assert_eq!(report.outcome, Some(DrainOutcome::Remaining), "{report:?}");
    let state = |name: &str| report.jobs.iter().find(|job| job.name == name).map(|job| job.state);
    assert_eq!((state("web"), state("stubborn")), (Some(DrainState::Moved), Some(DrainState::Stays)), "{report:?}");
    assert_eq!(a.drained().await, [true, false]);
}

#[tokio::test]
async fn a_node_drained_at_shutdown_takes_jobs_after_the_next_boot() {
    use cluster_addr::{Cluster, DrainMark, Embedded, NodeRecord};
    let scene = Scene::new();
    let a = scene.daemon("A", None, Way::Create { prefixes: Vec::new() }).await;
    let at_shutdown = DrainRequest { until_boot: true, ..DrainRequest::default() };
    assert_eq!(a.drain(at_shutdown.clone()).await.unwrap().outcome, Some(DrainOutcome::Empty));
    assert_eq!(
        kind(a.drain(DrainRequest { node: Some("B".into()), ..at_shutdown }).await.unwrap_err()),
        ErrorKind::Invalid
    );
    let file = a.paths.directory();
    let peer = a.kill();
    let a = scene.daemon("A", Some(peer), Way::Create { prefixes: Vec::new() }).await;
    assert_eq!(a.drained().await, [true], "only the daemon was started anew");
    a.kill();
    {
        let engine = Arc::new(Embedded::open(&file).unwrap());
        let cluster = Cluster::open(engine, NodeRecord { name: "A".into(), peer, hops: Vec::new() }).await.unwrap();
        let mark = DrainMark { since_ms: 0, until_boot: Some("an earlier boot".into()) };
        cluster.set_drain_mark("A", Some(mark)).await.unwrap();
    }
    let a = scene.daemon("A", Some(peer), Way::Create { prefixes: Vec::new() }).await;
    assert_eq!(a.drained().await, [false]);
}

#[tokio::test]
async fn a_refusal_has_the_words_of_the_doctor() {
    let scene = Scene::new();
    let (a, _b) = scene.pair().await;
    a.run("web", "prog", "A").await.unwrap();
    let fault = Finding::new("there are no wheels", "nothing rolls", "buy wheels");
    let plant = |node: &str, prevented| {
        scene.stage.faults.lock().unwrap().insert(node.into(), fault.clone().preventing(prevented));
    };
    plant("A", Prevented::Move);
    let request = DaemonRequest::Move { job: "web".into(), node: "B".into(), sockets: SocketPlace::Along };
    let Err(ClientError::Api(error)) = a.client.open::<JobView>(&request).await else { panic!("it can't move") };
    assert_eq!(
        (error.message.as_str(), error.hint.as_deref()),
        ("there are no wheels: nothing rolls", Some("remedy: buy wheels"))
    );
    plant("A", Prevented::Run);
    let Err(ClientError::Api(error)) = a.run("more", "prog", "A").await else { panic!("it can't run") };
    assert_eq!(error.hint.as_deref(), Some("remedy: buy wheels"));
    plant("B", Prevented::Run);
    let MoveEvent::Done(MoveOutcome::Refused { reasons }) = a.move_job("web", "B").await else { panic!("refused") };
    assert_eq!(reasons, ["node B: there are no wheels: nothing rolls; remedy: buy wheels"]);
}

#[tokio::test]
async fn no_job_slips_onto_a_node_while_it_is_drained() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    until(async || (a.drained().await.len() == 2).then_some(())).await;
    for round in 0..5 {
        // Jobs start on B and move there until B refuses them.
        let on_b = std::cell::Cell::new(false);
        let start = async {
            for number in 0.. {
                if b.run(&format!("started-{round}-{number}"), "prog", "B").await.is_err() {
                    return number;
                }
                on_b.set(true);
            }
            unreachable!("the numbers don't end")
        };
        let send = async {
            for number in 0.. {
                let name = format!("sent-{round}-{number}");
                a.run(&name, "prog", "A").await.unwrap();
                if !matches!(a.move_job(&name, "B").await, MoveEvent::Done(MoveOutcome::Moved(_))) {
                    return number;
                }
            }
            unreachable!("the numbers don't end")
        };
        let drain = async {
            until(async || on_b.get().then_some(())).await;
            a.drain(DrainRequest { parallel: 4, ..of("B") }).await.unwrap()
        };
        let (started, sent, report) = tokio::join!(start, send, drain);
        assert_eq!(report.outcome, Some(DrainOutcome::Empty), "{report:?}");
        let left: Vec<_> = a.jobs().await.jobs.into_iter().filter(|job| job.node == "B").collect();
        assert!(started + sent > 0 && left.is_empty(), "{left:?}");
        for job in a.jobs().await.jobs {
            a.kill_job(&job.id, 15).await.unwrap();
            until(async || a.client.ask::<()>(&DaemonRequest::Remove { job: job.id.clone() }).await.ok()).await;
        }
        a.client.ask::<bool>(&DaemonRequest::Undrain { node: Some("B".into()) }).await.unwrap();
    }
}

#[tokio::test]
async fn a_node_keeps_its_jobs_when_another_cluster_takes_the_place_of_its_own() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    let (first, state) = (a.kill(), scene.directory.path().join("A"));
    std::fs::remove_dir_all(state).unwrap();

    // The first node is installed anew.
    let a = scene.daemon("A", Some(first), Way::Create { prefixes: Vec::new() }).await;
    let refused = until(async || match b.run("more", "prog", "B").await {
        Err(ClientError::Api(error)) if error.message.contains("belongs to cluster") => Some(error),
        _ => None,
    });
    assert_eq!(refused.await.kind, ErrorKind::Unavailable);
    assert_eq!(a.jobs().await.jobs, []);
    // The new cluster learns which of its addresses are in use.
    until(async || {
        let list: AddressList = a.client.ask(&DaemonRequest::Addresses(AddressRequest::List)).await.ok()?;
        list.reservations.iter().any(|reserved| reserved.addresses.contains(&job.address.into())).then_some(())
    })
    .await;
    assert_ne!(a.run("first", "prog", "A").await.unwrap().address, job.address);
    let second = b.kill();
    let (b, served) = scene.start("B", Some(second), Way::Join(first));
    let runs = |job: &JobView| job.state == JobState::Running;
    until(async || {
        let list = b.client.ask::<JobList>(&DaemonRequest::Jobs { all: true }).await.ok()?;
        list.jobs.into_iter().find(|found| found.id == job.id && runs(found))
    })
    .await;
    assert!(!served.is_finished());
    b.kill_job("web", 15).await.unwrap();
    let error = tokio::time::timeout(PATIENCE, served).await.expect("in time").unwrap().unwrap_err().to_string();
    assert!(error.contains("belongs to cluster"), "without jobs there is nothing to stay for: {error}");
}

#[tokio::test]
async fn a_job_without_files_keeps_its_address_until_it_ends() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    let peer = b.kill();
    let state = scene.directory.path().join("B");
    std::fs::remove_dir_all(&state).unwrap();

    let b = scene.daemon("B", Some(peer), Way::Join(a.peer)).await;
    assert_eq!(kind(b.run("web", "prog", "B").await.unwrap_err()), ErrorKind::Conflict);
    assert!(a.job("web").await.is_some_and(|found| found.address == job.address));
    scene.stage.shims.lock().unwrap().clear();
    until(async || b.run("web", "prog", "B").await.ok()).await;
}

#[tokio::test]
async fn jobs_without_files_keep_their_node_out_of_other_clusters() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    a.run("web", "prog", "A").await.unwrap();
    let peer = a.kill();
    std::fs::remove_dir_all(scene.directory.path().join("A")).unwrap();
    let other = scene.daemon("C", None, Way::Create { prefixes: Vec::new() }).await;
    for way in [Way::Create { prefixes: Vec::new() }, Way::Join(other.peer)] {
        let (daemon, served) = scene.start("A", Some(peer), way);
        let error = tokio::time::timeout(PATIENCE, served).await.expect("in time").unwrap().unwrap_err().to_string();
        assert!(error.contains("still running here"), "{error}");
        // The next one needs its port.
        daemon.kill();
    }
    drop(b);
}

#[tokio::test]
async fn a_copy_of_another_clusters_directory_is_refused() {
    let scene = Scene::new();
    let (a, b) = scene.pair().await;
    let other = scene.daemon("C", None, Way::Create { prefixes: Vec::new() }).await;
    let (first, copied) = (a.kill(), scene.directory.path().join("C/directory.redb"));
    other.kill();
    std::fs::copy(copied, scene.directory.path().join("A/directory.redb")).unwrap();
    let (_a, served) = scene.start("A", Some(first), Way::Create { prefixes: Vec::new() });
    let error = tokio::time::timeout(PATIENCE, served).await.expect("in time").unwrap().unwrap_err().to_string();
    assert!(error.contains("this node belongs to cluster"), "{error}");
    drop(b);
}
