//! Deprecated aliases that keep the paths of earlier releases working.

#![allow(deprecated, missing_docs, non_upper_case_globals)]

pub(crate) mod assembler;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::os::fd::{BorrowedFd, RawFd};
use std::path::PathBuf;

use crate::Pid;
use crate::inject::{Address, Region};
use crate::net::ebpf::{Jump, Register, SkbField};
use crate::net::netlink::{ForwardingFilter, Network, PolicyRoute};
use crate::process::PidNamespace;
use crate::process::clone::LaunchOptions;
use crate::process::identity::Identity;
use crate::ptrace::Seized;

#[deprecated(note = "renamed to `sys::namespaces::helper_process`")]
pub mod aside {
    #[deprecated(note = "renamed to `sys::namespaces::helper_process::owner_uid`")]
    pub use crate::namespaces::helper_process::owner_uid as owning_user;
    #[deprecated(note = "renamed to `sys::namespaces::helper_process::run_in_pid_namespace`")]
    pub use crate::namespaces::helper_process::run_in_pid_namespace as run_among;
    pub use crate::namespaces::helper_process::*;
}

#[deprecated(note = "renamed to `sys::net::capture`")]
pub mod capture {
    #[deprecated(note = "renamed to `sys::net::capture::CaptureFilter`")]
    pub use crate::net::capture::CaptureFilter as Sieve;
    pub use crate::net::capture::*;
}

#[deprecated(note = "renamed to `sys::process::clone`")]
pub mod clone {
    pub use crate::process::clone::*;
}

#[deprecated(note = "renamed to `sys::net::ebpf`")]
pub mod ebpf {
    #[deprecated(note = "renamed to `sys::net::ebpf::Helper`")]
    pub use crate::net::ebpf::Helper as Function;
    #[deprecated(note = "renamed to `sys::net::ebpf::SkbField`")]
    pub use crate::net::ebpf::SkbField as Property;
    pub use crate::net::ebpf::*;
}

#[deprecated(note = "renamed to `sys::fd::epoll`")]
pub mod epoll {
    pub use crate::fd::epoll::*;
}

#[deprecated(note = "renamed to `sys::fd`")]
pub mod fds {
    #[deprecated(note = "renamed to `sys::fd::grow_table`")]
    pub use crate::fd::grow_table as make_room;
    #[deprecated(note = "renamed to `sys::fd::numeric_entries`")]
    pub use crate::fd::numeric_entries as numbers_in;
    #[deprecated(note = "renamed to `sys::fd::set_fsuid_root`")]
    pub use crate::fd::set_fsuid_root as use_files_as_root;
    #[deprecated(note = "renamed to `sys::fd::set_owner_and_mode`")]
    pub use crate::fd::set_owner_and_mode as change_node;
    pub use crate::fd::*;

    #[deprecated(note = "renamed to `sys::socket::diag`")]
    pub mod diag {
        pub use crate::socket::diag::*;
    }

    #[deprecated(note = "renamed to `sys::socket::multicast_groups`")]
    pub mod groups {
        pub use crate::socket::multicast_groups::*;
    }

    #[deprecated(note = "renamed to `sys::socket::interfaces`")]
    pub mod interfaces {
        #[deprecated(note = "renamed to `sys::socket::interfaces::network_namespace`")]
        pub use crate::socket::interfaces::network_namespace as network_of;
        pub use crate::socket::interfaces::*;
    }

    #[deprecated(note = "renamed to `sys::fs::inodes`")]
    pub mod nodes {
        pub use crate::fs::inodes::*;
    }

    #[deprecated(note = "renamed to `sys::socket`")]
    pub mod sockets {
        pub use crate::socket::*;
        #[deprecated(note = "renamed to `sys::socket::SCM_MAX_FD`")]
        pub const DESCRIPTORS_IN_MESSAGE: usize = crate::socket::SCM_MAX_FD;
        #[deprecated(note = "renamed to `sys::socket::peer_idle_time`")]
        pub use crate::socket::peer_idle_time as silence;
        #[deprecated(note = "renamed to `sys::socket::send_as_with_descriptors`")]
        pub use crate::socket::send_as_with_descriptors as send_all_as;
        #[deprecated(note = "renamed to `sys::socket::send_memory`")]
        pub use crate::socket::send_memory as memory_unread;
    }

    #[deprecated(note = "unused; call `fcntl` with `F_OFD_SETLK`")]
    pub fn lock_description(
        fd: std::os::fd::BorrowedFd<'_>,
        write: bool,
        start: i64,
        length: i64,
    ) -> std::io::Result<()> {
        let lock = crate::fd::lock_record(write, start, length);
        nix::fcntl::fcntl(fd, nix::fcntl::FcntlArg::F_OFD_SETLK(&lock))?;
        Ok(())
    }
}

