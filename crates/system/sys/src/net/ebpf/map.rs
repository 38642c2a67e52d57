//! Maps that are accessed by key.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use aya_obj::generated::bpf_cmd::{self, *};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::syscall::{address, call, create, number};

/// A map from keys of `N` bytes to values `V`. Sockets are inserted by their descriptors as `u64`, and leave when they close.
#[derive(Debug)]
pub struct Map<const N: usize, V = u64>(pub(crate) RawMap, pub(super) PhantomData<V>);

impl<const N: usize, V: FromBytes + IntoBytes + Immutable> Map<N, V> {
    /// Adds or replaces an entry. Fails with E2BIG if the map is full.
    pub fn insert(&self, key: &[u8; N], value: V) -> io::Result<()> {
        self.0.insert(key, value.as_bytes())
    }

    /// The value of an entry.
    pub fn get(&self, key: &[u8; N]) -> Option<V> {
        self.0.get(key).ok()
    }

    /// Removes an entry. Fails with ENOENT if there is none.
    pub fn remove(&self, key: &[u8; N]) -> io::Result<()> {
        self.0.access(BPF_MAP_DELETE_ELEM, key, None)
    }
}

/// The fields of `union bpf_attr` that create a map.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(crate) struct Definition {
    pub kind: u32,
    pub key_size: u32,
    pub value_size: u32,
    pub max_entries: u32,
    pub flags: u32,
    pub unused: [u32; 7],
    /// A descriptor of BTF, and the IDs of the key's and the value's types in it.
    pub types: [u32; 3],
}

/// A map of any kind with one value per key. A key or value of the wrong size fails with EINVAL.
#[derive(Debug)]
pub(crate) struct RawMap {
    fd: OwnedFd,
    pub definition: Definition,
}

impl RawMap {
    pub fn create(definition: Definition) -> io::Result<RawMap> {
        // SAFETY: the attributes contain no address.
        Ok(RawMap { fd: unsafe { create(BPF_MAP_CREATE, definition) }?, definition })
    }

    pub fn try_clone(&self) -> io::Result<RawMap> {
        Ok(RawMap { fd: self.fd.try_clone()?, definition: self.definition })
    }

    pub fn insert(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.access(BPF_MAP_UPDATE_ELEM, key, Some(&mut value.to_vec()))
    }

    /// Fails with ENOENT if there is no such entry.
    pub fn get<T: FromBytes + IntoBytes>(&self, key: &[u8]) -> io::Result<T> {
        let mut value = T::new_zeroed();
        self.access(BPF_MAP_LOOKUP_ELEM, key, Some(value.as_mut_bytes())).map(|()| value)
    }

    /// Takes the first value of a queue. Fails with ENOENT if it is empty.
    pub fn pop<T: FromBytes + IntoBytes>(&self) -> io::Result<T> {
        let mut value = T::new_zeroed();
        self.access(BPF_MAP_LOOKUP_AND_DELETE_ELEM, &[], Some(value.as_mut_bytes())).map(|()| value)
    }

    /// Forbids all further changes, so that the verifier can rely on the content.
    pub fn freeze(&self) -> io::Result<()> {
        // SAFETY: the attributes contain no address.
        unsafe { call(BPF_MAP_FREEZE, &mut number(self)) }.map(drop)
    }

    fn access(&self, command: bpf_cmd, key: &[u8], value: Option<&mut [u8]>) -> io::Result<()> {
        let Definition { key_size, value_size, .. } = self.definition;
        if key.len() != key_size as usize || value.as_ref().is_some_and(|value| value.len() != value_size as usize) {
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        }
        let key = if key.is_empty() { 0 } else { address(key) };
        let mut attributes = [number(self).into(), key, value.map_or(0, |value| address(value.as_mut_ptr())), 0];
        // SAFETY: the kernel only reads the key and accesses the value, which have the map's sizes.
        unsafe { call(command, &mut attributes) }.map(drop)
    }
}

impl AsFd for RawMap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
