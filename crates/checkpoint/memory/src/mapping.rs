//! Generates the syscalls that change a stub's mappings from one layout to the next.

use std::io;
use std::os::fd::BorrowedFd;

use checkpoint_model::image::layout::{Area, AreaFlags, Backing, ProcessLayout, Protection};
use checkpoint_model::job::REGION_AT;
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::vm;

use crate::splits::{are_parts, may_have_been_written};
use crate::stubs::Argument::{self, Value};
use crate::stubs::Script;

/// Files of shared objects at the target.
pub(crate) trait ObjectFiles {
    fn file(&self, id: u32, writable: bool) -> Option<BorrowedFd<'_>>;

    /// The shmid and size of a System V segment, which is attached with shmat(2) instead of mapped.
    fn segment(&self, id: u32) -> Option<(i32, u64)>;
}

/// The x86-64 numbers of the syscalls that are injected into stubs.
mod number {
    pub const CLOSE: i64 = 3;
    pub const MMAP: i64 = 9;
    pub const MPROTECT: i64 = 10;
    pub const MUNMAP: i64 = 11;
    pub const MADVISE: i64 = 28;
    pub const MREMAP: i64 = 25;
    pub const SHMAT: i64 = 30;
    pub const PRCTL: i64 = 157;
    pub const OPENAT: i64 = 257;
    pub const MLOCK2: i64 = 325;
    pub const PKEY_MPROTECT: i64 = 329;
    pub const PKEY_ALLOC: i64 = 330;
    pub const MSEAL: i64 = 462;
}

const MAP_SHARED: u64 = 0x01;
const MAP_PRIVATE: u64 = 0x02;
const MAP_DROPPABLE: u64 = 0x08;
const MAP_ANONYMOUS: u64 = 0x20;
const MAP_GROWSDOWN: u64 = 0x0100;
const MAP_NORESERVE: u64 = 0x4000;
const MAP_HUGETLB: u64 = 0x4_0000;
const MAP_FIXED_NOREPLACE: u64 = 0x10_0000;
const MAP_HUGE_SHIFT: u32 = 26;

const SHM_RDONLY: u64 = 0o10_000;
const SHM_EXEC: u64 = 0o100_000;

const O_RDWR: u64 = 2;
const O_CLOEXEC: u64 = 0o2_000_000;
const AT_FDCWD: u64 = -100_i64 as u64;

const PR_SET_MM: u64 = 35;
const PR_SET_MM_MAP: u64 = 14;
const PR_SET_VMA: u64 = 0x5356_4d41;
const PR_SET_VMA_ANON_NAME: u64 = 0;

const MADV_NORMAL: u64 = 0;
const MADV_DONTNEED: u64 = 4;
const MADV_POPULATE_WRITE: u64 = 23;
const MADV_GUARD_INSTALL: u64 = 102;
const MLOCK_ONFAULT: u64 = 1;

/// For each flag, the madvise(2) advice that sets it and the advice that clears it. MADV_HUGEPAGE and MADV_NOHUGEPAGE
/// can't be cleared, only exchanged.
const ADVICE: [(AreaFlags, u64, Option<u64>); 8] = [
    (AreaFlags::DONT_FORK, 10, Some(11)),
    (AreaFlags::WIPE_ON_FORK, 18, Some(19)),
    (AreaFlags::DONT_DUMP, 16, Some(17)),
    (AreaFlags::HUGE_PAGE, 14, None),
    (AreaFlags::NO_HUGE_PAGE, 15, None),
    (AreaFlags::MERGEABLE, 12, Some(13)),
    (AreaFlags::SEQUENTIAL, 2, Some(MADV_NORMAL)),
    (AreaFlags::RANDOM, 1, Some(MADV_NORMAL)),
];

/// The number of memory protection keys besides the default key.
pub const KEYS: u8 = 15;

