//! Reads a socket's queues, while neither the program nor packets reach it.
//!
//! No lock is held, and timers may still split buffers or destroy the socket. Data is therefore returned only if the socket lists
//! the same memory before and after the copy. Otherwise the error is [`io::ErrorKind::Interrupted`].

use std::io;

use super::record::TCP_LISTEN;
use super::{Inspector, Record, SocketAddress};
use crate::btf::Field;

pub(super) const PAGE_BYTES: u64 = 4096;
/// Ends a walk that a concurrent change has led astray.
const BUFFERS_MAX: usize = 1 << 20;

/// Contiguous memory with a part of the stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Extent {
    seq: u32,
    address: u64,
    len: u32,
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
        self.copy(socket, socket.variables.copied_seq, len, Self::received_extents)
    }

    /// The `len` bytes from `snd_una` on.
    pub fn unacknowledged(&self, socket: &Record, len: u32) -> io::Result<Vec<u8>> {
        self.copy(socket, socket.variables.snd_una, len, Self::written_extents)
    }

    fn copy(
        &self,
        socket: &Record,
        start: u32,
        len: u32,
        list: fn(&Self, u64) -> io::Result<Vec<Extent>>,
    ) -> io::Result<Vec<u8>> {
        if len == 0 {
            return Ok(Vec::new());
        }
        let attempt = || {
            let extents = list(self, socket.address.0)?;
            let mut data = Vec::with_capacity(len as usize);
            for extent in &extents {
                // Received buffers may overlap.
                let skip = start.wrapping_add(data.len() as u32).wrapping_sub(extent.seq);
                let count = extent.len.saturating_sub(skip).min(len - data.len() as u32);
                self.memory.append(extent.address.wrapping_add(skip.into()), count as usize, &mut data)?;
            }
            let identity = |of: &Record| (of.local, of.remote, of.state, of.variables.snd_una, of.variables.write_seq);
            let is_stable =
                list(self, socket.address.0)? == extents && identity(&self.socket(socket.address)?) == identity(socket);
            io::Result::Ok((is_stable && data.len() == len as usize).then_some(data))
        };
        (0..3).find_map(|_| attempt().ok()?).ok_or_else(changed)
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
