//! The packets exchanged between a stack and its driver, with their offload metadata.
//!
//! The metadata mirrors `struct virtio_net_hdr`, so it maps directly onto a TUN device opened with `IFF_VNET_HDR`.

/// The checksum status of a received packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// Not verified yet: the stack verifies it.
    Verify,
    /// Verified already, or partial because the packet comes from the local kernel and never crossed a wire.
    Verified,
}

/// The result of [`crate::Stack::handle_packet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handled {
    /// The stack has processed or dropped the packet.
    Taken,
    /// The packet is addressed to this host and unfragmented, but belongs to a protocol that the stack doesn't
    /// implement. The driver should forward it unchanged. Returned only with [`crate::Config::foreign`].
    Foreign,
}

/// A received packet.
#[derive(Clone, Copy, Debug)]
pub struct RxPacket<'a> {
    /// The whole IP packet, header first.
    pub data: &'a [u8],
    /// Whether the checksums in it must be verified.
    pub checksum: Checksum,
    /// For a coalesced (GSO or GRO) packet, the payload size of each original segment.
    pub gso_size: Option<u16>,
}

/// The segmentation parameters of a GSO packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gso {
    /// Payload bytes of each segment (the last may be shorter).
    pub size: u16,
    /// Length of the IP and transport headers that each segment repeats.
    pub header_len: u16,
    /// IPv6 (`VIRTIO_NET_HDR_GSO_TCPV6`) rather than IPv4.
    pub v6: bool,
    /// CWR is set and must be kept on the first segment only (`VIRTIO_NET_HDR_GSO_ECN`).
    pub ecn: bool,
}

/// A checksum for the device to complete. The checksum field holds the sum of the pseudo header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartialChecksum {
    /// Where the sum starts, from the start of the packet (`csum_start`).
    pub start: u16,
    /// Where the checksum field is, from `start` (`csum_offset`).
    pub offset: u16,
}

/// A packet to send: the header followed by both payload parts. The payload is borrowed from the socket's buffer.
#[derive(Clone, Copy, Debug)]
pub struct TxPacket<'a> {
    /// The IP and transport headers, or the whole packet if it is a small control packet.
    pub header: &'a [u8],
    /// The payload, in two parts because buffers are rings.
    pub payload: [&'a [u8]; 2],
    /// Set if the device must segment the packet.
    pub gso: Option<Gso>,
    /// Set if the transport checksum is left to the device.
    pub checksum: Option<PartialChecksum>,
}

impl TxPacket<'_> {
    /// Length of the whole packet in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.header.len() + self.payload[0].len() + self.payload[1].len()
    }

    /// Whether the packet has zero length, which is never true of a packet from a stack.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Copies the packet into one contiguous vector.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut packet = Vec::with_capacity(self.len());
        packet.extend_from_slice(self.header);
        packet.extend_from_slice(self.payload[0]);
        packet.extend_from_slice(self.payload[1]);
        packet
    }
}
