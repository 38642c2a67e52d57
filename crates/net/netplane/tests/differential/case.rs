//! One connection of a test script, with relative sequence numbers, and a transcript for comparing two stacks.
//!
//! The transcript omits legitimate differences: initial sequence numbers, timestamp values, non-zero windows, window
//! scale, PSH, option order, IP ID and hop limit. It also omits timer-driven retransmissions, which depend on the
//! machine's load.

use std::collections::HashSet;
use std::time::Duration;

use super::packet::{
    ACK, CWR, ECE, FIN, Kind, PSH, RST, Response, SYN, Segment, Tcp, URG, fragments, icmp_error, in_ip,
};
use super::rig::Rig;

/// How long to wait for an expected event on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than Linux delays an acknowledgment.
const DELAYED: Duration = Duration::from_millis(500);
/// The client's initial sequence number.
const ISN: u32 = 0xffff_ff00;
/// The server's assumed initial sequence number, until the real one is known.
const GUESS: u32 = 0x5000_0000;
/// The client's initial timestamp value.
const CLOCK: u32 = 1000;

/// One step of a script and the packets that it produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The step's name, followed by ": " and the program's reply if there is one.
    pub what: String,
    pub responses: Vec<String>,
}

/// A segment to inject, with relative sequence and acknowledgment numbers.
#[derive(Clone, Debug)]
pub struct P {
    flags: u8,
    seq: i64,
    ack: i64,
    data: Vec<u8>,
    options: Option<Vec<u8>>,
    timestamp: Stamp,
    window: u16,
    urgent: u16,
    data_offset: Option<u8>,
    bad_checksum: bool,
    source_port: Option<u16>,
    traffic_class: u8,
    cut_at: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stamp {
    /// Include a timestamp if timestamps were negotiated.
    Auto,
    None,
    /// A timestamp this many ticks in the past.
    Old(u32),
}

/// A segment with these flags (letters of FSRPAUEC).
pub fn p(flags: &str, seq: i64, ack: i64) -> P {
    let bit = |letter| match letter {
        'F' => FIN,
        'S' => SYN,
        'R' => RST,
        'P' => PSH,
        'A' => ACK,
        'U' => URG,
        'E' => ECE,
        'C' => CWR,
        other => panic!("no flag {other}"),
    };
    P {
        flags: flags.chars().map(bit).fold(0, |all, bit| all | bit),
        seq,
        ack,
        data: Vec::new(),
        options: None,
        timestamp: Stamp::Auto,
        window: 64_000,
        urgent: 0,
        data_offset: None,
        bad_checksum: false,
        source_port: None,
        traffic_class: 0,
        cut_at: None,
    }
}

impl P {
    pub fn data(self, text: &str) -> P {
        P { data: text.as_bytes().to_vec(), ..self }
    }
    pub fn options(self, bytes: &[u8]) -> P {
        P { options: Some(bytes.to_vec()), ..self }
    }
    pub fn without_timestamp(self) -> P {
        P { timestamp: Stamp::None, ..self }
    }
    pub fn old_by(self, ticks: u32) -> P {
        P { timestamp: Stamp::Old(ticks), ..self }
    }
    pub fn window(self, window: u16) -> P {
        P { window, ..self }
    }
    pub fn urgent(self, urgent: u16) -> P {
        P { urgent, ..self }
    }
    pub fn data_offset(self, words: u8) -> P {
        P { data_offset: Some(words), ..self }
    }
    pub fn bad_checksum(self) -> P {
        P { bad_checksum: true, ..self }
    }
    pub fn sent_from(self, port: u16) -> P {
        P { source_port: Some(port), ..self }
    }
    pub fn marked(self, traffic_class: u8) -> P {
        P { traffic_class, ..self }
    }
    pub fn cut_at(self, bytes: usize) -> P {
        P { cut_at: Some(bytes), ..self }
    }
}

/// A running test case.
pub struct Case<'r> {
    pub rig: &'r mut Rig,
    pub client_port: u16,
    pub server_port: u16,
    /// The ports that responses must match: the client's, and the server's if known.
    ports: (u16, Option<u16>),
    server_isn: Option<u32>,
    /// The client's timestamp clock, if timestamps were negotiated.
    clock: Option<u32>,
    /// The last TSval received, which segments echo.
    pub server_clock: u32,
    steps: Vec<Step>,
    /// The number of responses to wait for in each step.
    expected: Option<Vec<usize>>,
    seen: HashSet<(u32, u8, usize)>,
    last: Option<Response>,
}

