//! The kernel interfaces migd needs, behind safe wrappers. The only crate of the workspace with `unsafe`.
//!
//! | of | modules |
//! | --- | --- |
//! | processes | [`process`], [`clone`], [`identity`], [`proc`]; [`ptrace`] and, on it, [`tape`]; [`seccomp`] |
//! | memory | [`vm`], [`pagemap`], [`uffd`], [`memfd`], [`sysv`] |
//! | descriptors | [`fds`], [`leases`], [`tty`], maps of their [`numbers`]; what the net plane's fast path takes: [`epoll`], [`unix`], [`lend`] |
//! | networks | [`netlink`], [`tun`], [`packet`], [`neighbours`], [`capture`], [`ebpf`], [`intercept`], [`steering`], [`receive_offload`] |
//! | namespaces | [`namespaces`], [`netns`], [`mounts`]; [`aside`], for those that only a process of its own can enter |
//! | block devices | [`disks`], [`extents`] |
//! | lists | [`sort`] |

pub mod aside;
pub mod capture;
pub mod clone;
pub mod disks;
pub mod ebpf;
pub mod epoll;
pub mod extents;
pub mod fds;
pub mod identity;
pub mod intercept;
pub mod leases;
pub mod lend;
pub mod memfd;
pub mod mounts;
pub mod mqueue;
pub mod multicast;
pub mod namespaces;
pub mod neighbours;
pub mod netlink;
pub mod netns;
pub mod numbers;
mod outcome;
pub mod own_thread;
pub mod packet;
pub mod pagemap;
pub mod proc;
pub mod process;
pub mod ptrace;
pub mod receive_offload;
pub mod seccomp;
pub mod sort;
pub mod steering;
pub mod sysv;
pub mod tape;
pub mod tty;
pub mod tun;
pub mod uffd;
pub mod unix;
pub mod vm;

pub use libc;
pub use nix::unistd::Pid;
