//! The control thread, which serves the shim's control socket.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener as StdListener;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use api::{
    ApiError, CaptureEvent, Channel, Connection, ErrorKind, FilePlan, MigrationEvent, MigrationLimits, NodeAddress,
    Reply, ShimEvent, ShimRequest, ShimState, ShimStatus, SocketPlacement, Survey,
};
use identity::{Fingerprint, LinkEnd, LinkKey};
use lifecycle::containers::Member;
use netplane::PeerNode;
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};

use super::attachment::Attachment;
use super::commands::{CancelFlag, Command, CommandSender, Departure, Query};
use super::migration::liveness;
use super::{Shared, has_left, is_final};

/// How long clients may take to receive the final event.
const FINAL_EVENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a signal request waits for a running migration to finish.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The control thread.
#[derive(Debug)]
pub struct Control {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Control {
    /// Sends the final events to all clients, and stops the thread.
    pub fn finish(self) {
        // The thread may have exited already, after logging an error.
        let _ = self.stop.send(());
        let _ = self.thread.join();
    }
}

#[derive(Debug, Clone)]
struct Server {
    shared: Arc<Shared>,
    commands: CommandSender,
    /// The flag of the latest outgoing migration.
    cancel: Arc<Mutex<CancelFlag>>,
    /// Each open connection holds a clone; the channel closes with the last of them.
    _open: mpsc::Sender<()>,
}

/// Starts the thread that serves `listener`.
///
/// # Errors
/// The thread or its runtime can't be created.
pub fn start(listener: StdListener, shared: Arc<Shared>, commands: CommandSender) -> io::Result<Control> {
    listener.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    {
        let _context = runtime.enter();
        // Catch SIGXFSZ. Tokio's handler stays installed after the stream is dropped.
        drop(signal(host::job_log::FILE_TOO_LARGE)?);
    }
    let (stop, stopped) = oneshot::channel();
    let thread = std::thread::Builder::new().name("control".into()).spawn(move || {
        runtime.block_on(async move {
            if let Err(error) = serve(listener, shared, commands, stopped).await {
                tracing::error!(%error, "the control socket is not served any more");
            }
        });
    })?;
    Ok(Control { stop, thread })
}

async fn serve(
    listener: StdListener,
    shared: Arc<Shared>,
    commands: CommandSender,
    mut stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let listener = UnixListener::from_std(listener)?;
    let resolving = Arc::clone(&shared);
    tokio::spawn(async move { resolving.services.resolve(&resolving.file.control).await });
    tokio::spawn(super::health::monitor::run(Arc::clone(&shared), commands.clone()));
    let (open, mut all_closed) = mpsc::channel(1);
    let server = Server { shared, commands, cancel: Arc::default(), _open: open };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    let server = server.clone();
                    tokio::spawn(async move {
                        if let Err(error) = server.handle(stream.into()).await {
                            tracing::debug!(%error, "a control connection broke");
                        }
                    });
                }
                Err(error) => {
                    // This may be a temporary shortage of fds.
                    tracing::warn!(%error, "can't accept a control connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
            _ = terminate.recv() => drop(server.commands.send(Command::Shutdown)),
            _ = interrupt.recv() => drop(server.commands.send(Command::Shutdown)),
            _ = &mut stopped => break,
        }
    }
    drop(server);
    // The channel closes with the last connection.
    if tokio::time::timeout(FINAL_EVENT_TIMEOUT, all_closed.recv()).await.is_err() {
        tracing::warn!("a client did not receive the last events in time");
    }
    Ok(())
}