/// Gives a new stub an empty command line and environment. The inherited addresses may lie below the job's stack, which
/// the kernel would extend down to them when a program such as `ps` reads `/proc/PID/cmdline`.
pub(crate) fn clear_command_line(script: &mut Script<'_>) -> io::Result<()> {
    // `struct prctl_mm_map`. The range of the code must not be empty; the auxiliary vector and executable are kept.
    let mut addresses = [REGION_AT; 11];
    addresses[1] += 1;
    let map = [addresses.map(u64::to_ne_bytes).as_flattened(), &[0; 12], &u32::MAX.to_ne_bytes()].concat();
    script.begin(1, map.len() + 1)?;
    let arguments =
        [Value(PR_SET_MM), Value(PR_SET_MM_MAP), script.string(&map), Value(map.len() as u64), Value(0), Value(0)];
    script.call(number::PRCTL, arguments, "clear the command line");
    Ok(())
}

/// Turns the mappings of `before` into those of `next`.
pub(crate) fn change(
    before: &ProcessLayout,
    next: &ProcessLayout,
    objects: &dyn ObjectFiles,
    script: &mut Script<'_>,
) -> io::Result<()> {
    let kept = before.kept(next);
    let spans = |layout: &ProcessLayout| -> SpanSet {
        layout.areas.iter().filter(|area| !area.is_kernel_provided()).map(|area| area.span()).collect()
    };
    for gone in spans(before).difference(&kept).spans() {
        script.begin(1, 0)?;
        let arguments = [Value(gone.start), Value(gone.length()), Value(0), Value(0), Value(0), Value(0)];
        script.call(number::MUNMAP, arguments, format!("unmap {:x}-{:x}", gone.start, gone.end));
    }
    let has_keys = |layout: &ProcessLayout| layout.areas.iter().any(|area| area.key != 0);
    if has_keys(next) && !has_keys(before) {
        // pkey_alloc(2) can't request a specific key, so allocate all. The unused ones are freed later.
        script.begin(KEYS.into(), 0)?;
        for _ in 0..KEYS {
            script.attempt(number::PKEY_ALLOC, [Value(0); 6]);
        }
    }
    let mut below: Option<&Area> = None;
    for area in next.areas.iter().filter(|area| !area.is_kernel_provided()) {
        let same = kept.within(area.span());
        if !same.is_empty() || !below.is_some_and(|below| maps_same_file(below, area)) {
            close_file(script)?;
        }
        for span in same.spans() {
            adjust(before, *span, area, script)?;
        }
        let can_grow = matches!(area.backing, Backing::Anonymous | Backing::File { .. });
        for new in SpanSet::from_iter([area.span()]).difference(&same).spans() {
            if can_grow && new.start > area.start {
                grow(area, *new, script)?;
            } else if let Some(below) =
                below.filter(|below| new.start == area.start && must_split_off(below, area, script))
            {
                split_off(below, &area.part(*new), script)?;
            } else {
                map(&area.part(*new), objects, script)?;
            }
        }
        if !same.is_empty() {
            close_file(script)?;
        }
        below = Some(area);
    }
    close_file(script)
}

fn maps_same_file(one: &Area, other: &Area) -> bool {
    matches!(
        (&one.backing, &other.backing),
        (Backing::File { path, writable, .. }, Backing::File { path: path2, writable: writable2, .. })
            if (path, writable) == (path2, writable2)
    )
}

/// Closes the file that [`map`] has left open for the following areas.
fn close_file(script: &mut Script<'_>) -> io::Result<()> {
    script.begin(1, 0)?;
    if let Some(descriptor) = script.open_file.take() {
        script.attempt(number::CLOSE, [descriptor, Value(0), Value(0), Value(0), Value(0), Value(0)]);
    }
    Ok(())
}

/// Whether a new area could merge with the one below it only if it is created from that one: see [`crate::splits`].
fn must_split_off(below: &Area, area: &Area, script: &Script<'_>) -> bool {
    // Strict overcommit ignores MAP_NORESERVE, so a reservation would inherit the accounting of writable memory.
    let is_reservation = area.flags.contains(AreaFlags::NO_RESERVE) && !area.protection.contains(Protection::WRITE);
    are_parts(below, area)
        && (may_have_been_written(area) || script.open_file.is_none())
        && !(is_reservation && vm::is_overcommit_strict())
}

