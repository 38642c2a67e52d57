//! Safe wrappers for the kernel interfaces that migd needs. The only crate of the workspace that uses `unsafe`.
//!
//! | module | subject |
//! | --- | --- |
//! | [`fd`] | file descriptors, pipes, epoll and other event descriptors, terminals |
//! | [`fd_tables`] | reading a stopped process's descriptors and epoll watches with eBPF |
//! | [`file_internals`] | reading the state of open files that no system call returns, with eBPF |
//! | [`fs`] | inodes, extents, leases, loop devices |
//! | [`socket`] | socket calls and options, Unix sockets, sock_diag |
//! | [`proc`], `mountinfo` | parsers for /proc |
//! | [`process`] | starting processes, signals, scheduling, credentials, seccomp |
//! | [`syscall_counter`] | counting the system calls of other processes with eBPF |
//! | [`whereabouts`] | finding the mount namespace of a process, even after it has exited |
//! | [`memory`] | mappings, dirty page tracking, memfds, zero-copy sends |
//! | [`ptrace`] | stopping threads and accessing their state |
//! | [`inject`] | injecting system calls into a stopped thread |
//! | [`namespaces`] | namespaces and mounts |
//! | [`ipc`] | System V IPC and POSIX message queues |
//! | [`net`] | netlink, TUN devices, packet sockets, eBPF |
//! | [`helper_thread`] | running code that changes per-thread state |
//! | [`heap`] | prefaulting and trimming the caller's heap |

pub mod fd;
pub mod fd_tables;
pub mod file_internals;
pub mod fs;
pub mod heap;
pub mod helper_thread;
pub mod inject;
pub mod ipc;
pub mod memory;
pub mod mountinfo;
pub mod namespaces;
pub mod net;
pub mod proc;
pub mod process;
pub mod ptrace;
pub mod socket;
pub mod syscall_counter;
pub mod whereabouts;

mod btf;
mod errno;

pub use libc;
pub use nix::unistd::Pid;
