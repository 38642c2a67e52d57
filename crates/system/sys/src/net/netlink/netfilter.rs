//! nftables and conntrack over nfnetlink: listing tables, installing rules, and deleting conntrack entries. See
//! linux/netfilter/nf_tables.h and linux/netfilter/nfnetlink_conntrack.h.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use netlink_packet_core::{NLA_F_NESTED, NLM_F_APPEND};
use nix::sys::socket::{MsgFlags, SockProtocol, recv, send, setsockopt, sockopt};

use super::messages::{
    Request, encode_attribute, find_attribute, octets, parse_attributes, split_messages, terminated, word,
};
use super::nftables::{Chain, encode_element};
use super::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLMSG_ERROR, Netlink, ignore_absent};

// linux/netfilter/nfnetlink.h
const CONNTRACK: u16 = 1 << 8;
const TABLES: u16 = 10 << 8;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
/// The buffer space that one acknowledgement takes, with the kernel's overhead.
const ACK_BYTES: usize = 2048;

// linux/netfilter/nf_tables.h: message types, then attribute types.
const NEW_TABLE: u16 = TABLES;
const GET_TABLE: u16 = TABLES | 1;
const DELETE_TABLE: u16 = TABLES | 2;
const NEW_CHAIN: u16 = TABLES | 3;
const GET_CHAIN: u16 = TABLES | 4;
const NEW_RULE: u16 = TABLES | 6;
const GET_RULE: u16 = TABLES | 7;
const NEW_SET: u16 = TABLES | 9;
const GET_ELEMENT: u16 = TABLES | 13;
const TABLE_NAME: u16 = 1;
const CHAIN_TABLE: u16 = 1;
const CHAIN_HOOK: u16 = 4;
const CHAIN_POLICY: u16 = 5;
const CHAIN_USE: u16 = 6;
const CHAIN_TYPE: u16 = 7;
const HOOK_NUMBER: u16 = 1;
const RULE_TABLE: u16 = 1;

// linux/netfilter/nfnetlink_conntrack.h
const GET_CONNECTION: u16 = CONNTRACK | 1;
const DELETE_CONNECTION: u16 = CONNTRACK | 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_TUPLE_IP: u16 = 1;
/// `IPS_SRC_NAT | IPS_DST_NAT`
const TRANSLATED: u32 = 1 << 4 | 1 << 5;

/// A base chain that has a rule or a drop policy, and sees IP packets to or from this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveChain {
    /// The name of its table.
    pub table: String,
    /// Whether it sees incoming packets rather than outgoing ones.
    pub is_incoming: bool,
    /// Whether its type is `nat`.
    pub is_nat: bool,
    /// Whether its hook is `prerouting` or `output`, where destinations are translated.
    pub precedes_routing: bool,
}

/// An nfnetlink socket.
#[derive(Debug)]
pub struct Netfilter(Netlink);

impl Netfilter {
    /// Opens a socket for the calling thread's network namespace.
    ///
    /// # Errors
    /// As socket(2) and bind(2).
    pub fn open() -> io::Result<Netfilter> {
        Netlink::open_protocol(SockProtocol::NetlinkNetFilter).map(Netfilter)
    }