impl Server {
    async fn handle(self, mut connection: Connection) -> io::Result<()> {
        let Some(body) = connection.receive_body().await? else { return Ok(()) };
        let (request, keys, nodes) = match ShimRequest::decode(&body)? {
            ShimRequest::Encrypted { keys, nodes, request } => (*request, keys, nodes),
            request => (request, Vec::new(), Vec::new()),
        };
        let (shared, commands) = (&self.shared, &self.commands);
        let (mut keys, mut nodes) = (keys.into_iter(), nodes.into_iter());
        let mut link = || self.link(&mut connection, keys.next().flatten(), nodes.next().flatten());
        match request {
            ShimRequest::Status => connection.send(&Reply::Ok(self.status())).await,
            ShimRequest::WatchStatus => self.watch_status(connection).await,
            ShimRequest::File => connection.send(&Reply::Ok(&self.shared.file)).await,
            ShimRequest::Capture { number, snap_length } => {
                connection.send(&Reply::Ok(())).await?;
                self.capture(connection, number, snap_length).await
            }
            ShimRequest::RepairLinks { announce } => {
                self.commands.send(Command::RepairLinks { announce });
                connection.send(&Reply::Ok(())).await
            }
            ShimRequest::GiveUpAddresses => {
                self.commands.send(Command::RelinquishAddresses);
                connection.send(&Reply::Ok(())).await
            }
            ShimRequest::SetLimits(limits) => connection.send(&Reply::from(self.shared.set_limits(limits))).await,
            ShimRequest::Kill { signal } => {
                self.shared.health.note_signal(signal);
                let response = self.kill(signal).await;
                connection.send(&Reply::from(response)).await
            }
            ShimRequest::Attach { from_offset, follow, input } => {
                self.attach(connection, None, from_offset, follow, input).await
            }
            ShimRequest::Watch => self.watch(connection).await,
            ShimRequest::Line { from, epoch } => {
                let response = self.relay(PeerNode { node: from, epoch }, link()).await;
                connection.send(&Reply::from(response)).await
            }
            ShimRequest::Receive { source } => {
                let response = self.receive(source, link(), link());
                connection.send(&Reply::from(response)).await
            }
            ShimRequest::EndLinks { nodes } => {
                let ended = self.shared.peers.end(&nodes).map_err(ApiError::internal);
                connection.send(&Reply::from(ended)).await
            }
            ShimRequest::Cancel => {
                let response = match self.shared.status().state {
                    ShimState::Receiving => {
                        self.commands.send(Command::Cancel);
                        Ok(())
                    }
                    _ => {
                        Err(ApiError::new(ErrorKind::Conflict, format!("job {} runs here", self.shared.file.spec.name)))
                    }
                };
                connection.send(&Reply::from(response)).await
            }
            ShimRequest::Inspect => {
                let response = match shared.status().state {
                    ShimState::Moving { to } => Ok(serde_json::json!({ "moving_to": to })),
                    _ => self.request_main(|reply| Command::Query { query: Query::Inspect, reply }).await,
                };
                connection.send(&Reply::from(response)).await
            }
            ShimRequest::Sockets => self.query(connection, Query::Sockets).await,
            ShimRequest::Connections => self.query(connection, Query::Connections).await,
            ShimRequest::Network => self.query(connection, Query::Network).await,
            ShimRequest::SocketMemory => self.pass_on(connection, Command::SocketMemory).await,
            ShimRequest::IsBusy => super::health::activity::serve(connection).await,
            ShimRequest::Survey(plan) => {
                let survey = self.request_main(|reply| Command::Survey { plan, reply }).await;
                connection.send(&Reply::from(survey.map(|survey| Survey { applies_limits: true, ..survey }))).await
            }
            ShimRequest::Depart { target, epoch, sockets, plan, link: (key, node), limits } => {
                let stream = self.link(&mut connection, key, node);
                self.move_out(connection, (target, epoch, sockets), *plan, *limits, stream).await
            }
            ShimRequest::Predict { link, limits } => {
                self.pass_on(connection, |reply| Command::Predict { link, limits, reply }).await
            }
            ShimRequest::CancelDeparture => {
                self.cancel.lock().set();
                connection.send(&Reply::Ok(())).await
            }
            ShimRequest::Channel { from, channel, link } => self.add_channel(connection, &from, channel, link).await,
            ShimRequest::BeginUpgrade(options) => {
                connection.send(&Reply::from(super::upgrade::requests::begin(shared, commands, *options).await)).await
            }
            ShimRequest::FollowUpgrade(seen) => {
                connection.send(&Reply::from(super::upgrade::requests::follow(shared, &seen).await)).await
            }
            ShimRequest::Container { name, action } => {
                self.pass_on(connection, |reply| Command::Container(Member::new(name.as_deref()), action, reply)).await
            }
            ShimRequest::AttachContainer { name, from_offset, follow, input } => {
                self.attach(connection, Some(Member::new(name.as_deref())), from_offset, follow, input).await
            }
            ShimRequest::Exec(exec) => super::exec::serve::handle(shared, commands, connection, None, exec).await,
            ShimRequest::ExecInContainer(name, request) => {
                let ShimRequest::Exec(exec) = *request else { return Err(io::ErrorKind::InvalidData.into()) };
                super::exec::serve::handle(shared, commands, connection, Some(name), exec).await
            }
            ShimRequest::PortForward { port } => {
                shared.services.forward(connection, &shared.file.spec.name, port).await
            }
            ShimRequest::Pause { timeout_ms } => super::pause::serve(shared, commands, connection, timeout_ms).await,
            ShimRequest::GetLease => connection.send(&Reply::Ok(shared.lease.get())).await,
            ShimRequest::SetLease(lease) => connection.send(&Reply::from(shared.lease.set(lease))).await,
            ShimRequest::Rebind => self.pass_on(connection, Command::Rebind).await,
            ShimRequest::SetNetworkPolicy(policy) => {
                self.pass_on(connection, |reply| Command::SetPolicy(policy, reply)).await
            }
            ShimRequest::Notice(line) => {
                shared.stdio.borrow().iter().for_each(|stdio| stdio.append_notice(&line));
                connection.send(&Reply::Ok(())).await
            }
            ShimRequest::FileRecord { after, is_new_pass } => {
                connection.send(&Reply::from(shared.files.page(after, is_new_pass).await)).await
            }
            ShimRequest::NoteFiles(paths) => {
                shared.files.note(&paths);
                connection.send(&Reply::Ok(())).await
            }
            // One within another.
            ShimRequest::Encrypted { .. } => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    async fn add_channel(
        &self,
        mut connection: Connection,
        from: &str,
        channel: Channel,
        (key, node): (Option<LinkKey>, Option<Fingerprint>),
    ) -> io::Result<()> {
        let socket = connection.take_descriptor().ok_or(io::ErrorKind::InvalidInput)?;
        if !self.shared.channels.admits(from) {
            let message = format!("job {} is not migrating to or from node {from}", self.shared.file.spec.name);
            return connection.send(&Reply::<()>::Error(ApiError::new(ErrorKind::Conflict, message))).await;
        }
        connection.send(&Reply::Ok(())).await?;
        // The daemon still has to respond on the socket.
        connection.receive::<()>().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        rustix::io::ioctl_fionbio(&socket, false)?;
        if let Some(node) = node {
            self.shared.peers.note(node, socket.as_fd());
        }
        self.shared.channels.add(channel, LinkEnd::new(socket, key));
        Ok(())
    }

    /// Takes the next socket that was passed with the request (SCM_RIGHTS), and registers it for the peer `node`.
    fn link(&self, connection: &mut Connection, key: Option<LinkKey>, node: Option<Fingerprint>) -> Option<LinkEnd> {
        let socket = connection.take_descriptor()?;
        if let Some(node) = node {
            self.shared.peers.note(node, socket.as_fd());
        }
        Some(LinkEnd::new(socket, key))
    }

    async fn move_out(
        &self,
        connection: Connection,
        (target, epoch, sockets): (NodeAddress, u64, SocketPlacement),
        plan: FilePlan,
        limits: MigrationLimits,
        stream: Option<LinkEnd>,
    ) -> io::Result<()> {
        let (progress, events) = mpsc::unbounded_channel();
        if let Some(stream) = stream {
            let cancel = CancelFlag::default();
            *self.cancel.lock() = cancel.clone();
            self.shared.channels.expect(&target.name);
            self.commands.send(Command::MoveOut(Box::new(Departure {
                target,
                epoch,
                sockets,
                plan,
                stream,
                progress,
                limits,
                cancel,
            })));
            tokio::spawn(liveness::watch(Arc::clone(&self.shared)));
        } else {
            let error = ApiError::new(ErrorKind::Invalid, "the migration request has no connection attached");
            // The receiver still exists, so this can't fail.
            let _ = progress.send(MigrationEvent::Failed(error));
            drop(progress);
        }
        self.forward(events, connection).await
    }

    async fn query(&self, connection: Connection, query: Query) -> io::Result<()> {
        self.pass_on(connection, |reply| Command::Query { query, reply }).await
    }

    /// Has the main thread serve a request, and sends its response to the client.
    async fn pass_on<T: serde::Serialize>(
        &self,
        mut connection: Connection,
        command: impl FnOnce(oneshot::Sender<Result<T, ApiError>>) -> Command,
    ) -> io::Result<()> {
        connection.send(&Reply::from(self.request_main(command).await)).await
    }

    /// Sends a request to the main thread. Fails during a migration, when that thread is busy.
    async fn request_main<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, ApiError>>) -> Command,
    ) -> Result<T, ApiError> {
        let name = &self.shared.file.spec.name;
        if let ShimState::Moving { to } = self.shared.status().state {
            let error = ApiError::new(ErrorKind::Unavailable, format!("job {name} is moving to node {to}"));
            return Err(error.hint("try again after the migration"));
        }
        let (reply, response) = oneshot::channel();
        self.commands.send(command(reply));
        let gone = |_| ApiError::new(ErrorKind::Unavailable, format!("job {name} does not run on this node"));
        response.await.map_err(gone)?
    }

