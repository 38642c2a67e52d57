//! The functions that a kernel maps into every program (vdso(7)), when a program goes on under another kernel.
//!
//! A program has kept the addresses of these functions since its start: they tell the time without a system call. Another kernel has other
//! code, which reads other data, and on another processor even the same kernel has. So where a program knows the functions there is a
//! *stand-in* at the target: the vdso it was started with, as ordinary memory, each of whose functions jumps to that of the kernel below
//! it, or makes the system call if this kernel has no such function. The kernel's own vdso lies elsewhere, known to stand-ins alone.
//!
//! A stand-in travels like any memory, and is led to the next kernel's functions after each move.

use std::sync::OnceLock;

use elf::ElfBytes;
use elf::endian::LittleEndian;
use sys::Pid;
use sys::libc;
use sys::vm::{self, Mapping, Remote};

/// Stands in the padding of the ELF header of a stand-in, with its length in pages behind it.
const MARK: &[u8] = b"migd";
const MARK_AT: usize = 9;
const PAGE: usize = 4096;
/// No vdso has been longer than four pages.
const LONGEST: usize = 16 * PAGE;

/// Where a process has functions of a kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VdsoRanges {
    /// The mapping `[vdso]`: first byte, and one past the last.
    pub kernels: Option<(u64, u64)>,
    /// What the program uses in its place.
    pub stand_in: Option<(u64, u64)>,
}

impl VdsoRanges {
    /// Looks for it among the process's mappings. `before` is what was found in the same program earlier.
    pub fn find(pid: Pid, mappings: &[Mapping], before: VdsoRanges) -> VdsoRanges {
        let kernels = mappings.iter().find(|mapping| mapping.name == b"[vdso]");
        let kernels = kernels.map(|mapping| (mapping.start, mapping.end));
        if kernels == before.kernels {
            return before;
        }
        let known = sys::proc::vdso_address(pid).filter(|address| kernels.is_some_and(|(start, _)| start != *address));
        VdsoRanges { kernels, stand_in: known.and_then(|address| stand_in_at(pid, address)) }
    }

    pub fn contains(&self, address: u64) -> bool {
        [self.kernels, self.stand_in].into_iter().flatten().any(|(start, end)| (start..end).contains(&address))
    }
}

fn stand_in_at(pid: Pid, address: u64) -> Option<(u64, u64)> {
    let header = read(pid, address, elf::abi::EI_NIDENT)?;
    let marked = header.starts_with(&elf::abi::ELFMAGIC) && header[MARK_AT..].starts_with(MARK);
    let pages = header.get(MARK_AT + MARK.len()).copied().filter(|_| marked)?;
    Some((address, address + u64::from(pages) * PAGE as u64))
}

/// A stand-in as the process has it, to be led to this kernel's functions.
pub(crate) fn read_stand_in(pid: Pid, address: u64) -> Option<Vec<u8>> {
    let (start, end) = stand_in_at(pid, address)?;
    read(pid, start, usize::try_from(end - start).ok().filter(|length| *length <= LONGEST)?)
}

fn read(pid: Pid, address: u64, length: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; length];
    let read = vm::read_vectored(pid, &mut bytes, &[Remote { address, length }]).ok()?;
    (read == length).then_some(bytes)
}

/// This kernel's vdso; empty if this process has none.
pub(crate) fn own() -> &'static [u8] {
    static OWN: OnceLock<Vec<u8>> = OnceLock::new();
    OWN.get_or_init(|| {
        let own = Pid::this();
        let mapping = vm::maps(own).ok().and_then(|maps| maps.into_iter().find(|map| map.name == b"[vdso]"));
        let length = |mapping: &Mapping| usize::try_from(mapping.end - mapping.start).ok();
        mapping.and_then(|mapping| read(own, mapping.start, length(&mapping)?)).unwrap_or_default()
    })
}

