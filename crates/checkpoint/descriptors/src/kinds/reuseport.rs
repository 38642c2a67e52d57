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

/// A program that takes the index plus 1 from the last four bytes of the frame's source MAC address. The kernel uses its hash
/// if that is no member's.
const BY_ADDRESS: [[u8; 4]; 6] = {
    use libc::{BPF_A, BPF_ABS, BPF_ALU, BPF_LD, BPF_RET, BPF_SUB, SKF_LL_OFF};
    [
        (BPF_LD | BPF_ABS).to_ne_bytes(),
        (SKF_LL_OFF + 8).to_ne_bytes(),
        (BPF_ALU | BPF_SUB).to_ne_bytes(),
        1_u32.to_ne_bytes(),
        (BPF_RET | BPF_A).to_ne_bytes(),
        [0; 4],
    ]
};

/// A socket's place in its group; `None` if it is in none, or if the kernel's structures can't be read.
pub(super) fn member(fd: BorrowedFd<'_>) -> Result<Option<GroupMember>, Cause> {
    let Ok(Some((index, selector))) = file_internals::reuseport_member(fd) else { return Ok(None) };
    let inode = sys::fd::status(fd).map_or(0, |status| status.inode);
    match selector {
        Selector::Classic(code) if code != BY_ADDRESS.as_flattened() => {
            Ok(Some(GroupMember { index, program: Some(code.into()), inode }))
        }
        Selector::Hash | Selector::Classic(_) => Ok(Some(GroupMember { index, program: None, inode })),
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

/// Gives the group its own program, or else [`BY_ADDRESS`].
pub(super) fn restore_program(fd: BorrowedFd<'_>, member: &GroupMember) -> io::Result<()> {
    let code = member.program.as_ref().map_or(BY_ADDRESS.as_flattened(), |own| &own[..]);
    socket::set_program(fd, libc::SO_ATTACH_REUSEPORT_CBPF, code)
}
