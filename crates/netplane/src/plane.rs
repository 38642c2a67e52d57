//! The handle to a job's net thread.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam::channel::{Receiver, Sender, bounded, unbounded};
use identity::LinkEnd;
use sys::fd::epoll::EventFd;

use crate::bridge::pair_pool::SocketPairPool;
use crate::bridge::{DescriptorKeys, RefusedAsyncIo, SocketKey};
use crate::capture::PacketStream;
use crate::config::NetConfig;
use crate::error::NetError;
use crate::home::{HomeConnection, PeerNode, SharedHomeState};
use crate::image::NetImage;
use crate::image::preview::NetPreview;
use crate::pump::commands::{Command, Mailbox};
use crate::pump::{Pump, Start};
use api::sockets::SocketDescription;

/// A running net plane. Dropping it ends the thread and every connection, without notice to the peers.
#[derive(Debug)]
pub struct NetPlane {
    commands: Sender<Command>,
    wake: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
}

/// A freeze under way.
#[derive(Debug)]
pub struct PendingFreeze {
    image: Receiver<Result<NetImage, NetError>>,
}

impl PendingFreeze {
    /// Waits for the image.
    ///
    /// # Errors
    /// As [`NetPlane::freeze`].
    pub fn finish(self) -> Result<NetImage, NetError> {
        self.image.recv().map_err(|_| NetError::Stopped)?
    }
}

impl NetPlane {
    /// Starts a plane without sockets. `tun` is the job's TUN device (`sys::net::tun::Tun`), up; `listener` the seccomp listener of the job's
    /// init.
    pub fn start(config: NetConfig, tun: OwnedFd, listener: OwnedFd) -> io::Result<NetPlane> {
        let (plane, programs_ends) = NetPlane::launch(config, Start::Fresh, tun, listener).map_err(io::Error::other)?;
        debug_assert!(programs_ends.is_empty());
        Ok(plane)
    }

    /// Builds a plane from an image. The plane is parked: no byte moves before [`NetPlane::resume`]. Returns the
    /// programs' ends of the sockets. The caller places them into the restored processes, and drops the rest before the
    /// resume. Ends whose pair came from the stock are not returned: they are in their processes already.
    ///
    /// Sockets that stay at the job's home need `home`: the line to that node, and the epoch under which the process
    /// will be here. Nothing is sent over the line before the resume.
    pub fn thaw(
        config: NetConfig,
        image: NetImage,
        tun: OwnedFd,
        listener: OwnedFd,
        pair_pool: SocketPairPool,
        home: Option<(HomeConnection, u64)>,
    ) -> Result<(NetPlane, BTreeMap<SocketKey, OwnedFd>), NetError> {
        NetPlane::launch(config, Start::Thaw(Box::new(image), pair_pool, home), tun, listener)
    }

    fn launch(
        config: NetConfig,
        start: Start,
        tun: OwnedFd,
        listener: OwnedFd,
    ) -> Result<(NetPlane, BTreeMap<SocketKey, OwnedFd>), NetError> {
        let (sender, commands) = unbounded();
        let wake = Arc::new(EventFd::new().map_err(NetError::io("create an eventfd"))?);
        let mailbox = Mailbox { commands, wake: Arc::clone(&wake) };
        let (ready, started) = bounded(1);
        // The pump is built in its own thread, because only that thread may enter the job's network namespace.
        let thread = std::thread::Builder::new()
            .name("net".to_owned())
            .spawn(move || match Pump::new(config, start, tun, listener, mailbox) {
                Ok((pump, programs_ends)) => {
                    if ready.send(Ok(programs_ends)).is_ok() {
                        pump.run();
                    }
                }
                Err(error) => _ = ready.send(Err(error)),
            })
            .map_err(NetError::io("start the net thread"))?;
        let plane = NetPlane { commands: sender, wake, thread: Some(thread) };
        let programs_ends = started.recv().map_err(|_| NetError::Stopped)??;
        Ok((plane, programs_ends))
    }

    fn request<T>(&self, command: impl FnOnce(Sender<T>) -> Command) -> Result<T, NetError> {
        let (sender, reply) = bounded(1);
        self.commands.send(command(sender)).map_err(|_| NetError::Stopped)?;
        self.wake.signal();
        reply.recv().map_err(|_| NetError::Stopped)
    }

    /// Parks the plane and takes its image. Every thread of the job must be stopped already. On an error the plane stays parked;
    /// [`NetPlane::resume`] undoes it in any case.
    pub fn freeze(&self) -> Result<NetImage, NetError> {
        self.begin_freeze(false, false)?.finish()
    }

