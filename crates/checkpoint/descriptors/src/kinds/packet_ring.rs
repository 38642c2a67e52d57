//! The receive ring of a packet socket, as used by tcpdump (PACKET_RX_RING in packet(7)).
//!
//! The kernel and the program each keep their own position in the ring, and no syscall sets the kernel's. The restore
//! advances a new ring to the right slot by sending filler packets, and then copies in the unread slots.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use checkpoint_model::image::descriptors::{PacketRing, RingMapping};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::enter;
use serde_bytes::ByteBuf;
use sys::inject::SyscallBatch;
use sys::memory::vm;
use sys::net::packet::{PacketSocket, RingMemory};
use sys::socket::{self, diag, interfaces};
use sys::{Pid, fd, libc};

use super::{DumpError, ScanContext, index32};
use crate::job::SyscallInjector;
use crate::scan::ScannedFile;
use crate::socket_options::packet::{self, SOL_PACKET};

/// The status of a slot owned by the kernel, and of one owned by the program.
const FREE: u32 = libc::TP_STATUS_KERNEL;
const UNREAD: u32 = libc::TP_STATUS_USER;

/// Word offsets in `struct tpacket_block_desc`. Each packet in a block begins with the offset of the next.
const STATUS: usize = 2;
const PACKETS: usize = 3;
const FIRST_PACKET: usize = 4;
const LENGTH: usize = 5;
const SEQUENCE: std::ops::Range<usize> = 6..8;

/// The EtherType of filler packets, reserved for local experiments (IEEE 802).
const FILLER: u16 = 0x88b5;
const FILL_TIMEOUT: Duration = Duration::from_secs(5);
/// A socket filter of one instruction, `ret #0`.
const DROP_ALL_FILTER: [u8; 8] = [6, 0, 0, 0, 0, 0, 0, 0];

/// Describes a packet socket's ring, without its content. `member` is a process in the socket's network namespace.
pub(super) fn find(seen: &ScannedFile, member: Pid, view: &ScanContext<'_>) -> Result<Option<PacketRing>, DumpError> {
    if !packet::has_ring(seen.file()?.as_fd()) {
        return Ok(None);
    }
    let inode = seen.socket().unwrap_or_default();
    let diag = enter::visit(member, libc::CLONE_NEWNET, diag::open)?;
    let request = match diag::packet_rings(&diag, inode)? {
        (Some(receiving), None) => receiving,
        (None, None) => return Err(DumpError::Blocked(Cause::PacketDiagMissing)),
        (_, Some(_)) => return Err(DumpError::Blocked(Cause::PacketTransmitRing)),
    };
    let mut ring = PacketRing { request, next: 0, unread: Vec::new(), mappings: Vec::new() };
    for process in view.job.processes {
        let all = vm::maps(process.pid).unwrap_or_default();
        for mapping in all.iter().filter(|mapping| mapping.inode == inode && mapping.name.starts_with(b"socket:")) {
            if mapping.end - mapping.start != ring.bytes() as u64 {
                return Err(DumpError::Blocked(Cause::PacketRingPartlyMapped));
            }
            ring.mappings.push(RingMapping { process: process.process, start: mapping.start, writable: mapping.write });
        }
    }
    Ok(Some(ring))
}

/// Reads the ring's position and unread packets.
pub(super) fn dump(fd: BorrowedFd<'_>, ring: PacketRing) -> Result<PacketRing, DumpError> {
    let ours = Mapped::new(fd, &ring)?;
    let read = || if ours.has_blocks { Ok(ours.read_blocks()) } else { ours.read_frames(fd) };
    // The kernel's timer can retire a block while the job is frozen, so read until two results agree.
    let mut before = read()?;
    for _ in 0..3 {
        match read()? {
            Some(now) if before.as_ref() == Some(&now) => return Ok(PacketRing { next: now.0, unread: now.1, ..ring }),
            now => before = now,
        }
    }
    Err(DumpError::Blocked(Cause::PacketRingBusy))
}