    /// Forwards the progress events of a migration to the client.
    async fn forward(
        &self,
        mut events: mpsc::UnboundedReceiver<MigrationEvent>,
        mut connection: Connection,
    ) -> io::Result<()> {
        let mut last = None;
        while let Some(event) = events.recv().await {
            connection.send(&event).await?;
            last = Some(event);
        }
        if matches!(last, Some(MigrationEvent::Done(_) | MigrationEvent::Failed(_))) {
            return Ok(());
        }
        // The job left or exited before the main thread read the request. Wait for the event that gives the reason.
        let mut event = self.shared.event.subscribe();
        let ended =
            tokio::time::timeout(FINAL_EVENT_TIMEOUT, event.wait_for(|event| event.as_ref().is_some_and(has_left)))
                .await;
        let became = match ended.ok().and_then(|ended| ended.ok()?.clone()) {
            Some(ShimEvent::Moved { to, .. } | ShimEvent::Home { to, .. }) => format!("has just moved to node {to}"),
            Some(ShimEvent::Exited(_)) => "exited before it could migrate".to_owned(),
            _ => "is lost: its shim is exiting".to_owned(),
        };
        let message = format!("job {} {became}", self.shared.file.spec.name);
        connection.send(&MigrationEvent::Failed(ApiError::new(ErrorKind::Conflict, message))).await
    }