#[deprecated(note = "renamed to `sys::process::identity`")]
pub mod identity {
    pub use crate::process::identity::*;
}

#[deprecated(note = "renamed to `sys::net::intercept`")]
pub mod intercept {
    pub use crate::net::intercept::*;
}

#[deprecated(note = "renamed to `sys::memory::zero_copy`")]
pub mod lend {
    pub use crate::memory::zero_copy::*;
    #[deprecated(note = "renamed to `sys::memory::zero_copy::SplicePipe`")]
    pub type Lane = crate::memory::zero_copy::SplicePipe;
}

#[deprecated(note = "renamed to `sys::memory::memfd`")]
pub mod memfd {
    pub use crate::memory::memfd::*;
}

#[deprecated(note = "renamed to `sys::namespaces::mounts`")]
pub mod mounts {
    #[deprecated(note = "renamed to `sys::namespaces::mounts::join_peer_group`")]
    pub use crate::namespaces::mounts::join_peer_group as share_as;
    #[deprecated(note = "renamed to `sys::namespaces::mounts::mountinfo`")]
    pub use crate::namespaces::mounts::mountinfo as table_of;
    #[deprecated(note = "renamed to `sys::namespaces::mounts::pivot_root`")]
    pub use crate::namespaces::mounts::pivot_root as become_root;
    pub use crate::namespaces::mounts::*;
}

#[deprecated(note = "renamed to `sys::ipc::mqueue`")]
pub mod mqueue {
    pub use crate::ipc::mqueue::*;
}

#[deprecated(note = "renamed to `sys::net::multicast`")]
pub mod multicast {
    pub use crate::net::multicast::*;
}

#[deprecated(note = "renamed to `sys::net::neighbours`")]
pub mod neighbours {
    pub use crate::net::neighbours::*;
}

#[deprecated(note = "renamed to `sys::net::netlink`")]
pub mod netlink {
    pub use crate::net::netlink::*;
    #[deprecated(note = "renamed to `sys::net::netlink::PolicyRoute`")]
    pub type Detour = crate::net::netlink::PolicyRoute;
    #[deprecated(note = "renamed to `sys::net::netlink::ForwardingFilter`")]
    pub type Guard = crate::net::netlink::ForwardingFilter;
}

#[deprecated(note = "renamed to `sys::namespaces::netns`")]
pub mod netns {
    pub use crate::namespaces::netns::*;
}

#[deprecated(note = "renamed to `sys::helper_thread`")]
pub mod own_thread {
    pub use crate::helper_thread::*;
}

#[deprecated(note = "renamed to `sys::net::packet`")]
pub mod packet {
    pub use crate::net::packet::*;
}

#[deprecated(note = "renamed to `sys::memory::pagemap`")]
pub mod pagemap {
    pub use crate::memory::pagemap::*;
}

#[deprecated(note = "renamed to `sys::net::receive_offload`")]
pub mod receive_offload {
    pub use crate::net::receive_offload::*;
}

#[deprecated(note = "renamed to `sys::process::seccomp`")]
pub mod seccomp {
    pub use crate::process::seccomp::*;
}

#[deprecated(note = "renamed to `sys::net::steering`")]
pub mod steering {
    pub use crate::net::steering::*;
}

#[deprecated(note = "renamed to `sys::ipc::sysv`")]
pub mod sysv {
    pub use crate::ipc::sysv::*;
}

#[deprecated(note = "renamed to `sys::inject`")]
pub mod tape {
    pub use crate::inject::*;
    #[deprecated(note = "renamed to `sys::inject::SyscallBatch`")]
    pub type Tape = crate::inject::SyscallBatch;
    #[deprecated(note = "renamed to `sys::inject::run_in_processes`")]
    pub use crate::inject::run_in_processes as run_each;
    #[deprecated(note = "renamed to `sys::inject::run_in_threads`")]
    pub use crate::inject::run_in_threads as run_together;
}

#[deprecated(note = "renamed to `sys::fd::tty`")]
pub mod tty {
    pub use crate::fd::tty::*;
}

#[deprecated(note = "renamed to `sys::net::tun`")]
pub mod tun {
    pub use crate::net::tun::*;
}

#[deprecated(note = "renamed to `sys::memory::uffd`")]
pub mod uffd {
    pub use crate::memory::uffd::*;
}

