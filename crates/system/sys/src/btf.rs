//! Offsets of members in the running kernel's structures, from its BPF Type Format data (Documentation/bpf/btf.rst).

use std::io;

use rustc_hash::FxHashMap;

const MAGIC: u32 = 0xeb9f;
const POINTER: u32 = 2;
const STRUCT: u32 = 4;
const UNION: u32 = 5;
const FUNCTION: u32 = 12;
/// The size of `struct btf_type`, and of `struct btf_member`.
const RECORD_BYTES: usize = 12;
/// Anonymous structures and unions are followed to this depth.
const DEPTH_MAX: u32 = 8;

/// The types of the kernel.
pub(crate) struct Btf {
    data: Vec<u8>,
    strings: usize,
    /// The position of each type in `data`. The first has the ID 1.
    types: Vec<usize>,
    /// The position of each structure, by name.
    structures: FxHashMap<Vec<u8>, usize>,
}

/// The position of a member in its structure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Field {
    first_bit: u32,
    bits: u32,
}

impl Field {
    /// The offset in bytes.
    pub fn offset(self) -> usize {
        self.first_bit as usize / 8
    }

    /// The offset in bits.
    pub fn first_bit(self) -> u32 {
        self.first_bit
    }

    /// The size in bytes; 0 for an array.
    pub fn len(self) -> usize {
        self.bits.div_ceil(8) as usize
    }

    /// The member's position relative to its first byte, and the number of bytes that it touches.
    pub fn alone(self) -> (Field, usize) {
        let first_bit = self.first_bit % 8;
        (Field { first_bit, bits: self.bits }, (first_bit + self.bits).div_ceil(8) as usize)
    }

    /// The value of a member of up to 64 bits in a copy of the structure; 0 if it lies beyond the copy's end.
    pub fn read(self, structure: &[u8]) -> u64 {
        let rest = structure.get(self.offset()..).unwrap_or_default();
        let word = match rest.first_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
        };
        word >> (self.first_bit % 8) & u64::MAX >> (64 - self.bits.clamp(1, 64))
    }
}

impl Btf {
    pub fn of_kernel() -> io::Result<Btf> {
        let data = std::fs::read("/sys/kernel/btf/vmlinux")?;
        Btf::parse(data).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "unknown BTF format"))
    }

    /// The offset of a member in bytes.
    pub fn offset(&self, structure: &str, member: &str) -> io::Result<i32> {
        self.field(&format!("{structure}.{member}")).map(|field| (field.first_bit / 8).cast_signed())
    }

    /// Finds a member by a path such as `tcp_sock.rx_opt.mss_clamp`.
    pub fn field(&self, path: &str) -> io::Result<Field> {
        let mut names = path.split('.');
        let start = (Field { first_bit: 0, bits: 0 }, self.structure(names.next().unwrap_or_default())?);
        let found = names.try_fold(start, |(outer, at), name| self.member(at, outer.first_bit, name, DEPTH_MAX));
        found.map(|(field, _)| field).ok_or_else(|| missing(path))
    }

    /// The size of a structure in bytes.
    pub fn size(&self, structure: &str) -> io::Result<usize> {
        self.word(self.structure(structure)? + 8).map(|size| size as usize).ok_or_else(|| missing(structure))
    }

    /// The ID of a function.
    pub fn function(&self, name: &str) -> io::Result<u32> {
        let found =
            (1..).zip(&self.types).find(|(_, at)| self.kind(**at) == Some(FUNCTION) && self.is_named(**at, name));
        found.map(|(id, _)| id).ok_or_else(|| missing(name))
    }

    fn structure(&self, name: &str) -> io::Result<usize> {
        self.structures.get(name.as_bytes()).copied().ok_or_else(|| missing(name))
    }

    fn parse(data: Vec<u8>) -> Option<Btf> {
        let mut btf = Btf { data, strings: 0, types: Vec::new(), structures: FxHashMap::default() };
        btf.word(0).filter(|word| word & 0xffff == MAGIC)?;
        let [header, start, length, strings] = [4, 8, 12, 16].map(|at| btf.word(at).map(|word| word as usize));
        btf.strings = header? + strings?;
        let mut at = header? + start?;
        let end = at + length?;
        while at < end {
            btf.types.push(at);
            let (kind, count) = (btf.kind(at)?, btf.count(at)?);
            if kind == STRUCT {
                let name = btf.data.get(btf.strings + btf.word(at)? as usize..)?.split(|byte| *byte == 0).next()?;
                btf.structures.entry(name.to_vec()).or_insert(at);
            }
            at += RECORD_BYTES
                + match kind {
                    // Pointers, forward declarations, typedefs, qualifiers, functions, floats and type tags.
                    2 | 7..=12 | 16 | 18 => 0,
                    // Integers, variables and declaration tags.
                    1 | 14 | 17 => 4,
                    // Arrays.
                    3 => 12,
                    // Enums and function prototypes.
                    6 | 13 => 8 * count,
                    // Also sections and 64-bit enums.
                    STRUCT | UNION | 15 | 19 => 12 * count,
                    // A newer kind has an unknown size, so only the types before it can be used.
                    _ => break,
                };
        }
        Some(btf)
    }

    /// A member of the type `at`, which begins at the bit `origin`, and the position of the member's type.
    fn member(&self, at: usize, origin: u32, name: &str, depth: u32) -> Option<(Field, usize)> {
        self.kind(at).filter(|kind| depth > 0 && matches!(*kind, STRUCT | UNION))?;
        let members = (1..=self.count(at)?).map(|index| at + index * RECORD_BYTES);
        members.filter(|member| self.is_named(*member, name) || self.is_named(*member, "")).find_map(|member| {
            // The upper byte is the size of a bit field.
            let (place, inner) = (self.word(member + 8)?, self.resolve(self.word(member + 4)?)?);
            let first_bit = origin + (place & 0x00ff_ffff);
            let bits = match place >> 24 {
                _ if self.is_named(member, "") => return self.member(inner, first_bit, name, depth - 1),
                0 if self.kind(inner)? == POINTER => u64::BITS,
                0 => 8 * self.word(inner + 8)?,
                bits => bits,
            };
            Some((Field { first_bit, bits }, inner))
        })
    }

    /// The position of the type with this ID, without its typedefs, qualifiers and tags.
    fn resolve(&self, id: u32) -> Option<usize> {
        let at = *self.types.get((id as usize).checked_sub(1)?)?;
        if matches!(self.kind(at)?, 8..=11 | 18) { self.resolve(self.word(at + 8)?) } else { Some(at) }
    }

    fn is_named(&self, at: usize, name: &str) -> bool {
        let text = self.word(at).and_then(|offset| self.data.get(self.strings + offset as usize..));
        text.is_some_and(|text| text.get(name.len()) == Some(&0) && text.starts_with(name.as_bytes()))
    }

    fn kind(&self, at: usize) -> Option<u32> {
        Some(self.word(at + 4)? >> 24 & 0x1f)
    }

    /// The number of members, enumerators or parameters.
    fn count(&self, at: usize) -> Option<usize> {
        Some((self.word(at + 4)? & 0xffff) as usize)
    }

    fn word(&self, at: usize) -> Option<u32> {
        Some(u32::from_ne_bytes(*self.data.get(at..)?.first_chunk()?))
    }
}

fn missing(name: &str) -> io::Error {
    io::Error::other(format!("the kernel's BTF lacks {name}"))
}
