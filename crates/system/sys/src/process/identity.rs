//! Process credentials: user, groups and capabilities.

use std::io;

use serde::{Deserialize, Serialize};

use crate::errno::check;

/// `_LINUX_CAPABILITY_VERSION_3` of capset(2).
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// The credentials with which a program is started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The real, effective and saved UID.
    pub uid: u32,
    /// The real, effective and saved GID.
    pub gid: u32,
    /// Its supplementary groups.
    pub groups: Vec<u32>,
    /// The capability bounding set, as a bit mask. A program that runs as root gets all of these.
    pub bounding: u64,
    /// The ambient capabilities of a non-root program. Only those in `bounding` take effect.
    pub ambient: u64,
    /// Whether to set no_new_privs, so that setuid programs can't raise privileges.
    pub no_new_privileges: bool,
}

impl Default for Identity {
    /// Root with all of the caller's capabilities and no supplementary groups.
    fn default() -> Self {
        Identity { uid: 0, gid: 0, groups: Vec::new(), bounding: u64::MAX, ambient: 0, no_new_privileges: false }
    }
}

impl Identity {
    /// Switches to these credentials; the next exec makes this irreversible. Meant for a single-threaded process
    /// between fork and exec: it doesn't allocate or lock.
    pub(crate) fn assume(&self) -> io::Result<()> {
        let Identity { uid, gid, ref groups, bounding, ambient, no_new_privileges } = *self;
        for capability in (0..64u64).filter(|capability| bounding >> capability & 1 == 0) {
            // This fails for capabilities that the kernel doesn't know.
            let _ = prctl(libc::PR_CAPBSET_DROP, capability, 0);
        }
        // SAFETY: the pointer and the count describe the vector, which the kernel only reads.
        check(unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) })?;
        // SAFETY: setresgid takes three integers. The raw call affects the calling thread, which is the only one.
        check(unsafe { libc::syscall(libc::SYS_setresgid, gid, gid, gid) })?;
        let granted = if uid == 0 { 0 } else { ambient & bounding };
        if granted != 0 {
            prctl(libc::PR_SET_KEEPCAPS, 1, 0)?;
        }
        // SAFETY: setresuid takes three integers.
        check(unsafe { libc::syscall(libc::SYS_setresuid, uid, uid, uid) })?;
        if granted != 0 {
            set_capabilities(granted)?;
            for capability in (0..64u64).filter(|capability| granted >> capability & 1 == 1) {
                prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE.unsigned_abs().into(), capability)?;
            }
        }
        if no_new_privileges {
            prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0)?;
        }
        Ok(())
    }
}

/// Sets the effective, permitted and inheritable capabilities of the calling thread.
fn set_capabilities(set: u64) -> io::Result<()> {
    let header = [CAPABILITY_VERSION, 0];
    let [low, high] = [set as u32, (set >> 32) as u32];
    let sets = [low, low, low, high, high, high];
    // SAFETY: both arrays have the layout of version 3, and the kernel only reads them.
    check(unsafe { libc::syscall(libc::SYS_capset, header.as_ptr(), sets.as_ptr()) }).map(drop)
}

fn prctl(what: libc::c_int, second: u64, third: u64) -> io::Result<()> {
    // SAFETY: the options used here take integers only.
    check(unsafe { libc::prctl(what, second, third, 0u64, 0u64) }).map(drop)
}
