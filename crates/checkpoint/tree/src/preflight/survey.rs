//! Inspects a running job on the source, to find obstacles and to build the offer.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;

use checkpoint_descriptors::NodeConnections;
use checkpoint_descriptors::job::{Job, Process};
use checkpoint_memory::vdso::{self, VdsoRanges};
use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::External;
use checkpoint_model::image::{PREVIOUS_VERSION, VERSION};
use checkpoint_model::job::{INIT, TrackedProcess};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::{Cause, SharedResource};
use checkpoint_sandbox::enter::KINDS;
use checkpoint_sandbox::files::requirements;
use checkpoint_sandbox::namespaces::files;
use checkpoint_sandbox::namespaces::network::{self, JOB_INTERFACES};
use checkpoint_sandbox::namespaces::scan::{self, Scanner};
use checkpoint_sandbox::sysv;
use checkpoint_sandbox::view::SandboxView;
use sys::fd::{self, Compare};
use sys::memory::vm;
use sys::proc::{Stat, Status, Task};
use sys::{Pid, libc};

use crate::files::tmpfs::dump;
use crate::preflight::limits;
use crate::preflight::machine::{self, Machine};
use crate::preflight::offer::{Offer, ProcessSummary};
use crate::process::accounting::OfferedCode;
use crate::process::lineage::Lineage;
use crate::process::state::aio;
use crate::process::unshared::{self, ThreadNamespaces};

/// Finds all obstacles to migrating these processes.
pub(crate) fn blockers(
    inside: &SandboxView,
    processes: &[TrackedProcess],
    external: &dyn External,
    connections: &NodeConnections,
) -> Result<Vec<Blocker>> {
    let mut reasons = Vec::new();
    for process in inside.processes()? {
        let task = Task::Process(process);
        let (Ok(stat), Ok(status)) = (inside.proc.stat(task), inside.proc.status(task)) else { continue };
        let mut obstacle = |what: &str, cause: Cause| reasons.push(Blocker::new(process, what, cause));
        check_ancestry(&stat, &mut obstacle);
        match inside.living_thread(process, &stat) {
            Some(thread) if thread != process => {
                // The file descriptors of such a process are accessible only through a thread pidfd.
                let is_reached = inside.pids.outside(thread).and_then(sys::process::pidfd_open_thread).is_ok();
                match inside.proc.status(Task::Process(thread)) {
                    Ok(status) if is_reached => check_process(inside, thread, &status, &mut obstacle),
                    _ => obstacle("process", Cause::MainThreadExited),
                }
            }
            Some(_) => check_process(inside, process, &status, &mut obstacle),
            None => {}
        }
    }
    check_sharing(inside, processes, &mut reasons);
    reasons.extend(Lineage::read(inside, processes)?.blockers());
    for process in processes {
        // Errors are ignored: a process that exits during the scan is no obstacle.
        if let Some(why) = check_mapping_count(process.pid) {
            reasons.push(Blocker::new(process.process, "process", why));
            // Examining that many mappings would take seconds.
            continue;
        }
        reasons.extend(checkpoint_memory::blockers(process.process, process.pid).unwrap_or_default());
        reasons.extend(aio::obstacle(process.process, process.pid));
    }
    reasons.extend(inside.initial_mounts.obstacles(inside.init));
    let added = network::find(inside.init, &JOB_INTERFACES)
        .map_err(|error| Error::system("inspecting the job's network", error))?;
    reasons.extend(added.into_iter().map(|cause| Blocker::new(INIT, "network", cause)));
    reasons.extend(check_nested(inside, processes)?);
    reasons.extend(sysv::obstacles(inside.init)?);
    reasons.extend(dump::obstacles(inside.init, processes)?);
    let listed: Vec<Process> = processes.iter().map(|p| Process { process: p.process, pid: p.pid }).collect();
    let job = Job { init: inside.init, processes: &listed };
    reasons.extend(checkpoint_descriptors::blockers(&job, external, connections)?);
    Ok(reasons)
}