    fn receive(
        &self,
        source: api::NodeAddress,
        stream: Option<LinkEnd>,
        relay: Option<LinkEnd>,
    ) -> Result<(), ApiError> {
        if !matches!(self.shared.status().state, ShimState::Receiving | ShimState::Home { .. }) {
            return Err(ApiError::new(ErrorKind::Conflict, format!("job {} runs here", self.shared.file.spec.name)));
        }
        let stream = stream
            .ok_or_else(|| ApiError::new(ErrorKind::Invalid, "the migration request has no connection attached"))?;
        self.shared.channels.expect(&source.name);
        self.commands.send(Command::Receive { source, stream, relay });
        let control = self.shared.file.control.clone();
        tokio::task::spawn_blocking(move || super::daemon::prepare_transfer(&control));
        Ok(())
    }

    fn status(&self) -> ShimStatus {
        let status = self.shared.status();
        let output_bytes = self.shared.stdio.borrow().as_ref().map_or(0, |stdio| *stdio.output_offset().borrow());
        ShimStatus {
            id: self.shared.file.spec.id,
            state: status.state,
            epoch: status.epoch,
            shim_pid: std::process::id(),
            pid: status.root.map(sys::Pid::as_raw),
            output_bytes,
            home: self.shared.home(),
            release: Some(env!("CARGO_PKG_VERSION").into()),
            pages_at: self.shared.pages_at(),
            health: self.shared.health.report(),
            has_notified: *self.shared.upgrades.has_notified.borrow(),
            has_file_record: self.shared.files.get().is_some(),
        }
    }

