//! Offsets of members in the running kernel's structures, from its BPF Type Format data (Documentation/bpf/btf.rst).

use std::io;

const MAGIC: u32 = 0xeb9f;
const STRUCT: u32 = 4;
const UNION: u32 = 5;
/// The size of `struct btf_type`, and of `struct btf_member`.
const RECORD_BYTES: usize = 12;
/// Anonymous structures and unions are followed to this depth.
const DEPTH_MAX: u32 = 8;

/// The types of the kernel.
pub(super) struct Btf {
    data: Vec<u8>,
    strings: usize,
    /// The position of each type in `data`. The first has the ID 1.
    types: Vec<usize>,
}

impl Btf {
    pub fn of_kernel() -> io::Result<Btf> {
        let data = std::fs::read("/sys/kernel/btf/vmlinux")?;
        Btf::parse(data).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "unknown BTF format"))
    }

    /// The offset of a member in bytes.
    pub fn offset(&self, structure: &str, member: &str) -> io::Result<i32> {
        let found = self.types.iter().find(|at| self.is_named(**at, structure) && self.kind(**at) == Some(STRUCT));
        let bits = found.and_then(|at| self.member_bits(*at, member, DEPTH_MAX));
        bits.and_then(|bits| i32::try_from(bits / 8).ok())
            .ok_or_else(|| io::Error::other(format!("the kernel's struct {structure} has no member {member}")))
    }

    fn parse(data: Vec<u8>) -> Option<Btf> {
        let mut btf = Btf { data, strings: 0, types: Vec::new() };
        btf.word(0).filter(|word| word & 0xffff == MAGIC)?;
        let [header, start, length, strings] = [4, 8, 12, 16].map(|at| btf.word(at).map(|word| word as usize));
        btf.strings = header? + strings?;
        let mut at = header? + start?;
        let end = at + length?;
        while at < end {
            btf.types.push(at);
            let count = btf.count(at)?;
            at += RECORD_BYTES
                + match btf.kind(at)? {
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

    fn member_bits(&self, at: usize, name: &str, depth: u32) -> Option<u32> {
        self.kind(at).filter(|kind| depth > 0 && matches!(*kind, STRUCT | UNION))?;
        (1..=self.count(at)?).map(|index| at + index * RECORD_BYTES).find_map(|member| {
            // The upper byte is the size of a bit field.
            let bits = self.word(member + 8)? & 0x00ff_ffff;
            if !self.is_named(member, "") {
                return self.is_named(member, name).then_some(bits);
            }
            let inner = self.types.get((self.word(member + 4)? as usize).checked_sub(1)?)?;
            Some(bits + self.member_bits(*inner, name, depth - 1)?)
        })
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
