//! The latest SYN cookies that the job's kernel has sent.
//!
//! No other kernel can validate them, and their clients regard themselves as connected. So they migrate as half-open connections.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use netstack::portable::Connection;
use sys::net::ebpf::Arithmetic::{Add, And, Multiply, Set, Subtract};
use sys::net::ebpf::Condition::{Equal, Greater, NotEqual};
use sys::net::ebpf::Register::{R0, R1, R3, R4, R6, R9};
use sys::net::ebpf::{Assembler, SharedWords, SkbField, Width};

use super::programs::ETHERNET_LEN;

const SLOTS: usize = 8192;
/// The time, and the packet.
const SLOT_WORDS: usize = 12;
/// Linux accepts a cookie for one to two minutes.
const AGE_MAX_MS: u64 = 60_000;
/// The offset of `sk` in `struct __sk_buff`.
const SKB_SOCKET: i16 = 168;
/// A cookie's timestamp has the peer's window scale in these bits, and lags the clock by less than this (net/ipv4/syncookies.c).
const TIMESTAMP_SCALE: u32 = 0xf;
const TIMESTAMP_LAG_MS: u32 = 64;

/// A counter, and a ring of slots.
#[derive(Debug)]
pub(in crate::kernel) struct SentCookies(SharedWords);

impl SentCookies {
    pub(super) fn new() -> io::Result<SentCookies> {
        SharedWords::new(1 + SLOTS * SLOT_WORDS).map(SentCookies)
    }

    /// Emits code that records the packet, a SYN-ACK, unless a request socket owns it.
    pub(super) fn record(&self, code: &mut Assembler) {
        code.load_memory(Width::Double, R0, R6, SKB_SOCKET);
        let has_request = code.jump_if(NotEqual, R0, 0);
        code.address(R9, &self.0, 0);
        code.apply(Set, R1, 1);
        code.fetch_add(R9, 0, R1);
        code.apply(And, R1, SLOTS as i32 - 1);
        code.apply(Multiply, R1, 8 * SLOT_WORDS as i32);
        code.apply(Add, R9, R1);
        code.load_clock();
        code.store(R9, 1, R0);
        code.load_field(R4, SkbField::Len);
        code.apply(Subtract, R4, ETHERNET_LEN);
        let misfits = [code.jump_if(Greater, R4, 8 * (SLOT_WORDS as i32 - 1)), code.jump_if(Equal, R4, 0)];
        code.apply(Set, R3, R9);
        code.apply(Add, R3, 16);
        code.copy_packet(ETHERNET_LEN);
        code.patch_jumps(misfits.into_iter().chain([has_request]));
    }

    /// The handshakes that may still complete, newest first. They have the default MSS, because the cookie encrypts the peer's.
    pub fn handshakes(&self, now_ms: u64) -> impl Iterator<Item = Connection> {
        let words = self.0.words();
        let slots = (0..words[0].load(Relaxed) as usize)
            .rev()
            .take(SLOTS)
            .map(|n| &words[1 + n % SLOTS * SLOT_WORDS..][..SLOT_WORDS]);
        let aged = slots.map(move |slot| (now_ms.saturating_sub(slot[0].load(Relaxed) / 1_000_000), &slot[1..]));
        aged.take_while(|(age_ms, _)| *age_ms < AGE_MAX_MS).filter_map(|(age_ms, packet)| {
            let packet: Vec<u8> = packet.iter().flat_map(|word| word.load(Relaxed).to_ne_bytes()).collect();
            let mut connection = Connection::from_syn_ack(&packet)?;
            if let Some((_, clock)) = &mut connection.timestamps {
                connection.scales =
                    connection.scales.map(|(_, own)| (((*clock & TIMESTAMP_SCALE) as u8).min(14), own.min(14)));
                *clock = clock.wrapping_add(age_ms as u32 + TIMESTAMP_LAG_MS);
            }
            Some(connection)
        })
    }
}
