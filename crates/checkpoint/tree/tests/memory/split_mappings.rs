//! A mapping that mprotect(2) has split becomes one again on the target when its protection is restored.

use std::os::fd::AsRawFd;

use checkpoint_memory::{Argument, Batch, Call, Stubs};
use sys::libc::{
    self, MAP_ANONYMOUS, MAP_FIXED, MAP_NORESERVE, MAP_PRIVATE, MAP_SHARED, MREMAP_MAYMOVE, PROT_NONE, PROT_READ,
};

use super::puppet::{Migration, PAGE, Puppet};
use super::support::Scratch;

const PAGES: u64 = 9;
const WRITABLE: u64 = (PROT_READ | libc::PROT_WRITE) as u64;
const ANONYMOUS: i32 = MAP_PRIVATE | MAP_ANONYMOUS;

/// One kind of mapping and of split, at an address without neighbors.
#[derive(Debug, Clone, Copy)]
struct Case {
    start: u64,
    flags: i32,
    file: u64,
    /// The page that gets `protection`.
    page: u64,
    protection: i32,
}

impl Case {
    fn map(&self, puppet: &Puppet, first: u64, pages: u64) {
        let (start, flags) = (self.start + first * PAGE, (self.flags | MAP_FIXED) as u64);
        puppet.call(libc::SYS_mmap, &[start, pages * PAGE, WRITABLE, flags, self.file, first * PAGE]);
        puppet.fill(start, 1, 1);
    }

    /// Writes only to both ends, so that no part gets its `anon_vma` from a neighbor on the target.
    fn split(&self, puppet: &Puppet) {
        puppet.fill(self.start, 1, 2);
        puppet.fill(self.start + (PAGES - 1) * PAGE, 1, 3);
        puppet.call(libc::SYS_mprotect, &[self.start + self.page * PAGE, PAGE, self.protection as u64]);
    }
}

/// Makes a mapping writable on the target, and doubles its size.
fn can_join_and_resize(migration: &mut Migration, start: u64, pages: u64) -> bool {
    let call = |number, arguments: [u64; 6]| Call { number, arguments: arguments.map(Argument::Value) };
    let calls = vec![
        call(libc::SYS_mprotect, [start, pages * PAGE, WRITABLE, 0, 0, 0]),
        call(libc::SYS_mremap, [start, pages * PAGE, 2 * pages * PAGE, MREMAP_MAYMOVE as u64, 0, 0]),
    ];
    let process = migration.target.last.as_ref().unwrap().processes[0].process;
    let results = migration.target.stubs.run(process, &Batch { calls, data: Vec::new() }).unwrap();
    results.iter().all(|result| *result >= 0)
}

/// Calls `before` for each case, runs a round, calls `after`, and finishes. If the program `is_large`, its smaps is
/// slow to read.
fn check(is_large: bool, before: fn(&Case, &Puppet), after: fn(&Case, &Puppet)) {
    let scratch = Scratch::new();
    let (puppet, mut migration) = Migration::start(&scratch);
    if is_large {
        puppet.fill(puppet.allocate(33_000, MAP_PRIVATE), 33_000, 1);
    }
    let path = scratch.path().join("f");
    std::fs::write(&path, [7; 2 * (PAGES * PAGE) as usize]).unwrap();
    // The path may be too long for the puppet.
    let own = std::fs::File::open(&path).unwrap();
    let file = puppet.open(&format!("/proc/{}/fd/{}", std::process::id(), own.as_raw_fd()), libc::O_RDWR);
    let mut cases = Vec::new();
    for flags in [ANONYMOUS, ANONYMOUS | MAP_NORESERVE, MAP_PRIVATE, MAP_SHARED] {
        for (page, protection) in [(0, PROT_READ), (4, PROT_READ), (4, PROT_NONE), (PAGES - 1, PROT_READ)] {
            cases.push(Case { start: (1 << 40) + ((cases.len() as u64) << 24), flags, file, page, protection });
        }
    }
    cases.iter().for_each(|case| before(case, &puppet));
    migration.round();
    cases.iter().for_each(|case| after(case, &puppet));
    migration.finish();
    cases.retain(|case| !can_join_and_resize(&mut migration, case.start, PAGES));
    assert!(cases.is_empty(), "{cases:x?}");
}

