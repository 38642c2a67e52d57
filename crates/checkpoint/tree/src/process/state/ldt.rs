//! A process's local descriptor table (modify_ldt(2)), which Wine and some emulators use.

use sys::inject::{self, Region, Slot, SyscallBatch};
use sys::libc;
use sys::ptrace::Stopped;

const READ: i32 = 0;
const WRITE: i32 = 0x11;
/// Bytes of a descriptor, and of the largest table.
const DESCRIPTOR: usize = 8;
const TABLE: usize = 8192 * DESCRIPTOR;

/// Adds a call that returns more than 0 if the process has a table.
pub(crate) fn probe(batch: &mut SyscallBatch) -> Slot {
    let room = batch.reserve(DESCRIPTOR);
    batch.syscall(libc::SYS_modify_ldt, &[READ.into(), room.into(), DESCRIPTOR.into()])
}

/// The descriptors that are in use, with their indexes.
pub(crate) fn read(thread: &mut Stopped, region: Region) -> Result<Vec<(u32, u64)>, inject::Error> {
    let mut batch = SyscallBatch::new();
    let room = batch.reserve(TABLE);
    batch.require(libc::SYS_modify_ldt, &[READ.into(), room.into(), TABLE.into()]);
    let results = batch.run(thread, region)?;
    let descriptors = (0..TABLE).step_by(DESCRIPTOR).map(|at| results.word(room.plus(at)));
    Ok((0..).zip(descriptors).filter(|(_, descriptor)| *descriptor != 0).collect())
}

/// Appends the syscalls that install these descriptors.
pub(crate) fn write(batch: &mut SyscallBatch, descriptors: &[(u32, u64)]) {
    for &(index, descriptor) in descriptors {
        // Intel's Software Developer's Manual, volume 3, 3.4.5.
        let bits = |first: u32, count: u32| (descriptor >> first & ((1 << count) - 1)) as u32;
        let (base, limit) = (bits(16, 24) | bits(56, 8) << 24, bits(0, 16) | bits(48, 4) << 16);
        // struct user_desc: seg_32bit, contents, read_exec_only, limit_in_pages, seg_not_present, useable.
        let flags = bits(54, 1)
            | bits(42, 2) << 1
            | (bits(41, 1) ^ 1) << 3
            | bits(55, 1) << 4
            | (bits(47, 1) ^ 1) << 5
            | bits(52, 1) << 6;
        let wanted = [index, base, limit, flags].map(u32::to_ne_bytes).concat();
        let place = batch.data(&wanted);
        batch.require(libc::SYS_modify_ldt, &[WRITE.into(), place.into(), wanted.len().into()]);
    }
}
