//! Converts between the stack's packets and those of the TUN device, which have a virtio-net header.

use netstack::{Checksum, RxPacket, TxPacket};
use sys::net::tun::{self, HEADER_LEN};

/// Packets of at least this length count as bulk traffic.
pub(crate) const BULK_LEN: usize = 8 << 10;

/// Splits the bytes read from the device into the header and the packet.
pub(crate) fn received(bytes: &[u8]) -> Option<(&[u8; HEADER_LEN], RxPacket<'_>)> {
    let (header_bytes, data) = bytes.split_first_chunk()?;
    let header = tun::Header::decode(header_bytes);
    let checksum = match header.checksum {
        tun::Checksum::Full => Checksum::Verify,
        tun::Checksum::Partial { .. } | tun::Checksum::Verified => Checksum::Verified,
    };
    let gso_size = header.segmentation.map(|segmentation| segmentation.size);
    Some((header_bytes, RxPacket { data, checksum, gso_size }))
}

/// The header for sending a packet, and the packet's parts.
pub(crate) fn to_send<'a>(packet: &TxPacket<'a>) -> ([u8; HEADER_LEN], [&'a [u8]; 3]) {
    let checksum = packet.checksum.map_or(tun::Checksum::Full, |checksum| tun::Checksum::Partial {
        start: checksum.start,
        offset: checksum.offset,
    });
    let segmentation = packet.gso.map(|gso| tun::Segmentation {
        size: gso.size,
        header_len: gso.header_len,
        v6: gso.v6,
        ecn: gso.ecn,
    });
    (tun::Header { checksum, segmentation }.encode(), [packet.header, packet.payload[0], packet.payload[1]])
}
