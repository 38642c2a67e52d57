//! Reads and restores connections with known content, so that a kernel on which either has another result is rejected.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpProtocol, IpRepr, TcpPacket, TcpSeqNumber};

use super::queues::PAGE_BYTES;
use super::{Inspector, Loopback, Record, Role};
use crate::socket;

/// The alignment of the direct mapping and of the array of `struct page` (Documentation/arch/x86/x86_64/mm.rst).
const REGION_BYTES: u64 = 1 << 30;
const REGIONS_MAX: u64 = 1 << 16;
const TIMEOUT: Duration = Duration::from_secs(5);
// linux/tcp.h
const RECV_QUEUE: i32 = 1;
const SEND_QUEUE: i32 = 2;
/// The first sequence numbers of the restored client, and of its server unless the kernel chooses that.
const CLIENT_FIRST: u32 = 2000;
const SERVER_FIRST: u32 = 1000;

fn unknown(part: &str) -> io::Error {
    io::Error::other(format!("the kernel's TCP sockets have an unknown structure ({part})"))
}

impl Inspector {
    /// Finds the addresses that BTF doesn't provide, and tests the result.
    pub(super) fn calibrate(&mut self) -> io::Result<()> {
        let data: Vec<u8> = (0..2500_u32).flat_map(u32::to_le_bytes).collect();
        let (client, mut server) = connection(&data)?;
        let record = self.record_of(server.as_fd())?;
        self.namespace = self.memory.field(record.address.0, self.layout.common.namespace)?;
        self.page_bias = self.find_page_bias(&record, &data)?.ok_or_else(|| unknown("page addresses"))?;
        let at = &record.variables;
        let is_right = (record.local, record.remote) == (server.local_addr()?, server.peer_addr()?)
            && self.unread(&record, at.rcv_nxt.wrapping_sub(at.copied_seq))? == data[1..];

        // The client now drops all segments, so the server keeps its data. The cork leaves the second half unsent.
        server.set_ttl(1)?;
        socket::set_int_option(client.as_fd(), libc::IPPROTO_IP, libc::IP_MINTTL, 2)?;
        server.write_all(&data[..100])?;
        socket::set_int_option(server.as_fd(), libc::IPPROTO_TCP, libc::TCP_CORK, 1)?;
        server.write_all(&data[100..200])?;
        let queued = self.unacknowledged(&self.socket(record.address)?, 200)?;
        (is_right && queued == data[..200]).then_some(()).ok_or_else(|| unknown("queued data"))
    }

    /// Tests a restore for each IP version that the namespace has.
    pub(super) fn test_restores(&self, loopback: &Loopback) -> io::Result<()> {
        let v6 = match TcpListener::bind((Ipv6Addr::LOCALHOST, 0)) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL)) => None,
            bound => Some(bound?),
        };
        [TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?].iter().chain(&v6).try_for_each(|listener| {
            let host = listener.local_addr()?.ip();
            self.test_restore(loopback, listener)
                .map_err(|error| io::Error::other(format!("a trial restore of a connection to {host} failed: {error}")))
        })
    }

    /// Creates a client by repair and its other end in the accept queue, and finds the client's data there.
    fn test_restore(&self, loopback: &Loopback, listener: &TcpListener) -> io::Result<()> {
        let local = listener.local_addr()?;
        let family = if local.is_ipv6() { libc::AF_INET6 } else { libc::AF_INET };
        let client = TcpStream::from(socket::socket(family, libc::SOCK_STREAM, 0)?);
        let set = |name, value| socket::set_int_option(client.as_fd(), libc::IPPROTO_TCP, name, value);
        rustix::net::bind(&client, &SocketAddr::new(local.ip(), 0))?;
        let (flow, injector) = ((local, client.local_addr()?), loopback.injector());
        let server_first = if injector.must_replay() {
            let syn = segment(flow, CLIENT_FIRST - 1, None);
            let first = injector.begin_handshake(flow, &syn, CLIENT_FIRST)?.seq.wrapping_add(1);
            injector.end_handshake(flow, &segment(flow, CLIENT_FIRST, Some(first)))?;
            first
        } else {
            injector.accept(flow, (1220, None, false, None), &segment(flow, CLIENT_FIRST, Some(SERVER_FIRST)))?;
            SERVER_FIRST
        };
        set(libc::TCP_REPAIR, 1)?;
        for (queue, first) in [(RECV_QUEUE, server_first), (SEND_QUEUE, CLIENT_FIRST)] {
            set(libc::TCP_REPAIR_QUEUE, queue).and_then(|()| set(libc::TCP_QUEUE_SEQ, first.cast_signed()))?;
        }
        rustix::net::connect(&client, &local)?;
        // This sends a probe, whose response opens the client's window.
        set(libc::TCP_REPAIR, 0)?;
        (&client).write_all(b"restored")?;

        let record = self.record_of(listener.as_fd())?;
        let [child] = self.accept_queue(&record)?[..] else { return Err(unknown("accept queue")) };
        let was_queued = self.socket(child)?.role == Role::Queued;
        let (server, _) = listener.accept()?;
        server.set_read_timeout(Some(TIMEOUT))?;
        server.peek(&mut [0])?;
        let child = self.socket(child)?;
        let is_right = was_queued && (child.local, child.remote) == flow && self.unread(&child, 8)? == b"restored";
        is_right.then_some(()).ok_or_else(|| unknown("accepted connection"))
    }

    fn record_of(&self, socket: BorrowedFd<'_>) -> io::Result<Record> {
        let role = Role::Open(socket::unix::inode(socket)?);
        self.sockets()?.into_iter().find(|record| record.role == role).ok_or_else(|| unknown("list of sockets"))
    }

    /// Most kernels export neither base address. But the `struct page` of a top-level page table points to its owner, and
    /// the table's address leaves one candidate per gigabyte of memory.
    ///
    /// A freed table keeps that pointer, and owners' addresses are reused. A candidate therefore counts only if it leads to
    /// the `data` that `socket` has received.
    fn find_page_bias(&self, socket: &Record, data: &[u8]) -> io::Result<Option<u64>> {
        let extents = self.received_extents(socket.address.0)?;
        let paged = extents.iter().filter_map(|extent| Some((extent.len as usize, extent.address, extent.page?)));
        let Some((len, address, any_page)) = paged.filter(|(len, ..)| (1..=data.len()).contains(len)).max() else {
            return Ok(None);
        };
        let (at, size) = (&self.layout.paging, self.layout.sizes.page as u64);
        let mm = self.memory.field(self.memory.current_task()?, at.mm)?;
        let table = self.memory.field(mm, at.table)?;
        let step = REGION_BYTES / PAGE_BYTES * size;
        let nearest = any_page - any_page % step + table % REGION_BYTES / PAGE_BYTES * size;
        let candidates = (0..REGIONS_MAX).flat_map(|n| [nearest.wrapping_add(n * step), nearest - (n + 1) * step]);
        let content = |bias| self.memory.bytes(address.wrapping_add(bias), len);
        Ok(candidates
            .filter(|page| self.memory.field(*page, at.table_owner).is_ok_and(|owner| owner == mm))
            .map(|page| table.wrapping_sub(self.page_content(page)))
            .find(|bias| content(*bias).is_ok_and(|bytes| data.windows(len).any(|part| part == bytes))))
    }
}

