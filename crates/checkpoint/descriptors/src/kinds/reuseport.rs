//! `SO_REUSEPORT` groups of UDP sockets: the order of their members, and the classic BPF program that selects one.
//!
//! Without a program, the kernel selects by a hash whose secret belongs to the node.

use std::io;
use std::os::fd::BorrowedFd;

use checkpoint_model::image::descriptors::GroupMember;
use checkpoint_model::obstacles::cause::Cause;
use sys::file_internals::{self, Selector};
use sys::{libc, socket};

/// A socket's place in its group; `None` if it is in none, or if the kernel's structures can't be read.
pub(super) fn member(fd: BorrowedFd<'_>) -> Result<Option<GroupMember>, Cause> {
    let Ok(Some((index, selector))) = file_internals::reuseport_member(fd) else { return Ok(None) };
    match selector {
        Selector::Hash => Ok(Some(GroupMember { index, program: None })),
        Selector::Classic(code) => Ok(Some(GroupMember { index, program: Some(code.into()) })),
        Selector::Extended => Err(Cause::EbpfSocketFilter),
    }
}

/// Makes the group deliver every datagram to the member with this index.
pub(super) fn direct_to(fd: BorrowedFd<'_>, index: u16) -> io::Result<()> {
    /// `BPF_RET | BPF_K`, without jumps.
    const RETURN: u32 = 6;
    let code = [RETURN, index.into()].map(u32::to_ne_bytes);
    socket::set_program(fd, libc::SO_ATTACH_REUSEPORT_CBPF, code.as_flattened())
}

/// Gives the group its own program, or none.
pub(super) fn restore_program(fd: BorrowedFd<'_>, member: &GroupMember) -> io::Result<()> {
    match &member.program {
        Some(code) => socket::set_program(fd, libc::SO_ATTACH_REUSEPORT_CBPF, code),
        None => match socket::set_int_option(fd, libc::SOL_SOCKET, libc::SO_DETACH_REUSEPORT_BPF, 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        },
    }
}
