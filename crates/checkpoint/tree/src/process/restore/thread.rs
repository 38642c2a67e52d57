//! Restores threads.

use std::cell::{LazyCell, OnceCell};

use checkpoint_model::clocks::Clocks;
use checkpoint_model::cpus::CpuSet;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::namespaces::Namespaces;
use checkpoint_model::image::{Credentials, LiveProcess, Scheduling, ThreadFsContext, ThreadImage, thread_settings};
use checkpoint_sandbox::threads::timed_syscalls;
use checkpoint_sandbox::view::SandboxView;
use rustc_hash::FxHashMap;
use sys::inject::{self, Region, SyscallBatch};
use sys::libc;
use sys::process::{SchedulingAttributes, XstateComponent};
use sys::ptrace::{Registers, Stopped, restart};

use super::inside_root;
use crate::process::state::{amx, memory_policy, xstate};
use crate::process::stubs::Stub;

/// Restores all threads except the main thread; they must already exist. Returns the main thread's image, unless it has
/// exited, and the syscalls that restore its settings and credentials. The caller runs those and then loads its
/// registers.
pub(super) fn set_up<'a>(
    stub: &mut Stub,
    live: &'a LiveProcess,
    identity: &Identity<'_>,
    loader: &Loader<'_>,
) -> Result<(Option<&'a ThreadImage>, SyscallBatch)> {
    let Stub { process, region, leader, threads, early_threads, .. } = stub;
    let (process, region, images) = (*process, *region, &live.threads);
    let schedule = |stopped: &Stopped, image: &ThreadImage| {
        set_scheduling(stopped.thread(), &image.scheduling, &loader.inside.cpus)
            .map_err(|error| Error::process(process, "setting a thread's scheduling attributes", error))
    };
    let settings = |stopped: &Stopped, image: &ThreadImage| {
        schedule(stopped, image)?;
        Ok(own_settings(image, identity, live, early_threads.contains(image.thread)))
    };
    let mut by_number: FxHashMap<u32, &mut Stopped> =
        threads.iter_mut().map(|(number, thread)| (*number, thread)).collect();
    let (mut first, mut others) = (None, Vec::with_capacity(images.len()));
    for image in images {
        match by_number.remove(&image.thread) {
            Some(stopped) if early_threads.restored.contains_key(&image.thread) => schedule(stopped, image)?,
            Some(stopped) => others.push((stopped, image)),
            None if first.is_none() => first = Some(image),
            None => return Err(Error::Image(format!("thread {} was never created", image.thread))),
        }
    }
    for some in others.chunks_mut(inject::THREADS_AT_ONCE) {
        let batches =
            some.iter_mut().map(|(stopped, image)| settings(stopped, image).map(|batch| (&mut **stopped, batch)));
        inject::run_in_threads(&mut batches.collect::<Result<Vec<_>>>()?, region)
            .map_err(|error| Error::process(process, "restoring its threads", error))?;
        some.iter_mut().try_for_each(|(stopped, image)| loader.load(process, stopped, region, image))?;
    }
    Ok((first, first.map(|first| settings(leader, first)).transpose()?.unwrap_or_default()))
}

/// Loads the registers of threads.
pub(super) struct Loader<'a> {
    pub inside: &'a SandboxView,
    pub frozen_at: Clocks,
    /// The XSAVE layout of the source's CPU.
    pub components: &'a [XstateComponent],
    /// An XSAVE area read on this node, cached as a template for the local layout.
    pub local_xstate: OnceCell<Vec<u8>>,
}

