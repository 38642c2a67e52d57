//! Starts a job's plane with either TCP engine. A running [`NetPlane`] has the same interface for both.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;

use api::TcpEngine;
use sys::helper_thread::Spare;
use sys::namespaces::netns::NetNamespace;
use sys::process::seccomp::Program;

use crate::bridge::image::pair_pool::THREAD_NAME;
use crate::filters::seccomp;
use crate::kernel::KernelTcp;
use crate::pump::Start;
use crate::queues::Copies;
use crate::{
    HomeConnection, NetConfig, NetError, NetImage, NetPlane, NetPreview, Precopied, SocketKey, SocketPairPool,
};

/// The buckets of a job's own table of connections. The kernel keeps half as many in TIME-WAIT.
const TABLE_BUCKETS: &str = "32768";

/// A network namespace that is set up for one engine.
pub struct Engine {
    namespace: NetNamespace,
    kernel: Option<KernelTcp>,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("is_kernel", &self.kernel.is_some()).finish_non_exhaustive()
    }
}

impl Engine {
    /// Calls `create`, which starts the job's init in a new network namespace with the given seccomp filter. It must start no thread.
    pub fn create_sandbox<T>(kind: TcpEngine, create: impl FnOnce(Program) -> T) -> io::Result<T> {
        if kind != TcpEngine::Kernel {
            return Ok(create(seccomp::filter()));
        }
        // Listing the sockets visits their whole hash table. A setting of the parent namespace keeps that from being the node's.
        let node = NetNamespace::current()?;
        sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK)?;
        let set = std::fs::write("/proc/sys/net/ipv4/tcp_child_ehash_entries", TABLE_BUCKETS);
        let sandbox = set.map(|()| create(seccomp::kernel_filter()));
        node.enter().and(sandbox)
    }

    /// Sets up a namespace as [`crate::configure_namespace`] does, and also returns [`NetConfig::eth0`]. `tun` is the name and the
    /// MTU of the job's TUN device, and `user` is the job's UID.
    ///
    /// # Errors
    /// A syscall failed, or the kernel lacks a feature that the engine needs.
    pub fn create(
        kind: TcpEngine,
        namespace: BorrowedFd<'_>,
        addresses: &[(IpAddr, u8)],
        tun: (&str, u32),
        user: u32,
    ) -> Result<(Engine, OwnedFd), NetError> {
        let namespace =
            NetNamespace::from(namespace.try_clone_to_owned().map_err(NetError::io("duplicate a namespace"))?);
        let (kernel, eth0) = match kind {
            TcpEngine::Kernel => {
                KernelTcp::create(&namespace, addresses, tun, user).map(|(kernel, eth0)| (Some(kernel), eth0))?
            }
            _ => (None, crate::configure_namespace(namespace.as_fd(), addresses, tun.1)?),
        };
        Ok((Engine { namespace, kernel }, eth0))
    }

    /// Names the cgroup that has all of the job's processes. Without it, the kernel engine's connections
    /// queue more data for slow clients.
    ///
    /// # Errors
    /// As bpf(2).
    pub fn set_cgroup(&mut self, cgroup: &Path) -> io::Result<()> {
        self.kernel.iter_mut().try_for_each(|kernel| kernel.limit_unsent_data(File::open(cgroup)?.as_fd()))
    }

    /// See [`NetPlane::start`].
    pub fn start(self, config: NetConfig, tun: OwnedFd, listener: OwnedFd) -> Result<NetPlane, NetError> {
        Ok(NetPlane::launch(config, (Start::Fresh, self.kernel), tun, listener, Spare::start(THREAD_NAME))?.0)
    }

    /// Prepares for a job that migrates here, from either engine.
    pub fn expect(mut self) -> io::Result<Arrival> {
        self.kernel.iter_mut().try_for_each(|kernel| self.namespace.run(|| kernel.expect_arrival()))?;
        let pool = SocketPairPool::new(Some(self.namespace.as_fd().try_clone_to_owned()?))?;
        let room = api::sockets::memory_max(sys::proc::available_memory());
        let queues = Copies::new(usize::try_from(room).unwrap_or(0));
        Ok(Arrival { engine: self, pool, queues, precopied: Precopied::default(), previews: Vec::new() })
    }
}

