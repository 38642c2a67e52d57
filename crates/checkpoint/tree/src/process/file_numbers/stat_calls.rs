//! Finds every place at which a process's C library reads the status of a file.

use std::fs::File;

use checkpoint_model::image::file_numbers::StatCalls;
use elf::ElfStream;
use elf::endian::LittleEndian;
use serde_bytes::ByteBuf;
use sys::memory::vm;
use sys::process::stat_routine::CALLS;
use sys::{Pid, libc};

use super::{TABLE, restore};
use crate::process::c_library::{self, CLibrary, STAT_STUBS_BYTES, SYSCALL};

/// Those with `x` are the only ones before glibc 2.33.
const FUNCTIONS: [&str; 8] = ["stat", "fstat", "lstat", "fstatat", "__xstat", "__fxstat", "__lxstat", "__fxstatat"];

/// The calls that a restore has yet to redirect; `None` if the process may make one that can't be.
pub(super) fn of_process(pid: Pid) -> Option<Vec<StatCalls>> {
    let mut serial = [0; 8];
    if vm::read_exact(pid, TABLE.start, &mut serial).is_ok() && serial != [0; 8] {
        return Some(Vec::new());
    }
    // Go makes its own system calls, even if it links a C library.
    let mut program = ElfStream::<LittleEndian, _>::open_stream(File::open(format!("/proc/{pid}/exe")).ok()?).ok()?;
    if program.section_header_by_name(".go.buildinfo").ok()?.is_some() {
        return None;
    }
    let mappings = vm::maps(pid).ok()?;
    let libraries = mappings.iter().filter_map(|it| Some(of_library(it.start, CLibrary::open(pid, it)?)));
    libraries.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty())
}

fn of_library(start: u64, mut library: CLibrary) -> Option<StatCalls> {
    let room = start + library.code_bytes + library.room_bytes.checked_sub(STAT_STUBS_BYTES)?;
    let mut sites = Vec::new();
    for (offset, code) in library.functions(&FUNCTIONS)? {
        sites.extend(all_sites(&code)?.into_iter().map(|(at, site)| (start + offset + at as u64, ByteBuf::from(site))));
    }
    Some(StatCalls { sites, room }).filter(|calls| !calls.sites.is_empty() && restore::Patch::of(calls).is_some())
}

/// The sites of a function, if they account for all its system calls. Redirecting only some would give a file two numbers.
fn all_sites(code: &[u8]) -> Option<Vec<(usize, &[u8])>> {
    let loads = c_library::loads_of(code, &CALLS).into_iter();
    let sites: Vec<_> = loads.map(|at| Some((at, c_library::site(code, at)?))).collect::<Option<_>>()?;
    // musl checks a descriptor that fstat(2) has rejected.
    let others = c_library::loads_of(code, &[libc::SYS_fcntl]).len();
    (memchr::memmem::find_iter(code, &SYSCALL).count() == sites.len() + others).then_some(sites)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_counts_only_if_all_its_calls_are_understood() {
        let fstat = [0xb8, 5, 0, 0, 0, 0x48, 0x89, 0xd6, 0x0f, 0x05];
        let fcntl = [0xb8, 72, 0, 0, 0, 0xbe, 1, 0, 0, 0, 0x0f, 0x05];
        let from_register = [0x89, 0xc8, 0x0f, 0x05];
        let into_another_site = [0xb8, 6, 0, 0, 0, 0xeb, 0xf4];
        assert_eq!(all_sites(&[&fcntl[..], &fstat].concat()), Some(vec![(fcntl.len(), &fstat[..])]));
        assert_eq!(all_sites(&[&fstat[..], &from_register].concat()), None);
        assert_eq!(all_sites(&[&fstat[..], &into_another_site].concat()), None);
    }
}