    /// Replaces the IPv4 and IPv6 tables called `name` with these chains, each atomically. A rule goes into the table
    /// of its addresses' family, or into both if it has no address. A table without a rule of its family is deleted.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_tables(&mut self, name: &str, chains: &[Chain]) -> io::Result<()> {
        let table = encode_attribute(TABLE_NAME, &terminated(name));
        for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
            let message = |kind, flags, content: &[u8]| {
                let mut request = Request::new(kind, NLM_F_ACK | flags, &[family, 0, 0, 0]);
                request.0.extend_from_slice(content);
                request
            };
            // Create the table first, so that deleting it can't fail.
            let mut batch = vec![message(NEW_TABLE, NLM_F_CREATE, &table), message(DELETE_TABLE, 0, &table)];
            if chains.iter().flat_map(|chain| &chain.rules).any(|rule| rule.family() == Some(family)) {
                batch.push(message(NEW_TABLE, NLM_F_CREATE, &table));
                batch.extend(chains.iter().map(|chain| message(NEW_CHAIN, NLM_F_CREATE, &chain.encode(name))));
                let sets = chains.iter().flat_map(|chain| &chain.rules).filter_map(|rule| rule.encode_set(name));
                let sets = std::collections::BTreeSet::from_iter(sets);
                batch.extend(sets.iter().map(|set| message(NEW_SET, NLM_F_CREATE, set)));
                let rules = chains.iter().flat_map(|chain| chain.encode_rules(name, family));
                batch.extend(rules.map(|rule| message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, &rule)));
            }
            self.transact(batch)?;
        }
        Ok(())
    }

    /// The number of rules in the table `name` for the family of `address`.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn count_rules(&mut self, name: &str, address: IpAddr) -> io::Result<usize> {
        let mut request = Request::new(GET_RULE, NLM_F_DUMP, &[super::family(address), 0, 0, 0]);
        request.attribute(RULE_TABLE, &terminated(name));
        let mut count = 0;
        ignore_absent(self.0.exchange(request, |_, _| count += 1))?;
        Ok(count)
    }

    /// Whether there is a table `name` for the family of `address`.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn has_table(&mut self, name: &str, address: IpAddr) -> io::Result<bool> {
        let mut request = Request::new(GET_TABLE, NLM_F_ACK, &[super::family(address), 0, 0, 0]);
        request.attribute(TABLE_NAME, &terminated(name));
        self.exists(request)
    }

    /// Whether [`super::Rule::record`] has added `key` to a set in the table for the family of `address`.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn has_record(&mut self, table: &str, set: &str, address: IpAddr, key: [u8; 4]) -> io::Result<bool> {
        let mut request = Request::new(GET_ELEMENT, NLM_F_ACK, &[super::family(address), 0, 0, 0]);
        request.0.extend(encode_element(table, set, &key));
        self.exists(request)
    }

    fn exists(&mut self, request: Request) -> io::Result<bool> {
        match self.0.exchange(request, |_, _| {}) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// The chains that may drop or translate this machine's own packets.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn active_chains(&mut self) -> io::Result<Vec<ActiveChain>> {
        let mut chains = Vec::new();
        self.0.exchange(Request::new(GET_CHAIN, NLM_F_DUMP, &[0; 4]), |_, body| chains.extend(active_chain(body)))?;
        Ok(chains)
    }

    /// The tables that have a rule or a chain with a drop policy, named as in nft(8), for example "inet filter".
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn tables_in_effect(&mut self) -> io::Result<Vec<String>> {
        let mut tables = Vec::new();
        for (kind, table) in [(GET_RULE, RULE_TABLE), (GET_CHAIN, CHAIN_TABLE)] {
            self.0.exchange(Request::new(kind, NLM_F_DUMP, &[0; 4]), |_, body| {
                let [family, _, _, _, attributes @ ..] = body else { return };
                if kind == GET_CHAIN && find_attribute(attributes, CHAIN_POLICY) != Some(&libc::NF_DROP.to_be_bytes()) {
                    return;
                }
                let name = String::from_utf8_lossy(find_attribute(attributes, table).unwrap_or_default());
                let name = format!("{} {}", family_name(*family), name.trim_end_matches('\0'));
                if !tables.contains(&name) {
                    tables.push(name);
                }
            })?;
        }
        Ok(tables)
    }

    /// Sends the requests as one atomic nftables batch.
    fn transact(&mut self, requests: Vec<Request>) -> io::Result<()> {
        let mark = |kind| Request::new(kind, 0, &[0, 0, 0, (TABLES >> 8) as u8]);
        let mut unanswered = requests.len();
        let mut bytes = Vec::new();
        for request in std::iter::once(mark(BATCH_BEGIN)).chain(requests).chain([mark(BATCH_END)]) {
            bytes.extend(request.finish(0));
        }
        // The batch must fit into one message, and all its acknowledgements into the receive buffer.
        setsockopt(&self.0.fd, sockopt::SndBufForce, &bytes.len().max(1 << 17))?;
        setsockopt(&self.0.fd, sockopt::RcvBufForce, &(unanswered * ACK_BYTES).max(1 << 17))?;
        send(self.0.fd.as_raw_fd(), &bytes, MsgFlags::empty())?;
        let mut buffer = vec![0; 64 << 10];
        let mut result = Ok(());
        while unanswered > 0 {
            let count = recv(self.0.fd.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            for message in split_messages(&buffer[..count]) {
                let code = word(message.payload(), 0).map_or(0, u32::cast_signed);
                if message.message_type() == NLMSG_ERROR && code != 0 {
                    result = result.and(Err(io::Error::from_raw_os_error(-code)));
                }
                unanswered = unanswered.saturating_sub(1);
            }
        }
        result
    }

    /// Deletes the conntrack entries of these addresses, and returns their number. NATed entries are kept, because only
    /// conntrack knows their mapping.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_conntrack_entries(&mut self, addresses: &[IpAddr]) -> io::Result<usize> {
        self.delete_entries(CTA_TUPLE_ORIG, addresses, false)
    }

    /// Deletes the NATed conntrack entries whose replies come from or go to these addresses, and returns their number.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_translations(&mut self, addresses: &[IpAddr]) -> io::Result<usize> {
        self.delete_entries(CTA_TUPLE_REPLY, addresses, true)
    }

    fn delete_entries(&mut self, direction: u16, addresses: &[IpAddr], translated: bool) -> io::Result<usize> {
        let mut found = Vec::new();
        for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
            let request = Request::new(GET_CONNECTION, NLM_F_DUMP, &[family, 0, 0, 0]);
            self.0.exchange(request, |_, body| found.extend(connection_of(body, direction, addresses, translated)))?;
        }
        for (family, tuple) in &found {
            let mut request = Request::new(DELETE_CONNECTION, NLM_F_ACK, &[*family, 0, 0, 0]);
            request.attribute(CTA_TUPLE_ORIG | NLA_F_NESTED, tuple);
            ignore_absent(self.0.exchange(request, |_, _| {}))?;
        }
        Ok(found.len())
    }
}