/// What tells one vdso from another.
pub(crate) fn hash(vdso: &[u8]) -> u64 {
    // FNV-1a
    vdso.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// Makes a stand-in of another kernel's vdso. `None` if it is none.
pub(crate) fn stand_in_for(vdso: &[u8]) -> Option<Vec<u8>> {
    let pages = u8::try_from(vdso.len() / PAGE).ok()?;
    if functions(vdso).is_empty() || !vdso.len().is_multiple_of(PAGE) || vdso.len() > LONGEST {
        return None;
    }
    let mut stand_in = vdso.to_vec();
    stand_in[MARK_AT..MARK_AT + MARK.len()].copy_from_slice(MARK);
    stand_in[MARK_AT + MARK.len()] = pages;
    Some(stand_in)
}

/// Leads a stand-in's functions to those of this kernel, whose vdso is at the address.
pub(crate) fn lead(stand_in: &mut [u8], kernels: u64) {
    let own = functions(own());
    for function in functions(stand_in) {
        let code = match own.iter().find(|own| own.name == function.name) {
            Some(own) => jump(kernels + own.offset as u64),
            None => system_call(&function.name),
        };
        if let Some(place) = stand_in.get_mut(function.offset..function.offset + code.len())
            && code.len() <= function.length
        {
            place.copy_from_slice(&code);
        }
    }
}

/// `movabs rax, address; jmp rax`: no function has an argument there.
fn jump(address: u64) -> Vec<u8> {
    [&[0x48, 0xb8][..], &address.to_le_bytes(), &[0xff, 0xe0]].concat()
}

/// The function as a system call, which has the same arguments; ENOSYS for one without.
fn system_call(function: &str) -> Vec<u8> {
    let number = match function {
        "clock_gettime" => libc::SYS_clock_gettime,
        "clock_getres" => libc::SYS_clock_getres,
        "gettimeofday" => libc::SYS_gettimeofday,
        "time" => libc::SYS_time,
        "getcpu" => libc::SYS_getcpu,
        "getrandom" => libc::SYS_getrandom,
        // mov rax, -ENOSYS; ret
        _ => return [&[0x48, 0xc7, 0xc0][..], &(-libc::ENOSYS).to_le_bytes(), &[0xc3]].concat(),
    };
    let number = i32::try_from(number).unwrap_or(-1);
    // mov eax, number; syscall; ret
    [&[0xb8][..], &number.to_le_bytes(), &[0x0f, 0x05, 0xc3]].concat()
}

#[derive(Debug)]
struct Function {
    /// Without the prefix that one of its two names has.
    name: String,
    offset: usize,
    length: usize,
}

fn functions(vdso: &[u8]) -> Vec<Function> {
    let parse = || {
        let file = ElfBytes::<LittleEndian>::minimal_parse(vdso).ok()?;
        let (symbols, names) = file.dynamic_symbol_table().ok()??;
        let functions =
            symbols.iter().filter(|symbol| symbol.st_symtype() == elf::abi::STT_FUNC && !symbol.is_undefined());
        let found = functions.filter_map(|symbol| {
            let name = names.get(usize::try_from(symbol.st_name).ok()?).ok()?;
            let offset = usize::try_from(symbol.st_value).ok()?;
            let length = usize::try_from(symbol.st_size).ok()?;
            Some(Function { name: name.trim_start_matches("__vdso_").to_owned(), offset, length })
        });
        Some(found.collect())
    };
    parse().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_functions_of_this_kernel_are_found() {
        let mut names: Vec<String> = functions(own()).into_iter().map(|function| function.name).collect();
        names.sort();
        names.dedup();
        for name in ["clock_getres", "clock_gettime", "getcpu", "gettimeofday", "time"] {
            assert!(names.iter().any(|known| known == name), "{name} is missing: {names:?}");
        }
    }

    #[test]
    fn every_function_of_a_stand_in_leads_to_the_kernels() {
        let mut stand_in = stand_in_for(own()).expect("a vdso");
        lead(&mut stand_in, 0x7000_0000_0000);
        for function in functions(own()) {
            let code = &stand_in[function.offset..][..12];
            assert_eq!(code, jump(0x7000_0000_0000 + function.offset as u64), "{}", function.name);
        }
        // And again, after the next move.
        lead(&mut stand_in, 0x1000);
        let time = functions(&stand_in).into_iter().find(|function| function.name == "time").expect("time");
        assert_eq!(stand_in[time.offset..][..12], jump(0x1000 + time.offset as u64));
    }

    #[test]
    fn what_is_no_vdso_gets_no_stand_in() {
        assert_eq!(stand_in_for(&[]), None);
        assert_eq!(stand_in_for(&[0x7f; 2 * PAGE]), None);
        assert_eq!(stand_in_for(&own()[..PAGE]), None);
    }
}