/// Creates an area by extending the one below it.
fn split_off(below: &Area, area: &Area, script: &mut Script<'_>) -> io::Result<()> {
    grow(area, area.span(), script)?;
    convert(below, area.span(), area, script)?;
    // A reservation has no `anon_vma` to pass on.
    if area.flags.contains(AreaFlags::NO_RESERVE)
        && area.protection.difference(below.protection).contains(Protection::WRITE)
    {
        script.begin(2, 0)?;
        create_anon_vma(area.span(), script);
    }
    Ok(())
}

/// Creates a private page in a new writable mapping, and drops it again.
fn create_anon_vma(span: Span, script: &mut Script<'_>) {
    // This fails beyond the end of a file.
    let arguments = [Value(span.start), Value(crate::PAGE), Value(MADV_POPULATE_WRITE), Value(0), Value(0), Value(0)];
    script.attempt(number::MADVISE, arguments);
    // The page may have been a transparent huge page.
    advise_now(span, MADV_DONTNEED, format!("drop pages {:x}-{:x}", span.start, span.end), script);
}

/// Extends the mapping that ends where `new` starts. The kernel doesn't merge a second mapping with it if the file was
/// opened again or the memory was inherited, and the program's mremap(2) would fail across the two.
fn grow(area: &Area, new: Span, script: &mut Script<'_>) -> io::Result<()> {
    let last = new.start - crate::PAGE;
    script.begin(1, 0)?;
    let arguments = [Value(last), Value(crate::PAGE), Value(new.end - last), Value(0), Value(0), Value(0)];
    script.call_expecting(number::MREMAP, arguments, last, format!("extend {area}"));
    Ok(())
}

/// Applies discards, guard pages, mlock and mseal after the last page.
pub(crate) fn finish(process: &ProcessLayout, script: &mut Script<'_>) -> io::Result<()> {
    let own: SpanSet = process.areas.iter().filter(|area| area.has_own_pages()).map(Area::span).collect();
    for span in process.discards.intersection(&own).spans() {
        advise(*span, MADV_DONTNEED, "drop pages", script)?;
    }
    let any: SpanSet = process.areas.iter().filter(|area| !area.is_kernel_provided()).map(Area::span).collect();
    for span in process.guards.intersection(&any).spans() {
        if vm::has_guard_pages() {
            advise(*span, MADV_GUARD_INSTALL, "install guard pages", script)?;
        } else {
            // Without guard page support, PROT_NONE also makes accesses fault.
            script.begin(1, 0)?;
            let arguments = [Value(span.start), Value(span.length()), Value(0), Value(0), Value(0), Value(0)];
            script.call(number::MPROTECT, arguments, format!("protect guard pages {:x}-{:x}", span.start, span.end));
        }
    }
    for area in &process.areas {
        let (start, length) = (Value(area.start), Value(area.end - area.start));
        if area.flags.contains(AreaFlags::LOCKED) {
            let on_fault = if area.flags.contains(AreaFlags::LOCKED_ON_FAULT) { MLOCK_ONFAULT } else { 0 };
            script.begin(1, 0)?;
            let arguments = [start, length, Value(on_fault), Value(0), Value(0), Value(0)];
            script.call(number::MLOCK2, arguments, format!("lock {area} in memory"));
        }
        if area.flags.contains(AreaFlags::SEALED) {
            script.begin(1, 0)?;
            let arguments = [start, length, Value(0), Value(0), Value(0), Value(0)];
            script.call(number::MSEAL, arguments, format!("seal {area} (needs Linux 6.10)"));
        }
    }
    Ok(())
}

