//! Maps that programs look up by key.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use super::{Assembler, BPF_MAP_CREATE, MapAttributes, Register, bpf};
use crate::errno::check;

// linux/bpf.h
const BPF_MAP_LOOKUP_ELEM: libc::c_int = 1;
const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
const BPF_MAP_DELETE_ELEM: libc::c_int = 3;
const BPF_MAP_TYPE_HASH: u32 = 1;
const BPF_MAP_TYPE_SOCKHASH: u32 = 18;
const BPF_F_NO_PREALLOC: u32 = 1;
const BPF_PSEUDO_MAP_FD: u8 = 1;
const MAP_LOOKUP_ELEM: i32 = 1;

/// A map from keys of `N` bytes to 64-bit values.
#[derive(Debug)]
pub struct Map<const N: usize>(OwnedFd);

impl<const N: usize> Map<N> {
    /// Creates a hash map. Its buckets take 16 bytes per possible entry.
    pub fn hash(max_entries: u32) -> io::Result<Self> {
        let (kind, flags) = (BPF_MAP_TYPE_HASH, BPF_F_NO_PREALLOC);
        bpf(BPF_MAP_CREATE, &MapAttributes { kind, key_size: N as u32, value_size: 8, max_entries, flags }).map(Map)
    }

    /// Creates a map of sockets, which are inserted by descriptor and leave it when they close. A lookup returns a reference.
    pub fn sockets(max_entries: u32) -> io::Result<Self> {
        let (kind, flags) = (BPF_MAP_TYPE_SOCKHASH, 0);
        bpf(BPF_MAP_CREATE, &MapAttributes { kind, key_size: N as u32, value_size: 8, max_entries, flags }).map(Map)
    }

    /// Adds or replaces an entry. Fails with E2BIG if the map is full.
    pub fn insert(&self, key: &[u8; N], mut value: u64) -> io::Result<()> {
        self.access(BPF_MAP_UPDATE_ELEM, key, Some(&mut value))
    }

    /// Reads an entry of a hash map. Fails with ENOENT if there is none.
    pub(crate) fn get(&self, key: &[u8; N]) -> io::Result<u64> {
        let mut value = 0;
        self.access(BPF_MAP_LOOKUP_ELEM, key, Some(&mut value)).map(|()| value)
    }

    /// Removes an entry. Fails with ENOENT if there is none.
    pub fn remove(&self, key: &[u8; N]) -> io::Result<()> {
        self.access(BPF_MAP_DELETE_ELEM, key, None)
    }

    fn access(&self, command: libc::c_int, key: &[u8; N], value: Option<&mut u64>) -> io::Result<()> {
        let value = value.map_or(0, |value| std::ptr::from_mut(value).expose_provenance());
        let attributes = [self.0.as_raw_fd() as usize, key.as_ptr().expose_provenance(), value, 0];
        // SAFETY: the kernel only reads the key and accesses the value, which have the map's sizes.
        check(unsafe { libc::syscall(libc::SYS_bpf, command, &raw const attributes, size_of_val(&attributes)) })
            .map(drop)
    }
}

impl Assembler {
    /// Looks up the key at this offset from the frame pointer. `R0` becomes the address of the value, or 0.
    pub fn look_up<const N: usize>(&mut self, map: &Map<N>, key: i16) {
        self.set_wide(Register::R1, BPF_PSEUDO_MAP_FD, map.0.as_raw_fd().cast_unsigned(), 0);
        self.stack_address(Register::R2, key);
        self.call_by_id(MAP_LOOKUP_ELEM);
    }
}
