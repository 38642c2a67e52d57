//! `struct tcp_info` of linux/tcp.h, as bytes.

use std::time::Duration;

use netstack::TcpInfo;

/// `TCPI_OPT_*`
const OPT_TIMESTAMPS: u8 = 1;
const OPT_SACK: u8 = 2;
const OPT_WSCALE: u8 = 4;
const OPT_ECN: u8 = 8;
/// `TCP_CLOSE`
const STATE_CLOSED: u8 = 7;

struct Writer(Vec<u8>);

impl Writer {
    fn byte(&mut self, value: u8) {
        self.0.push(value);
    }

    fn word(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_ne_bytes());
    }

    fn long(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_ne_bytes());
    }

    fn micros(&mut self, value: Duration) {
        self.word(u32::try_from(value.as_micros()).unwrap_or(u32::MAX));
    }

    fn millis(&mut self, value: Duration) {
        self.word(u32::try_from(value.as_millis()).unwrap_or(u32::MAX));
    }
}

/// Encodes `struct tcp_info` as of Linux 5.5 (up to `tcpi_snd_wnd`), plus `tcpi_rcv_wnd`. The caller truncates it to
/// the program's buffer.
pub(in crate::bridge) fn encode(info: &TcpInfo) -> Vec<u8> {
    let mut out = Writer(Vec::with_capacity(256));
    let options = [
        (info.timestamps, OPT_TIMESTAMPS),
        (info.sack, OPT_SACK),
        (info.window_scaling, OPT_WSCALE),
        (info.ecn, OPT_ECN),
    ];
    out.byte(info.state.map_or(STATE_CLOSED, netstack::State::linux_number));
    out.byte(info.ca_state);
    out.byte(info.retransmits);
    out.byte(info.probes);
    out.byte(info.backoff);
    out.byte(options.iter().filter(|(on, _)| *on).fold(0, |bits, (_, bit)| bits | bit));
    // Bit fields start at the low bits: `tcpi_snd_wscale`, then `tcpi_rcv_wscale`.
    out.byte(info.snd_wscale & 0xf | info.rcv_wscale << 4);
    // tcpi_delivery_rate_app_limited and tcpi_fastopen_client_fail
    out.byte(0);
    out.micros(info.rto);
    out.micros(info.ato);
    out.word(info.snd_mss);
    out.word(info.rcv_mss);
    out.word(info.unacked);
    out.word(info.sacked);
    out.word(info.lost);
    out.word(info.retrans);
    // tcpi_fackets, unused since Linux 4.15
    out.word(0);
    out.millis(info.last_data_sent);
    // tcpi_last_ack_sent: "Not remembered, sorry."
    out.word(0);
    out.millis(info.last_data_recv);
    out.millis(info.last_ack_recv);
    out.word(info.pmtu);
    out.word(info.rcv_ssthresh);
    out.micros(info.rtt);
    out.micros(info.rttvar);
    out.word(info.snd_ssthresh);
    out.word(info.snd_cwnd);
    out.word(info.advmss);
    out.word(info.reordering);
    out.micros(info.rcv_rtt);
    out.word(info.rcv_space);
    out.word(info.total_retrans);
    // tcpi_pacing_rate and tcpi_max_pacing_rate: nothing is paced.
    out.long(u64::MAX);
    out.long(u64::MAX);
    out.long(info.bytes_acked);
    out.long(info.bytes_received);
    out.word(info.segs_out);
    out.word(info.segs_in);
    out.word(info.notsent_bytes);
    out.micros(info.min_rtt);
    out.word(info.data_segs_in);
    out.word(info.data_segs_out);
    // tcpi_delivery_rate, tcpi_busy_time, tcpi_rwnd_limited, tcpi_sndbuf_limited: not measured.
    for _ in 0..4 {
        out.long(0);
    }
    out.word(info.delivered);
    out.word(info.delivered_ce);
    out.long(info.bytes_sent);
    out.long(info.bytes_retrans);
    out.word(info.dsack_dups);
    out.word(info.reord_seen);
    out.word(info.rcv_ooopack);
    out.word(info.snd_wnd);
    out.word(info.rcv_wnd);
    // tcpi_rehash
    out.word(0);
    out.0
}

/// Decodes the kernel's `struct tcp_info`, except for the state.
pub(crate) fn decode(bytes: &[u8]) -> TcpInfo {
    let word = |at: usize| bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u32::from_le_bytes(*word));
    let long = |at| u64::from(word(at + 4)) << 32 | u64::from(word(at));
    let micros = |at| Duration::from_micros(word(at).into());
    let [_, ca_state, retransmits, probes, backoff, options, scales, _] = long(0).to_le_bytes();
    TcpInfo {
        state: None,
        ca_state,
        retransmits,
        probes,
        backoff,
        timestamps: options & OPT_TIMESTAMPS != 0,
        sack: options & OPT_SACK != 0,
        window_scaling: options & OPT_WSCALE != 0,
        ecn: options & OPT_ECN != 0,
        snd_wscale: scales & 0xf,
        rcv_wscale: scales >> 4,
        rto: micros(8),
        ato: micros(12),
        snd_mss: word(16),
        rcv_mss: word(20),
        unacked: word(24),
        sacked: word(28),
        lost: word(32),
        retrans: word(36),
        last_data_sent: micros(44) * 1000,
        last_data_recv: micros(52) * 1000,
        last_ack_recv: micros(56) * 1000,
        pmtu: word(60),
        rcv_ssthresh: word(64),
        rtt: micros(68),
        rttvar: micros(72),
        snd_ssthresh: word(76),
        snd_cwnd: word(80),
        advmss: word(84),
        reordering: word(88),
        rcv_rtt: micros(92),
        rcv_space: word(96),
        total_retrans: word(100),
        bytes_acked: long(120),
        bytes_received: long(128),
        segs_out: word(136),
        segs_in: word(140),
        notsent_bytes: word(144),
        min_rtt: micros(148).min(micros(68)),
        data_segs_in: word(152),
        data_segs_out: word(156),
        delivered: word(192),
        delivered_ce: word(196),
        bytes_sent: long(200),
        bytes_retrans: long(208),
        dsack_dups: word(216),
        reord_seen: word(220),
        rcv_ooopack: word(224),
        snd_wnd: word(228),
        rcv_wnd: word(232),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offsets from linux/tcp.h, as pahole shows them.
    #[test]
    fn field_offsets_match_linux() {
        let info = TcpInfo {
            state: Some(netstack::State::Established),
            snd_mss: 1448,
            rtt: Duration::from_micros(250),
            snd_cwnd: 10,
            total_retrans: 3,
            bytes_acked: 77,
            min_rtt: Duration::from_micros(99),
            snd_wnd: 65_535,
            ..TcpInfo::default()
        };
        let bytes = encode(&info);
        let word = |at: usize| u32::from_ne_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        assert_eq!(bytes[0], 1);
        assert_eq!(word(16), 1448);
        assert_eq!(word(68), 250);
        assert_eq!(word(80), 10);
        assert_eq!(word(100), 3);
        assert_eq!(word(120), 77);
        assert_eq!(word(148), 99);
        assert_eq!(word(228), 65_535);
        assert_eq!(bytes.len(), 240);
        assert_eq!(encode(&decode(&bytes))[1..], bytes[1..]);
    }
}