/// Reports state of nested namespaces that can't be restored.
fn check_nested(inside: &SandboxView, processes: &[TrackedProcess]) -> Result<Vec<Blocker>> {
    let failed = |error| Error::system("inspecting nested namespaces", error);
    let found = Scanner::default().scan(inside).map_err(failed)?;
    let mut reasons = scan::obstacles(&found);
    for member in found.members.iter().filter(|member| member.users != 0 && member.children.is_some_and(|own| own != 0))
    {
        if inside.proc.threads(member.process).is_ok_and(|threads| threads.len() > 1) {
            reasons.push(Blocker::process(member.process, Cause::ThreadsWithPidNamespace));
        }
    }
    let pid_of = |process: u32| processes.iter().find(|known| known.process == process).map(|known| known.pid);
    let mapped = OnceCell::new();
    let is_mapped = |(device, inode): ((u32, u32), u64)| {
        let mappings = || -> HashSet<((u32, u32), u64)> {
            let all = processes.iter().flat_map(|process| vm::maps(process.pid).unwrap_or_default());
            all.map(|mapping| (mapping.device, mapping.inode)).collect()
        };
        mapped.get_or_init(mappings).contains(&(device, inode))
    };
    // Errors are ignored: a file that disappears during the scan is no obstacle.
    reasons.extend(files::obstacles(&found, &pid_of, &is_mapped).unwrap_or_default());
    Ok(reasons)
}

/// Checks that `vm.max_map_count` leaves room for the pages that injected syscalls run in.
fn check_mapping_count(pid: Pid) -> Option<Cause> {
    /// The injection region, plus the mappings that they may split.
    const RESERVED: usize = 4;
    let limit: usize = std::fs::read_to_string("/proc/sys/vm/max_map_count").ok()?.trim().parse().ok()?;
    let count = vm::maps(pid).ok()?.len();
    (count + RESERVED > limit).then_some(Cause::TooManyMappings { count, limit })
}

fn check_ancestry(stat: &Stat, obstacle: &mut impl FnMut(&str, Cause)) {
    if stat.parent == 0 {
        obstacle("process", Cause::ParentOutside);
    }
    if stat.session == 0 || stat.group == 0 {
        obstacle("process", Cause::SessionOutside);
    }
}

fn check_process(inside: &SandboxView, process: u32, status: &Status, obstacle: &mut impl FnMut(&str, Cause)) {
    if status.tracer != 0 {
        obstacle("process", Cause::Traced { tracer: status.tracer });
    }
    if status.seccomp == 1 {
        obstacle("process", Cause::StrictSeccomp);
    }
    if status.untag_mask != u64::MAX {
        obstacle("process", Cause::AddressMasking);
    }
    if !status.thread_features.is_empty() {
        obstacle("process", Cause::ThreadFeatures { features: status.thread_features.clone() });
    }
    let task = Task::Process(process);
    let mut threads = inside.proc.threads(process).unwrap_or_default();
    threads.retain(|thread| inside.proc.stat(Task::Thread(process, *thread)).is_ok_and(|stat| !stat.is_zombie()));
    let pids: Vec<Pid> = threads.into_iter().filter_map(|thread| inside.pids.outside(thread).ok()).collect();
    if let [first, others @ ..] = pids.as_slice()
        && others
            .iter()
            .any(|other| matches!(fd::kcmp(Compare::Table, (*first, 0), (*other, 0)), Ok(order) if order.is_ne()))
    {
        obstacle("process", Cause::ThreadDescriptorTable);
    }
    if let [first, others @ ..] = pids.as_slice()
        && !others.is_empty()
    {
        let namespaces = ThreadNamespaces::of(*first);
        if let Some(why) = others.iter().find_map(|other| namespaces.obstacle(*other)) {
            obstacle("process", why);
        }
    }
    if inside.proc.link(task, "cwd").is_err_and(|error| error.raw_os_error() == Some(sys::libc::ENAMETOOLONG)) {
        obstacle("working directory", Cause::WorkingDirectoryTooLong);
    }
    for (name, _) in KINDS {
        if let Some(why) = unshared::obstacle(inside, process, name) {
            obstacle("process", why);
        }
    }
    let clocks = |process: u32| inside.proc.link(Task::Process(process), "ns/time");
    if let (Ok(own), Ok(init)) = (clocks(process), clocks(INIT))
        && own != init
    {
        obstacle("process", Cause::TimeNamespace);
    }
    if let Ok(root) = inside.proc.link(task, "root")
        && root.as_os_str().as_bytes().ends_with(b" (deleted)")
    {
        obstacle("root directory", Cause::RootRemoved { path: root });
    }
    let mut header = [0; 5];
    let class = std::fs::File::open(inside.proc.path(task, "exe"))
        .and_then(|file| std::os::unix::fs::FileExt::read_exact_at(&file, &mut header, 0).map(|()| header[4]));
    if class.is_ok_and(|class| class == 1) {
        obstacle("process", Cause::Program32Bit);
    }
    if let Ok(pid) = inside.pids.outside(process)
        && let Ok(attributes) = sys::process::scheduling(pid)
        && attributes.policy == 6
    {
        obstacle("process", Cause::DeadlineScheduling);
    }
}

