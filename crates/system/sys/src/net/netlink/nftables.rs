//! Chains and rules of nftables, and their encoding (linux/netfilter/nf_tables.h). [`super::Netfilter`] installs them.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use netlink_packet_core::NLA_F_NESTED;

use super::Network;
use super::messages::{encode_attribute, family, octets, terminated};

const TABLE: u16 = 1;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const CHAIN_TYPE: u16 = 7;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const VERDICT_REGISTER: u32 = 0;
const REGISTER: u32 = 1;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const META_MARK: u32 = 3;
const META_L4PROTO: u32 = 16;
/// The latest priority before conntrack confirms a new connection.
const LAST_PRIORITY: i32 = i32::MAX - 1;
/// The earliest priority of a NAT chain, just after conntrack.
const FIRST_NAT_PRIORITY: i32 = -199;
/// The set of [`Rule::record`] has this many elements at most, each for this long.
const RECORDS_MAX: u32 = 1 << 18;
const RECORD_LIFETIME_MS: u64 = 2000;

/// The point at which a base chain sees packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// The first packet of each connection, before routing.
    DestinationNat,
    /// The first packet of each connection, after routing. The first matching NAT rule wins, so the chain precedes
    /// `srcnat`, which other software uses.
    SourceNat,
    /// Packets for this machine.
    Input,
    /// Incoming packets, after conntrack has judged them and before they are translated.
    Tracked,
    /// Like [`Hook::DestinationNat`], but ahead of the chains of other software.
    FirstDestinationNat,
    /// The same for the connections that this machine opens.
    FirstOutputNat,
    /// Packets for this machine that all other chains have accepted. Dropping one leaves no conntrack entry.
    LastInput,
    /// The same for packets that leave this machine.
    LastPostrouting,
}

/// A chain, whose policy is to accept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// Its name.
    pub name: String,
    /// Its hook; `None` for the target of a jump.
    pub hook: Option<Hook>,
    /// Its rules, in order.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// A chain with these rules.
    pub fn new(name: &str, hook: Option<Hook>, rules: impl IntoIterator<Item = Rule>) -> Chain {
        Chain { name: name.to_owned(), hook, rules: rules.into_iter().collect() }
    }

    pub(super) fn encode(&self, table: &str) -> Vec<u8> {
        let mut attributes = vec![text(TABLE, table), text(CHAIN_NAME, &self.name)];
        if let Some(hook) = self.hook {
            let (hook, priority, kind) = match hook {
                Hook::DestinationNat => (libc::NF_INET_PRE_ROUTING, -100_i32, "nat"),
                Hook::SourceNat => (libc::NF_INET_POST_ROUTING, 90, "nat"),
                Hook::Input => (libc::NF_INET_LOCAL_IN, -10, "filter"),
                Hook::Tracked => (libc::NF_INET_PRE_ROUTING, -160, "filter"),
                Hook::FirstDestinationNat => (libc::NF_INET_PRE_ROUTING, FIRST_NAT_PRIORITY, "nat"),
                Hook::FirstOutputNat => (libc::NF_INET_LOCAL_OUT, FIRST_NAT_PRIORITY, "nat"),
                Hook::LastInput => (libc::NF_INET_LOCAL_IN, LAST_PRIORITY, "filter"),
                Hook::LastPostrouting => (libc::NF_INET_POST_ROUTING, LAST_PRIORITY, "filter"),
            };
            let hook = [number(1, hook.cast_unsigned()), number(2, priority.cast_unsigned())];
            attributes.extend([nested(CHAIN_HOOK, &hook), text(CHAIN_TYPE, kind)]);
        }
        attributes.concat()
    }

    /// The rules that belong into the table of this address family.
    pub(super) fn encode_rules(&self, table: &str, family: u8) -> impl Iterator<Item = Vec<u8>> {
        let rules = self.rules.iter().filter(move |rule| rule.family.is_none_or(|own| own == family));
        rules.map(move |rule| {
            [text(TABLE, table), text(RULE_CHAIN, &self.name), nested(RULE_EXPRESSIONS, &rule.expressions)].concat()
        })
    }
}

/// A rule: any number of matches, then an action. All its addresses must be of one family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Rule {
    family: Option<u8>,
    expressions: Vec<Vec<u8>>,
    /// The set to which the rule adds elements.
    set: Option<&'static str>,
}

impl Rule {
    pub(super) fn family(&self) -> Option<u8> {
        self.family
    }