#[deprecated(note = "renamed to `sys::socket::unix`")]
pub mod unix {
    pub use crate::socket::unix::*;
}

#[deprecated(note = "renamed to `sys::memory::vm`")]
pub mod vm {
    pub use crate::memory::vm::*;
}

#[deprecated(note = "use `rustc_hash`")]
pub mod numbers {
    use std::collections::{HashMap, HashSet};
    use std::hash::{BuildHasherDefault, Hasher};

    pub type NumberMap<K, V> = HashMap<K, V, BuildHasherDefault<NumberHasher>>;
    pub type NumberSet<K> = HashSet<K, BuildHasherDefault<NumberHasher>>;

    /// Unlike `FxHasher`, this is `Copy` and `Debug`.
    #[derive(Clone, Copy, Debug, Default)]
    pub struct NumberHasher(u64);

    impl Hasher for NumberHasher {
        fn write(&mut self, bytes: &[u8]) {
            self.0 = std::hash::BuildHasher::hash_one(&rustc_hash::FxBuildHasher, (self.0, bytes));
        }

        fn finish(&self) -> u64 {
            self.0
        }
    }
}

#[deprecated(note = "use `slice::sort_by` or `slice::sort_by_key`")]
pub mod sort {
    pub fn by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> std::cmp::Ordering) {
        items.sort_by(compare);
    }

    pub fn by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
        items.sort_by_key(key);
    }
}

// Former names in modules that still exist. Each of these modules re-exports its part.

pub(crate) mod in_namespaces {
    #[deprecated(note = "renamed to `sys::namespaces::bind_mount`")]
    pub use crate::namespaces::bind_mount as mount_over;
    #[deprecated(note = "renamed to `sys::namespaces::make_mounts_slave`")]
    pub use crate::namespaces::make_mounts_slave as detach_mounts;
    #[deprecated(note = "renamed to `sys::namespaces::mount_detached`")]
    pub use crate::namespaces::mount_detached as mount_unseen;
    #[deprecated(note = "renamed to `sys::namespaces::mount_devpts`")]
    pub use crate::namespaces::mount_devpts as mount_terminals;
    #[deprecated(note = "renamed to `sys::namespaces::mount_tmpfs`")]
    pub use crate::namespaces::mount_tmpfs as mount_memory;
    #[deprecated(note = "renamed to `sys::namespaces::unshare_fs`")]
    pub use crate::namespaces::unshare_fs as leave_shared_directory;
}

pub(crate) mod in_proc {
    #[deprecated(note = "renamed to `sys::proc::Task`")]
    pub use crate::proc::Task as Place;
    #[deprecated(note = "renamed to `sys::proc::available_memory`")]
    pub use crate::proc::available_memory as free_memory;
    #[deprecated(note = "renamed to `sys::proc::cgroup_directory`")]
    pub use crate::proc::cgroup_directory as group_directory;
}

pub(crate) mod in_process {
    #[deprecated(note = "renamed to `sys::process::CALLER`")]
    pub const MYSELF: crate::Pid = crate::process::CALLER;
    #[deprecated(note = "renamed to `sys::process::close_all_on_exec`")]
    pub use crate::process::close_all_on_exec as bequeath_nothing;

    /// Clears a descriptor's close-on-exec flag.
    #[deprecated(note = "use `sys::fd::set_close_on_exec`")]
    pub fn keep_on_exec(fd: std::os::fd::BorrowedFd<'_>) -> std::io::Result<()> {
        crate::fd::set_close_on_exec(fd, false)
    }

    /// Takes ownership of a descriptor that was inherited across exec. It is moved to a new number, and `number` is closed.
    #[deprecated(note = "unused; send the descriptor over a socket")]
    pub fn take_inherited(number: std::os::fd::RawFd) -> std::io::Result<std::os::fd::OwnedFd> {
        if number <= libc::STDERR_FILENO {
            return Err(std::io::Error::from_raw_os_error(libc::EBADF));
        }
        // SAFETY: F_DUPFD_CLOEXEC takes an integer; a number that isn't open is an error.
        let duplicate = crate::errno::owned(unsafe { libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 3) })?;
        // SAFETY: no object in this program owns the fd, because it was inherited across exec.
        crate::errno::check(unsafe { libc::close(number) })?;
        Ok(duplicate)
    }
}

pub(crate) mod in_ptrace {
    #[deprecated(note = "renamed to `sys::ptrace::back_off`")]
    pub use crate::ptrace::back_off as pause;
    #[deprecated(note = "renamed to `sys::ptrace::detach_pending`")]
    pub use crate::ptrace::detach_pending as release_late;
}

