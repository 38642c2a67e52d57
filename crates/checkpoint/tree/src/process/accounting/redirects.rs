//! Corrects the usage that a process reads through its C library or the vDSO, without a trap.
//!
//! Each restored process gets the [`usage_routine`] and its table at a fixed address. The few places that make one of its
//! system calls are [redirected](c_library) to it:
//!
//! ```text
//! mov eax, NUMBER  ->  jmp stub        stub: mov eax, NUMBER; call routine; jmp back
//! syscall              syscall
//!                      back:
//! ```
//!
//! The changes migrate like other memory, except in the vDSO, and a child inherits them but finds no entry of its own.
//! A call that isn't redirected is [trapped](crate::trapped).

use std::io;
use std::ops::Range;
use std::sync::LazyLock;

use checkpoint_descriptors::job::SyscallInjector;
use checkpoint_memory::vdso;
use checkpoint_model::clocks::TICK_NS;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::accounts::{ProcessAccount, ResourceUsage};
use checkpoint_model::image::layout::{Area, AreaFlags, Backing, Layout, ProcessLayout, Protection};
use checkpoint_model::image::{Filter, LiveProcess, TreeImage};
use checkpoint_model::parallel;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::inject::SyscallBatch;
use sys::memory::vm::{Mapping, Memory};
use sys::process::seccomp::{self, Instruction, Program};
use sys::process::usage_routine::{self, ENTRY_BYTES, HEADER_BYTES, TABLE_AT};
use sys::{Pid, libc};

use super::OfferedCode;
use crate::process::c_library::{self, CLibrary, JUMP_BYTES, STAT_STUBS_BYTES, SYSCALL, jump};
use crate::process::restore::alive;
use crate::process::stubs::Stubs;

/// It lies between the usual places of programs and of libraries.
pub(crate) const ROUTINE: Range<u64> = 0x6d69_6764_0000..0x6d69_6764_0000 + TABLE_AT;
/// The mapping of the routine and its table. It begins with those of [`crate::process::file_numbers`].
pub(crate) const MAPPING: Range<u64> = ROUTINE.start - (32 << 10)..ROUTINE.start + (8 << 20);
/// The first word of the table.
const SIGNATURE: u64 = u64::from_ne_bytes(*b"migd cpu");
pub(crate) const CALLS: [i64; 3] = [libc::SYS_clock_gettime, libc::SYS_getrusage, libc::SYS_times];
const STUB_BYTES: usize = 48;

/// The places in a piece of code that make one of the [`CALLS`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CallSites {
    /// The offset of each, and its instructions up to and including `syscall`.
    sites: Vec<(u64, ByteBuf)>,
    /// The offset of their stubs.
    stubs: u64,
}

impl CallSites {
    /// `None` unless the mapping is the code of a C library.
    pub fn of_library(pid: Pid, mapping: &Mapping) -> Option<CallSites> {
        let library = CLibrary::open(pid, mapping)?;
        let room = library.room_bytes.saturating_sub(STAT_STUBS_BYTES);
        Some(CallSites::find(&library.read(0, library.code_bytes)?, room.try_into().ok()?))
    }

    /// The sites in this kernel's vDSO, which is padded with zeros.
    fn of_vdso() -> CallSites {
        /// The last section header ends with zeros too.
        const KEPT_BYTES: usize = 16;
        let all = vdso::own();
        let length = all.iter().rposition(|byte| *byte != 0).map_or(0, |last| all.len().min(last + KEPT_BYTES));
        CallSites::find(&all[..length], all.len() - length)
    }

    /// Finds as many sites as have room for their stubs behind the code.
    fn find(code: &[u8], room_bytes: usize) -> CallSites {
        let site = |at| Some((at as u64, ByteBuf::from(c_library::site(code, at)?)));
        let sites =
            c_library::loads_of(code, &CALLS).into_iter().filter_map(site).take(room_bytes / STUB_BYTES).collect();
        CallSites { sites, stubs: code.len() as u64 }
    }