fn active_chain(body: &[u8]) -> Option<ActiveChain> {
    let [family, _, _, _, attributes @ ..] = body else { return None };
    let number = |attributes, kind| Some(i32::from_be_bytes(find_attribute(attributes, kind)?.try_into().ok()?));
    let text =
        |kind| Some(String::from_utf8_lossy(find_attribute(attributes, kind)?).trim_end_matches('\0').to_owned());
    let hook = number(find_attribute(attributes, CHAIN_HOOK)?, HOOK_NUMBER)?;
    let is_incoming = match (i32::from(*family), hook) {
        (libc::NFPROTO_NETDEV, libc::NF_NETDEV_INGRESS) => true,
        (libc::NFPROTO_NETDEV | libc::NFPROTO_ARP | libc::NFPROTO_BRIDGE, _) | (_, libc::NF_INET_FORWARD) => {
            return None;
        }
        (_, hook) => ![libc::NF_INET_LOCAL_OUT, libc::NF_INET_POST_ROUTING].contains(&hook),
    };
    // No rule can jump to a base chain, so its only users are its rules.
    let is_active = number(attributes, CHAIN_USE) != Some(0) || number(attributes, CHAIN_POLICY) == Some(libc::NF_DROP);
    is_active.then_some(ActiveChain {
        table: text(CHAIN_TABLE)?,
        is_incoming,
        is_nat: text(CHAIN_TYPE)? == "nat",
        precedes_routing: [libc::NF_INET_PRE_ROUTING, libc::NF_INET_LOCAL_OUT].contains(&hook),
    })
}

