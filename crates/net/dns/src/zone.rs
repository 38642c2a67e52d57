//! The zone of the jobs' names, and the responses about them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, NS, PTR, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use serde::{Deserialize, Serialize};

use crate::message::{Head, Transport, size_limit};

/// The domain of the jobs' names.
pub const DOMAIN: &str = "migd.internal";

/// How long clients may cache a record. A job keeps its addresses for life, but another may take its name.
const TTL_SECONDS: u32 = 5;
/// How long clients may cache the absence of a name. It is short, because the jobs of a stack start together.
const NEGATIVE_TTL_SECONDS: u32 = 1;
/// The UDP payload size in responses with EDNS, which avoids fragmentation on any path.
const EDNS_PAYLOAD_BYTES: u16 = 1232;

/// A job's name and addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The name, without [`DOMAIN`].
    pub name: String,
    /// The addresses of both IP versions.
    pub addresses: Vec<IpAddr>,
}

impl Host {
    /// A host with these fields.
    pub fn new(name: impl Into<String>, addresses: impl IntoIterator<Item = IpAddr>) -> Host {
        Host { name: name.into(), addresses: addresses.into_iter().collect() }
    }
}

/// The clients that a response is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// A job. It may omit [`DOMAIN`] from a name without dots, and its other queries are forwarded.
    Job,
    /// The network. Queries about other names are refused.
    Network,
}

/// The result of [`Zone::respond`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Disposition {
    /// Send this response.
    Respond(Vec<u8>),
    /// The query is about another zone.
    Forward,
    /// The message is not a query.
    Ignore,
}

/// The jobs' names.
#[derive(Debug)]
pub struct Zone {
    origin: Name,
    /// Names compare without regard to case. The parents of dotted names exist too, without addresses (RFC 8020).
    addresses: BTreeMap<Name, Vec<IpAddr>>,
    names: BTreeMap<IpAddr, Name>,
}

impl Zone {
    /// Builds the zone. Names that DNS can't express, such as `a..b`, are omitted. Of names that differ only in case,
    /// the one that sorts last resolves, which is the one in lower case if that exists.
    pub fn new(mut hosts: Vec<Host>) -> Zone {
        let origin = Name::from_labels(DOMAIN.split('.').map(str::as_bytes)).expect("the domain is a valid name");
        let mut zone = Zone { addresses: [(origin.clone(), Vec::new())].into(), names: BTreeMap::new(), origin };
        hosts.sort_by(|one, other| one.name.cmp(&other.name));
        for Host { name, addresses } in hosts {
            let Ok(name) = Name::from_labels(name.split('.').chain(DOMAIN.split('.')).map(str::as_bytes)) else {
                continue;
            };
            for labels in zone.origin.iter().count() + 1..name.iter().count() {
                zone.addresses.entry(name.trim_to(labels)).or_default();
            }
            zone.names.extend(addresses.iter().map(|address| (*address, name.clone())));
            zone.addresses.insert(name, addresses);
        }
        zone
    }