fn map(area: &Area, objects: &dyn ObjectFiles, script: &mut Script<'_>) -> io::Result<()> {
    let path_length = match &area.backing {
        Backing::File { path, .. } => path.len() + 1,
        _ => 0,
    };
    script.begin(7 + ADVICE.len(), path_length + area.name.len() + 1)?;
    let mut flags = MAP_FIXED_NOREPLACE | if area.shared { MAP_SHARED } else { MAP_PRIVATE };
    for (flag, value) in [(AreaFlags::GROWS_DOWN, MAP_GROWSDOWN), (AreaFlags::NO_RESERVE, MAP_NORESERVE)] {
        if area.flags.contains(flag) {
            flags |= value;
        }
    }
    let mut descriptor = Value(u64::MAX);
    let mut file_offset = 0;
    let mut closes = false;
    let mut segment = None;
    match &area.backing {
        // Older kernels get ordinary memory, which is valid: droppable memory need never be dropped.
        Backing::Anonymous if area.flags.contains(AreaFlags::DROPPABLE) && vm::has_droppable_memory() => {
            flags = flags & !MAP_PRIVATE | MAP_DROPPABLE | MAP_ANONYMOUS;
        }
        Backing::Anonymous | Backing::AioRing => flags |= MAP_ANONYMOUS,
        Backing::HugePages { page_size } => {
            flags |= MAP_ANONYMOUS | MAP_HUGETLB | u64::from(page_size.trailing_zeros()) << MAP_HUGE_SHIFT;
        }
        Backing::File { path, offset, writable, .. } => {
            descriptor = script.open_file.unwrap_or_else(|| {
                let mode = if *writable { O_RDWR } else { 0 } | O_CLOEXEC;
                let arguments = [Value(AT_FDCWD), script.string(path), Value(mode), Value(0), Value(0), Value(0)];
                script.call(number::OPENAT, arguments, format!("open {} for a mapping", String::from_utf8_lossy(path)))
            });
            script.open_file = Some(descriptor);
            file_offset = *offset;
        }
        Backing::Object { id, offset, writable } if objects.segment(*id).is_some() => {
            segment = objects.segment(*id).map(|segment| (segment, *offset, *writable));
        }
        Backing::Object { id, offset, writable } => {
            let file = objects.file(*id, *writable).ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, format!("no shared memory {id} for {area}"))
            })?;
            descriptor = script.import(file)?;
            file_offset = *offset;
            closes = true;
        }
        Backing::Kernel(_) => return Ok(()),
    }
    let length = area.end - area.start;
    // The kernel accounts private memory against the overcommit limit once it has been writable, so map it writable
    // first.
    let counts = area.flags.contains(AreaFlags::ACCOUNTED) && !area.shared;
    let first = if counts { area.protection | Protection::WRITE } else { area.protection };
    if let Some((segment, offset, writable)) = segment {
        attach(area, segment, offset, writable, script);
        return Ok(());
    }
    let arguments = [
        Value(area.start),
        Value(length),
        Value(u64::from(first.bits())),
        Value(flags),
        descriptor,
        Value(file_offset),
    ];
    script.call_expecting(number::MMAP, arguments, area.start, format!("map {area}"));
    if closes {
        script.attempt(number::CLOSE, [descriptor, Value(0), Value(0), Value(0), Value(0), Value(0)]);
    }
    if !area.name.is_empty() {
        set_name(area.span(), &area.name, script);
    }
    for (flag, set, _) in ADVICE {
        if area.flags.contains(flag) {
            advise_now(area.span(), set, format!("set {flag:?} of {area}"), script);
        }
    }
    // The mapping has its flags by now, so it has merged with a part of the area that is kept above it.
    if may_have_been_written(area) && first.contains(Protection::WRITE) {
        create_anon_vma(area.span(), script);
    }
    if first != area.protection || area.key != 0 {
        protect(area.span(), area.protection, area, false, script);
    }
    Ok(())
}

/// Temporary address for a partially mapped System V segment, far below the kernel's mmap area.
const ATTACHED_AT: u64 = 1 << 44;

/// Attaches a System V segment. shmat(2) only attaches whole segments, so a partial mapping is moved into place and the
/// rest is unmapped.
fn attach(area: &Area, (segment, size): (i32, u64), offset: u64, writable: bool, script: &mut Script<'_>) {
    let mut flags = if writable { 0 } else { SHM_RDONLY };
    let mut given = if writable { Protection::READ | Protection::WRITE } else { Protection::READ };
    if area.protection.contains(Protection::EXECUTE) {
        flags |= SHM_EXEC;
        given |= Protection::EXECUTE;
    }
    let segment = Value(u64::from(segment.cast_unsigned()));
    let (length, whole) = (area.end - area.start, size.next_multiple_of(crate::PAGE));
    let is_part = offset != 0 || length != whole;
    let at = if is_part { ATTACHED_AT } else { area.start };
    let arguments = [segment, Value(at), Value(flags), Value(0), Value(0), Value(0)];
    script.call_expecting(number::SHMAT, arguments, at, format!("attach {area}"));
    if is_part {
        const MAY_MOVE_FIXED: u64 = 1 | 2;
        let arguments =
            [Value(at + offset), Value(length), Value(length), Value(MAY_MOVE_FIXED), Value(area.start), Value(0)];
        script.call_expecting(number::MREMAP, arguments, area.start, format!("move {area} to its place"));
        let arguments = [Value(at), Value(whole), Value(0), Value(0), Value(0), Value(0)];
        script.call(number::MUNMAP, arguments, format!("unmap the rest of {area}"));
    }
    if given != area.protection {
        protect(area.span(), area.protection, area, false, script);
    }
    for (flag, set, _) in ADVICE {
        if area.flags.contains(flag) {
            advise_now(area.span(), set, format!("set {flag:?} of {area}"), script);
        }
    }
}

