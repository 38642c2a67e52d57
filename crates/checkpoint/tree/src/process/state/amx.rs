//! A process's permission to use AMX, and the kernel's room for its threads' tile registers.
//!
//! A program requests the permission once, and gets SIGILL without it. Even with it, Linux enlarges a thread's XSAVE
//! area only at the thread's first tile instruction, and ptrace rejects tile data until then.

use std::io;

use sys::inject::{Address, Region, Results, SyscallBatch};
use sys::libc;
use sys::ptrace::Stopped;

use super::xstate;

const ARCH_GET_XCOMP_PERM: i32 = 0x1022;
const ARCH_REQ_XCOMP_PERM: i32 = 0x1023;
/// The XSAVE component with the tile registers.
const TILE_DATA: u32 = 18;

fn is_available() -> bool {
    sys::process::xstate_features() >> TILE_DATA & 1 == 1
}

/// The injected syscall that reads the permission, on a CPU with AMX.
pub(crate) struct Query(Option<Address>);

impl Query {
    pub fn append(batch: &mut SyscallBatch) -> Query {
        Query(is_available().then(|| {
            let components = batch.reserve(8);
            batch.require(libc::SYS_arch_prctl, &[ARCH_GET_XCOMP_PERM.into(), components.into()]);
            components
        }))
    }

    pub fn parse(&self, results: &Results) -> bool {
        self.0.is_some_and(|components| results.word(components) >> TILE_DATA & 1 == 1)
    }
}

/// Appends the syscall that requests the permission. A job reaches a CPU without AMX only if its baseline excludes that.
pub(crate) fn permit(batch: &mut SyscallBatch) {
    if is_available() {
        batch.require(libc::SYS_arch_prctl, &[ARCH_REQ_XCOMP_PERM.into(), TILE_DATA.into()]);
    }
}

/// Whether an XSAVE area has tile data, which can be loaded only after [`permit`] and [`make_room`].
pub(crate) fn has_tiles(state: &[u8]) -> bool {
    xstate::in_use(state) >> TILE_DATA & 1 == 1
}

/// Prepares a thread for this XSAVE area, which has the local layout.
pub(crate) fn make_room(thread: &mut Stopped, region: Region, state: &[u8]) -> io::Result<()> {
    if has_tiles(state) { region.use_tiles(thread) } else { Ok(()) }
}
