//! Lets a program keep using vdso(7) functions after it has migrated to another kernel.
//!
//! A program caches the addresses of vDSO functions at startup. Another kernel has different vDSO code that reads
//! different data, and so does the same kernel on another CPU. The target therefore maps a *proxy* at the old address:
//! a copy of the original vDSO in ordinary memory, in which each function jumps to the running kernel's, or makes the
//! system call if that kernel has no such function. The real vDSO is mapped elsewhere, and only the proxy refers to it.
//!
//! A proxy migrates like any other memory, and is redirected to the new kernel's vDSO after each migration.

use std::sync::OnceLock;

use elf::ElfBytes;
use elf::endian::LittleEndian;
use sys::Pid;
use sys::libc;
use sys::memory::vm::{self, Mapping, Remote};

/// Identifies a proxy. It is stored in the padding of the ELF header, followed by the proxy's length in pages.
const MARK: &[u8] = b"migd";
const MARK_AT: usize = 9;
const PAGE: usize = 4096;
/// An upper bound; no known vDSO exceeds four pages.
const VDSO_BYTES_MAX: usize = 16 * PAGE;

/// The address ranges of a process's vDSO and vDSO proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VdsoRanges {
    /// The mapping `[vdso]`: first byte, and one past the last.
    pub vdso: Option<(u64, u64)>,
    /// The proxy, if an earlier migration installed one.
    pub stand_in: Option<(u64, u64)>,
}

impl VdsoRanges {
    /// Finds the ranges among a process's mappings. `before` is an earlier result for the same program, and saves work.
    pub fn find(pid: Pid, mappings: &[Mapping], before: VdsoRanges) -> VdsoRanges {
        let vdso = mappings.iter().find(|mapping| mapping.name == b"[vdso]");
        let vdso = vdso.map(|mapping| (mapping.start, mapping.end));
        if vdso == before.vdso {
            return before;
        }
        let known = sys::proc::vdso_address(pid).filter(|address| vdso.is_some_and(|(start, _)| start != *address));
        VdsoRanges { vdso, stand_in: known.and_then(|address| proxy_at(pid, address)) }
    }

    pub fn contains(&self, address: u64) -> bool {
        [self.vdso, self.stand_in].into_iter().flatten().any(|(start, end)| (start..end).contains(&address))
    }
}

fn proxy_at(pid: Pid, address: u64) -> Option<(u64, u64)> {
    let header = read(pid, address, elf::abi::EI_NIDENT)?;
    let marked = header.starts_with(&elf::abi::ELFMAGIC) && header[MARK_AT..].starts_with(MARK);
    let pages = header.get(MARK_AT + MARK.len()).copied().filter(|_| marked)?;
    Some((address, address + u64::from(pages) * PAGE as u64))
}

/// Reads the proxy at this address of a process, if there is one.
pub fn read_proxy(pid: Pid, address: u64) -> Option<Vec<u8>> {
    let (start, end) = proxy_at(pid, address)?;
    read(pid, start, usize::try_from(end - start).ok().filter(|length| *length <= VDSO_BYTES_MAX)?)
}

fn read(pid: Pid, address: u64, length: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; length];
    let read = vm::read_vectored(pid, &mut bytes, &[Remote { address, length }]).ok()?;
    (read == length).then_some(bytes)
}

/// The running kernel's vDSO; empty if this process has none.
pub fn own() -> &'static [u8] {
    static OWN: OnceLock<Vec<u8>> = OnceLock::new();
    OWN.get_or_init(|| {
        let own = Pid::this();
        let mapping = vm::maps(own).ok().and_then(|maps| maps.into_iter().find(|map| map.name == b"[vdso]"));
        let length = |mapping: &Mapping| usize::try_from(mapping.end - mapping.start).ok();
        mapping.and_then(|mapping| read(own, mapping.start, length(&mapping)?)).unwrap_or_default()
    })
}

/// A hash that identifies a vDSO.
pub fn hash(vdso: &[u8]) -> u64 {
    // FNV-1a
    vdso.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// Creates a proxy from another kernel's vDSO. Returns `None` if the bytes aren't a vDSO.
pub fn proxy_for(vdso: &[u8]) -> Option<Vec<u8>> {
    let pages = u8::try_from(vdso.len() / PAGE).ok()?;
    if functions(vdso).is_empty() || !vdso.len().is_multiple_of(PAGE) || vdso.len() > VDSO_BYTES_MAX {
        return None;
    }
    let mut proxy = vdso.to_vec();
    proxy[MARK_AT..MARK_AT + MARK.len()].copy_from_slice(MARK);
    proxy[MARK_AT + MARK.len()] = pages;
    Some(proxy)
}

/// Patches a proxy's functions to jump into the running kernel's vDSO, which is mapped at `kernel_vdso`.
pub fn redirect(proxy: &mut [u8], kernel_vdso: u64) {
    let own = functions(own());
    for function in functions(proxy) {
        let code = match own.iter().find(|own| own.name == function.name) {
            Some(own) => jump(kernel_vdso + own.offset as u64),
            None => system_call(&function.name),
        };
        if let Some(place) = proxy.get_mut(function.offset..function.offset + code.len())
            && code.len() <= function.length
        {
            place.copy_from_slice(&code);
        }
    }
}

/// `movabs rax, address; jmp rax`. No vDSO function takes an argument in rax.
fn jump(address: u64) -> Vec<u8> {
    [&[0x48, 0xb8][..], &address.to_le_bytes(), &[0xff, 0xe0]].concat()
}

/// Machine code that makes the equivalent system call, or returns ENOSYS if there is none.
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
    /// Without the `__vdso_` prefix.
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
    fn every_proxy_function_jumps_to_the_kernels() {
        let mut proxy = proxy_for(own()).expect("a vdso");
        redirect(&mut proxy, 0x7000_0000_0000);
        for function in functions(own()) {
            let code = &proxy[function.offset..][..12];
            assert_eq!(code, jump(0x7000_0000_0000 + function.offset as u64), "{}", function.name);
        }
        // Redirect again, as after a second migration.
        redirect(&mut proxy, 0x1000);
        let time = functions(&proxy).into_iter().find(|function| function.name == "time").expect("time");
        assert_eq!(proxy[time.offset..][..12], jump(0x1000 + time.offset as u64));
    }

    #[test]
    fn an_invalid_vdso_gets_no_proxy() {
        assert_eq!(proxy_for(&[]), None);
        assert_eq!(proxy_for(&[0x7f; 2 * PAGE]), None);
        assert_eq!(proxy_for(&own()[..PAGE]), None);
    }
}
