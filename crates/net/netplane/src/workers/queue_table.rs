//! Selects the TUN queue, and thus the net thread, that receives a connection's packets.
//!
//! The table is memory that the main net thread shares with an eBPF program on the device, so a change needs no system
//! call. Packets without an entry go to queue 0, the main thread's. A wrong queue only costs time, because its thread
//! passes the packet on.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use sys::bpf_loader;
use sys::net::ebpf::{Filter, Shared};
use sys::net::tun::Tun;

use crate::filters::flow_hash::flow_hash;

/// An entry is a flow's hash, with its low bits replaced by the number of its queue. Zero is a free entry.
const QUEUE_BITS: i32 = 8;
/// The entries that a flow may use fill one cache line.
const BUCKET_ENTRIES: usize = 8;
/// With 30,000 connections, fewer than 1% find their bucket full and stay with the main thread.
const BUCKETS: usize = 1 << 13;

/// See the module documentation.
#[derive(Debug)]
pub(super) struct QueueTable {
    shared: Shared<[AtomicU64; BUCKETS * BUCKET_ENTRIES]>,
    seed: u64,
}

/// A free or used place in the table, and the flow that it is for.
#[derive(Debug, Clone, Copy)]
pub(super) struct FlowSlot {
    index: usize,
    hash: u64,
}

impl QueueTable {
    /// Creates an empty table, and attaches its program to the device. `seed` is the secret of the hash.
    pub(super) fn attach(tun: &Tun, seed: u64) -> io::Result<QueueTable> {
        let table = QueueTable { shared: Shared::new()?, seed };
        tun.set_queue_selector(&table.program()?).map(|()| table)
    }

    fn program(&self) -> io::Result<Filter> {
        bpf_loader!("queue_table").set("seed", self.seed).share("table", &self.shared).load()?.filter("select_queue")
    }

    /// Finds a free entry for a connection.
    pub(super) fn vacancy(&self, local: SocketAddr, remote: SocketAddr) -> Option<FlowSlot> {
        let hash = flow_hash(self.seed, remote, local) >> QUEUE_BITS;
        let first = hash as usize % BUCKETS * BUCKET_ENTRIES;
        let mut entries = (first..first + BUCKET_ENTRIES).map(|index| FlowSlot { index, hash });
        entries.find(|&entry| self.word(entry).load(Ordering::Relaxed) == 0)
    }

    /// Sends the entry's flow to a queue.
    pub(super) fn set(&self, entry: FlowSlot, queue: u8) {
        self.word(entry).store(entry.hash << QUEUE_BITS | u64::from(queue), Ordering::Relaxed);
    }

    /// Frees an entry.
    pub(super) fn clear(&self, entry: FlowSlot) {
        self.word(entry).store(0, Ordering::Relaxed);
    }

    fn word(&self, entry: FlowSlot) -> &AtomicU64 {
        &self.shared[entry.index]
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;
    use std::time::Duration;

    use sys::net::netlink::Netlink;

    use super::*;

    /// The queue that has received a SYN from `source`.
    fn queue_of_syn(queues: &[Tun], source: SocketAddr, destination: SocketAddr) -> Option<usize> {
        let socket = rustix::net::socket(family(source), rustix::net::SocketType::STREAM, None).unwrap();
        rustix::net::bind(&socket, &source).unwrap();
        let stream = TcpStream::from(socket);
        stream.set_write_timeout(Some(Duration::from_millis(10))).unwrap();
        rustix::net::connect(&stream, &destination).unwrap_err();
        let mut buffer = [0; 2000];
        let mut has_segment = |queue: &Tun| {
            let mut segments = 0;
            while let Ok(length) = queue.receive(&mut buffer) {
                let (_, packet) = crate::device::received(&buffer[..length]).unwrap();
                segments += usize::from(crate::filters::syn_limiter::is_syn(packet.data));
            }
            segments > 0
        };
        queues.iter().position(&mut has_segment)
    }

    fn family(address: SocketAddr) -> rustix::net::AddressFamily {
        if address.is_ipv4() { rustix::net::AddressFamily::INET } else { rustix::net::AddressFamily::INET6 }
    }

    #[test]
    fn packets_reach_the_queue_of_their_entry() {
        let test = || {
            sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK).expect("this test needs root");
            let mut queues = vec![Tun::create_multi_queue("tun0").unwrap()];
            assert_eq!(Tun::create_multi_queue("tun0").unwrap_err().raw_os_error(), Some(libc::EBUSY));
            let mut netlink = Netlink::open().unwrap();
            let link = netlink.link("tun0").unwrap().index;
            netlink.remove_root_qdisc(link).unwrap();
            netlink.set_up(link, None, None).unwrap();
            let table = QueueTable::attach(&queues[0], 7).unwrap();
            (0..2).for_each(|_| queues.push(queues[0].add_queue().unwrap()));
            for (peer, job, length) in [("10.0.0.1:5000", "10.0.0.2:80", 24), ("[fd00::1]:5000", "[fd00::2]:80", 64)] {
                let [peer, job]: [SocketAddr; 2] = [peer, job].map(|address| address.parse().unwrap());
                netlink.add_address(link, peer.ip(), length).unwrap();
                netlink.wait_for_addresses().unwrap();
                assert_eq!(queue_of_syn(&queues, peer, job), Some(0));
                // Fill the bucket, so that only its last entry matches.
                let mut entries = Vec::new();
                while let Some(entry) = table.vacancy(job, peer) {
                    table.set(FlowSlot { hash: !entry.hash, ..entry }, 1);
                    entries.push(entry);
                }
                assert_eq!((entries.len(), queue_of_syn(&queues, peer, job)), (BUCKET_ENTRIES, Some(0)));
                table.set(entries[BUCKET_ENTRIES - 1], 2);
                assert_eq!(queue_of_syn(&queues, peer, job), Some(2));
                let sample = crate::samples::frame(peer, job, crate::samples::ACK);
                assert_eq!(crate::samples::verdict(table.program().unwrap(), &sample), 2);
                entries.into_iter().for_each(|entry| table.clear(entry));
                assert_eq!(queue_of_syn(&queues, peer, job), Some(0));
            }
        };
        std::thread::spawn(test).join().unwrap();
    }
}
