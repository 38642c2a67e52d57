//! Reads a socket's queues.
//!
//! No lock is held, so the program, packets and timers may free buffers or destroy the socket. Data is therefore returned only if
//! the socket lists the same memory before and after the copy. Otherwise the error is [`io::ErrorKind::Interrupted`].

use std::io;
use std::ops::Range;

use super::record::TCP_LISTEN;
use super::{Inspector, Record, SocketAddress};
use crate::btf::Field;

pub(super) const PAGE_BYTES: u64 = 4096;
/// Ends a walk that a concurrent change has led astray.
const BUFFERS_MAX: usize = 1 << 20;
const ATTEMPTS: usize = 3;

/// Lists one queue of the socket at an address.
type List = fn(&Inspector, u64) -> io::Result<Vec<Extent>>;

/// Contiguous memory with a part of the stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Extent {
    seq: u32,
    pub address: u64,
    pub len: u32,
    /// The address of its `struct page`, unless it is a buffer's linear part.
    pub page: Option<u64>,
}

fn changed() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "a socket changed while it was read")
}

impl Inspector {
    /// The connections in a listener's accept queue, oldest first.
    pub fn accept_queue(&self, listener: &Record) -> io::Result<Vec<SocketAddress>> {
        let mut request = self.memory.field(listener.address.0, self.layout.queues.accept)?;
        let mut children = Vec::new();
        while request != 0 && children.len() <= listener.variables.waiting as usize {
            children.push(SocketAddress(self.memory.field(request, self.layout.request.child)?));
            request = self.memory.field(request, self.layout.request.next)?;
        }
        (children.len() == listener.variables.waiting as usize).then_some(children).ok_or_else(changed)
    }

    /// A feature of the socket or of its `SO_REUSEPORT` group whose state can't be read.
    pub fn unsupported(&self, socket: &Record) -> Option<&'static str> {
        let follow = |base, field| self.memory.field(base, field).ok().filter(|pointer| *pointer != 0);
        socket.unsupported.or_else(|| {
            let group =
                follow((socket.state == TCP_LISTEN).then_some(socket.address.0)?, self.layout.queues.reuseport)?;
            follow(group, self.layout.queues.reuseport_program).map(|_| "a SO_REUSEPORT program")
        })
    }

    /// The `len` bytes from `copied_seq` on.
    pub fn unread(&self, socket: &Record, len: u32) -> io::Result<Vec<u8>> {
        self.copy_all(socket, len, || self.sample_unread(socket, socket.variables.copied_seq, len))
    }

    /// The `len` bytes from `snd_una` on.
    pub fn unacknowledged(&self, socket: &Record, len: u32) -> io::Result<Vec<u8>> {
        self.copy_all(socket, len, || self.sample_unacknowledged(socket, socket.variables.snd_una, len))
    }

    /// The received bytes `start..start + len` of a socket that may be in use, without those that leave the queue meanwhile.
    pub fn sample_unread(&self, socket: &Record, start: u32, len: u32) -> io::Result<Vec<u8>> {
        self.sample(socket, start, len, Self::received_extents)
    }

    /// Like [`Inspector::sample_unread`], for written bytes.
    pub fn sample_unacknowledged(&self, socket: &Record, start: u32, len: u32) -> io::Result<Vec<u8>> {
        self.sample(socket, start, len, Self::written_extents)
    }

    fn copy_all(&self, socket: &Record, len: u32, sample: impl Fn() -> io::Result<Vec<u8>>) -> io::Result<Vec<u8>> {
        if len == 0 {
            return Ok(Vec::new());
        }
        let data = (0..ATTEMPTS).find_map(|_| sample().ok().filter(|data| data.len() == len as usize));
        let identity = |of: &Record| (of.state, of.variables.snd_una, of.variables.write_seq);
        data.filter(|_| self.socket(socket.address).is_ok_and(|now| identity(&now) == identity(socket)))
            .ok_or_else(changed)
    }

    fn sample(&self, socket: &Record, start: u32, len: u32, list: List) -> io::Result<Vec<u8>> {
        let before = tail(&self.list_at_rest(socket, list)?, start, len);
        let mut data = Vec::with_capacity(len as usize);
        for memory in before.iter().rev() {
            self.memory.append(memory.start, memory.end.wrapping_sub(memory.start) as usize, &mut data)?;
        }
        let after = tail(&self.list_at_rest(socket, list)?, start, len);
        data.drain(..data.len() - common_len(&before, &after));
        Ok(data)
    }

    /// Lists a queue between two changes of it.
    fn list_at_rest(&self, socket: &Record, list: List) -> io::Result<Vec<Extent>> {
        let identity =
            |of: &Record| (of.local, of.remote, of.variables.snd_una.wrapping_sub(of.variables.bytes_acked as u32));
        let position = || {
            let now = self.socket(socket.address).ok().filter(|now| identity(now) == identity(socket))?;
            let at = now.variables;
            Some((now.state, at.snd_una, at.snd_nxt, at.write_seq, at.copied_seq, at.rcv_nxt))
        };
        let attempt = |_| {
            let before = position()?;
            list(self, socket.address.0).ok().filter(|_| position() == Some(before))
        };
        (0..ATTEMPTS).find_map(attempt).ok_or_else(changed)
    }

    pub(super) fn received_extents(&self, socket: u64) -> io::Result<Vec<Extent>> {
        self.add_list(socket, self.layout.queues.receive, Vec::new())
    }

    /// Sent buffers are in a tree, and the others in a list.
    fn written_extents(&self, socket: u64) -> io::Result<Vec<Extent>> {
        let (mut extents, mut ancestors) = (Vec::new(), Vec::new());
        let mut node = self.memory.field(socket, self.layout.queues.retransmit)?;
        for _ in 0..BUFFERS_MAX {
            if node != 0 {
                let buffer = self.memory.bytes(node, self.layout.sizes.buffer)?;
                node = self.layout.buffer.left.read(&buffer);
                ancestors.push(buffer);
            } else if let Some(buffer) = ancestors.pop() {
                node = self.layout.buffer.right.read(&buffer);
                self.add_buffer(buffer, &mut extents)?;
            } else {
                return self.add_list(socket, self.layout.queues.write, extents);
            }
        }
        Err(changed())
    }

    fn add_list(&self, socket: u64, head: Field, mut extents: Vec<Extent>) -> io::Result<Vec<Extent>> {
        let mut next = self.memory.field(socket, head)?;
        for _ in 0..BUFFERS_MAX {
            if next == socket + head.offset() as u64 {
                return Ok(extents);
            }
            let buffer = self.memory.bytes(next, self.layout.sizes.buffer)?;
            next = self.layout.buffer.next.read(&buffer);
            self.add_buffer(buffer, &mut extents)?;
        }
        Err(changed())
    }

    /// Adds the linear part of an `sk_buff`, its page fragments, and the buffers that are chained to it.
    fn add_buffer(&self, mut buffer: Vec<u8>, extents: &mut Vec<Extent>) -> io::Result<()> {
        let (at, sizes) = (&self.layout.buffer, &self.layout.sizes);
        let mut seq = at.seq.read(&buffer[at.control.offset()..]) as u32;
        let mut chained = Vec::new();
        while extents.len() < BUFFERS_MAX {
            let mut add = |address, len: u64, page| {
                extents.push(Extent { seq, address, len: len as u32, page });
                seq = seq.wrapping_add(len as u32);
            };
            add(at.data.read(&buffer), at.len.read(&buffer).saturating_sub(at.paged_len.read(&buffer)), None);
            let shared =
                self.memory.bytes(at.head.read(&buffer).wrapping_add(at.end.read(&buffer)), sizes.shared_info)?;
            let fragments = shared[at.fragments.offset()..].chunks_exact(sizes.fragment);
            for fragment in fragments.take(at.fragment_count.read(&shared) as usize) {
                let page = at.page.read(fragment);
                let address = self.page_content(page).wrapping_add(at.page_offset.read(fragment));
                add(address, at.page_len.read(fragment), Some(page));
            }
            chained.push(at.fragment_list.read(&shared));
            chained.retain(|next| *next != 0);
            let Some(next) = chained.pop() else { return Ok(()) };
            buffer = self.memory.bytes(next, sizes.buffer)?;
            chained.push(at.next.read(&buffer));
        }
        Err(changed())
    }

    /// The kernel's `page_address`.
    pub(super) fn page_content(&self, page: u64) -> u64 {
        (page / self.layout.sizes.page as u64).wrapping_mul(PAGE_BYTES).wrapping_add(self.page_bias)
    }
}