    /// Redirects the sites of the code at `start`, unless that is done already or the process has other code there.
    fn redirect(&self, memory: &Memory, start: u64) -> io::Result<()> {
        let is_there = |(offset, code): &(u64, ByteBuf)| {
            let mut found = vec![0; code.len()];
            let is_valid = code.len() >= JUMP_BYTES + SYSCALL.len();
            is_valid && memory.read(start.wrapping_add(*offset), &mut found).is_ok() && found == code.as_slice()
        };
        if !self.sites.iter().all(is_there) {
            return Ok(());
        }
        let (mut stubs, mut jumps) = (Vec::new(), Vec::new());
        for (offset, code) in &self.sites {
            let (site, stub) =
                (start.wrapping_add(*offset), start.wrapping_add(self.stubs).wrapping_add(stubs.len() as u64));
            let mut own = code[..code.len() - SYSCALL.len()].to_vec();
            // lea rsp, [rsp - 128]; movabs r11, ROUTINE; call r11; lea rsp, [rsp + 128]. This skips the red zone.
            own.extend([0x48, 0x8d, 0x64, 0x24, 0x80, 0x49, 0xbb]);
            own.extend(ROUTINE.start.to_le_bytes());
            own.extend([0x41, 0xff, 0xd3, 0x48, 0x8d, 0xa4, 0x24, 0x80, 0, 0, 0]);
            own.extend(jump(stub.wrapping_add(own.len() as u64), site + code.len() as u64));
            own.resize(STUB_BYTES, 0);
            stubs.extend(own);
            jumps.push((site, jump(site, stub)));
        }
        memory.write(start.wrapping_add(self.stubs), &stubs)?;
        jumps.iter().try_for_each(|(site, jump)| memory.write(*site, jump))
    }
}

/// Installs the routine in the processes of a job that is being restored.
#[derive(Debug)]
pub(crate) struct Redirects {
    /// By the address of their code.
    libraries: Vec<(u64, CallSites)>,
}

static VDSO: LazyLock<CallSites> = LazyLock::new(CallSites::of_vdso);

impl Redirects {
    pub fn new(offered: &OfferedCode) -> Redirects {
        LazyLock::force(&VDSO);
        Redirects { libraries: offered.libraries.iter().map(|((start, _), sites)| (*start, sites.clone())).collect() }
    }

    /// Adds the routine's mapping to the processes that have room for it.
    pub fn add_mapping(layout: &mut Layout) {
        for ProcessLayout { areas, .. } in &mut layout.processes {
            let at = areas.partition_point(|area| area.end <= MAPPING.start);
            let end = areas.partition_point(|area| area.start < MAPPING.end);
            match &mut areas[at..end] {
                [] => areas.insert(at, new_area()),
                // `release_unused` has shortened it.
                [area] if area.start == MAPPING.start && area.end < MAPPING.end && has_our_kind(area) => {
                    area.end = MAPPING.end
                }
                _ => {}
            }
        }
    }

    /// Writes the routine and the table into each process, and redirects its calls. All its memory must have arrived.
    pub fn install(&self, image: &TreeImage, layout: &Layout, stubs: &mut Stubs) -> Result<()> {
        let now = stubs.inside.clocks();
        // Both clocks are rounded down, and the result must not decrease.
        let lag_ticks = now.monotonic_ns / TICK_NS + 1 - usage_routine::elapsed_ticks();
        let permitting = Vec::from_iter(image.filters.iter().map(permits_routine));
        let (mut due, mut releases) = (Vec::new(), Vec::new());
        for (process, live) in alive(image) {
            let (Some(account), Some(own)) = (process.account, layout.process(process.process)) else { continue };
            if !has_mapping(own) {
                continue;
            }
            let stub = stubs.get(process.process)?;
            let table = table(
                stub.innermost_pid(),
                &account,
                live,
                (now.realtime_ns, account.lead_ticks.wrapping_add(lag_ticks)),
            );
            let mut filters = live.threads.iter().flat_map(|thread| &thread.filters);
            let is_permitted = filters.all(|index| permitting.get(*index as usize) == Some(&true));
            let is_code = |area: &Area| !area.shared && area.protection.contains(Protection::EXECUTE);
            let libraries = self.libraries.iter().filter(|(start, _)| own.area_at(*start).is_some_and(is_code));
            let code = libraries.map(|(start, sites)| (*start, sites)).chain(stub.own_vdso().zip(Some(&*VDSO)));
            releases.extend(release_unused(live, &table).map(|batch| (process.process, batch)));
            due.push((process.process, stub.pid, table, Vec::from_iter(code.filter(|_| is_permitted))));
        }
        let written = parallel::map(&due, |(process, pid, table, code)| {
            let write = || {
                let memory = Memory::open(*pid)?;
                memory.write(ROUTINE.start, usage_routine::code())?;
                memory.write(ROUTINE.end, table)?;
                code.iter().try_for_each(|(start, sites)| sites.redirect(&memory, *start))
            };
            write().map_err(|error| Error::process(*process, "restoring its CPU time", error))
        });
        written.into_iter().collect::<Result<()>>()?;
        stubs.run_each(&releases, "shortening the table of its CPU time").map(drop)
    }
}