impl Loader<'_> {
    pub fn load(&self, process: u32, stopped: &mut Stopped, region: Region, image: &ThreadImage) -> Result<()> {
        let failed = |what: &'static str| move |error: std::io::Error| Error::process(process, what, error);
        let local_xstate = match self.local_xstate.get() {
            Some(local_xstate) => local_xstate,
            None => {
                let local_xstate = stopped.xstate().map_err(failed("reading vector registers"))?;
                self.local_xstate.get_or_init(|| local_xstate)
            }
        };
        let state = xstate::translate(&image.xstate, self.components, local_xstate)?;
        amx::make_room(stopped, region, &state).map_err(failed("enabling AMX"))?;
        stopped.set_xstate(&state).map_err(failed("setting vector registers"))?;
        let registers = <[u64; 27]>::try_from(image.registers.as_slice())
            .map_err(|_| Error::Image(format!("thread {} has {} registers", image.thread, image.registers.len())))?;
        let mut registers = Registers(registers);
        match &image.interrupted {
            Some(call) => {
                let times = (self.frozen_at, self.inside.clocks());
                let continued =
                    self.inside.calls.continue_call(stopped, region, image.thread, call, &mut registers, times);
                continued.map_err(failed("restarting a system call"))?;
            }
            // The call's deadline wasn't recorded, so it fails with EINTR.
            None if registers.call().is_some() && registers.result() == restart::BLOCK => {
                timed_syscalls::finish_with(&mut registers, -i64::from(libc::EINTR))
            }
            None if registers.result() == restart::NO_HANDLER => {
                self.inside.calls.adopt(image.thread, stopped, &mut registers, self.inside.clocks().monotonic_ns);
            }
            None => {}
        }
        if let Some(dispatch) = image.dispatch {
            stopped.set_dispatch(dispatch).map_err(failed("restoring syscall user dispatch, which needs Linux 6.4"))?;
        }
        stopped.set_state(registers, image.blocked).map_err(failed("setting registers"))
    }
}

/// A process's user namespace, and the ID maps.
pub(super) struct Identity<'a> {
    /// 0 for the job's.
    pub users: u64,
    pub namespaces: &'a Namespaces,
}

/// The syscalls with which a thread restores its own state. A pre-created thread already has its credentials.
fn own_settings(image: &ThreadImage, identity: &Identity<'_>, live: &LiveProcess, is_early: bool) -> SyscallBatch {
    let mut batch = SyscallBatch::new();
    set_registrations(&mut batch, image);
    if let Some(own) = &image.settings {
        thread_settings::replace(&mut batch, &live.settings, own);
    }
    if let Some(policy) = &image.memory_policy {
        memory_policy::set(&mut batch, policy);
    }
    let Identity { users, namespaces } = identity;
    let users_of = |thread: &ThreadImage| {
        let Credentials { uids, gids, groups, .. } = &thread.credentials;
        (*uids, *gids, groups.clone())
    };
    let ids_are_set = *users != 0 && live.threads.first().map(users_of) == Some(users_of(image));
    let set_users = |batch: &mut SyscallBatch, credentials: &Credentials| {
        if ids_are_set {
            // The IDs were set before the process entered its user namespace.
            return;
        }
        // An unmapped ID can't be set; -1 leaves it unchanged.
        let user = |user: u32| namespaces.user_in(*users, user).unwrap_or(u32::MAX);
        let group = |group: u32| namespaces.group_in(*users, group).unwrap_or(u32::MAX);
        set_ids(
            batch,
            credentials.uids.map(user),
            credentials.gids.map(group),
            &credentials.groups.iter().map(|own| group(*own)).collect::<Vec<_>>(),
        );
    };
    if !is_early {
        set_identity(&mut batch, &image.credentials, set_users);
    }
    if image.parent_death_signal != 0 {
        let signal = image.parent_death_signal.unsigned_abs();
        batch.require(libc::SYS_prctl, &[libc::PR_SET_PDEATHSIG.into(), signal.into(), 0.into(), 0.into(), 0.into()]);
    }
    batch
}

/// Gives a thread its own directories and umask. `root` is the root directory of its process.
pub(super) fn set_fs_context(stub: &mut Stub, thread: u32, places: &ThreadFsContext, root: &[u8]) -> Result<()> {
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_unshare, &[libc::CLONE_FS.into()]);
    if places.root != root {
        let root = batch.string(inside_root(&places.root, root));
        batch.require(libc::SYS_chroot, &[root.into()]);
    }
    let directory = batch.string(inside_root(&places.directory, &places.root));
    batch.require(libc::SYS_chdir, &[directory.into()]);
    batch.require(libc::SYS_umask, &[places.umask.into()]);
    stub.run_on(thread, &batch, "setting a thread's directories")?;
    Ok(())
}

