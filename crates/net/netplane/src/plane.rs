//! The handle to a job's net thread.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use api::sockets::SocketDescription;
use api::{GatewayView, JobNetwork, NetThreadStatus, NetworkRules};
use crossbeam::channel::{Receiver, Sender, bounded, unbounded};
use identity::LinkEnd;
use netstack::MemoryBudget;
use sys::fd::epoll::EventFd;
use sys::helper_thread::Spare;

use crate::bridge::image::pair_pool::{SocketPairPool, THREAD_NAME};
use crate::bridge::takeover::{TakeoverStatus, TakeoverStep};
use crate::bridge::{DescriptorKeys, RefusedAsyncIo, SocketKey};
use crate::capture::PacketStream;
use crate::config::NetConfig;
use crate::error::NetError;
use crate::home::{HomeConnection, PeerNode, SharedHomeState};
use crate::image::NetImage;
use crate::image::preview::NetPreview;
use crate::kernel::KernelTcp;
use crate::observations::Observations;
use crate::port_forward::{self, ForwardError};
use crate::pump::commands::{Command, Mailbox};
use crate::pump::{Pump, Start};
use crate::resolver::DnsQuery;
use crate::workers::ThreadSetting;

/// A running net plane. Dropping it stops the thread and discards every connection without notifying the peers.
#[derive(Debug)]
pub struct NetPlane {
    commands: Sender<Command>,
    wake: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
    budget: MemoryBudget,
}

/// Passes packets to a plane from any thread. See [`NetPlane::inlet`].
#[derive(Debug)]
pub struct PacketInlet {
    commands: Sender<Command>,
    wake: Arc<EventFd>,
}

impl PacketInlet {
    /// Queues packets, each with its virtio-net header, ahead of those in the TUN device. A parked plane keeps them
    /// until it is resumed.
    pub fn deliver(&self, packets: Vec<Vec<u8>>) {
        if !packets.is_empty() && self.commands.send(Command::Deliver(packets)).is_ok() {
            self.wake.signal();
        }
    }
}

/// Opens connections to the job's loopback from any thread. See [`NetPlane::port_forwarder`].
#[derive(Clone, Debug)]
pub struct PortForwarder {
    party: netstack::Party,
    commands: Sender<Command>,
    wake: Arc<EventFd>,
}

impl PortForwarder {
    /// Makes the connections reach the new version of the job during an upgrade.
    #[must_use]
    pub fn to_new_version(self) -> PortForwarder {
        PortForwarder { party: netstack::Party::New, ..self }
    }

    /// Connects to a TCP port on the job's loopback or, failing that, on its addresses. The Unix stream socket `client`
    /// then carries the connection, as [`api::port_forward`] describes, until the plane is frozen.
    ///
    /// # Errors
    /// See [`ForwardError`].
    pub async fn connect(&self, port: u16, client: OwnedFd) -> Result<(), ForwardError> {
        let (reply, outcome) = tokio::sync::oneshot::channel();
        let request = port_forward::Request { port, party: self.party, client, reply };
        self.commands.send(Command::Forward(request)).map_err(|_| ForwardError::Absent)?;
        self.wake.signal();
        outcome.await.unwrap_or(Err(ForwardError::Absent))
    }
}

/// A freeze in progress, from [`NetPlane::begin_freeze`].
#[derive(Debug)]
pub struct PendingFreeze<T> {
    image: Receiver<Result<T, NetError>>,
}

impl<T> PendingFreeze<T> {
    /// Whether [`PendingFreeze::finish`] would return the image at once.
    pub fn is_finished(&self) -> bool {
        !self.image.is_empty()
    }

    /// Waits for the image.
    ///
    /// # Errors
    /// As [`NetPlane::freeze`].
    pub fn finish(self) -> Result<T, NetError> {
        self.image.recv().map_err(|_| NetError::Stopped)?
    }
}

impl NetPlane {
    /// Starts a plane without sockets. `tun` is the job's TUN device (`sys::net::tun::Tun`), which must be up. `listener` is
    /// the seccomp listener of the job's init.
    pub fn start(config: NetConfig, tun: OwnedFd, listener: OwnedFd) -> io::Result<NetPlane> {
        let (plane, programs_ends) =
            NetPlane::launch(config, (Start::Fresh, None), tun, listener, Spare::start(THREAD_NAME))
                .map_err(io::Error::other)?;
        debug_assert!(programs_ends.is_empty());
        Ok(plane)
    }

