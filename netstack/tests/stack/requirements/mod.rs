//! Tests for the RFC requirements that no other test covers. Each cites its requirements, and most run over both IPv4
//! and IPv6.

mod acknowledging;
mod closing;
mod failures;
mod headers;
mod opening;
mod recovery;
mod timestamps;
mod urgent;
mod windows;

use std::time::Duration;

use crate::harness::ACK;
use crate::harness::wire::{Family, Wire, raw};
use netstack::Config;

const SECOND: Duration = Duration::from_secs(1);

/// One IPv4 and one IPv6 peer, each facing a stack with this configuration.
fn both_with(config: &Config) -> impl Iterator<Item = Wire> + '_ {
    Family::BOTH.into_iter().map(|family| Wire::with(family, config.clone()))
}

/// Acknowledges everything up to `ack` with a large window.
fn open_window(wire: &mut Wire, ack: i64) {
    wire.send(raw(ACK, 1, ack).window(60_000));
}