    async fn relay(&self, peer: PeerNode, relay: Option<LinkEnd>) -> Result<(), ApiError> {
        let relay =
            relay.ok_or_else(|| ApiError::new(ErrorKind::Invalid, "the relay request has no connection attached"))?;
        let (reply, response) = oneshot::channel();
        self.commands.send(Command::Relay { relay, peer, reply });
        response.await.map_err(|_| {
            let name = &self.shared.file.spec.name;
            ApiError::new(ErrorKind::Unavailable, format!("the sockets of job {name} are not on this node"))
        })
    }

    /// Streams the job's packets while it runs on this node. The last event says whether it migrated or exited.
    async fn capture(&self, connection: Connection, number: u64, snap_length: u32) -> io::Result<()> {
        let mut event = self.shared.event.subscribe();
        let (mut receiver, mut sender) = connection.split();
        // Wait until an incoming job has its network. Migrated captures buffer their packets until they are claimed.
        let here = |event: &Option<ShimEvent>| !matches!(event, None | Some(ShimEvent::Receiving));
        if event.wait_for(here).await.is_err() {
            return Ok(());
        }
        let (reply, response) = oneshot::channel();
        self.commands.send(Command::Capture { number, snap_length, reply });
        if let Ok(stream) = response.await {
            let mut stream = match stream {
                Ok(stream) => stream,
                Err(error) => {
                    let message = format!("can't capture the packets of job {}: {error}", self.shared.file.spec.name);
                    return sender.send(&CaptureEvent::Failed(ApiError::new(ErrorKind::Conflict, message))).await;
                }
            };
            loop {
                tokio::select! {
                    blocks = stream.next() => match blocks {
                        Some(blocks) => sender.send(&CaptureEvent::Packets { blocks }).await?,
                        None => break,
                    },
                    // The client sends nothing more; this notices when it disconnects.
                    _ = receiver.receive::<serde_json::Value>() => return Ok(()),
                }
            }
        }
        // The job's network has left this node. Wait for the event that gives the reason.
        let ended =
            tokio::time::timeout(FINAL_EVENT_TIMEOUT, event.wait_for(|event| event.as_ref().is_some_and(has_left)))
                .await;
        let last = match ended.ok().and_then(|ended| ended.ok()?.clone()) {
            Some(ShimEvent::Moved { to, .. } | ShimEvent::Home { to, .. }) => CaptureEvent::Moved { node: to },
            Some(ShimEvent::Failed(error)) => CaptureEvent::Failed(error),
            Some(ShimEvent::Exited(_)) => CaptureEvent::Ended,
            _ => {
                let name = &self.shared.file.spec.name;
                let message = format!("the packet capture of job {name} has stopped unexpectedly");
                CaptureEvent::Failed(ApiError::new(ErrorKind::Unavailable, message))
            }
        };
        sender.send(&last).await
    }