#[doc(hidden)]
impl crate::net::ebpf::Helper {
    #[deprecated(note = "renamed to `SkbStoreBytes`")]
    pub const StorePacket: Self = Self::SkbStoreBytes;

    #[deprecated(note = "renamed to `L3CsumReplace`")]
    pub const ReplaceIpChecksum: Self = Self::L3CsumReplace;

    #[deprecated(note = "renamed to `CsumDiff`")]
    pub const SumChecksum: Self = Self::CsumDiff;

    #[deprecated(note = "renamed to `SkbChangeTail`")]
    pub const SetLength: Self = Self::SkbChangeTail;

    #[deprecated(note = "renamed to `SkbChangeHead`")]
    pub const AddHead: Self = Self::SkbChangeHead;

    #[deprecated(note = "renamed to `FibLookup`")]
    pub const FindRoute: Self = Self::FibLookup;

    #[deprecated(note = "renamed to `RedirectNeigh`")]
    pub const RedirectToNeighbour: Self = Self::RedirectNeigh;
}

#[doc(hidden)]
impl SkbField {
    #[deprecated(note = "renamed to `Len`")]
    pub const Length: Self = Self::Len;

    #[deprecated(note = "renamed to `PktType`")]
    pub const Kind: Self = Self::PktType;

    #[deprecated(note = "renamed to `VlanPresent`")]
    pub const HasVlanTag: Self = Self::VlanPresent;

    #[deprecated(note = "renamed to `IngressIfindex`")]
    pub const CameThrough: Self = Self::IngressIfindex;

    #[deprecated(note = "renamed to `GsoSize`")]
    pub const SegmentSize: Self = Self::GsoSize;
}

#[doc(hidden)]
impl crate::net::ebpf::Assembler {
    #[deprecated(note = "renamed to `load_field`")]
    pub fn load_property(&mut self, to: Register, property: SkbField) {
        self.load_field(to, property)
    }

    #[deprecated(note = "renamed to `patch_jumps`")]
    pub fn land(&mut self, jumps: impl IntoIterator<Item = Jump>) {
        self.patch_jumps(jumps)
    }
}

#[doc(hidden)]
impl crate::memory::zero_copy::Pages {
    #[deprecated(note = "renamed to `discard`")]
    pub fn renew(&mut self, pages: Range<usize>) -> io::Result<()> {
        self.discard(pages)
    }
}

#[doc(hidden)]
impl crate::memory::zero_copy::SplicePipe {
    #[deprecated(note = "renamed to `send`")]
    pub fn lend(&self, socket: BorrowedFd<'_>, bytes: &[u8]) -> io::Result<usize> {
        self.send(socket, bytes)
    }

    #[deprecated(note = "renamed to `is_poisoned`")]
    pub fn is_blocked(&self) -> bool {
        self.is_poisoned()
    }
}

#[doc(hidden)]
impl crate::net::netlink::Netlink {
    #[deprecated(note = "renamed to `set_policy_route`")]
    pub fn set_detour(&mut self, detour: &PolicyRoute, former: Option<&PolicyRoute>) -> io::Result<()> {
        self.set_policy_route(detour, former)
    }

    #[deprecated(note = "renamed to `delete_policy_route`")]
    pub fn delete_detour(&mut self, detour: &PolicyRoute) -> io::Result<()> {
        self.delete_policy_route(detour)
    }

    #[deprecated(note = "renamed to `add_forwarding_filter`")]
    pub fn add_guard(&mut self, guard: &ForwardingFilter) -> io::Result<()> {
        self.add_forwarding_filter(guard)
    }

    #[deprecated(note = "renamed to `delete_forwarding_filter`")]
    pub fn delete_guard(&mut self, guard: &ForwardingFilter) -> io::Result<()> {
        self.delete_forwarding_filter(guard)
    }

    #[deprecated(note = "renamed to `add_clsact`")]
    pub fn add_hooks(&mut self, device: u32) -> io::Result<bool> {
        self.add_clsact(device)
    }

    #[deprecated(note = "renamed to `remove_clsact`")]
    pub fn remove_hooks(&mut self, device: u32) -> io::Result<()> {
        self.remove_clsact(device)
    }

    #[deprecated(note = "renamed to `set_noarp`")]
    pub fn set_no_neighbours(&mut self, index: u32) -> io::Result<()> {
        self.set_noarp(index)
    }

    #[deprecated(note = "renamed to `host_only_networks`")]
    pub fn inner_networks(&mut self) -> io::Result<Vec<Network>> {
        self.host_only_networks()
    }

