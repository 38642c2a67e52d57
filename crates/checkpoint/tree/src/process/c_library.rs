//! Finds the system calls in a process's C library, so that a restore can redirect them.
//!
//! A *site* is `mov eax, NUMBER`, possibly a few moves between registers, and `syscall`. Its first instruction is replaced by a
//! jump to a *stub* in the unused end of the code's last page. Only one instruction changes, so a thread may be stopped anywhere.

use std::fs::File;
use std::os::unix::fs::FileExt;

use elf::ElfStream;
use elf::endian::LittleEndian;
use sys::Pid;
use sys::memory::vm::Mapping;

pub(crate) const SYSCALL: [u8; 2] = [0x0f, 0x05];
/// The length of `mov eax, NUMBER`, and of a jump.
pub(crate) const JUMP_BYTES: usize = 5;
/// The end of the page has the stubs of [`super::file_numbers`]. Those of [`super::accounting`] follow the code.
pub(crate) const STAT_STUBS_BYTES: u64 = 192;

/// The beginnings of the file names of glibc and musl.
const NAMES: [&[u8]; 3] = [b"libc.so", b"libc-2.", b"ld-musl-"];
/// How many moves between registers a site may have.
const MOVES_MAX: usize = 4;

/// The mapped code of a C library. Offsets count from the beginning of the mapping.
pub(crate) struct CLibrary {
    elf: ElfStream<LittleEndian, File>,
    file: File,
    /// The place of the mapping in the file, and among the addresses of its symbols.
    file_offset: u64,
    address: u64,
    pub code_bytes: u64,
    /// The unused rest of the mapping.
    pub room_bytes: u64,
}

impl CLibrary {
    /// `None` unless the mapping is the code of a C library.
    pub fn open(pid: Pid, mapping: &Mapping) -> Option<CLibrary> {
        let name = mapping.name.rsplit(|byte| *byte == b'/').next()?;
        NAMES.iter().find(|library| name.starts_with(library) && mapping.execute && !mapping.shared)?;
        let file = File::open(format!("/proc/{pid}/map_files/{:x}-{:x}", mapping.start, mapping.end)).ok()?;
        let elf = ElfStream::<LittleEndian, _>::open_stream(file.try_clone().ok()?).ok()?;
        let mut segments = elf.segments().iter().filter(|segment| segment.p_type == elf::abi::PT_LOAD);
        let segment = *segments.rfind(|segment| segment.p_flags & elf::abi::PF_X != 0)?;
        let code_bytes = segment.p_offset.checked_add(segment.p_memsz)?.checked_sub(mapping.offset)?;
        let room_bytes = (mapping.end - mapping.start).checked_sub(code_bytes)?;
        let address = segment.p_vaddr.wrapping_sub(segment.p_offset).wrapping_add(mapping.offset);
        Some(CLibrary { elf, file, file_offset: mapping.offset, address, code_bytes, room_bytes })
    }

    /// A part of the code, as the file has it.
    pub fn read(&self, offset: u64, bytes: u64) -> Option<Vec<u8>> {
        offset.checked_add(bytes).filter(|end| *end <= self.code_bytes)?;
        let mut code = vec![0; bytes.try_into().ok()?];
        self.file.read_exact_at(&mut code, self.file_offset + offset).ok().map(|()| code)
    }

    /// The offset and the code of each exported function with one of these names.
    pub fn functions(&mut self, names: &[&str]) -> Option<Vec<(u64, Vec<u8>)>> {
        let (symbols, strings) = self.elf.dynamic_symbol_table().ok()??;
        let is_named = |index: u32| strings.get(index as usize).is_ok_and(|name| names.contains(&name));
        let found = symbols.iter().filter(|symbol| !symbol.is_undefined() && is_named(symbol.st_name));
        let mut places = Vec::from_iter(found.map(|it| (it.st_value.wrapping_sub(self.address), it.st_size)));
        places.sort_unstable();
        places.dedup();
        places.into_iter().map(|(offset, bytes)| Some((offset, self.read(offset, bytes)?))).collect()
    }
}

/// The offsets of `mov eax, NUMBER` for one of these system calls.
pub(crate) fn loads_of(code: &[u8], numbers: &[i64]) -> Vec<usize> {
    let of_call =
        |number: &i64| Vec::from_iter(memchr::memmem::find_iter(code, &[&[0xb8], &number.to_le_bytes()[..4]].concat()));
    numbers.iter().flat_map(of_call).collect()
}

/// The instructions of the site that begins with one of the [`loads_of`] the code, if there is one.
pub(crate) fn site(code: &[u8], at: usize) -> Option<&[u8]> {
    let mut end = at + JUMP_BYTES;
    for _ in 0..MOVES_MAX {
        end += match code.get(end..)? {
            // mov and movsxd between two registers, with or without a REX prefix.
            [0x40..=0x4f, 0x89 | 0x8b | 0x63, 0xc0..=0xff, ..] => 3,
            [0x89 | 0x8b, 0xc0..=0xff, ..] => 2,
            _ => break,
        };
    }
    code[end..].starts_with(&SYSCALL).then(|| &code[at..end + SYSCALL.len()])
}

/// `jmp` within one library.
pub(crate) fn jump(from: u64, to: u64) -> [u8; JUMP_BYTES] {
    let [a, b, c, d, ..] = to.wrapping_sub(from).wrapping_sub(JUMP_BYTES as u64).to_le_bytes();
    [0xe9, a, b, c, d]
}