    async fn kill(&self, signal: i32) -> Result<(), ApiError> {
        let name = &self.shared.file.spec.name;
        if !(0..=nix::libc::SIGRTMAX()).contains(&signal) {
            return Err(ApiError::new(ErrorKind::Invalid, format!("there is no signal {signal}")));
        }
        let mut event = self.shared.event.subscribe();
        let here = tokio::time::timeout(SIGNAL_TIMEOUT, async {
            loop {
                let status = self.shared.status();
                match status.state {
                    // SIGKILL aborts a migration.
                    ShimState::Moving { .. } if signal == nix::libc::SIGKILL => self.shared.abort_transfer(),
                    // A signal that arrives after the job's image was taken would be lost.
                    ShimState::Moving { .. } | ShimState::Receiving | ShimState::Starting => {}
                    _ => return,
                }
                if event.changed().await.is_err() {
                    return;
                }
            }
        });
        here.await.map_err(|_| {
            ApiError::new(ErrorKind::Unavailable, format!("job {name} is moving to another node"))
                .hint("try again after the migration")
        })?;
        let gone = || ApiError::new(ErrorKind::Conflict, format!("job {name} does not run here"));
        let (reply, mut response) = oneshot::channel();
        self.commands.send(Command::Signal { signal, reply });
        let response = loop {
            tokio::select! {
                response = &mut response => break response,
                // A migration that was requested earlier may have just begun.
                Ok(()) = event.changed(), if signal == nix::libc::SIGKILL => self.shared.abort_transfer(),
            }
        };
        match response {
            Ok(Ok(())) => Ok(()),
            // The job has just exited or migrated.
            Ok(Err(checkpoint::Error::Gone)) | Err(_) => Err(gone()),
            Ok(Err(error)) => Err(ApiError::internal(io::Error::other(error))),
        }
    }

    /// Sends the job's report whenever it may have changed, until the next event.
    async fn watch_status(self, mut connection: Connection) -> io::Result<()> {
        let mut events = self.shared.event.subscribe();
        let (mut status, mut health) = (self.shared.status_changes.subscribe(), self.shared.health.changes());
        connection.send(&self.status()).await?;
        while matches!(*events.borrow(), Some(api::ShimEvent::Running { .. })) {
            tokio::select! {
                _ = events.changed() => break,
                _ = status.changed() => {}
                _ = health.changed() => {}
                // The watcher sends nothing more; this notices when it disconnects.
                _ = connection.receive::<serde_json::Value>() => break,
            }
            // A daemon that doesn't read must not keep the shim from exiting.
            tokio::select! {
                _ = events.changed() => break,
                sent = connection.send(&self.status()) => sent?,
            }
        }
        Ok(())
    }

    /// Sends the job's events. After the final event, the connection stays open until the shim stops serving clients.
    async fn watch(self, mut connection: Connection) -> io::Result<()> {
        let mut events = self.shared.event.subscribe();
        loop {
            let event = events.borrow_and_update().clone();
            if let Some(event) = event {
                connection.send(&event).await?;
                if is_final(&event) {
                    // Shutdown must not wait for this watcher.
                    drop(self);
                    let _ = connection.receive::<serde_json::Value>().await;
                    return Ok(());
                }
            }
            tokio::select! {
                changed = events.changed() => if changed.is_err() { return Ok(()) },
                // The watcher sends nothing more; this notices when it disconnects.
                said = connection.receive::<serde_json::Value>() => if said?.is_none() { return Ok(()) },
            }
        }
    }

    /// Attaches a client to the job, or to one run of a `container`.
    async fn attach(
        &self,
        mut connection: Connection,
        container: Option<Member>,
        offset: u64,
        follow: bool,
        input: bool,
    ) -> io::Result<()> {
        let mut event = self.shared.event.subscribe();
        let mut stdio = self.shared.stdio.subscribe();
        let stdio = tokio::select! {
            ready = stdio.wait_for(Option::is_some) => ready.ok().and_then(|stdio| stdio.clone()),
            _ = event.wait_for(|event| event.as_ref().is_some_and(has_left)) => None,
        };
        let Some(stdio) = stdio else {
            let name = &self.shared.file.spec.name;
            let error = ApiError::new(ErrorKind::Unavailable, format!("job {name} does not run on this node"));
            return connection.send(&Reply::<()>::Error(error)).await;
        };
        let job = event.borrow().clone();
        let own = container.map_or(Some((Arc::clone(&stdio), event)), |member| {
            stdio.of(member.name()).zip(self.shared.containers.subscribe(&member, job))
        });
        let Some((stdio, event)) = own else {
            let message = format!("that container of job {} has not been started", self.shared.file.spec.name);
            return connection.send(&Reply::<()>::Error(ApiError::new(ErrorKind::Conflict, message))).await;
        };
        connection.send(&Reply::Ok(())).await?;
        Attachment::new(connection, self.commands.clone(), stdio, event, offset, input).run(follow).await
    }
}