/// Appends the syscalls for state that a thread registers with the kernel itself.
pub(super) fn set_registrations(batch: &mut SyscallBatch, image: &ThreadImage) {
    batch.require(libc::SYS_set_tid_address, &[image.clear_child_tid.into()]);
    let (head, length) = image.robust_list;
    if head != 0 {
        batch.require(libc::SYS_set_robust_list, &[head.into(), length.into()]);
    }
    if let Some(rseq) = image.rseq {
        let arguments = [rseq.address.into(), rseq.size.into(), 0.into(), rseq.signature.into()];
        batch.require(libc::SYS_rseq, &arguments);
    }
    // SS_ONSTACK is a status flag, and can't be set.
    const SS_ONSTACK: u32 = 1;
    let (address, flags, size) = image.alternate_stack;
    let flags = u64::from(flags & !SS_ONSTACK);
    let stack = batch.data(&[address, flags, size].map(u64::to_ne_bytes).concat());
    batch.require(libc::SYS_sigaltstack, &[stack.into(), 0.into()]);
    let name = batch.string(&image.name);
    batch.require(libc::SYS_prctl, &[libc::PR_SET_NAME.into(), name.into()]);
    batch.require(libc::SYS_prctl, &[libc::PR_SET_TIMERSLACK.into(), image.timer_slack_ns.into()]);
}

/// Appends the syscalls that set user IDs, group IDs and capabilities. As raw syscalls they affect only the calling
/// thread.
///
/// The order matters, because each step needs privileges that a later one drops: a capability can become inheritable
/// only while it is in the bounding set, and ambient only before the securebits forbid that.
pub(crate) fn set_identity(
    batch: &mut SyscallBatch,
    credentials: &Credentials,
    set_users: impl FnOnce(&mut SyscallBatch, &Credentials),
) {
    let Credentials {
        uids: _,
        gids: _,
        groups: _,
        inheritable,
        permitted,
        effective,
        bounding,
        ambient,
        secure_bits,
        no_new_privileges,
    } = credentials;
    let prctl = |batch: &mut SyscallBatch, what: i32, value: u64| {
        batch.require(libc::SYS_prctl, &[what.into(), value.into(), 0.into(), 0.into(), 0.into()]);
    };
    // Capabilities are set explicitly, so UID changes must not adjust them.
    prctl(batch, libc::PR_SET_SECUREBITS, NO_SETUID_FIXUP);
    // The following steps need CAP_SETGID, CAP_SETUID and CAP_SETPCAP.
    let temporary = permitted | 1 << 6 | 1 << 7 | 1 << 8;
    set_capabilities(batch, temporary, temporary, *inheritable);
    for capability in (0..64u64).filter(|capability| ambient >> capability & 1 == 1) {
        let raise = libc::PR_CAP_AMBIENT_RAISE;
        let arguments = [libc::PR_CAP_AMBIENT.into(), raise.into(), capability.into(), 0.into(), 0.into()];
        batch.require(libc::SYS_prctl, &arguments);
    }
    for capability in (0..64u64).filter(|capability| bounding >> capability & 1 == 0) {
        // This fails for capabilities that the kernel doesn't know.
        let arguments = [libc::PR_CAPBSET_DROP.into(), capability.into(), 0.into(), 0.into(), 0.into()];
        batch.syscall(libc::SYS_prctl, &arguments);
    }
    set_users(batch, credentials);
    prctl(batch, libc::PR_SET_SECUREBITS, u64::from(*secure_bits));
    set_capabilities(batch, *effective, *permitted, *inheritable);
    if *no_new_privileges {
        prctl(batch, libc::PR_SET_NO_NEW_PRIVS, 1);
    }
}