fn family_name(family: u8) -> &'static str {
    match family.into() {
        libc::NFPROTO_IPV4 => "ip",
        libc::NFPROTO_IPV6 => "ip6",
        libc::NFPROTO_ARP => "arp",
        libc::NFPROTO_BRIDGE => "bridge",
        libc::NFPROTO_NETDEV => "netdev",
        _ => "inet",
    }
}

/// The family and original tuple of a conntrack entry, if its tuple for `direction` has one of these addresses and it
/// is NATed as `translated` says.
fn connection_of(body: &[u8], direction: u16, addresses: &[IpAddr], translated: bool) -> Option<(u8, Vec<u8>)> {
    let family = *body.first()?;
    let body = body.get(4..)?;
    let status = u32::from_be_bytes(find_attribute(body, CTA_STATUS)?.try_into().ok()?);
    let tuple = find_attribute(body, CTA_TUPLE_ORIG)?;
    let is_theirs = parse_attributes(find_attribute(find_attribute(body, direction)?, CTA_TUPLE_IP)?)
        .any(|(_, value)| addresses.iter().any(|address| octets(*address) == value));
    (is_theirs && (status & TRANSLATED != 0) == translated).then(|| (family, tuple.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::super::{Hook, Rule};
    use std::io;
    use std::net::{TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    use super::*;

    /// Retries, because the kernel adds the local route of a new IPv6 address asynchronously.
    fn connect(listener: &TcpListener) -> TcpStream {
        let begun = Instant::now();
        loop {
            match TcpStream::connect(listener.local_addr().unwrap()) {
                Err(error)
                    if error.kind() == io::ErrorKind::NetworkUnreachable
                        && begun.elapsed() < Duration::from_secs(10) =>
                {
                    std::thread::sleep(Duration::from_millis(1));
                }
                other => return other.unwrap(),
            }
        }
    }

    #[test]
    fn snat_applies_and_conntrack_entries_are_deleted() {
        let inside = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("these tests need root");
            let mut netlink = Netlink::open().unwrap();
            let lo = netlink.link("lo").unwrap().index;
            netlink.set_up(lo, None, None).unwrap();
            let mut netfilter = Netfilter::open().unwrap();
            for (server, address) in [("127.0.0.9", "127.7.7.7"), ("fd77::9", "fd77::7")] {
                let [server, address] = [server, address].map(|text| text.parse::<IpAddr>().unwrap());
                let whole = if address.is_ipv4() { 32 } else { 128 };
                for address in [server, address] {
                    netlink.add_address(lo, address, whole).unwrap();
                }
                netlink.wait_for_addresses().unwrap();
                let source = if address.is_ipv4() { ("127.0.0.0".parse().unwrap(), 9) } else { (server, 127) };
                let translate = |to| {
                    [Chain::new(
                        "test",
                        Some(Hook::SourceNat),
                        vec![Rule::default().source(source).destination((to, whole)).snat(address, None)],
                    )]
                };
                netfilter.set_tables("test", &translate(server)).unwrap();
                netfilter.set_tables("test", &translate(server)).unwrap();
                let listener = TcpListener::bind((server, 0)).unwrap();
                let client = connect(&listener);
                assert_eq!(listener.accept().unwrap().1.ip(), address);
                assert_eq!(netfilter.delete_conntrack_entries(&[server]).unwrap(), 0);
                drop(client);
                netfilter.set_tables("test", &translate(address)).unwrap();
                let _client = connect(&listener);
                assert_ne!(listener.accept().unwrap().1.ip(), address);
                assert_eq!(netfilter.delete_conntrack_entries(&[server]).unwrap(), 1);
                assert_eq!(netfilter.delete_conntrack_entries(&[server]).unwrap(), 0);
                assert!(netfilter.has_table("test", server).unwrap());
                netfilter.set_tables("test", &[]).unwrap();
                assert!(!netfilter.has_table("test", server).unwrap());
            }
        });
        if let Err(panic) = inside.join() {
            std::panic::resume_unwind(panic);
        }
    }
}