    #[deprecated(note = "renamed to `set_fdb_entry`")]
    pub fn set_remote(&mut self, device: u32, ethernet: [u8; 6], remote: SocketAddr) -> io::Result<()> {
        self.set_fdb_entry(device, ethernet, remote)
    }

    #[deprecated(note = "renamed to `delete_fdb_entry`")]
    pub fn delete_remote(&mut self, device: u32, ethernet: [u8; 6]) -> io::Result<()> {
        self.delete_fdb_entry(device, ethernet)
    }
}

#[doc(hidden)]
impl crate::net::netlink::Netfilter {
    #[deprecated(note = "renamed to `delete_conntrack_entries`")]
    pub fn forget_connections(&mut self, addresses: &[IpAddr]) -> io::Result<usize> {
        self.delete_conntrack_entries(addresses)
    }
}

#[doc(hidden)]
impl crate::memory::pagemap::Pagemap {
    #[deprecated(note = "renamed to `clear_soft_dirty`")]
    pub fn forget_written(&self) -> io::Result<()> {
        self.clear_soft_dirty()
    }
}

#[doc(hidden)]
impl crate::memory::pagemap::Entry {
    #[deprecated(note = "renamed to `private_pfn`")]
    pub fn own_frame(self) -> Option<u64> {
        self.private_pfn()
    }
}

#[doc(hidden)]
impl crate::proc::Proc {
    #[deprecated(note = "renamed to `cgroup_path`")]
    pub fn control_group(&self, process: u32) -> Option<PathBuf> {
        self.cgroup_path(process)
    }
}

#[doc(hidden)]
impl PidNamespace {
    #[deprecated(note = "renamed to `using_procfs`")]
    pub fn by_proc(pid: Pid) -> io::Result<PidNamespace> {
        Self::using_procfs(pid)
    }
}

#[doc(hidden)]
impl Seized {
    #[deprecated(note = "renamed to `auto_attached`")]
    pub fn born(thread: Pid) -> Seized {
        Self::auto_attached(thread)
    }
}

#[doc(hidden)]
impl crate::ptrace::Stopped {
    #[deprecated(note = "renamed to `keep_pending`")]
    pub fn keep_waiting(&mut self, signals: &[&[u8]]) -> io::Result<()> {
        self.keep_pending(signals)
    }

    #[deprecated(note = "renamed to `enter_group_stop`")]
    pub fn stop_with_process(&mut self) -> io::Result<()> {
        self.enter_group_stop()
    }

    #[deprecated(note = "renamed to `kill_with`")]
    pub fn die_of(self, signal: i32) -> io::Result<()> {
        self.kill_with(signal)
    }

    #[deprecated(note = "renamed to `exit_and_detach`")]
    pub fn end_alone(self, region: Region) -> io::Result<()> {
        self.exit_and_detach(region)
    }

    #[deprecated(note = "renamed to `exit_and_reap`")]
    pub fn end(self, region: Region) -> io::Result<()> {
        self.exit_and_reap(region)
    }

    #[deprecated(note = "renamed to `reap`")]
    pub fn bury(self) {
        self.reap()
    }
}

#[doc(hidden)]
impl crate::process::seccomp::Listener {
    #[deprecated(note = "renamed to `respond`")]
    pub fn answer(&self, id: u64, result: Result<i64, i32>) -> io::Result<()> {
        self.respond(id, result)
    }

    #[deprecated(note = "renamed to `respond_with_descriptor`")]
    pub fn answer_with_descriptor(&self, id: u64, fd: BorrowedFd<'_>, close_on_exec: bool) -> io::Result<RawFd> {
        self.respond_with_descriptor(id, fd, close_on_exec)
    }
}

#[doc(hidden)]
impl crate::inject::SyscallBatch {
    #[deprecated(note = "renamed to `reserve`")]
    pub fn room(&mut self, bytes: usize) -> Address {
        self.reserve(bytes)
    }
}

#[doc(hidden)]
impl crate::process::clone::Launch {
    #[deprecated(note = "use `spawn`")]
    pub fn start(self) -> io::Result<Pid> {
        self.start_as(Identity::default())
    }

    #[deprecated(note = "use `spawn`")]
    pub fn start_as(self, identity: Identity) -> io::Result<Pid> {
        self.spawn(identity, LaunchOptions::default())
    }

    #[deprecated(note = "use `spawn`")]
    pub fn start_with(self, identity: Identity, options: LaunchOptions) -> io::Result<Pid> {
        self.spawn(identity, options)
    }
}
