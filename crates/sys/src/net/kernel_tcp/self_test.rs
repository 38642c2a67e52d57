//! Reads a connection with known content, so that a kernel whose structures have another meaning is rejected.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::time::Duration;

use super::queues::PAGE_BYTES;
use super::{Inspector, Role};
use crate::socket;

/// The alignment of the direct mapping and of the array of `struct page` (Documentation/arch/x86/x86_64/mm.rst).
const REGION_BYTES: u64 = 1 << 30;
const REGIONS_MAX: u64 = 1 << 16;

impl Inspector {
    /// Finds the addresses that BTF doesn't provide, and tests the result.
    pub(super) fn calibrate(&mut self) -> io::Result<()> {
        let unknown = || io::Error::other("the kernel's TCP sockets have an unknown structure");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let mut client = TcpStream::connect_timeout(&listener.local_addr()?, Duration::from_secs(5))?;
        let (mut server, _) = listener.accept()?;
        // A reset leaves nothing in TIME-WAIT.
        socket::set_option(server.as_fd(), libc::SOL_SOCKET, libc::SO_LINGER, &1_u64.to_le_bytes())?;
        let data: Vec<u8> = (0..2500_u32).flat_map(u32::to_le_bytes).collect();
        client.write_all(&data)?;
        server.read_exact(&mut [0])?;

        let role = Role::Open(socket::unix::inode(server.as_fd())?);
        let record = self.sockets()?.into_iter().find(|record| record.role == role).ok_or_else(unknown)?;
        self.namespace = self.memory.field(record.address.0, self.layout.common.namespace)?;
        let page = self.received_extents(record.address.0)?.iter().find_map(|extent| extent.page);
        self.page_bias = self.find_page_bias(page.ok_or_else(unknown)?)?.ok_or_else(unknown)?;
        let at = &record.variables;
        let is_right = (record.local, record.remote) == (server.local_addr()?, server.peer_addr()?)
            && self.unread(&record, at.rcv_nxt.wrapping_sub(at.copied_seq))? == data[1..];

        // This comes last, because the cork's timer may send the data at any time, which makes reads fail.
        socket::set_int_option(server.as_fd(), libc::IPPROTO_TCP, libc::TCP_CORK, 1)?;
        server.write_all(&data[..100])?;
        let queued = self.unacknowledged(&self.socket(record.address)?, 100).ok();
        (is_right && queued.is_none_or(|queued| queued == data[..100])).then_some(()).ok_or_else(unknown)
    }

    /// Most kernels export neither base address. But the `struct page` of a top-level page table points to its owner, and
    /// the table's address leaves one candidate per gigabyte of memory.
    fn find_page_bias(&self, any_page: u64) -> io::Result<Option<u64>> {
        let (at, size) = (&self.layout.paging, self.layout.sizes.page as u64);
        let mm = self.memory.field(self.memory.last_task(), at.mm)?;
        let table = self.memory.field(mm, at.table)?;
        let step = REGION_BYTES / PAGE_BYTES * size;
        let nearest = any_page - any_page % step + table % REGION_BYTES / PAGE_BYTES * size;
        let mut candidates = (0..REGIONS_MAX).flat_map(|n| [nearest.wrapping_add(n * step), nearest - (n + 1) * step]);
        let page = candidates.find(|page| self.memory.field(*page, at.table_owner).is_ok_and(|owner| owner == mm));
        Ok(page.map(|page| table.wrapping_sub(self.page_content(page))))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_kernel_from_6_9_on_passes() {
        if let Err(error) = super::super::check() {
            assert_eq!(error.to_string(), "the kernel is older than Linux 6.9");
        }
    }
}