    /// Whether a job has this address.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.names.contains_key(&address)
    }

    /// Handles a message, which may be any bytes.
    pub fn respond(&self, query: &[u8], transport: Transport, audience: Audience) -> Disposition {
        // Responding to a response could start an endless exchange.
        let Some(head) = Head::of(query).filter(|head| head.metadata.message_type == MessageType::Query) else {
            return Disposition::Ignore;
        };
        let mut response = match (&head.question, head.metadata.op_code) {
            (Some(question), OpCode::Query) => match self.look_up(&head, question, audience) {
                Some(response) => response,
                None if audience == Audience::Job => return Disposition::Forward,
                None => head.response(ResponseCode::Refused),
            },
            (None, OpCode::Query) => head.response(ResponseCode::FormErr),
            _ => head.response(ResponseCode::NotImp),
        };
        match Message::from_vec(query).map(|query| query.edns) {
            Ok(None) => {}
            Ok(Some(edns)) => {
                if edns.version() > 0 {
                    response = head.response(ResponseCode::BADVERS);
                }
                // The DO bit is copied even though the zone is unsigned (RFC 3225, 3).
                response
                    .edns
                    .insert(Edns::new())
                    .set_max_payload(EDNS_PAYLOAD_BYTES)
                    .set_dnssec_ok(edns.flags().dnssec_ok);
            }
            Err(_) => response = head.response(ResponseCode::FormErr),
        }
        response.metadata.recursion_available = audience == Audience::Job;
        let whole = response.to_vec().ok().filter(|bytes| bytes.len() <= size_limit(query, transport));
        whole.or_else(|| response.truncate().to_vec().ok()).map_or(Disposition::Ignore, Disposition::Respond)
    }

    /// The authoritative response, or `None` if the name belongs to another zone.
    fn look_up(&self, head: &Head, question: &Query, audience: Audience) -> Option<Message> {
        let (name, kind) = (&question.name, question.query_type);
        let is_inside = self.origin.zone_of(name);
        let records = if is_inside {
            self.records(name)
        } else if audience == Audience::Job && is_bare(question) {
            let full = name.clone().append_domain(&self.origin).ok()?;
            Some(self.records(&full).filter(|records| !records.is_empty())?)
        } else {
            let network = name.parse_arpa_name().ok().filter(|net| net.prefix_len() == net.max_prefix_len())?;
            Some(vec![RData::PTR(PTR(self.names.get(&network.addr())?.clone()))])
        };
        let is_transfer = matches!(kind, RecordType::AXFR | RecordType::IXFR);
        if is_transfer || !matches!(question.query_class, DNSClass::IN | DNSClass::ANY) {
            return Some(head.response(ResponseCode::Refused));
        }
        let mut response =
            head.response(if records.is_some() { ResponseCode::NoError } else { ResponseCode::NXDomain });
        response.metadata.authoritative = true;
        let wanted = records.into_iter().flatten().filter(|data| kind == RecordType::ANY || data.record_type() == kind);
        response.answers.extend(wanted.map(|data| Record::from_rdata(name.clone(), TTL_SECONDS, data)));
        if response.answers.is_empty() {
            // Clients cache an empty response only if it has the SOA of a zone that contains the name (RFC 2308, 5).
            let apex = if is_inside { &self.origin } else { name };
            response.authorities.push(Record::from_rdata(apex.clone(), NEGATIVE_TTL_SECONDS, self.soa()));
        }
        Some(response)
    }

    /// All records of a name in the zone, or `None` if the name doesn't exist.
    fn records(&self, name: &Name) -> Option<Vec<RData>> {
        let records = self.addresses.get(name)?.iter().map(|address| match *address {
            IpAddr::V4(address) => RData::A(A(address)),
            IpAddr::V6(address) => RData::AAAA(AAAA(address)),
        });
        // Like the locally served zones of RFC 6303, the zone names itself as its server.
        let apex = (*name == self.origin).then(|| [self.soa(), RData::NS(NS(self.origin.clone()))]);
        Some(records.chain(apex.into_iter().flatten()).collect())
    }

    /// The zone is never transferred, so only the negative TTL matters. The other values are those of RFC 6303.
    fn soa(&self) -> RData {
        let mailbox = Name::from_ascii("nobody.invalid.").expect("a valid name");
        RData::SOA(SOA::new(self.origin.clone(), mailbox, 1, 3600, 1200, 604_800, NEGATIVE_TTL_SECONDS))
    }
}

/// Whether the question asks for the addresses of a single label, as clients without a search list do. Other types are
/// left alone, because the label may also be a top-level domain.
fn is_bare(question: &Query) -> bool {
    question.name.iter().count() == 1
        && !question.name.is_localhost()
        && matches!(question.query_type, RecordType::A | RecordType::AAAA)
}