    /// The definition of the set that the rule needs, if any.
    pub(super) fn encode_set(&self, table: &str) -> Option<Vec<u8>> {
        /// The type of nft(8) for any 32 bits.
        const TYPE_MARK: u32 = 19;
        let flags = (libc::NFT_SET_TIMEOUT | libc::NFT_SET_EVAL).cast_unsigned();
        let (key, limits) = ([number(4, TYPE_MARK), number(5, 4)].concat(), nested(9, &[number(1, RECORDS_MAX)]));
        let (id, timeout) = (number(10, 1), encode_attribute(11, &RECORD_LIFETIME_MS.to_be_bytes()));
        Some([text(TABLE, table), text(2, self.set?), number(3, flags), key, limits, id, timeout].concat())
    }

    /// Matches IPv4 or IPv6 packets.
    pub fn ip_version(self, is_v4: bool) -> Rule {
        Rule { family: Some(if is_v4 { libc::AF_INET } else { libc::AF_INET6 } as u8), ..self }
    }

    /// Matches packets with these bytes, at most 16, at `offset` from the start of the transport header.
    pub fn transport_bytes(self, offset: u32, bytes: &[u8]) -> Rule {
        self.load(TRANSPORT_HEADER, offset, bytes.len() as u32).equals(bytes)
    }

    /// Adds the four bytes at `offset` from the start of the transport header to a set, where they stay for two seconds.
    /// [`super::Netfilter::has_record`] finds them.
    pub fn record(self, set: &'static str, offset: u32) -> Rule {
        // Set, operation (0: add), register.
        let add = [text(1, set), number(3, 0), number(4, REGISTER)];
        Rule { set: Some(set), ..self.load(TRANSPORT_HEADER, offset, 4).with("dynset", &add) }
    }

    /// Matches packets from this network.
    pub fn source(self, network: Network) -> Rule {
        self.address(if network.0.is_ipv4() { 12 } else { 8 }, network)
    }

    /// Matches packets to this network.
    pub fn destination(self, network: Network) -> Rule {
        self.address(if network.0.is_ipv4() { 16 } else { 24 }, network)
    }

    /// Matches packets of an IP protocol (TCP or UDP) to this port.
    pub fn port(self, protocol: u8, port: u16) -> Rule {
        self.meta(META_L4PROTO).equals(&[protocol]).load(TRANSPORT_HEADER, 2, 2).equals(&port.to_be_bytes())
    }

    /// Matches TCP segments with any of these flags.
    pub fn any_tcp_flag(self, flags: u8) -> Rule {
        let flags =
            self.meta(META_L4PROTO).equals(&[libc::IPPROTO_TCP as u8]).load(TRANSPORT_HEADER, 13, 1).mask(&[flags]);
        // Register, operator (1: not equal), value.
        flags.with("cmp", &[number(1, REGISTER), number(2, 1), value(3, &[0])])
    }

    /// Matches packets whose mark has all these bits.
    pub fn marked(self, bits: u32) -> Rule {
        self.meta(META_MARK).mask(&bits.to_ne_bytes()).equals(&bits.to_ne_bytes())
    }

    /// Clears these bits of the packet's mark. Another action may follow.
    pub fn unmark(self, bits: u32) -> Rule {
        self.meta(META_MARK).mask(&(!bits).to_ne_bytes()).with("meta", &[number(2, META_MARK), number(3, REGISTER)])
    }

    /// Exempts the packet from conntrack, unless that has already assigned it to a connection.
    pub fn untrack(self) -> Rule {
        self.with("notrack", &[])
    }

    /// Accepts the packet.
    pub fn accept(self) -> Rule {
        self.verdict(&[number(1, libc::NF_ACCEPT.cast_unsigned())])
    }

    /// Drops the packet.
    pub fn discard(self) -> Rule {
        self.verdict(&[number(1, libc::NF_DROP.cast_unsigned())])
    }

    /// Continues in another chain, and then in this one.
    pub fn jump(self, chain: &str) -> Rule {
        self.verdict(&[number(1, libc::NFT_JUMP.cast_unsigned()), text(2, chain)])
    }

    /// Changes the source address, and the source port to one of `ports` if given.
    pub fn snat(self, address: IpAddr, ports: Option<RangeInclusive<u16>>) -> Rule {
        self.nat(libc::NFT_NAT_SNAT, address, ports)
    }

    /// Changes the source address to that of the outgoing interface.
    pub fn masquerade(self) -> Rule {
        self.with("masq", &[])
    }