/// Reports resources shared between separate processes, which the restore would unshare.
fn check_sharing(inside: &SandboxView, processes: &[TrackedProcess], reasons: &mut Vec<Blocker>) {
    let mut shares = |process: u32, resource: SharedResource, with: u32| {
        reasons.push(Blocker::process(process, Cause::SharedWithProcess { resource, with }));
    };
    for process in inside.processes().unwrap_or_default() {
        // A live process that isn't in `processes` shares its parent's memory. That is temporary only if the parent is
        // in vfork.
        let Ok(stat) = inside.proc.stat(Task::Process(process)) else { continue };
        if stat.is_zombie() || processes.iter().any(|known| known.process == process) {
            continue;
        }
        let threads = inside.proc.threads(stat.parent).unwrap_or_default();
        let state = |thread: u32| inside.proc.stat(Task::Thread(stat.parent, thread)).map(|stat| stat.state);
        if !threads.into_iter().any(|thread| state(thread).is_ok_and(|state| state == b'D')) {
            shares(process, SharedResource::Memory, stat.parent);
        }
    }
    for (kind, what) in
        [(Compare::Table, SharedResource::Descriptors), (Compare::Directories, SharedResource::WorkingDirectory)]
    {
        let listed: Vec<Process> = processes.iter().map(|p| Process { process: p.process, pid: p.pid }).collect();
        for group in checkpoint_descriptors::sharing(kind, &listed).unwrap_or_default() {
            if let [first, others @ ..] = group.as_slice() {
                others.iter().for_each(|other| shares(other.process, what, first.process));
            }
        }
    }
}

/// Builds the offer, except for its files and clocks.
pub(crate) fn offer(inside: &SandboxView, processes: &[TrackedProcess]) -> Result<Offer> {
    let mut summaries = Vec::new();
    let mut timer_ids = 0;
    let (mut avx512_users, mut aio_ring_bytes) = (Vec::new(), Vec::new());
    let (mut has_proxy, mut code) = (false, OfferedCode::default());
    for process in processes {
        let task = Task::Process(inside.pids.inside(process.pid).unwrap_or(process.process));
        // A process that exits meanwhile is left out.
        let (Ok(stat), Ok(status)) = (inside.proc.stat(task), inside.proc.status(task)) else { continue };
        summaries.push(ProcessSummary {
            process: process.process,
            parent: stat.parent,
            session: stat.session,
            name: String::from_utf8_lossy(&stat.comm).into_owned(),
            threads: stat.threads,
            memory_bytes: status.resident,
        });
        if machine::uses_avx512(&inside.proc, process.process, &stat) {
            avx512_users.push(process.process);
        }
        for timer in inside.proc.timers(process.process).unwrap_or_default() {
            timer_ids = timer_ids.max(timer.id.unsigned_abs().saturating_add(1));
        }
        aio_ring_bytes.extend(sys::file_internals::aio::contexts(process.pid).into_iter().flatten().map(|it| it.bytes));
        let mappings = vm::maps(process.pid).unwrap_or_default();
        has_proxy |= VdsoRanges::find(process.pid, &mappings, VdsoRanges::default()).stand_in.is_some();
        code.add_process(process.pid, &mappings);
    }
    let page = 4096;
    debug_assert_eq!(libc::_SC_PAGESIZE, 30);
    let own = Machine::own();
    let has = |name: &str| own.cpu_features.iter().any(|feature| feature == name);
    Ok(Offer {
        image_version: if aio_ring_bytes.is_empty() { PREVIOUS_VERSION } else { VERSION },
        aio_ring_bytes,
        has_fixed_xsave_room: has("xsave") && !has("xsavec"),
        machine: Machine { vdso: if has_proxy { 0 } else { own.vdso }, ..own },
        boot_id: requirements::boot_id(),
        page_bytes: page,
        vdso_image: vdso::own().to_vec(),
        xstate_components: sys::process::xstate_components(),
        avx512_users,
        cpus: Some(inside.cpus.clone()),
        memory_bytes: summaries.iter().map(|summary| summary.memory_bytes).sum(),
        processes: summaries,
        timer_ids,
        code: Some(code),
        limits: limits::needed(inside, processes),
        ..Offer::default()
    })
}
