//! Pings hosts on behalf of a job, and watches for the replies on the node's interfaces.

use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use api::GatewayId;
use rustix::net::{SendFlags, sendto};
use sys::libc;
use sys::net::packet::{FrameSocket, OffloadSocket};
use sys::net::tun;

use crate::peer::protocol::EchoProbe;

const ROUNDS: u32 = 3;
const ROUND: Duration = Duration::from_millis(300);
/// Offsets in an Ethernet frame: of an echo reply, and of an ARP request's addresses.
const ETHERTYPE_AT: usize = 12;
const SOURCE_AT: usize = 26;
const DESTINATION_AT: usize = 30;
const TYPE_AT: usize = 34;
const NONCE_AT: usize = 42;
const SENDER_AT: usize = 28;
const TARGET_AT: usize = 38;
const IPV4: [u8; 2] = [8, 0];
const ARP: [u8; 2] = [8, 6];

/// The source of an echo request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Sender {
    Node,
    /// The job's address, untranslated.
    Job,
    /// The job's address, through the node's gateway.
    Gateway,
}

/// The hosts that have replied to each [`Sender`].
#[derive(Debug, Default)]
pub struct Replies([Vec<Ipv4Addr>; 3]);

impl Replies {
    pub fn to(&self, sender: Sender) -> &[Ipv4Addr] {
        &self.0[sender as usize]
    }
}

impl EchoProbe {
    /// Pings the hosts until each sender has a reply, or the rounds are over.
    pub fn ping(&self, hosts: &[Ipv4Addr], gateway: Option<GatewayId>, senders: &[Sender]) -> io::Result<Replies> {
        let listener = self.listen()?;
        let raw = sys::socket::socket(libc::AF_INET, libc::SOCK_RAW, libc::IPPROTO_RAW)?;
        let mut to_gateway = OffloadSocket::open(api::GATEWAY_DEVICE)?;
        let mut replies = Replies::default();
        for _ in 0..ROUNDS {
            for (host, sender) in hosts.iter().flat_map(|host| senders.iter().map(move |sender| (*host, *sender))) {
                // The kernel fills in an unspecified source.
                let from = if sender == Sender::Node { Ipv4Addr::UNSPECIFIED } else { self.address };
                let packet = echo_request(from, host, self.nonce, sender);
                // A failed send shows as a missing reply.
                if let Some(gateway) = gateway.filter(|_| sender == Sender::Gateway) {
                    let header = [&[0; tun::HEADER_LEN][..], &gateway.mac_address(), &[0; 6], &IPV4].concat();
                    let _ = to_gateway.send(u16::from_be_bytes(IPV4), &[IoSlice::new(&header), IoSlice::new(&packet)]);
                } else {
                    let _ = sendto(&raw, &packet, SendFlags::DONTWAIT, &SocketAddr::from((host, 0)));
                }
            }
            let end = Instant::now() + ROUND;
            while let Some((sender, host)) = self.next_reply(&listener, end) {
                replies.0[sender as usize].push(host);
                if senders.iter().all(|sender| !replies.to(*sender).is_empty()) {
                    return Ok(replies);
                }
            }
        }
        Ok(replies)
    }

    /// Whether a reply to another node's [`EchoProbe::ping`] from the job's address arrives at this node.
    pub fn watch(&self) -> io::Result<bool> {
        let (listener, end) = (self.listen()?, Instant::now() + ROUND * ROUNDS);
        Ok(std::iter::from_fn(|| self.next_reply(&listener, end)).any(|(sender, _)| sender == Sender::Job))
    }

    fn listen(&self) -> io::Result<FrameSocket> {
        let words = [(TARGET_AT as u32, self.address.to_bits()), (NONCE_AT as u32, u32::from_be_bytes(self.nonce))];
        FrameSocket::open_matching(0, libc::ETH_P_ALL as u16, ROUND / 6, &words)
    }

    fn next_reply(&self, listener: &FrameSocket, end: Instant) -> Option<(Sender, Ipv4Addr)> {
        let mut attempts = std::iter::from_fn(|| (Instant::now() < end).then_some(()));
        attempts.find_map(|()| self.parse(listener.receive(&mut [0; 64]).ok()?))
    }

    /// The sender of the request that a frame answers, and the host that replied.
    fn parse(&self, frame: &[u8]) -> Option<(Sender, Ipv4Addr)> {
        let address = |at: usize| Some(Ipv4Addr::from(*frame.get(at..)?.first_chunk::<4>()?));
        if *frame.get(ETHERTYPE_AT..)?.first_chunk()? == ARP {
            // The nodes' own probes have no sender address.
            let host = address(SENDER_AT).filter(|host| !host.is_unspecified())?;
            return (self.is_unused && address(TARGET_AT)? == self.address).then_some((Sender::Job, host));
        }
        let (nonce, rest) = frame.get(NONCE_AT..)?.split_first_chunk()?;
        let sender = *[Sender::Node, Sender::Job, Sender::Gateway].get(usize::from(*rest.first()?))?;
        let has_arrived = sender == Sender::Node || address(DESTINATION_AT)? == self.address;
        (*nonce == self.nonce && frame[TYPE_AT] == 0 && has_arrived).then_some((sender, address(SOURCE_AT)?))
    }
}

/// An IP packet with an echo request (RFC 792), whose data are the nonce and the sender.
fn echo_request(from: Ipv4Addr, to: Ipv4Addr, nonce: [u8; 4], sender: Sender) -> Vec<u8> {
    let with_checksum = |mut bytes: Vec<u8>, at: usize| {
        let sum: u32 = bytes.as_chunks::<2>().0.iter().map(|pair| u32::from(u16::from_be_bytes(*pair))).sum();
        let folded = (sum & 0xffff) + (sum >> 16);
        bytes[at..at + 2].copy_from_slice(&(!((folded + (folded >> 16)) as u16)).to_be_bytes());
        bytes
    };
    let header = [&[0x45, 0, 0, 34, 0, 0, 0, 0, 64, 1, 0, 0][..], &from.octets(), &to.octets()].concat();
    let message = [&[8, 0, 0, 0, nonce[0], sender as u8, 0, 1][..], &nonce, &[sender as u8, 0]].concat();
    [with_checksum(header, 10), with_checksum(message, 2)].concat()
}