impl<'r> Case<'r> {
    pub fn new(rig: &'r mut Rig, ports: (u16, u16), expected: Option<Vec<usize>>) -> Case<'r> {
        Case {
            rig,
            client_port: ports.0,
            server_port: ports.1,
            ports: (ports.0, Some(ports.1)),
            server_isn: None,
            clock: None,
            server_clock: 0,
            steps: Vec::new(),
            expected,
            seen: HashSet::new(),
            last: None,
        }
    }

    /// Closes the case's sockets in the program and returns the transcript.
    pub fn end(self) -> Vec<Step> {
        let listener = format!("close l{}", self.server_port);
        for command in ["set c 1 linger 0", "close c", &listener] {
            // The socket may not exist.
            let _ = self.rig.call(command);
        }
        self.steps
    }

    /// Adds timestamps to all further segments.
    pub fn with_timestamps(&mut self) {
        self.clock = Some(CLOCK);
    }

    /// Injects a segment and records the responses.
    pub fn inject(&mut self, what: &str, segment: P) {
        let is_syn = segment.flags & SYN != 0;
        self.ports.0 = segment.source_port.unwrap_or(self.client_port);
        let packets = self.encode(&segment);
        for packet in &packets {
            self.rig.inject(packet);
        }
        self.record_step(what, is_syn, 0);
    }

    /// Like [`Case::inject`], but also waits for a delayed ACK. Whether Linux delays it depends on packet timing.
    pub fn inject_data(&mut self, what: &str, segment: P) {
        self.ports.0 = segment.source_port.unwrap_or(self.client_port);
        for packet in self.encode(&segment) {
            self.rig.inject(&packet);
        }
        if self.expected.is_some() {
            return self.record_step(what, false, 0);
        }
        let (client, ports) = (self.rig.client, self.ports);
        let early = self.rig.collect(1, DELAYED, |response| response.destination == client && is_of(ports, response));
        self.record_found(what, false, early);
    }

    fn encode(&mut self, segment: &P) -> Vec<Vec<u8>> {
        let mut options = segment.options.clone().unwrap_or_default();
        if let Some(clock) = &mut self.clock {
            *clock += 1;
            let value = match segment.timestamp {
                Stamp::Auto => Some(*clock),
                Stamp::None => None,
                Stamp::Old(ticks) => Some(clock.wrapping_sub(ticks)),
            };
            if let Some(value) = value {
                options.extend(timestamps(value, self.server_clock));
            }
        }
        let base = self.server_isn.unwrap_or(GUESS);
        let encoded = Segment {
            source_port: segment.source_port.unwrap_or(self.client_port),
            destination_port: self.server_port,
            seq: at(ISN, segment.seq),
            ack: if segment.flags & ACK == 0 { 0 } else { at(base, segment.ack) },
            flags: segment.flags,
            window: segment.window,
            urgent: segment.urgent,
            options,
            payload: segment.data.clone(),
            data_offset: segment.data_offset,
            bad_checksum: segment.bad_checksum,
        }
        .encode(self.rig.client, self.rig.server);
        let encoded = if segment.traffic_class == 0 {
            encoded
        } else {
            let header = if self.rig.client.is_ipv4() { 20 } else { 40 };
            let tcp = pnet::packet::ip::IpNextHeaderProtocols::Tcp;
            in_ip(self.rig.client, self.rig.server, tcp, &encoded[header..], segment.traffic_class)
        };
        match segment.cut_at {
            None => vec![encoded],
            Some(first) => fragments(&encoded, first).to_vec(),
        }
    }

    /// Injects an ICMP error about the server's last packet. Types are those of IPv4 and IPv6; `shift` falsifies the
    /// sequence number that is quoted.
    pub fn icmp(&mut self, what: &str, v4: (u8, u8), v6: (u8, u8), word: u32, shift: u32) {
        let Some(last) = &self.last else { return };
        let mut original = last.bytes.clone();
        let header = if self.rig.client.is_ipv4() { 20 } else { 40 };
        let seq = u32::from_be_bytes(original[header + 4..header + 8].try_into().expect("four bytes"));
        original[header + 4..header + 8].copy_from_slice(&seq.wrapping_add(shift).to_be_bytes());
        let (kind, code) = if self.rig.client.is_ipv4() { v4 } else { v6 };
        let packet = icmp_error(self.rig.client, self.rig.server, kind, code, word, &original);
        self.rig.inject(&packet);
        self.record_step(what, false, 0);
    }

    /// Sends a command to the program, and records its reply.
    pub fn call(&mut self, command: &str) {
        let response = self.rig.call(command);
        self.record_step(&format!("{command}: {response}"), false, 0);
    }

    /// Accepts responses from any server port, because the program is about to connect from an ephemeral one.
    pub fn expect_any_port(&mut self) {
        self.ports.1 = None;
    }

    /// Adds a step without packets to the transcript.
    pub fn note(&mut self, what: &str) {
        self.steps.push(Step { what: what.to_owned(), responses: Vec::new() });
    }

    /// Waits for `count` packets that a timer triggers.
    pub fn wait(&mut self, what: &str, count: usize) {
        self.record_step(what, false, count);
    }

    fn record_step(&mut self, what: &str, repeats_count: bool, least: usize) {
        let least =
            least.max(self.expected.as_ref().and_then(|counts| counts.get(self.steps.len())).copied().unwrap_or(0));
        let (client, ports, seen) = (self.rig.client, self.ports, self.seen.clone());
        let found = self.rig.collect(least, TIMEOUT, |response| {
            response.destination == client && is_of(ports, response) && !is_repeated(response, &seen, repeats_count)
        });
        self.record_found(what, repeats_count, found);
    }

    fn record_found(&mut self, what: &str, repeats_count: bool, found: Vec<Response>) {
        let (client, ports) = (self.rig.client, self.ports);
        let mut responses: Vec<String> = Vec::new();
        for response in found {
            let ours = response.destination == client && is_of(ports, &response);
            if !ours || is_repeated(&response, &self.seen, repeats_count) {
                continue;
            }
            let line = self.describe(&response);
            self.last = Some(response);
            if responses.last() != Some(&line) {
                responses.push(line);
            }
        }
        self.steps.push(Step { what: what.to_owned(), responses });
    }

    fn describe(&mut self, response: &Response) -> String {
        match &response.kind {
            Kind::Tcp(tcp) => {
                self.seen.extend(key(tcp));
                self.describe_tcp(tcp)
            }
            Kind::EchoReply(_) => "echo reply".to_owned(),
            Kind::Icmp(kind, code) => format!("ICMP {kind}/{code}"),
            Kind::Other(protocol) => format!("protocol {protocol}"),
        }
    }

    fn describe_tcp(&mut self, tcp: &Tcp) -> String {
        if self.ports.1.is_none() {
            self.server_port = tcp.source_port;
            self.ports.1 = Some(tcp.source_port);
        }
        if tcp.flags & SYN != 0 {
            self.server_isn = Some(tcp.seq);
        }
        // Ignore PSH: where Linux sets it depends on its buffer boundaries.
        let letters = "FSR-AUEC".chars().enumerate().filter(|&(_, letter)| letter != '-');
        let mut text: String = letters.filter(|(bit, _)| tcp.flags & 1 << bit != 0).map(|(_, letter)| letter).collect();
        let base = self.server_isn.unwrap_or(GUESS);
        let seq = if tcp.seq == 0 && tcp.flags & RST != 0 { 0 } else { distance(base, tcp.seq) };
        text += &format!(" seq {seq}");
        if tcp.flags & ACK != 0 {
            text += &format!(" ack {}", distance(ISN, tcp.ack));
        }
        if tcp.payload > 0 {
            text += &format!(" len {}", tcp.payload);
        }
        if tcp.window == 0 && tcp.flags & RST == 0 {
            text += " shut";
        }
        let options = &tcp.options;
        if let Some(mss) = options.mss {
            // Normalise the MSS to that of IPv4.
            let mss = if self.rig.client.is_ipv4() { mss } else { mss + 20 };
            text += &format!(" mss {mss}");
        }
        if options.sack_permitted {
            text += " sackok";
        }
        if options.scale.is_some() {
            text += " scale";
        }
        if let Some((value, echo)) = options.timestamps {
            self.server_clock = value;
            text += &match echo {
                0 => " ts".to_owned(),
                echo => format!(" ts echo {}", distance(CLOCK, echo)),
            };
        }
        for &(left, right) in &options.sack {
            text += &format!(" sack {}-{}", distance(ISN, left), distance(ISN, right));
        }
        if !options.unknown.is_empty() {
            text += &format!(" options {:?}", options.unknown);
        }
        if tcp.traffic_class & 3 != 0 {
            text += &format!(" ecn {}", tcp.traffic_class & 3);
        }
        text
    }
}

/// The key that a retransmission shares with its original. `None` if the segment occupies no sequence space.
fn key(tcp: &Tcp) -> Option<(u32, u8, usize)> {
    // PSH and FIN may differ in a retransmission.
    (tcp.payload > 0 || tcp.flags & (SYN | FIN) != 0).then_some((tcp.seq, tcp.flags & SYN, tcp.payload))
}

fn is_of((client, server): (u16, Option<u16>), response: &Response) -> bool {
    match &response.kind {
        Kind::Tcp(tcp) => {
            tcp.destination_port == client && server.is_none_or(|port| port == tcp.source_port || tcp.flags & RST != 0)
        }
        _ => true,
    }
}

fn is_repeated(response: &Response, seen: &HashSet<(u32, u8, usize)>, repeats_count: bool) -> bool {
    match &response.kind {
        // A repeated SYN-ACK can be the response to a SYN, but only a timer repeats a SYN.
        Kind::Tcp(tcp) if !repeats_count || tcp.flags & ACK == 0 => key(tcp).is_some_and(|key| seen.contains(&key)),
        _ => false,
    }
}

pub fn timestamps(value: u32, echo: u32) -> Vec<u8> {
    let mut bytes = vec![1, 1, 8, 10];
    bytes.extend(value.to_be_bytes());
    bytes.extend(echo.to_be_bytes());
    bytes
}

/// Builds a SACK option from blocks relative to the server's initial sequence number.
pub fn sack(case: &Case<'_>, blocks: &[(i64, i64)]) -> Vec<u8> {
    let base = case.server_isn.unwrap_or(GUESS);
    let mut bytes = vec![1, 1, 5, u8::try_from(2 + 8 * blocks.len()).expect("few blocks")];
    for &(left, right) in blocks {
        bytes.extend(at(base, left).to_be_bytes());
        bytes.extend(at(base, right).to_be_bytes());
    }
    bytes
}

fn at(base: u32, offset: i64) -> u32 {
    // Sequence numbers wrap.
    base.wrapping_add(offset as u32)
}

fn distance(from: u32, to: u32) -> i32 {
    to.wrapping_sub(from).cast_signed()
}
