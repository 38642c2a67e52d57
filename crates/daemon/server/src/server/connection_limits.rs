//! Limits the connections on the peer port, and rate-limits the log of refusals.
//!
//! An unauthenticated connection costs memory, so few are allowed at a time. Each source address has its own limit, so
//! that one host can't lock out the others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// Limits on all connections: in total, and per source address. A node that serves the store has six from each node.
const OPEN: Limit = Limit { all: 16_384, each: 1024 };
/// Limits on connections that have not identified themselves yet.
const UNIDENTIFIED: Limit = Limit { all: 128, each: 32 };
/// Minimum interval between log entries for the same address and reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of refusals tracked for rate limiting.
const REFUSALS_MAX: usize = 256;

struct Limit {
    all: usize,
    each: usize,
}

/// Counts the connections on the peer port.
#[derive(Debug, Default)]
pub struct ConnectionLimits(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    open: Count,
    unknown: Count,
    refusals: HashMap<(IpAddr, String), Instant>,
}

#[derive(Debug, Default)]
struct Count {
    all: usize,
    of: HashMap<IpAddr, usize>,
}

impl Count {
    fn has_room(&self, limit: &Limit, address: &IpAddr) -> bool {
        self.all < limit.all && self.of.get(address).is_none_or(|count| *count < limit.each)
    }

    fn add(&mut self, address: IpAddr) {
        self.all += 1;
        *self.of.entry(address).or_default() += 1;
    }

    fn remove(&mut self, address: IpAddr) {
        self.all -= 1;
        let count = self.of.get_mut(&address).expect("it was added");
        *count -= 1;
        if *count == 0 {
            self.of.remove(&address);
        }
    }
}

/// Holds one connection slot until it is dropped.
#[derive(Debug)]
pub struct Ticket {
    limits: Arc<ConnectionLimits>,
    address: IpAddr,
    unknown: bool,
}

impl ConnectionLimits {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Takes a slot for a connection from this address; `None` if a limit is reached.
    pub fn enter(self: &Arc<Self>, address: IpAddr) -> Option<Ticket> {
        let mut state = self.state();
        if !state.open.has_room(&OPEN, &address) || !state.unknown.has_room(&UNIDENTIFIED, &address) {
            return None;
        }
        state.open.add(address);
        state.unknown.add(address);
        Some(Ticket { limits: Arc::clone(self), address, unknown: true })
    }

    /// Logs why a connection was refused, once a minute for each address and reason.
    pub fn log_refusal(&self, address: IpAddr, reason: &str) {
        let now = Instant::now();
        let mut state = self.state();
        state.refusals.retain(|_, logged| now - *logged < LOG_INTERVAL);
        let key = (address, reason.to_owned());
        if state.refusals.len() >= REFUSALS_MAX || state.refusals.contains_key(&key) {
            return;
        }
        state.refusals.insert(key, now);
        drop(state);
        tracing::warn!(from = %address, reason, "refused a connection");
    }
}

impl Ticket {
    /// Records that the peer has identified itself.
    pub fn mark_identified(&mut self) {
        if std::mem::take(&mut self.unknown) {
            self.limits.state().unknown.remove(self.address);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.mark_identified();
        self.limits.state().open.remove(self.address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_leaves_room_for_others() {
        let limits = Arc::new(ConnectionLimits::default());
        let (one, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut tickets: Vec<_> = std::iter::from_fn(|| limits.enter(one)).collect();
        assert_eq!(tickets.len(), UNIDENTIFIED.each);
        assert!(limits.enter(other).is_some());
        tickets[0].mark_identified();
        assert!(limits.enter(one).is_some());
        drop(tickets);
        let known = || {
            let mut ticket = limits.enter(one)?;
            ticket.mark_identified();
            Some(ticket)
        };
        assert_eq!(std::iter::from_fn(known).collect::<Vec<_>>().len(), OPEN.each);
        assert!(limits.state().open.of.is_empty() && limits.state().unknown.all == 0);
    }
}