/// Appends the syscalls that set user and group IDs without namespace translation.
pub(crate) fn set_same_users(batch: &mut SyscallBatch, credentials: &Credentials) {
    set_ids(batch, credentials.uids, credentials.gids, &credentials.groups);
}

/// SECBIT_NO_SETUID_FIXUP: setuid(2) and related calls don't adjust capabilities.
const NO_SETUID_FIXUP: u64 = 1 << 2;

/// Appends the syscalls that set user and group IDs while keeping all capabilities.
pub(super) fn set_users(batch: &mut SyscallBatch, credentials: &Credentials) {
    let arguments = [libc::PR_SET_SECUREBITS.into(), NO_SETUID_FIXUP.into(), 0.into(), 0.into(), 0.into()];
    batch.require(libc::SYS_prctl, &arguments);
    set_same_users(batch, credentials);
}

fn set_ids(batch: &mut SyscallBatch, uids: [u32; 4], gids: [u32; 4], groups: &[u32]) {
    let list: Vec<u8> = groups.iter().flat_map(|group| group.to_ne_bytes()).collect();
    let list = batch.data(&list);
    batch.require(libc::SYS_setgroups, &[groups.len().into(), list.into()]);
    batch.require(libc::SYS_setresgid, &[gids[0].into(), gids[1].into(), gids[2].into()]);
    batch.syscall(libc::SYS_setfsgid, &[gids[3].into()]);
    batch.require(libc::SYS_setresuid, &[uids[0].into(), uids[1].into(), uids[2].into()]);
    batch.syscall(libc::SYS_setfsuid, &[uids[3].into()]);
}

fn set_capabilities(batch: &mut SyscallBatch, effective: u64, permitted: u64, inheritable: u64) {
    // struct __user_cap_header_struct, version 3, and two of __user_cap_data_struct.
    let header = batch.data(&[0x2008_0522u32, 0].map(u32::to_ne_bytes).concat());
    let words = [0, 32].map(|shift| [effective, permitted, inheritable].map(|set| (set >> shift) as u32));
    let sets = batch.data(&words.concat().into_iter().flat_map(u32::to_ne_bytes).collect::<Vec<_>>());
    batch.require(libc::SYS_capset, &[header.into(), sets.into()]);
}

fn set_scheduling(thread: sys::Pid, scheduling: &Scheduling, possible: &CpuSet) -> std::io::Result<()> {
    let Scheduling { policy, flags, nice, priority, slice_ns, io_priority, affinity } = scheduling;
    if (*policy, *flags, *nice, *priority, *slice_ns) != (0, 0, 0, 0, None) {
        let attributes = SchedulingAttributes {
            policy: *policy,
            flags: *flags,
            nice: *nice,
            priority: *priority,
            runtime: slice_ns.unwrap_or(0),
            ..SchedulingAttributes::default()
        };
        sys::process::set_scheduling(thread, &attributes)?;
    }
    if *io_priority != 0 {
        sys::process::set_io_priority(thread, *io_priority)?;
    }
    if let Some(cpus) = affinity
        && let Err(error) = sys::process::set_affinity(thread, &on_this_node(cpus, possible))
    {
        // The target may have none of these CPUs; the thread then runs on any of the job's.
        tracing::debug!(thread = thread.as_raw(), %error, "failed to restore a thread's CPU affinity");
    }
    Ok(())
}

/// Those of `cpus` that are `possible` and belong to this node: the daemon's, and the isolated ones (`isolcpus`), which
/// no process has by default.
fn on_this_node(cpus: &[u32], possible: &CpuSet) -> Vec<u32> {
    let own = possible.usable();
    let isolated = LazyCell::new(|| CpuSet::read("/sys/devices/system/cpu/isolated").unwrap_or_default());
    cpus.iter().copied().filter(|cpu| own.contains(cpu) || possible.contains(*cpu) && isolated.contains(*cpu)).collect()
}
