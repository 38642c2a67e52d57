//! The last packets for the process's kernel.
//!
//! Packets that arrive while the process moves go to the node that it leaves, if to any, and are lost there. So the
//! home keeps the last packets for the process's next node.

use std::collections::VecDeque;

use sys::net::tun;

use super::relay::{PACKETS_MAX, Packet};

/// Bytes kept, in packets of at most 64 KiB.
const BYTES_MAX: usize = 4 << 20;

/// Packets, numbered as they came.
#[derive(Default)]
pub(super) struct RecentPackets {
    packets: VecDeque<Packet>,
    /// Number of the first packet.
    first: u64,
    bytes: usize,
}

impl RecentPackets {
    /// Keeps a packet, in place of the oldest ones if there is no room; returns its number.
    pub(super) fn push(&mut self, header: &[u8; tun::HEADER_LEN], packet: &[u8]) -> u64 {
        let number = self.first + self.packets.len() as u64;
        self.packets.push_back((*header, packet.to_vec()));
        self.bytes += packet.len();
        while self.packets.len() > PACKETS_MAX || self.bytes > BYTES_MAX {
            let Some((_, oldest)) = self.packets.pop_front() else { break };
            self.bytes -= oldest.len();
            self.first += 1;
        }
        number
    }

    /// The packets from this number on, with their numbers.
    pub(super) fn since(&self, number: u64) -> impl Iterator<Item = (u64, &Packet)> {
        (self.first..).zip(&self.packets).filter(move |(recent, _)| *recent >= number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_is_bounded_and_keeps_the_newest_packets() {
        let mut recent = RecentPackets::default();
        for (length, most) in [(1, PACKETS_MAX), (60_000, BYTES_MAX / 60_000)] {
            let numbers: Vec<u64> = (0..2000).map(|_| recent.push(&[0; tun::HEADER_LEN], &vec![7; length])).collect();
            let last: Vec<u64> = recent.since(0).map(|(number, _)| number).collect();
            assert_eq!(last, numbers[2000 - most..]);
            assert_eq!(recent.since(numbers[1998]).map(|(number, _)| number).collect::<Vec<_>>(), numbers[1998..]);
            assert_eq!(recent.since(numbers[1999] + 1).count(), 0);
        }
    }
}