/// Restores the ring on a new socket, which drops all packets until [`open`]. Other packet sockets must not be bound
/// yet, or they receive the filler packets.
pub(super) fn make(fd: BorrowedFd<'_>, ring: &PacketRing) -> io::Result<()> {
    socket::set_option(fd, SOL_PACKET, libc::PACKET_RX_RING, ring.request.map(u32::to_ne_bytes).as_flattened())?;
    let ours = Mapped::new(fd, ring)?;
    let slots = ours.slots();
    let slot = |index: u32| slots.get(index as usize).copied().ok_or(io::ErrorKind::InvalidData);
    let next = slot(ring.next)?;
    let is_full = ring.unread.iter().any(|(index, _)| *index == ring.next);
    if ring.next > 0 {
        // Mark the slot as unread, so that the kernel stops before it.
        ours.status(next).store(UNREAD, SeqCst);
        ours.fill_up_to(fd, slot(ring.next - 1)?)?;
    } else if is_full && let Some(last) = slots.last() {
        ours.fill_up_to(fd, last)?;
    }
    socket::set_filter(fd, &DROP_ALL_FILTER)?;
    let mut is_unread = vec![false; slots.len()];
    for (index, content) in &ring.unread {
        let words = slot(*index)?.iter().zip(content.as_chunks().0).enumerate();
        // Keep the sequence numbers that this kernel assigned to the blocks.
        for (_, (word, bytes)) in words.filter(|(at, _)| !(ours.has_blocks && SEQUENCE.contains(at))) {
            word.store(u32::from_ne_bytes(*bytes), SeqCst);
        }
        is_unread[*index as usize] = true;
    }
    for (slot, _) in slots.iter().zip(is_unread).filter(|(_, is_unread)| !is_unread) {
        ours.status(slot).store(FREE, SeqCst);
    }
    // Reading the statistics resets them.
    socket::option(fd, SOL_PACKET, libc::PACKET_STATISTICS).map(drop)
}

/// Removes the drop-all filter from a socket that has no filter of its own.
pub(super) fn open(fd: BorrowedFd<'_>) -> io::Result<()> {
    socket::set_int_option(fd, libc::SOL_SOCKET, libc::SO_DETACH_FILTER, 0)
}

/// Maps the ring into the processes. Their layouts leave these addresses free.
pub(crate) fn map(fd: BorrowedFd<'_>, ring: &PacketRing, injector: &mut dyn SyscallInjector) -> io::Result<()> {
    for &RingMapping { process, start, writable } in &ring.mappings {
        let imported = injector.import(process, fd)?;
        let protection = libc::PROT_READ | if writable { libc::PROT_WRITE } else { 0 };
        let flags = libc::MAP_SHARED | libc::MAP_FIXED_NOREPLACE;
        let mut batch = SyscallBatch::new();
        batch.require(
            libc::SYS_mmap,
            &[start.into(), ring.bytes().into(), protection.into(), flags.into(), imported.into()],
        );
        batch.require(libc::SYS_close, &[imported.into()]);
        injector.run(process, &batch)?;
    }
    Ok(())
}

type Slot = [AtomicU32];
/// [`PacketRing::next`] and [`PacketRing::unread`].
type Content = (u32, Vec<(u32, ByteBuf)>);

/// A ring mapped into this process.
struct Mapped {
    memory: RingMemory,
    block_bytes: usize,
    slot_bytes: usize,
    /// Whether each slot is a block of packets (TPACKET_V3) rather than a single frame.
    has_blocks: bool,
}

impl Mapped {
    fn new(fd: BorrowedFd<'_>, ring: &PacketRing) -> io::Result<Mapped> {
        let version = socket::int_option(fd, SOL_PACKET, libc::PACKET_VERSION)?;
        let has_blocks = version == libc::tpacket_versions::TPACKET_V3 as i32;
        let [block_bytes, _, frame_bytes, ..] = ring.request.map(|word| word as usize);
        let slot_bytes = if has_blocks { block_bytes } else { frame_bytes };
        Ok(Mapped { memory: RingMemory::map(fd, ring.bytes())?, block_bytes, slot_bytes, has_blocks })
    }

    fn slots(&self) -> Vec<&Slot> {
        let blocks = self.memory.words().chunks_exact(self.block_bytes / 4);
        blocks.flat_map(|block| block.chunks_exact(self.slot_bytes / 4)).collect()
    }