/// A client, and its server, which has read the first byte of `data`.
fn connection(data: &[u8]) -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut client = TcpStream::connect_timeout(&listener.local_addr()?, TIMEOUT)?;
    let (mut server, _) = listener.accept()?;
    // A reset leaves nothing in TIME-WAIT.
    for end in [&server, &client] {
        socket::set_option(end.as_fd(), libc::SOL_SOCKET, libc::SO_LINGER, &1_u64.to_le_bytes())?;
    }
    client.write_all(data)?;
    server.read_exact(&mut [0])?;
    Ok((client, server))
}

/// The restored client's SYN or, with `ack`, the final ACK of its handshake, as an IP packet.
fn segment((to, from): (SocketAddr, SocketAddr), seq: u32, ack: Option<u32>) -> Vec<u8> {
    const HEADER_BYTES: u8 = 20;
    let ip = IpRepr::new(from.ip().into(), to.ip().into(), IpProtocol::Tcp, HEADER_BYTES.into(), 64);
    let mut packet = vec![0; ip.buffer_len()];
    ip.emit(&mut packet[..], &ChecksumCapabilities::default());
    let mut tcp = TcpPacket::new_unchecked(&mut packet[ip.header_len()..]);
    tcp.set_src_port(from.port());
    tcp.set_dst_port(to.port());
    tcp.set_seq_number(TcpSeqNumber(seq.cast_signed()));
    tcp.set_ack_number(TcpSeqNumber(ack.unwrap_or(0).cast_signed()));
    tcp.set_header_len(HEADER_BYTES);
    tcp.set_syn(ack.is_none());
    tcp.set_ack(ack.is_some());
    tcp.set_window_len(u16::MAX);
    tcp.fill_checksum(&ip.src_addr(), &ip.dst_addr());
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_passes_also_with_replayed_handshakes() {
        super::super::check().unwrap();
        super::super::check_with(None).unwrap();
    }

    #[test]
    fn a_page_table_with_the_right_owner_must_also_lead_to_the_data() {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        crate::net::netlink::Netlink::open().unwrap().set_up(super::super::loopback::INDEX, None, None).unwrap();
        let mut inspector = Inspector::new().unwrap();
        let bias = std::mem::take(&mut inspector.page_bias);
        let (_client, server) = connection(&[1; 10_000]).unwrap();
        let record = inspector.record_of(server.as_fd()).unwrap();
        assert_eq!(inspector.find_page_bias(&record, &[1; 10_000]).unwrap(), Some(bias));
        assert_eq!(inspector.find_page_bias(&record, &[2; 10_000]).unwrap(), None);
    }
}