fn create_split(case: &Case, puppet: &Puppet) {
    case.map(puppet, 0, PAGES);
    case.split(puppet);
}

#[test]
fn a_mapping_may_be_split_before_the_migration() {
    check(false, create_split, |_, _| ());
}

#[test]
fn a_mapping_may_be_created_and_split_after_the_last_round() {
    for is_large in [false, true] {
        check(is_large, |_, _| (), create_split);
    }
}

#[test]
fn a_mapping_may_grow_and_be_split_after_the_last_round() {
    let grow_and_split = |case: &Case, puppet: &Puppet| {
        puppet.call(libc::SYS_mremap, &[case.start, 2 * PAGE, PAGES * PAGE, 0]);
        case.split(puppet);
    };
    check(false, |case, puppet| case.map(puppet, 0, 2), grow_and_split);
}

#[test]
fn a_split_mapping_may_replace_two_others() {
    let map_two = |case: &Case, puppet: &Puppet| {
        if case.flags & MAP_ANONYMOUS != 0 {
            case.map(puppet, 1, 2);
            case.map(puppet, 7, 2);
        }
    };
    check(false, map_two, create_split);
}

#[test]
fn a_mapping_of_many_parts_may_replace_two_others() {
    const MANY: u64 = 200;
    let scratch = Scratch::new();
    let (puppet, mut migration) = Migration::start(&scratch);
    let case = Case { start: 1 << 40, flags: ANONYMOUS, file: u64::MAX, page: 0, protection: PROT_READ };
    case.map(&puppet, 0, 2);
    case.map(&puppet, 4, 2);
    migration.round();
    case.map(&puppet, 0, MANY);
    puppet.fill(case.start, MANY, 2);
    for page in (0..MANY).step_by(2) {
        puppet.call(libc::SYS_mprotect, &[case.start + page * PAGE, PAGE, PROT_READ as u64]);
    }
    migration.finish();
    assert!(can_join_and_resize(&mut migration, case.start, MANY));
}

/// The kernel places a moved mapping on top of the target's copies of others, and next to unrelated ones.
#[test]
fn randomly_moved_and_split_mappings_are_whole_on_the_target() {
    let scratch = Scratch::new();
    for seed in (1..=50_u64).chain([193, 510]) {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut below = |bound: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % bound
        };
        let (puppet, mut migration) = Migration::start(&scratch);
        let mut mappings = [30; 6].map(|pages| (puppet.allocate(pages, MAP_PRIVATE), pages));
        for rounds_left in (0..=1 + below(3)).rev() {
            for _ in 0..10 {
                let ((start, pages), resized) = (&mut mappings[below(6) as usize], 1 + below(60));
                *start = if below(10) == 0 {
                    puppet.call(libc::SYS_munmap, &[*start, *pages * PAGE]);
                    puppet.allocate(resized, MAP_PRIVATE)
                } else {
                    puppet.call(libc::SYS_mremap, &[*start, *pages * PAGE, resized * PAGE, MREMAP_MAYMOVE as u64])
                };
                *pages = resized;
                puppet.fill(*start, 1, 1);
                puppet.fill(*start + below(resized) * PAGE, 1, 1);
            }
            let (start, pages) = mappings[below(6) as usize];
            let page = start + below(pages) * PAGE;
            puppet.call(libc::SYS_mprotect, &[page, PAGE, PROT_READ as u64]);
            if rounds_left > 0 {
                migration.round();
                puppet.call(libc::SYS_mprotect, &[page, PAGE, WRITABLE]);
            }
        }
        migration.finish();
        for (start, pages) in mappings {
            assert!(can_join_and_resize(&mut migration, start, pages), "seed {seed}: {pages} pages at {start:x}");
        }
    }
}