    /// Builds a plane from an image. The plane is parked and transfers no data until [`NetPlane::resume`].
    ///
    /// Also returns the programs' ends of the sockets. The caller installs them in the restored processes and drops the
    /// rest before resuming. Ends of pairs from `pair_pool` aren't returned, since they are already installed.
    ///
    /// Home-routed sockets need `home`: the relay connection, and the epoch under which this node will own the job.
    /// Nothing is sent on that connection until the plane is resumed.
    pub fn thaw(
        config: NetConfig,
        image: NetImage,
        tun: OwnedFd,
        listener: OwnedFd,
        mut pair_pool: SocketPairPool,
        home: Option<(HomeConnection, u64)>,
    ) -> Result<(NetPlane, BTreeMap<SocketKey, OwnedFd>), NetError> {
        let thread = std::mem::take(&mut pair_pool.thread);
        NetPlane::launch(config, (Start::Thaw(Box::new(image), pair_pool, home), None), tun, listener, thread)
    }

    pub(crate) fn launch(
        config: NetConfig,
        start: (Start, Option<KernelTcp>),
        tun: OwnedFd,
        listener: OwnedFd,
        thread: Spare,
    ) -> Result<(NetPlane, BTreeMap<SocketKey, OwnedFd>), NetError> {
        let (sender, commands) = unbounded();
        let wake = Arc::new(EventFd::new().map_err(NetError::io("create an eventfd"))?);
        let mailbox = Mailbox { commands, wake: Arc::clone(&wake) };
        let (ready, started) = bounded(1);
        // The pump is built in its own thread, because only that thread may enter the job's network namespace.
        let thread = thread
            .run(move || match Pump::new(config, start, tun, listener, mailbox) {
                Ok((pump, programs_ends)) => {
                    if ready.send(Ok((programs_ends, pump.memory_budget()))).is_ok() {
                        pump.run();
                    }
                }
                Err(error) => _ = ready.send(Err(error)),
            })
            .map_err(NetError::io("start the net thread"))?;
        let mut plane = NetPlane { commands: sender, wake, thread: Some(thread), budget: MemoryBudget::default() };
        let programs_ends;
        (programs_ends, plane.budget) = started.recv().map_err(|_| NetError::Stopped)??;
        Ok((plane, programs_ends))
    }

    fn request<T>(&self, command: impl FnOnce(Sender<T>) -> Command) -> Result<T, NetError> {
        let (sender, reply) = bounded(1);
        self.commands.send(command(sender)).map_err(|_| NetError::Stopped)?;
        self.wake.signal();
        reply.recv().map_err(|_| NetError::Stopped)
    }

    /// Parks the plane and takes its image. All threads of the job must already be stopped. The plane stays parked,
    /// even on error, until [`NetPlane::resume`].
    pub fn freeze(&self) -> Result<NetImage, NetError> {
        self.begin_freeze(false, false, |image| image)?.finish()
    }

    /// Pre-copies the idle sockets among `keys` while the job runs. The first call of a migration names its recipient. This
    /// blocks the net thread, so pass only a few sockets at a time.
    ///
    /// # Errors
    /// [`NetError::Stopped`].
    pub fn preview(&self, keys: Vec<SocketKey>, first_for: Option<crate::Recipient>) -> Result<NetPreview, NetError> {
        self.request(|reply| Command::Precopy { keys, first_for, reply })
    }

    /// Takes the next step of a round that pre-copies the queued data. The first round follows a [`NetPlane::preview`]
    /// with a recipient. A freeze with `changed_only` then omits that data, so all messages must reach the target.
    ///
    /// # Errors
    /// [`NetError::Stopped`].
    pub fn copy_queues(&self) -> Result<crate::QueueBatch, NetError> {
        self.request(Command::CopyQueues)
    }

    /// Makes the next freeze fail if it lasts beyond `deadline`. Resuming the plane cancels that.
    pub fn set_deadline(&self, deadline: std::time::Instant) {
        self.command(Command::SetDeadline(deadline));
    }

    /// Samples the connections. The first sample counts all of them as active.
    pub fn load(&self) -> crate::SocketLoad {
        self.request(Command::Load).unwrap_or_default()
    }

    /// The memory of the TCP connections' buffers, in bytes. For kernel sockets, it is the data that they hold.
    pub fn socket_memory(&self) -> u64 {
        self.request(Command::SocketMemory).unwrap_or_default()
    }

