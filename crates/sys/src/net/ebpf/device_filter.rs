//! Programs that restrict the devices of a cgroup (Documentation/admin-guide/cgroup-v2.rst, "Device controller").

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use super::Arithmetic::{And, Set, ShiftRight};
use super::Condition::{Equal, NotEqual};
use super::Register::{R2, R3, R4, R5, R6};
use super::{Assembler, Width};
use crate::errno::check;

// linux/bpf.h
const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
const BPF_DEVCG_ACC_MKNOD: i32 = 1;
const BPF_DEVCG_DEV_CHAR: i32 = 2;

/// Lets the processes of a cgroup open only the character devices with these major and minor numbers. `None` matches
/// every minor number. Any device node may still be created. This replaces the cgroup's earlier filter.
///
/// # Errors
/// As bpf(2).
pub fn filter_devices(cgroup: BorrowedFd<'_>, allowed: &[(u16, Option<u16>)]) -> io::Result<()> {
    let mut program = Assembler::new();
    // struct bpf_cgroup_dev_ctx: the access and the type in one word, the major and the minor number.
    for (register, offset) in [(R2, 0), (R4, 4), (R5, 8)] {
        program.load_memory(Width::Word, register, R6, offset);
    }
    program.apply(Set, R3, R2);
    program.apply(ShiftRight, R3, 16);
    program.apply(And, R2, 0xffff);
    let mut allows = vec![program.jump_if(Equal, R3, BPF_DEVCG_ACC_MKNOD)];
    let is_block = program.jump_if(NotEqual, R2, BPF_DEVCG_DEV_CHAR);
    for &(major, minor) in allowed {
        let differs = program.jump_if(NotEqual, R4, i32::from(major));
        allows.push(match minor {
            Some(minor) => program.jump_if(Equal, R5, i32::from(minor)),
            None => program.jump(),
        });
        program.patch_jumps([differs]);
    }
    program.patch_jumps([is_block]);
    program.finish(0);
    program.patch_jumps(allows);
    program.finish(1);

    let program = program.load_as(BPF_PROG_TYPE_CGROUP_DEVICE)?;
    let attributes = [cgroup.as_raw_fd().cast_unsigned(), program.as_raw_fd().cast_unsigned(), BPF_CGROUP_DEVICE, 0];
    // SAFETY: the kernel reads the array, which has the fields of BPF_PROG_ATTACH: target, program, type and flags.
    check(unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, attributes.as_ptr(), size_of_val(&attributes)) })
        .map(drop)
}
