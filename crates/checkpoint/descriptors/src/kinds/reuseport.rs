//! `SO_REUSEPORT` groups of UDP sockets: the order of their members, and the classic BPF program that selects one.
//!
//! Without a program, the kernel selects by a hash whose secret belongs to the node. So a restored group gets a program that
//! lets the job's network choose the member for the peers from before the migration (`netplane::UdpSessions`).

use std::io;
use std::os::fd::BorrowedFd;

use checkpoint_model::image::descriptors::GroupMember;
use checkpoint_model::obstacles::cause::Cause;
use sys::file_internals::{self, Selector};
use sys::{libc, socket};

/// A socket's place in its group; `None` if it is in none, or if the kernel's structures can't be read.
pub(super) fn member(fd: BorrowedFd<'_>) -> Result<Option<GroupMember>, Cause> {
    let Ok(Some((index, selector))) = file_internals::reuseport_member(fd) else { return Ok(None) };
    let inode = sys::fd::status(fd).map_or(0, |status| status.inode);
    match selector {
        Selector::Hash => Ok(Some(GroupMember { index, program: None, inode })),
        Selector::Classic(code) => Ok(Some(GroupMember { index, program: Some(code.into()), inode })),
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

/// Gives the group its own program, or else one that takes the index plus 1 from the last four bytes of the frame's source MAC
/// address. The kernel uses its hash if that is no member's.
pub(super) fn restore_program(fd: BorrowedFd<'_>, member: &GroupMember) -> io::Result<()> {
    use libc::{BPF_A, BPF_ABS, BPF_ALU, BPF_LD, BPF_RET, BPF_SUB, SKF_LL_OFF};
    let by_address = [BPF_LD | BPF_ABS, (SKF_LL_OFF + 8).cast_unsigned(), BPF_ALU | BPF_SUB, 1, BPF_RET | BPF_A, 0];
    let by_address = by_address.map(u32::to_ne_bytes);
    let code = member.program.as_ref().map_or(by_address.as_flattened(), |own| &own[..]);
    socket::set_program(fd, libc::SO_ATTACH_REUSEPORT_CBPF, code)
}