    /// The budget of the stack's and the pairs' buffers, at first without a limit. Linux limits kernel sockets.
    pub fn memory_budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// A socket that keeps the job from migrating.
    pub fn obstacle(&self) -> Option<api::Obstacle> {
        self.request(Command::Obstacle).unwrap_or_default()
    }

    /// A socket that keeps the job from switching its engine.
    pub fn switch_obstacle(&self) -> Option<api::Obstacle> {
        self.request(Command::SwitchObstacle).unwrap_or_default()
    }

    /// Makes a freeze also take the images of the sockets that it omits, and fail if one differs from its preview. Call
    /// it before [`NetPlane::preview`].
    pub fn verify_idle_state(&self) {
        self.command(Command::VerifyIdleState);
    }

    /// Parks the plane and starts taking its image in the background. No data is transferred after this returns.
    ///
    /// `stays` has the effect of [`NetPlane::freeze_without_sockets`]. `changed_only` omits the sockets that are
    /// unchanged since [`NetPlane::preview`].
    /// The net thread, which is idle then, passes the image through `convert`.
    pub fn begin_freeze<T: Send + 'static>(
        &self,
        stays: bool,
        changed_only: bool,
        convert: impl FnOnce(NetImage) -> T + Send + 'static,
    ) -> Result<PendingFreeze<T>, NetError> {
        let (sender, image) = bounded(1);
        let reply = Box::new(move |image: Result<NetImage, NetError>| drop(sender.send(image.map(convert))));
        self.request(|parked| Command::Freeze { stays, changed_only, parked, reply })?;
        Ok(PendingFreeze { image })
    }

    /// Like [`NetPlane::freeze`], but leaves the stack out of the image, because it stays on this node or on the job's
    /// home node.
    pub fn freeze_without_sockets(&self) -> Result<NetImage, NetError> {
        self.begin_freeze(true, false, |image| image)?.finish()
    }

    /// Makes this frozen plane the home of a job whose process now runs on another node. The stack resumes immediately,
    /// and its state is published in `shared`.
    pub fn become_home(&self, epoch: u64, shared: SharedHomeState) {
        if self.request(|reply| Command::BecomeHome { epoch, shared, reply }).is_err() {
            tracing::error!("the job's net thread has exited; its connections are lost");
        }
    }

    /// Hands a home the relay connection from a possible target. After this returns, the home waits for that node even
    /// if the connection to the process's current node closes.
    pub fn add_relay(&self, relay: LinkEnd, peer: PeerNode) {
        // If the net thread has exited, it has logged why, and dropping the command closes the connection.
        let _ = self.request(|reply| Command::AddRelay { relay, peer, reply });
    }

    /// Tells a home that the process is lost, so that it resets all connections.
    pub fn abandon(&self, reason: String) {
        self.command(Command::Abandon(reason));
    }

    fn command(&self, command: Command) {
        // If the net thread has exited, it has logged why.
        if self.commands.send(command).is_ok() {
            self.wake.signal();
        }
    }

    /// Resumes a parked plane: after an aborted migration, or after a thaw just before the job runs.
    pub fn resume(&self) {
        if self.request(Command::Resume).is_err() {
            tracing::error!("the job's net thread has exited; its connections are lost");
        }
    }

    /// Lets a thawed plane do, in the background, the part of resuming that has no effect outside it. Call this once
    /// all of the job's descriptors are restored.
    pub fn prepare_resume(&self) {
        self.command(Command::PrepareResume);
    }

    /// Like [`NetPlane::resume`], but doesn't wait for the net thread. The job may run at once: its calls and data wait
    /// for the plane.
    pub fn begin_resume(&self) {
        self.command(Command::Resume(bounded(1).0));
    }

    /// Sends the job's queries to [`crate::RESOLVER`] to this channel. Until then they get no response.
    pub fn resolve_with(&self, queries: tokio::sync::mpsc::UnboundedSender<DnsQuery>) {
        self.command(Command::ResolveWith(queries));
    }

    /// Returns a handle for connecting to the job's loopback.
    pub fn port_forwarder(&self) -> PortForwarder {
        PortForwarder { party: netstack::Party::Neutral, commands: self.commands.clone(), wake: Arc::clone(&self.wake) }
    }

    /// Executes a step of an upgrade. The plane must not be frozen between the first and the last step.
    pub fn take_over(&self, step: TakeoverStep) -> TakeoverStatus {
        self.request(|reply| Command::TakeOver(step, reply)).unwrap_or_default()
    }

    /// Returns a handle for passing packets to the plane.
    pub fn inlet(&self) -> PacketInlet {
        PacketInlet { commands: self.commands.clone(), wake: Arc::clone(&self.wake) }
    }

    /// Returns a duplicate of the TUN device. Read from it only while the plane is parked, and return the packets
    /// through [`NetPlane::inlet`] before resuming the plane.
    pub fn tun(&self) -> Result<OwnedFd, NetError> {
        self.request(Command::Tun)?.map_err(NetError::io("duplicate the TUN device"))
    }

    /// Returns the TUN device of a parked plane that is about to be dropped, and stops its captures. This way neither
    /// queued packets nor capture readers have to wait for the drop.
    pub fn retire(&self) -> Result<OwnedFd, NetError> {
        self.request(Command::Retire)
    }

    /// Starts a packet capture that keeps the first `snap_length` bytes of each packet. If a capture with this number
    /// migrated here with the job, continues it instead.
    ///
    /// # Errors
    /// [`NetError::Stopped`], [`NetError::Recordings`].
    pub fn capture(&self, number: u64, snap_length: u32) -> Result<PacketStream, NetError> {
        self.request(|reply| Command::Capture { number, snap_length, reply })?.ok_or(NetError::Recordings)
    }

    /// Sets the published ports and access rules of a new job. A thawed plane has those of its image.
    pub fn set_rules(&self, rules: NetworkRules) {
        self.command(Command::SetRules(rules));
    }

    /// Replaces the network policy, and returns once it applies.
    ///
    /// # Errors
    /// [`NetError::Stopped`].
    pub fn set_policy(&self, policy: api::NetworkPolicy) -> Result<(), NetError> {
        self.request(|reply| Command::SetPolicy(policy, reply))
    }

    /// Tells the plane about the gateways as its node sees them. Until then it uses none for new connections.
    pub fn set_gateways(&self, view: GatewayView) {
        self.command(Command::SetGateways(view));
    }

    /// Changes a setting of the net threads. More than one needs a multi-queue TUN device.
    pub fn set_threads(&self, setting: ThreadSetting) {
        self.command(Command::SetThreads(setting));
    }

    /// The state of the net threads.
    pub fn threads(&self) -> NetThreadStatus {
        self.request(Command::Threads).unwrap_or_default()
    }

    /// The job's rules, and its connections through gateways. Returns after all earlier settings have taken effect.
    pub fn network(&self) -> JobNetwork {
        self.request(Command::Network).unwrap_or_default()
    }

    /// The number of the job's TCP connections; `None` if they are on another node.
    pub fn connections(&self) -> Option<usize> {
        self.request(Command::Connections).unwrap_or_default()
    }

    /// All sockets of the job's programs.
    pub fn describe(&self) -> Vec<SocketDescription> {
        self.request(Command::Describe).unwrap_or_default()
    }

    /// A live map from the inode of each program's end, as shown in `/proc/PID/fd`, to its socket key.
    pub fn descriptor_keys(&self) -> DescriptorKeys {
        self.observations().keys
    }

    /// Everything that a dump of the job's processes needs from the net thread. With the kernel engine, call this between
    /// stopping the job and freezing the plane.
    pub fn observations(&self) -> Observations {
        self.request(Command::Observations).unwrap_or_default()
    }

    /// Whether all connections have had their data and FIN acknowledged (TIME-WAIT doesn't count). Poll this after the
    /// job has exited, so that its last data is delivered.
    pub fn is_quiet(&self) -> bool {
        self.request(|reply| Command::IsQuiet { awaits_fins: true, reply }).unwrap_or(true)
    }

    /// As [`NetPlane::is_quiet`], for the data alone.
    pub fn has_delivered(&self) -> bool {
        self.request(|reply| Command::IsQuiet { awaits_fins: false, reply }).unwrap_or(true)
    }

    /// The job's most recent attempt to set up io_uring or Linux AIO, which jobs can't use.
    pub fn refused_async_io(&self) -> Option<RefusedAsyncIo> {
        self.request(Command::RefusedAsyncIo).unwrap_or_default()
    }

    fn join(&mut self) {
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the job's net thread panicked");
        }
    }
}

impl Drop for NetPlane {
    fn drop(&mut self) {
        if self.commands.send(Command::Stop).is_ok() {
            self.wake.signal();
        }
        self.join();
    }
}