/// The sockets of a migration's target during pre-copy.
#[derive(Debug)]
pub struct Arrival {
    engine: Engine,
    pool: SocketPairPool,
    precopied: Precopied,
    queues: Copies,
    /// Previews that wait for their socket pairs.
    previews: Vec<NetPreview>,
}

impl Arrival {
    /// Takes the images of connections. They should precede [`Arrival::create_sockets`] for the same keys.
    pub fn add_preview(&mut self, preview: NetPreview) -> io::Result<()> {
        if let Some(kernel) = &mut self.engine.kernel {
            self.engine.namespace.run(|| kernel.restore_early(&preview))?;
            self.precopied.add(preview);
        } else {
            self.previews.push(preview);
        }
        Ok(())
    }

    /// Takes a message of a [`crate::QueueBatch`].
    pub fn add_queues(&mut self, message: &[u8]) -> Result<(), NetError> {
        let updates = crate::queues::decode(message)?;
        let Some(kernel) = &mut self.engine.kernel else { return self.queues.apply(updates) };
        let send_queues = kernel.follow_queues(&updates);
        self.queues.apply(updates)?;
        if send_queues.is_empty() {
            return Ok(());
        }
        let filled = self.engine.namespace.run(|| kernel.fill_send_queues(&send_queues, &self.queues));
        filled.map_err(NetError::io("fill the send queues of the job's sockets"))
    }

    /// Returns non-blocking sockets, in order, that the process with this host PID gets as these fds. Returns fewer near the fd limit.
    pub fn create_sockets(&mut self, process: Option<i32>, slots: &[(RawFd, SocketKey)]) -> io::Result<Vec<OwnedFd>> {
        let keys: Vec<SocketKey> = slots.iter().map(|(_, key)| *key).collect();
        if let Some(kernel) = &mut self.engine.kernel {
            return self.engine.namespace.run(|| kernel.early_ends(&keys));
        }
        let ends = self.pool.create_pairs(&keys)?;
        if let Some(process) = process {
            slots.iter().for_each(|(number, key)| self.pool.locate(*key, process, *number));
        }
        self.build_previews();
        Ok(ends)
    }

    fn build_previews(&mut self) {
        self.previews.drain(..).for_each(|preview| self.precopied.add_to_pool(preview, &mut self.pool));
    }

    /// Adds the pre-copied sockets and data to the final image. `is_placed` tells which of the created sockets a process has.
    pub fn complete(&mut self, image: &mut NetImage, is_placed: impl Fn(SocketKey) -> bool) -> Result<(), NetError> {
        if let Some(kernel) = &mut self.engine.kernel {
            kernel.unchanged = image.bridge.omitted().to_vec();
            kernel.set_placed(&is_placed);
            kernel.follow_queues(&image.bridge.queue_updates);
        }
        if let Some(stack) = &mut image.stack {
            image.bridge.fill(stack, &mut self.queues)?;
        }
        match (&mut self.engine.kernel, std::mem::take(&mut image.bridge.progress)) {
            (Some(kernel), progress) => kernel.expect_progress(progress, &mut self.queues)?,
            (None, progress) if progress.is_empty() => {}
            (None, _) => return Err(NetError::Corrupt("the image is for the kernel engine".to_owned())),
        }
        self.build_previews();
        self.pool.retain(is_placed);
        std::mem::take(&mut self.precopied).complete(image)
    }

    /// See [`NetPlane::thaw`].
    pub fn thaw(
        mut self,
        config: NetConfig,
        image: NetImage,
        tun: OwnedFd,
        listener: OwnedFd,
        home: Option<(HomeConnection, u64)>,
    ) -> Result<(NetPlane, BTreeMap<SocketKey, OwnedFd>), NetError> {
        let thread = std::mem::take(&mut self.pool.thread);
        // Freeing the copies of the data that early sockets have would take long.
        let _freeing = scopeguard::guard(self.queues, |queues| {
            if !queues.is_empty() {
                drop(std::thread::Builder::new().name("queues".into()).spawn(move || drop(queues)));
            }
        });
        NetPlane::launch(
            config,
            (Start::Thaw(Box::new(image), self.pool, home), self.engine.kernel),
            tun,
            listener,
            thread,
        )
    }
}
