//! The form of gossip between daemons.
//!
//! A report is a list of integers, which MessagePack writes in about 40 bytes; with field names it would take 250. A
//! later release may append integers: a reader ignores those that it doesn't know, and takes missing ones as zero.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{AgedReport, ENTRIES_MAX, Message, NodeId};
use crate::load::{Cpus, NodeLoad, Pressure};

const HAS_LOAD: u64 = 1;
const HAS_PRESSURE: u64 = 2;
const IS_RECLAIMED: u64 = 4;

/// A daemon's report about its node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    /// `None` until the node has measured it.
    pub load: Option<NodeLoad>,
    /// A hash of the node's state that is too large for gossip. When it changes, other nodes request that state.
    pub digest: u32,
}

/// A [`Message`] that names its nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WireMessage {
    /// Each node's name, the age in milliseconds, and the report.
    entries: Vec<(String, u64, Vec<u64>)>,
    /// Three bytes for each of the sender's members: a hash of its name, and its element of [`Message::ages`].
    #[serde(with = "serde_bytes", skip_serializing_if = "Vec::is_empty")]
    ages: Vec<u8>,
}

impl WireMessage {
    /// Encodes a message. `names` is indexed by [`NodeId`]; nodes without a name are left out.
    pub fn encode(message: &Message<Report>, names: &[Option<String>]) -> WireMessage {
        let entry = |entry: &AgedReport<Report>| {
            Some((names.get(entry.node.index())?.clone()?, super::millis(entry.age), entry.report.to_fields()))
        };
        let age = |(name, age): (&Option<String>, &u8)| {
            let [high, low] = hash(name.as_ref()?);
            Some([high, low, *age])
        };
        WireMessage {
            entries: message.entries.iter().filter_map(entry).collect(),
            ages: names.iter().zip(&message.ages).filter_map(age).flatten().collect(),
        }
    }

    /// Decodes the message. `id_of` is the inverse of `names`; unknown nodes are left out.
    pub fn decode(&self, names: &[Option<String>], id_of: impl Fn(&str) -> Option<NodeId>) -> Message<Report> {
        let entry = |(name, age_ms, fields): &(String, u64, Vec<u64>)| {
            Some(AgedReport {
                node: id_of(name)?,
                age: Duration::from_millis(*age_ms),
                report: Report::from_fields(fields),
            })
        };
        let mut ages = self.ages.as_chunks::<3>().0.iter().take(1 << 16).copied().collect::<Vec<_>>();
        ages.sort_unstable();
        // Names with the same hash get the greatest of their ages, which at worst wastes a place in the window.
        let age = |name: &Option<String>| {
            let [high, low] = hash(name.as_ref()?);
            let last = ages[..ages.partition_point(|age| *age <= [high, low, u8::MAX])].last()?;
            last.starts_with(&[high, low]).then_some(last[2])
        };
        Message {
            entries: self.entries.iter().take(ENTRIES_MAX).filter_map(entry).collect(),
            ages: if ages.is_empty() { Vec::new() } else { names.iter().map(|name| age(name).unwrap_or(0)).collect() },
        }
    }
}

/// The 32-bit FNV-1a hash, folded to 16 bits.
fn hash(name: &str) -> [u8; 2] {
    let hash = name.bytes().fold(0x811c_9dc5, |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    (((hash >> 16) ^ hash) as u16).to_be_bytes()
}

impl Report {
    /// A report with these contents.
    pub fn new(load: Option<NodeLoad>, digest: u32) -> Report {
        Report { load, digest }
    }

    fn to_fields(self) -> Vec<u64> {
        let NodeLoad {
            cpus,
            cpu_used,
            host_cpu_used,
            runnable,
            runnable_upper,
            pressure,
            memory_total_bytes,
            memory_available_bytes,
            receive_bytes_per_second,
            transmit_bytes_per_second,
            jobs,
            is_reclaimed,
        } = self.load.unwrap_or_default();
        let flag = |is_set: bool, flag: u64| if is_set { flag } else { 0 };
        let flags = flag(self.load.is_some(), HAS_LOAD)
            | flag(pressure.is_some(), HAS_PRESSURE)
            | flag(is_reclaimed, IS_RECLAIMED);
        let Pressure { cpu_percent, memory_percent, io_percent } = pressure.unwrap_or_default();
        let mut fields = vec![self.digest.into(), flags];
        fields.extend([cpus, cpu_used, host_cpu_used, runnable, runnable_upper].map(|cpus| u64::from(cpus.millis())));
        fields.extend([cpu_percent, memory_percent, io_percent].map(u64::from));
        fields.extend([memory_total_bytes, memory_available_bytes]);
        fields.extend([receive_bytes_per_second, transmit_bytes_per_second, jobs.into()]);
        fields
    }

    fn from_fields(fields: &[u64]) -> Report {
        let mut fields = fields.iter().copied();
        let mut next = || fields.next().unwrap_or(0);
        let narrow = |field: u64| u32::try_from(field).unwrap_or(u32::MAX);
        let (digest, flags) = (narrow(next()), next());
        let [cpus, cpu_used, host_cpu_used, runnable, runnable_upper] =
            std::array::from_fn(|_| Cpus::from_millis(narrow(next())));
        let [cpu_percent, memory_percent, io_percent] = std::array::from_fn(|_| next().min(100) as u8);
        let load = NodeLoad {
            cpus,
            cpu_used,
            host_cpu_used,
            runnable,
            runnable_upper,
            pressure: (flags & HAS_PRESSURE != 0).then_some(Pressure { cpu_percent, memory_percent, io_percent }),
            memory_total_bytes: next(),
            memory_available_bytes: next(),
            receive_bytes_per_second: next(),
            transmit_bytes_per_second: next(),
            jobs: narrow(next()),
            is_reclaimed: flags & IS_RECLAIMED != 0,
        };
        Report { load: (flags & HAS_LOAD != 0).then_some(load), digest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The order of the fields is the format.
    #[test]
    fn reports_of_other_releases_are_read() {
        let fields = [9, 7, 4000, 1500, 100, 2000, 2500, 10, 20, 30, 1 << 34, 1 << 33, 500, 600, 3];
        let report = Report::from_fields(&fields);
        let load = report.load.unwrap();
        assert_eq!((report.digest, load.cpus.millis(), load.runnable.millis(), load.jobs), (9, 4000, 2000, 3));
        assert_eq!((load.pressure.unwrap().memory_percent, load.memory_available_bytes), (20, 1 << 33));
        assert_eq!(report.to_fields(), fields);
        assert_eq!(Report::from_fields(&[&fields[..], &[1, 2]].concat()), report);
        assert_eq!(Report::from_fields(&[]), Report::default());
        assert_eq!(Report::from_fields(&[u64::MAX; 15]).load.unwrap().pressure.unwrap().io_percent, 100);
    }

    #[test]
    fn unknown_nodes_are_left_out() {
        let entry =
            |node| AgedReport { node: NodeId(node), age: Duration::from_millis(1234), report: Report::new(None, 5) };
        let names = |names: &[&str]| names.iter().map(|name| Some((*name).to_owned())).collect::<Vec<_>>();
        let message = Message { entries: vec![entry(0), entry(1)], ages: vec![10, 11] };
        let wire = WireMessage::encode(&message, &names(&["a", "b"]));
        assert_eq!(wire.ages[..3], [0xcd, 0x20, 10]);
        let decoded = wire.decode(&names(&["c", "d", "b"]), |name| (name == "b").then_some(NodeId(2)));
        assert_eq!(decoded, Message { entries: vec![entry(2)], ages: vec![0, 0, 11] });
    }
}