fn new_area() -> Area {
    Area {
        start: MAPPING.start,
        end: MAPPING.end,
        protection: Protection::READ | Protection::EXECUTE,
        shared: false,
        backing: Backing::Anonymous,
        flags: AreaFlags::default(),
        name: Vec::new(),
        key: 0,
    }
}

fn has_our_kind(area: &Area) -> bool {
    area.backing == Backing::Anonymous && area.protection.contains(Protection::EXECUTE)
}

pub(crate) fn has_mapping(layout: &ProcessLayout) -> bool {
    layout.area_at(MAPPING.start).is_some_and(|area| (area.start..area.end) == MAPPING && has_our_kind(area))
}

/// The syscall that unmaps the room behind a table, if that would count against the process's `RLIMIT_AS`.
fn release_unused(live: &LiveProcess, table: &[u8]) -> Option<SyscallBatch> {
    const PAGE: u64 = 4096;
    live.limits.get(libc::RLIMIT_AS as usize).filter(|(soft, _)| *soft != libc::RLIM_INFINITY)?;
    let (end, mut batch) = ((ROUTINE.end + table.len() as u64).next_multiple_of(PAGE), SyscallBatch::new());
    batch.require(libc::SYS_munmap, &[end.into(), (MAPPING.end - end).into()]);
    (end < MAPPING.end).then_some(batch)
}

/// Whether a seccomp filter of the job allows the system calls that the routine adds.
fn permits_routine(filter: &Filter) -> bool {
    let instruction = |&[c0, c1, jump_true, jump_false, o0, o1, o2, o3]: &[u8; Instruction::BYTES]| Instruction {
        code: u16::from_ne_bytes([c0, c1]),
        jump_true,
        jump_false,
        operand: u32::from_ne_bytes([o0, o1, o2, o3]),
    };
    let program = Program::from(Vec::from_iter(filter.code.as_chunks().0.iter().map(instruction)));
    [libc::SYS_getpid, libc::SYS_gettid].into_iter().all(|number| program.allows(number, [0; 6]))
}

/// The table of the process with this PID in its own namespace.
fn table(number: u32, account: &ProcessAccount, live: &LiveProcess, (serial, added_ticks): (i64, i64)) -> Vec<u8> {
    const ENTRIES_MAX: usize = ((MAPPING.end - ROUTINE.end) as usize - HEADER_BYTES) / ENTRY_BYTES - 1;
    let threads = live.threads.iter().filter_map(|thread| {
        Some((libc::RUSAGE_THREAD, thread.numbers.last().copied().unwrap_or(thread.thread), thread.account?.usage))
    });
    let whole = [(libc::RUSAGE_SELF, number, account.own.usage), (libc::RUSAGE_CHILDREN, number, account.children)];
    let keyed = whole.into_iter().chain(threads).map(|(who, number, usage)| (usage_routine::key(who, number), usage));
    let mut entries = Vec::from_iter(keyed.take(ENTRIES_MAX));
    entries.sort_unstable_by_key(|(key, _)| *key);
    let mut words = vec![SIGNATURE, serial.cast_unsigned(), added_ticks.cast_unsigned(), entries.len() as u64];
    for (key, usage) in [(0, ResourceUsage::default())].into_iter().chain(entries) {
        words.extend([key, usage.cpu_ns, usage.counters().user_ticks, usage.counters().system_ticks]);
        words.extend(usage.rusage());
    }
    words.into_iter().flat_map(u64::to_ne_bytes).collect()
}

/// The clock ticks that are added to a process's result of times(2).
pub(crate) fn added_ticks(pid: Pid) -> i64 {
    let mut header = [[0; 8]; 3];
    let is_read = seccomp::read_memory(pid.as_raw(), ROUTINE.end, header.as_flattened_mut()).is_ok();
    if is_read && header[0] == SIGNATURE.to_ne_bytes() { i64::from_ne_bytes(header[2]) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_may_move_registers_before_its_call() {
        let direct = [0xb8, 98, 0, 0, 0, 0x0f, 0x05];
        let with_moves = [0xb8, 228, 0, 0, 0, 0x48, 0x63, 0xff, 0x89, 0xd6, 0x0f, 0x05];
        let with_load = [0xb8, 100, 0, 0, 0, 0x48, 0x8b, 0x3c, 0x24, 0x0f, 0x05];
        let code = [&direct[..], &with_moves, &with_load, &direct[..5]].concat();
        let sites = [(7, ByteBuf::from(with_moves)), (0, ByteBuf::from(direct))];
        assert_eq!(CallSites::find(&code, 4096).sites, sites);
        assert_eq!(CallSites::find(&code, STUB_BYTES + 1).sites, sites[..1]);
    }
}