    /// Images of the idle ones among these sockets, while the job runs. `reset` first discards what was precopied
    /// earlier. The net thread does nothing else meanwhile, so ask for few sockets at a time.
    ///
    /// # Errors
    /// [`NetError::Stopped`].
    pub fn preview(&self, keys: Vec<SocketKey>, reset: bool) -> Result<NetPreview, NetError> {
        self.request(|reply| Command::Precopy { keys, reset, reply })
    }

    /// Parks the plane and begins to take its image, so that the caller can do something else meanwhile: when this
    /// returns, no byte moves any more. `stays` as in [`NetPlane::freeze_without_sockets`]; `changed_only` leaves out
    /// the sockets that haven't changed since [`NetPlane::preview`].
    pub fn begin_freeze(&self, stays: bool, changed_only: bool) -> Result<PendingFreeze, NetError> {
        self.request(Command::Park)?;
        let (reply, image) = bounded(1);
        self.commands.send(Command::Freeze { stays, changed_only, reply }).map_err(|_| NetError::Stopped)?;
        self.wake.signal();
        Ok(PendingFreeze { image })
    }

    /// As [`NetPlane::freeze`], for a process whose sockets stay where they are: on this node, or at the job's home.
    pub fn freeze_without_sockets(&self) -> Result<NetImage, NetError> {
        self.begin_freeze(true, false)?.finish()
    }

    /// Makes this frozen plane the home of a job whose process is on another node from now on. The stack continues at
    /// once. The board shows the home's state.
    pub fn become_home(&self, epoch: u64, shared: SharedHomeState) {
        if self.request(|reply| Command::BecomeHome { epoch, shared, reply }).is_err() {
            tracing::error!("the job's net thread has exited; its connections are lost");
        }
    }

    /// As [`NetPlane::add_relay`], for a line that may be encrypted.
    pub fn add_relay(&self, relay: LinkEnd, peer: PeerNode) {
        // If the net thread has ended, its reason is in the log, and the line is closed.
        let _ = self.request(|reply| Command::AddRelay { relay, peer, reply });
    }

    /// For a home: the process is lost. Resets its connections.
    pub fn abandon(&self, reason: String) {
        self.command(Command::Abandon(reason));
    }

    fn command(&self, command: Command) {
        // If the net thread has ended, its reason is in the log.
        if self.commands.send(command).is_ok() {
            self.wake.signal();
        }
    }

    /// Lets a parked plane continue: after a failed move, or after a thaw, right before the job runs.
    pub fn resume(&self) {
        if self.request(Command::Resume).is_err() {
            tracing::error!("the job's net thread has exited; its connections are lost");
        }
    }

    /// Returns the TUN device of a parked plane that is about to be dropped, and ends its recordings. Neither the
    /// packets that wait in the device nor the recordings' readers should wait until the drop is done.
    pub fn retire(&self) -> Result<OwnedFd, NetError> {
        self.request(Command::Retire)
    }

    /// Begins to record packets, of which the first `snap_length` bytes are kept, or continues the recording with this
    /// number, if it moved here with the job.
    ///
    /// # Errors
    /// [`NetError::Stopped`], [`NetError::Recordings`].
    pub fn capture(&self, number: u64, snap_length: u32) -> Result<PacketStream, NetError> {
        self.request(|reply| Command::Record { number, snap_length, reply })?.ok_or(NetError::Recordings)
    }

    /// All sockets of the job's programs.
    pub fn describe(&self) -> Vec<SocketDescription> {
        self.request(Command::Describe).unwrap_or_default()
    }

    /// Inode of each program's end, to recognise it in `/proc/PID/fd`: a view that stays up to date.
    pub fn descriptor_keys(&self) -> DescriptorKeys {
        self.keys_and_landlock_calls().0
    }

    /// The same, and how often the job has called landlock_restrict_self(2): all that a dump asks of the net thread.
    pub fn keys_and_landlock_calls(&self) -> (DescriptorKeys, u64) {
        self.request(Command::Keys).unwrap_or_default()
    }

    /// Whether no connection has anything left to send or to have acknowledged (TIME-WAIT doesn't count). Asked after the job
    /// has ended, so that its last bytes still arrive.
    pub fn is_quiet(&self) -> bool {
        self.request(Command::IsQuiet).unwrap_or(true)
    }

    /// The last queue of requests that a program asked for and didn't get.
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
