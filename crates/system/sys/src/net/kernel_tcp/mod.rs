//! Reads and recreates the state of kernel TCP sockets that `TCP_REPAIR` doesn't reach.
//!
//! A connection has no descriptor while it waits in a SYN or accept queue, and after its last close. Every way of reading it through
//! system calls or packets changes it. The [`Inspector`] instead copies the kernel's structures with eBPF, which changes nothing.
//!
//! | module | purpose |
//! | --- | --- |
//! | `layout` | the positions of the structures' members, from BTF |
//! | `iterators` | the programs that copy the structures |
//! | `record`, `queues` | decode a socket and its data |
//! | `self_test` | checks the decoding and the restore with known connections |
//! | `loopback` | delivers crafted segments, and adds connections to accept queues |
//! | `unsent_limit` | keeps the send queues of slow clients short |

mod iterators;
mod layout;
mod loopback;
mod queues;
mod record;
mod self_test;
mod unsent_limit;

use std::io;
use std::os::fd::BorrowedFd;

use self::iterators::Iterators;
use self::layout::Layout;
use crate::Pid;
use crate::net::ebpf::kernel_memory::KernelMemory;

pub(crate) use self::iterators::SocketDescriptor;
pub use self::loopback::{Handshake, Injector, Loopback, Progress, SynAck};
pub use self::record::{Record, Role, SocketAddress, Variables};
pub use self::unsent_limit::UnsentLimit;

/// Checks that this kernel's TCP sockets can migrate.
///
/// # Errors
/// The kernel lacks BTF or SYN cookies, or is locked down.
pub fn check() -> io::Result<()> {
    check_with(handshake_function()?)
}

fn check_with(function: Option<u32>) -> io::Result<()> {
    let test = move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
        super::netlink::Netlink::open()?.set_up(loopback::INDEX, None, None)?;
        Inspector::new()?.test_restores(&Loopback::attach(function, &[])?)
    };
    std::thread::spawn(test).join().map_err(|_| io::Error::other("the self-test panicked"))?
}

/// The kernel function that a program with handshake.h must be [linked to](super::ebpf::Loader::link_function);
/// `None` before Linux 6.9.
///
/// # Errors
/// As [`check`].
pub fn handshake_function() -> io::Result<Option<u32>> {
    Ok(Layout::of_kernel()?.functions.assign_request)
}

/// The position of `IPV6_V6ONLY` in a `struct sock`, in bits. A program has no helper that reads it.
///
/// # Errors
/// As [`check`].
pub fn v6_only_bit() -> io::Result<u32> {
    Ok(Layout::of_kernel()?.common.v6_only.first_bit())
}

/// Reads the TCP sockets of one network namespace. Only threads in that namespace may use it.
#[derive(Debug)]
pub struct Inspector {
    layout: &'static Layout,
    iterators: Iterators,
    memory: KernelMemory,
    /// The address of the namespace's `struct net`.
    namespace: u64,
    /// The content of the page whose `struct page` is at `p` is at `p * 4096 / sizeof(struct page)` plus this, wrapping.
    page_bias: u64,
}

impl Inspector {
    /// Loads the programs, and tests them on a connection over the loopback interface, which must be up.
    ///
    /// # Errors
    /// As [`check`].
    pub fn new() -> io::Result<Inspector> {
        let layout = Layout::of_kernel()?;
        let (iterators, memory) = (Iterators::load(layout)?, KernelMemory::load()?);
        let mut inspector = Inspector { layout, iterators, memory, namespace: 0, page_bias: 0 };
        inspector.calibrate()?;
        Ok(inspector)
    }

    /// Attaches an [`UnsentLimit`] for the namespace's sockets that the processes of a cgroup create.
    pub fn limit_unsent_data(&self, cgroup: BorrowedFd<'_>) -> io::Result<UnsentLimit> {
        UnsentLimit::attach(self.layout, self.namespace, cgroup)
    }

    /// All sockets except those in the state CLOSED. Each is read under its lock.
    pub fn sockets(&self) -> io::Result<Vec<Record>> {
        let mut records = Vec::new();
        self.iterators.sockets(|header, bytes| records.push(Record::decode(self.layout, header, bytes)))?;
        Ok(records)
    }

    /// The sockets of all kinds that a process has open.
    pub fn descriptors(&self, process: Pid) -> io::Result<Vec<SocketDescriptor>> {
        self.iterators.descriptors(process, self.namespace)
    }

    /// Reads a socket in any state. A descriptor or an accept queue must keep it alive.
    pub fn socket(&self, address: SocketAddress) -> io::Result<Record> {
        let Layout { sizes, common, full, file, .. } = self.layout;
        let family = self.memory.field(address.0, common.family)?;
        let size = if family == libc::AF_INET6 as u64 { sizes.socket6 } else { sizes.socket };
        let bytes = self.memory.bytes(address.0, size)?;
        let header = match full.socket.read(&bytes) {
            0 => [address.0, 0, 0],
            socket => [address.0, self.memory.field(socket, file.inode)?, self.memory.field(socket, file.state)?],
        };
        Ok(Record::decode(self.layout, header, &bytes))
    }
}
