//! A bounded buffer of the most recent non-TCP packets for a home-routed process.
//!
//! Packets that arrive during a migration are relayed to the source, or to no node, and would be lost. The home node
//! buffers them and replays them to the target.

use std::collections::VecDeque;

use sys::net::tun;

use super::relay::{PACKETS_MAX, Packet};

/// Maximum total size of the buffered packets, each of which has at most 64 KiB.
const BYTES_MAX: usize = 4 << 20;

/// Packets, numbered in order of arrival.
#[derive(Default)]
pub(super) struct RecentPackets {
    packets: VecDeque<Packet>,
    /// Number of the first packet.
    first: u64,
    bytes: usize,
}

impl RecentPackets {
    /// Adds a packet, evicting the oldest ones if the buffer is full. Returns its number.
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