/// The memory of the stream's bytes `start..start + len`, backwards from their end to the first that `extents` lacks.
fn tail(extents: &[Extent], start: u32, mut len: u32) -> Vec<Range<u64>> {
    let mut pieces = Vec::new();
    for extent in extents.iter().rev() {
        // Received buffers may overlap.
        let upto = start.wrapping_add(len).wrapping_sub(extent.seq);
        if len > 0 && (1..=extent.len).contains(&upto) {
            let (end, count) = (extent.address.wrapping_add(upto.into()), upto.min(len));
            pieces.push(end.wrapping_sub(count.into())..end);
            len -= count;
        }
    }
    pieces
}

/// The number of bytes at the end of two [`tail`]s that have the same addresses, however their buffers are split.
fn common_len(one: &[Range<u64>], other: &[Range<u64>]) -> usize {
    let (mut one, mut other) = (one.iter().cloned().peekable(), other.iter().cloned().peekable());
    let mut len = 0;
    while let (Some(a), Some(b)) = (one.peek_mut(), other.peek_mut())
        && a.end == b.end
    {
        let start = a.start.max(b.start);
        len += a.end.wrapping_sub(start) as usize;
        (a.end, b.end) = (start, start);
        one.next_if(Range::is_empty);
        other.next_if(Range::is_empty);
    }
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_have_stayed_in_place_are_valid() {
        let first = u32::MAX - 50;
        let listed = |extents: &[(u32, u64, u32)]| {
            let extent = |&(offset, address, len)| Extent { seq: first.wrapping_add(offset), address, len, page: None };
            tail(&Vec::from_iter(extents.iter().map(extent)), first, 200)
        };
        let before = listed(&[(0, 1000, 100), (100, 5000, 100)]);
        for (change, after, valid) in [
            ("split and extended", &[(0, 1000, 30), (30, 1030, 70), (100, 9, 0), (100, 5000, 150)][..], 200),
            ("acknowledged in part", &[(40, 1040, 60), (100, 5000, 100)], 160),
            ("first buffer moved", &[(0, 7000, 100), (100, 5000, 100)], 100),
            ("memory reused", &[(200, 1000, 100), (300, 5000, 100)], 0),
        ] {
            assert_eq!(common_len(&before, &listed(after)), valid, "{change}");
        }
    }
}