    fn status<'a>(&self, slot: &'a Slot) -> &'a AtomicU32 {
        &slot[if self.has_blocks { STATUS } else { 0 }]
    }

    fn copy(&self, slot: &Slot) -> ByteBuf {
        let words = if self.has_blocks { slot[LENGTH].load(SeqCst).div_ceil(4) as usize } else { slot.len() };
        ByteBuf::from(slot.iter().take(words).flat_map(|word| word.load(SeqCst).to_ne_bytes()).collect::<Vec<u8>>())
    }

    fn unread(&self) -> Vec<(u32, ByteBuf)> {
        let unread = (0..).zip(self.slots()).filter(|(_, slot)| self.status(slot).load(SeqCst) != FREE);
        unread.map(|(index, slot)| (index, self.copy(slot))).collect()
    }

    /// Finds the kernel's position in a frame ring. The socket is readable when the most recently filled frame isn't
    /// free, so toggle each frame's status until readability changes.
    fn read_frames(&self, fd: BorrowedFd<'_>) -> io::Result<Option<Content>> {
        let is_readable = || fd::readiness(fd, libc::POLLIN).map(|events| events & libc::POLLIN != 0);
        let (slots, before) = (self.slots(), is_readable()?);
        for (index, slot) in slots.iter().enumerate() {
            let status = self.status(slot);
            let own = status.load(SeqCst);
            let other = if own == FREE { u32::MAX } else { FREE };
            if (own != FREE) != before || status.compare_exchange(own, other, SeqCst, SeqCst).is_err() {
                continue;
            }
            let meanwhile = is_readable();
            // Restore the status, unless the kernel has written the frame in the meantime.
            let _ = status.compare_exchange(other, own, SeqCst, SeqCst);
            if meanwhile? != before {
                return Ok(Some((index32((index + 1) % slots.len()), self.unread())));
            }
        }
        Ok(None)
    }

    /// Reads a block ring. The block that the kernel is filling is retired in the copy, as its timer would do.
    fn read_blocks(&self) -> Option<Content> {
        let slots = self.slots();
        let sequence = |block: &Slot| [1, 0].map(|half| block[SEQUENCE][half].load(SeqCst));
        let (index, newest) = slots.iter().enumerate().max_by_key(|(_, block)| sequence(block))?;
        let word = |at: usize| Some(newest.get(at)?.load(SeqCst) as usize);
        let mut unread = self.unread();
        let packets = word(PACKETS)?.min(newest.len());
        if packets == 0 {
            return Some((index32(index), unread));
        }
        let last = (1..packets).try_fold(word(FIRST_PACKET)?, |at, _| Some(at + word(at / 4)?))?;
        let is_open = word(last / 4)? != 0;
        if is_open {
            let mut block = self.copy(newest);
            let (words, _) = block.as_chunks_mut();
            *words.get_mut(last / 4)? = [0; 4];
            *words.get_mut(STATUS)? = (UNREAD | libc::TP_STATUS_BLK_TMO).to_ne_bytes();
            unread.push((index32(index), block));
        }
        Some((index32((index + 1) % slots.len()), unread))
    }

    /// Sends filler packets over loopback until the kernel has filled the slot `last`.
    fn fill_up_to(&self, fd: BorrowedFd<'_>, last: &Slot) -> io::Result<()> {
        let address = [(libc::AF_PACKET as u16).to_ne_bytes(), FILLER.to_be_bytes()];
        socket::bind(fd, &packet::local_address(fd, address.as_flattened(), Some("lo"))?)?;
        let (sender, loopback) = (PacketSocket::open()?, interfaces::interface_index(fd, b"lo")?.unsigned_abs());
        let mut frame = vec![0; if self.has_blocks { (self.block_bytes / 4).min(60_000) } else { 16 }];
        frame[12..14].copy_from_slice(&FILLER.to_be_bytes());
        let start = Instant::now();
        while self.status(last).load(SeqCst) == FREE {
            if start.elapsed() > FILL_TIMEOUT {
                return Err(io::Error::other("the ring of a packet socket did not advance"));
            }
            sender.send(loopback, &frame)?;
        }
        Ok(())
    }
}