/// Updates the protection, name and flags of a range that stays mapped.
fn adjust(before: &ProcessLayout, span: Span, area: &Area, script: &mut Script<'_>) -> io::Result<()> {
    let first = before.areas.partition_point(|old| old.end <= span.start);
    let mut overlapping = before.areas[first..].iter().map_while(|old| Some((old, old.span().overlap(span)?)));
    overlapping.try_for_each(|(old, part)| convert(old, part, area, script))
}

/// Changes the protection, name and flags of `part` from those of `old` to those of `area`.
fn convert(old: &Area, part: Span, area: &Area, script: &mut Script<'_>) -> io::Result<()> {
    script.begin(5 + 2 * ADVICE.len(), area.name.len() + 1)?;
    // Making the range writable temporarily turns on overcommit accounting.
    let is_counted = |area: &Area| area.flags.contains(AreaFlags::ACCOUNTED) && !area.shared;
    let counts = is_counted(area) && !is_counted(old) && !area.protection.contains(Protection::WRITE);
    if counts {
        protect(part, area.protection | Protection::WRITE, area, old.key != 0, script);
    }
    if old.protection != area.protection || old.key != area.key || counts {
        protect(part, area.protection, area, old.key != 0, script);
    }
    if old.name != area.name {
        set_name(part, &area.name, script);
    }
    // Clear flags first, because MADV_NORMAL clears more than one.
    for (flag, _, clear) in ADVICE {
        if let (true, Some(clear)) = (old.flags.contains(flag) && !area.flags.contains(flag), clear) {
            advise_now(part, clear, format!("clear {flag:?} of {area}"), script);
        }
    }
    for (flag, set, _) in ADVICE {
        if area.flags.contains(flag) && !old.flags.contains(flag) {
            advise_now(part, set, format!("set {flag:?} of {area}"), script);
        }
    }
    Ok(())
}

fn protect(span: Span, protection: Protection, area: &Area, had_key: bool, script: &mut Script<'_>) {
    let protection = Value(u64::from(protection.bits()));
    let key = Value(u64::from(area.key));
    let arguments = [Value(span.start), Value(span.length()), protection, key, Value(0), Value(0)];
    // Use pkey_mprotect(2) only to set or reset a key, because not every kernel and CPU supports it.
    let number = if area.key == 0 && !had_key { number::MPROTECT } else { number::PKEY_MPROTECT };
    script.call(number, arguments, format!("protect {area}"));
}

fn set_name(span: Span, name: &[u8], script: &mut Script<'_>) {
    let name = if name.is_empty() { Value(0) } else { script.string(name) };
    // Ignore failure: the kernel may not support names for anonymous memory.
    let arguments =
        [Value(PR_SET_VMA), Value(PR_SET_VMA_ANON_NAME), Value(span.start), Value(span.length()), name, Value(0)];
    script.attempt(number::PRCTL, arguments);
}

fn advise(span: Span, advice: u64, what: &str, script: &mut Script<'_>) -> io::Result<()> {
    script.begin(1, 0)?;
    advise_now(span, advice, format!("{what} {:x}-{:x}", span.start, span.end), script);
    Ok(())
}

fn advise_now(span: Span, advice: u64, what: String, script: &mut Script<'_>) {
    let arguments: [Argument; 6] =
        [Value(span.start), Value(span.length()), Value(advice), Value(0), Value(0), Value(0)];
    script.call(number::MADVISE, arguments, what);
}
