//! A fake machine with fake shims, which need no namespaces, routes or processes.
//!
//! A fake shim writes one byte of output every few milliseconds, exits on SIGTERM, dies on SIGKILL without a final
//! event, and migrates by sending its output offset to the target. The job's `argv[0]` selects an injected fault.

use api::request;

use super::*;

/// One machine for all daemons of a test. Shims run on its runtime, so that they survive daemons.
pub struct FakeHost {
    pub runtime: Option<tokio::runtime::Runtime>,
    pub routes: Mutex<BTreeMap<(String, IpAddr), IpAddr>>,
    /// The injected doctor finding of each node.
    pub faults: Mutex<BTreeMap<String, Finding>>,
    /// The running shims, with their nodes' names.
    pub shims: Arc<Mutex<Vec<(String, RunningShim)>>>,
}

impl Drop for FakeHost {
    fn drop(&mut self) {
        // The last reference may be dropped in a task, where blocking is not allowed.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The name of a node that can't run the kernel TCP engine.
pub const OLD_KERNEL: &str = "old-kernel";

/// The name of a node that is slow to add a route.
pub const SLOW_ROUTES: &str = "slow-routes";

pub struct FakeMachine {
    pub name: String,
    pub host: Arc<FakeHost>,
}

impl Machine for FakeMachine {
    fn check_kernel_tcp(&self) -> io::Result<()> {
        if self.name == OLD_KERNEL { Err(io::Error::other("no BTF")) } else { Ok(()) }
    }

    fn refuse_limits(&self, _: &Limits) -> Result<(), ApiError> {
        Ok(())
    }

    fn start_shim(&self, job: &JobPaths, listener: StdListener, _: EnvironmentFile) -> io::Result<ShimExit> {
        listener.set_nonblocking(true)?;
        let job = job.clone();
        let id = job.root().file_name().unwrap().to_string_lossy().parse().unwrap();
        let running = RunningShim { job: id, directory: job.root().to_owned(), process: 1 };
        let entry = (self.name.clone(), running);
        let shims = Arc::clone(&self.host.shims);
        shims.lock().push(entry.clone());
        let shim = self.host.runtime.as_ref().unwrap().spawn(async move {
            let slowly = Shim::run(job, UnixListener::from_std(listener).unwrap()).await;
            shims.lock().retain(|shim| *shim != entry);
            slowly
        });
        Ok(Box::pin(async move {
            if shim.await.unwrap_or_default() {
                // Simulates a process that takes very long to exit.
                std::future::pending::<()>().await;
            }
        }))
    }

    /// Unit tests are unoptimized and share the machine with each other.
    fn needs_etcd_trial(&self) -> bool {
        false
    }

    fn route_via(&self, address: IpAddr, node: &NodeAddress, _: bool) -> io::Result<bool> {
        let via = node.hop_for(address).ok_or(io::ErrorKind::AddrNotAvailable)?;
        if self.name == SLOW_ROUTES {
            daemon_node::task::block(|| std::thread::sleep(STEP * 60));
        }
        self.host.routes.lock().insert((self.name.clone(), address), via);
        Ok(false)
    }

    fn announce(&self, _: &[IpAddr]) {}

    fn uplink_networks(&self) -> Vec<IpNet> {
        vec!["127.0.0.0/8".parse().unwrap()]
    }

    fn is_on_link(&self, _: IpAddr) -> io::Result<bool> {
        Ok(true)
    }

    fn unroute(&self, address: IpAddr, _: bool) -> io::Result<()> {
        self.host.routes.lock().remove(&(self.name.clone(), address));
        Ok(())
    }

    fn routed_addresses(&self) -> Vec<IpAddr> {
        let routes = self.host.routes.lock();
        routes.keys().filter(|(name, _)| *name == self.name).map(|(_, address)| *address).collect()
    }

    fn configure_network(&self, _: &Requirements) -> io::Result<()> {
        Ok(())
    }

    fn tunnel_state(&self, _: &NodeAddress) -> TunnelState {
        TunnelState::Open
    }

    fn restore_network(&self) -> io::Result<()> {
        Ok(())
    }

    fn clean_up(&self, _: &[IpAddr], _: &[String]) -> io::Result<()> {
        Ok(())
    }

    fn faults(&self, _: &std::path::Path) -> Vec<Finding> {
        self.host.faults.lock().get(&self.name).cloned().into_iter().collect()
    }

    fn respects_firewall(&self) -> bool {
        false
    }

    fn obstacles(&self, _: IpAddr) -> Vec<Obstacle> {
        Vec::new()
    }

    fn shims(&self) -> Vec<RunningShim> {
        let shims = self.host.shims.lock();
        shims.iter().filter(|(name, _)| *name == self.name).map(|(_, shim)| shim.clone()).collect()
    }

    fn remove_cgroup(&self, _: JobId) -> ShimExit {
        Box::pin(async {})
    }
}

/// The source of a job that "stays undecided" waits for this file in the job's directory.
pub const MAY_FENCE: &str = "may-fence";

/// A fake shim.
struct Shim {
    paths: JobPaths,
    file: JobFile,
    event: watch::Sender<ShimEvent>,
    /// The number of output bytes so far; see [`text`].
    output: AtomicU64,
    dead: watch::Sender<bool>,
}

/// The output of a fake job from `offset` to `end`, which is the same on every node.
pub fn text(offset: u64, end: u64) -> Vec<u8> {
    (offset..end).map(|at| b'a' + u8::try_from(at % 26).unwrap()).collect()
}

impl Shim {
    /// Runs until the job has exited or migrated. Returns whether the shim's process should then never exit.
    async fn run(paths: JobPaths, listener: UnixListener) -> bool {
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
                    tasks.spawn(async move { shim.handle(accepted.unwrap().0.into()).await });
                }
                _ = dead.wait_for(|dead| *dead) => return false,
                () = tokio::time::sleep(STEP) => {
                    if matches!(*shim.event.borrow(), ShimEvent::Running { .. }) {
                        shim.output.fetch_add(1, Ordering::SeqCst);
                    }
                }
                event = event.wait_for(daemon_jobs::run::supervise::is_final) => break event.unwrap().clone(),
            }
        };
        if let ShimEvent::Exited(exit) = last {
            write_json(&shim.paths.exit(), &ExitFile::now(exit)).unwrap();
        }
        // Deliver the final event to current and imminent watchers.
        let farewell = async {
            while let Ok((stream, _)) = listener.accept().await {
                let shim = Arc::clone(&shim);
                tasks.spawn(async move { shim.handle(stream.into()).await });
            }
        };
        let _ = tokio::time::timeout(Duration::from_millis(200), farewell).await;
        shim.file.spec.argv[0] == "ends slowly" && matches!(last, ShimEvent::Moved { .. })
    }

    async fn handle(self: Arc<Self>, mut connection: Connection) {
        let Ok(Some(request)) = connection.receive::<ShimRequest>().await else { return };
        // Fake shims ignore the keys of their connections.
        let request = if let ShimRequest::Encrypted { request, .. } = request { *request } else { request };
        match request {
            ShimRequest::Status => {
                let is_receiving =
                    *self.event.borrow() == ShimEvent::Receiving && self.file.spec.argv[0] != "reports late";
                let status = api::ShimStatus {
                    has_file_record: false,
                    pages_at: None,
                    health: None,
                    has_notified: None,
                    id: self.file.spec.id,
                    state: if is_receiving { api::ShimState::Receiving } else { api::ShimState::Running },
                    epoch: self.file.epoch,
                    // No process has this PID.
                    shim_pid: 0,
                    pid: Some(2),
                    output_bytes: 0,
                    home: None,
                    release: Some(daemon_node::release::VERSION.into()),
                };
                let _ = connection.send(&Reply::Ok(status)).await;
            }
            ShimRequest::Network => drop(connection.send(&Reply::Ok(api::JobNetwork::default())).await),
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
                    let last = daemon_jobs::run::supervise::is_final(&now);
                    if connection.send(&now).await.is_err() || last || event.changed().await.is_err() {
                        return;
                    }
                }
            }
            ShimRequest::Attach { from_offset, .. } => self.attach(connection, from_offset).await,
            ShimRequest::Survey(_) => drop(connection.send(&Reply::Ok(api::Survey::default())).await),
            ShimRequest::Depart { target, epoch, .. } => self.move_out(connection, target, epoch).await,
            ShimRequest::Receive { source } => self.receive(connection, source.name).await,
            ShimRequest::Line { .. }
            | ShimRequest::Cancel
            | ShimRequest::RepairLinks { .. }
            | ShimRequest::WatchStatus => {}
            ShimRequest::GiveUpAddresses => drop(connection.send(&Reply::Ok(())).await),
            _ => {
                let error = ApiError::new(ErrorKind::Internal, "not supported by the fake shim");
                let _ = connection.send(&Reply::<()>::Error(error)).await;
            }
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
        if self.file.spec.argv[0] == "is not heard" && epoch == 1 {
            return std::future::pending().await;
        }
        let outcome = match stream.read_u64().await {
            Ok(won) => {
                self.event.send_replace(ShimEvent::Moved { to: target.name.clone(), epoch: won });
                MigrationOutcome::Moved(Box::new(MigrationSummary {
                    from: self.file.node.name.clone(),
                    to: target.name,
                    epoch: won,
                    downtime_us: 1,
                    total_us: 2,
                    precopy_bytes: 0,
                    freeze_bytes: 8,
                    phases: Vec::new(),
                    throttled: None,
                    predicted_downtime: None,
                    post_copy: None,
                }))
            }
            Err(error) => {
                self.event.send_replace(ShimEvent::Running { epoch });
                MigrationOutcome::aborted("residual", vec![api::Obstacle::new("link", error.to_string())])
            }
        };
        let _ = connection.send(&MigrationEvent::Done(outcome)).await;
    }

    /// Repeats a fence until it wins, as a real shim does when its target is silent.
    async fn fence(&self, epoch: u64) -> u64 {
        let node = &self.file.node.name;
        let fence = request::Transfer::new(self.file.spec.id, epoch, node.clone(), node.clone(), None);
        loop {
            tokio::time::sleep(STEP).await;
            if self.paths.root().join(MAY_FENCE).exists()
                && let Ok(TransferReply::Won { epoch }) = Client::new(self.file.control.clone()).call(&fence).await
            {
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
        let transfer = request::Transfer::new(spec.id, *epoch, source, node.name.clone(), None);
        let client = Client::new(control.clone());
        let won = loop {
            match client.call(&transfer).await {
                Ok(TransferReply::Won { epoch }) => break epoch,
                Ok(TransferReply::Lost { .. }) => panic!("no other node competes for the job"),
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
        if spec.argv[0] == "reports late" {
            stream.write_u64(won).await.unwrap();
            tokio::time::sleep(STEP * 40).await;
            self.event.send_replace(ShimEvent::Running { epoch: won });
            return;
        }
        self.event.send_replace(ShimEvent::Running { epoch: won });
        stream.write_u64(won).await.unwrap();
    }
}

fn stream_of(connection: &mut Connection) -> TcpStream {
    let stream = std::net::TcpStream::from(connection.take_descriptor().expect("comes with the request"));
    stream.set_nonblocking(true).unwrap();
    TcpStream::from_std(stream).unwrap()
}
