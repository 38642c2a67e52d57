//! Takes setsockopt(2) calls on chosen sockets from a cgroup eBPF program, without making their callers wait.
//!
//! The program checks the value, queues it in a ring buffer, and returns success in the kernel's place. If the ring is
//! full, it *spills* the value into the socket's own storage, so no call fails or is lost. It runs for the sockets that
//! the cgroup's processes have created, whichever process uses them.

use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicU32, Ordering, fence};

use zerocopy::{FromBytes, IntoBytes};

use super::ebpf::map::RawMap;
use super::ebpf::{Link, Ring, Shared};
use crate::bpf_loader;

/// The number of options that a hook takes.
pub const OPTIONS: usize = 4;
/// A socket's tag, and for each option its spilled value plus one, or zero.
type Storage = [u64; 1 + OPTIONS];

#[derive(Debug, FromBytes)]
#[repr(C)]
struct Flags {
    is_polled: AtomicU32,
    has_spilled: AtomicU32,
}

/// An `int` option: its level, its name, and the values that don't fail with EINVAL.
pub type HookedOption = (i32, i32, RangeInclusive<u32>);

/// A socket's tag, the index of one of its options, and the new value.
pub type Change = (u64, usize, u32);

/// An attached program. Its descriptor becomes readable when a call is queued, unless it [is polled](Self::set_polled).
#[derive(Debug)]
pub struct OptionHook {
    storage: RawMap,
    ring: Ring<[u64; 3]>,
    flags: Shared<Flags>,
    _link: Link,
}

impl OptionHook {
    /// Attaches a program to the directory of a cgroup (v2).
    ///
    /// # Errors
    /// As bpf(2).
    pub fn attach(cgroup: BorrowedFd<'_>, options: &[HookedOption; OPTIONS]) -> io::Result<OptionHook> {
        let flags = Shared::new()?;
        let options =
            options.clone().map(|(level, name, valid)| [level as u32, name as u32, *valid.start(), *valid.end()]);
        let object = bpf_loader!("option_hook").set("options", options).share("flags", &flags).load()?;
        let (storage, ring) = (object.raw_map("sockets")?, object.ring("calls")?);
        Ok(OptionHook { storage, ring, flags, _link: object.attach_to_cgroup("take_option", cgroup)? })
    }

    /// Takes a socket's calls from now on, and reports them under `tag`, which must not be zero.
    ///
    /// # Errors
    /// As bpf(2).
    pub fn add(&self, socket: BorrowedFd<'_>, tag: u64) -> io::Result<()> {
        let mut storage = Storage::default();
        storage[0] = tag;
        self.storage.insert(socket.as_raw_fd().as_bytes(), storage.as_bytes())
    }

    /// Returns the queued calls in order, and whether later ones were spilled.
    pub fn take(&mut self) -> (Vec<Change>, bool) {
        let has_spilled = self.flags.has_spilled.swap(0, Ordering::SeqCst) != 0;
        let calls = self.ring.drain().into_iter().filter(|[tag, ..]| *tag != 0);
        (calls.map(|[tag, index, value]| (tag, index as usize, value as u32)).collect(), has_spilled)
    }

    /// Returns the options of a socket whose latest call was spilled.
    ///
    /// # Errors
    /// ENOENT if the socket wasn't added.
    pub fn spilled(&self, socket: BorrowedFd<'_>) -> io::Result<Vec<Change>> {
        let [tag, values @ ..]: Storage = self.storage.get(socket.as_raw_fd().as_bytes())?;
        Ok((0..).zip(values).filter_map(|(index, value)| Some((tag, index, value.checked_sub(1)? as u32))).collect())
    }

    /// Turns the wake-ups off, which cost more than a call, or on again. Then [take](Self::take) the earlier calls.
    pub fn set_polled(&self, is_polled: bool) {
        self.flags.is_polled.store(is_polled.into(), Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }
}

impl AsFd for OptionHook {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ring.as_fd()
    }
}