    /// Translates the source address to itself, so that no later chain changes it. The rule must match an address
    /// or an IP version.
    pub fn keep_source(self) -> Rule {
        self.keep_address(libc::NFT_NAT_SNAT, (12, 8))
    }

    /// Like [`Rule::keep_source`], for the destination address.
    pub fn keep_destination(self) -> Rule {
        self.keep_address(libc::NFT_NAT_DNAT, (16, 24))
    }

    fn keep_address(self, kind: i32, (ipv4_offset, ipv6_offset): (u32, u32)) -> Rule {
        let family = self.family.unwrap_or_default();
        let (offset, len) = if i32::from(family) == libc::AF_INET { (ipv4_offset, 4) } else { (ipv6_offset, 16) };
        let nat = [number(1, kind.cast_unsigned()), number(2, family.into()), number(3, REGISTER)];
        self.load(NETWORK_HEADER, offset, len).with("nat", &nat)
    }

    /// Changes the destination address and port.
    pub fn dnat(self, to: SocketAddr) -> Rule {
        self.nat(libc::NFT_NAT_DNAT, to.ip(), Some(to.port()..=to.port()))
    }

    fn nat(mut self, kind: i32, address: IpAddr, ports: Option<RangeInclusive<u16>>) -> Rule {
        self.family = Some(family(address));
        self = self.set(REGISTER, &octets(address));
        // Type, family, and the registers with the address and with the lowest and highest port.
        let mut nat = vec![number(1, kind.cast_unsigned()), number(2, family(address).into()), number(3, REGISTER)];
        if let Some(ports) = ports {
            self = self.set(REGISTER + 1, &ports.start().to_be_bytes()).set(REGISTER + 2, &ports.end().to_be_bytes());
            nat.extend([number(5, REGISTER + 1), number(6, REGISTER + 2)]);
        }
        self.with("nat", &nat)
    }

    /// Matches if the address at `offset` in the IP header is in the network.
    fn address(mut self, offset: u32, (address, length): Network) -> Rule {
        self.family = Some(family(address));
        let address = octets(address);
        let len = address.len() as u32;
        let mask: Vec<u8> = (0..address.len())
            .map(|at| {
                let bits = usize::from(length).saturating_sub(at * 8).min(8);
                // Shift a u16, because shifting a u8 by eight bits overflows.
                (0xff00_u16 >> bits) as u8
            })
            .collect();
        let masked: Vec<u8> = address.iter().zip(&mask).map(|(byte, mask)| byte & mask).collect();
        self.load(NETWORK_HEADER, offset, len).mask(&mask).equals(&masked)
    }

    fn mask(self, mask: &[u8]) -> Rule {
        let (len, zeros) = (mask.len() as u32, vec![0; mask.len()]);
        // Source register, destination register, length, mask, XOR value.
        self.with(
            "bitwise",
            &[number(1, REGISTER), number(2, REGISTER), number(3, len), value(4, mask), value(5, &zeros)],
        )
    }

    fn meta(self, key: u32) -> Rule {
        self.with("meta", &[number(1, REGISTER), number(2, key)])
    }

    fn load(self, base: u32, offset: u32, len: u32) -> Rule {
        self.with("payload", &[number(1, REGISTER), number(2, base), number(3, offset), number(4, len)])
    }

    fn equals(self, bytes: &[u8]) -> Rule {
        // Register, operator (0: equal), value.
        self.with("cmp", &[number(1, REGISTER), number(2, 0), value(3, bytes)])
    }

    fn set(self, register: u32, bytes: &[u8]) -> Rule {
        self.with("immediate", &[number(1, register), value(2, bytes)])
    }

    fn verdict(self, parts: &[Vec<u8>]) -> Rule {
        self.with("immediate", &[number(1, VERDICT_REGISTER), nested(2, &[nested(2, parts)])])
    }

    fn with(mut self, expression: &str, attributes: &[Vec<u8>]) -> Rule {
        self.expressions.push(nested(1, &[text(1, expression), nested(2, attributes)]));
        self
    }
}

/// The attributes of a request for one element of a set.
pub(super) fn encode_element(table: &str, set: &str, key: &[u8]) -> Vec<u8> {
    [text(TABLE, table), text(2, set), nested(3, &[nested(1, &[value(1, key)])])].concat()
}

fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    encode_attribute(kind | NLA_F_NESTED, &parts.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    encode_attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    encode_attribute(kind, &terminated(value))
}

fn value(kind: u16, bytes: &[u8]) -> Vec<u8> {
    nested(kind, &[encode_attribute(1, bytes)])
}
