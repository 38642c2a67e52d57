//! The lease that lets another node restart a job, without ever running it twice.
//!
//! ```text
//! shim            holder's daemon              witness                 store
//!                 |-- read -------------------------------------------->|
//!                 |-- enlist ------------------>|
//!                 |<- term ---------------------|
//! |<- deadline ---|
//! |-- armed ----->|-- compare-and-swap: appoint (witness, term) ------->|
//!                 |-- renew, each second ------>|
//! |<- deadline ---|<- yes ----------------------|
//!                 X                             | silence: the term expires
//! X kills the job                               |-- compare-and-swap: lost, if that term is appointed ->|
//! ```
//!
//! # Invariants
//!
//! * A [`Witness`] promises not to declare a job lost for [`LEASE_MS`] and [`MARGIN_MS`] after each request that it
//!   grants. A [`Holder`] counts [`LEASE_MS`] from before it sent that request.
//! * A term that has expired stays so. A witness keeps nothing on its disk: it grants no term of an earlier daemon, and
//!   these expire once that daemon's last promise has.
//! * The shim's deadline is the earliest of all terms that the store may have, now or after a delayed write. A term is
//!   added before the write that appoints it, and dropped only after a later write has succeeded.
//!
//! Each side measures time on its own clock, in milliseconds. The clocks' values are never compared.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// How long a job may run after a renewal. A daemon's restart or a change of the witness must fit into it.
pub const LEASE_MS: u64 = 15_000;
/// How much longer a witness waits. It covers clocks whose rates differ by 5%, and a second for the kill.
pub const MARGIN_MS: u64 = 2000;
/// The interval between renewals.
pub const RENEW_MS: u64 = 1000;
/// A witness is replaced if it has granted nothing for this long.
const SUSPECT_MS: u64 = 3000;

/// One series of promises by one witness. No two are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    run: u64,
    serial: u64,
}

/// The side that makes promises, for any number of jobs. `N` identifies a node.
#[derive(Debug)]
pub struct Witness<N> {
    run: u64,
    started_ms: u64,
    has_reported_start: bool,
    serials: u64,
    /// The holder of each term, and the time of its last request.
    terms: BTreeMap<u64, (N, u64)>,
}

impl<N: PartialEq> Witness<N> {
    /// The witness of a daemon that has just started. `run` must differ from that of every other daemon, past or present.
    pub fn new(run: u64, now_ms: u64) -> Self {
        Witness { run, started_ms: now_ms, has_reported_start: false, serials: 0, terms: BTreeMap::new() }
    }

    /// Begins a term, with its first promise.
    pub fn handle_enlistment(&mut self, holder: N, now_ms: u64) -> Term {
        self.serials += 1;
        self.terms.insert(self.serials, (holder, now_ms));
        Term { run: self.run, serial: self.serials }
    }

    /// Returns whether it makes another promise.
    pub fn handle_renewal(&mut self, holder: &N, term: Term, now_ms: u64) -> bool {
        match self.terms.get_mut(&term.serial) {
            Some((own, last_ms)) if term.run == self.run && own == holder && !is_over(*last_ms, now_ms) => {
                *last_ms = now_ms;
                true
            }
            _ => false,
        }
    }

    /// Whether a job that has appointed this node with this term may be declared lost.
    pub fn has_expired(&self, term: Term, now_ms: u64) -> bool {
        match term.run == self.run {
            true => self.terms.get(&term.serial).is_none_or(|(_, last_ms)| is_over(*last_ms, now_ms)),
            false => is_over(self.started_ms, now_ms),
        }
    }

    /// Whether any term may have expired since the last call.
    pub fn poll_expiry(&mut self, now_ms: u64) -> bool {
        let before = self.terms.len();
        self.terms.retain(|_, (_, last_ms)| !is_over(*last_ms, now_ms));
        let ends_earlier = is_over(self.started_ms, now_ms) && !std::mem::replace(&mut self.has_reported_start, true);
        ends_earlier || self.terms.len() < before
    }
}

fn is_over(since_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(since_ms) >= LEASE_MS + MARGIN_MS
}

/// The latest promise of a term.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Promise<N> {
    /// The node that has made it.
    pub witness: N,
    /// Its term.
    pub term: Term,
    /// When the holder asked for it.
    asked_ms: u64,
}

/// The side that runs a job. It lasts for one run, and its shim keeps a copy for the next daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder<N> {
    promises: Vec<Promise<N>>,
}

impl<N> Default for Holder<N> {
    fn default() -> Self {
        Holder { promises: Vec::new() }
    }
}

impl<N> Holder<N> {
    /// When the job must be dead; `None` if no node can declare it lost.
    pub fn deadline_ms(&self) -> Option<u64> {
        self.promises.iter().map(|promise| promise.asked_ms.saturating_add(LEASE_MS)).min()
    }

    /// The terms to renew.
    pub fn promises(&self) -> &[Promise<N>] {
        &self.promises
    }

    /// The latest term whose witness responds. Without one, enlist another witness or appoint none.
    pub fn sound(&self, now_ms: u64) -> Option<&Promise<N>> {
        self.promises.iter().rfind(|promise| now_ms.saturating_sub(promise.asked_ms) < SUSPECT_MS)
    }

    /// Adds a term that was requested at `asked_ms`. The shim must have the new deadline before the term is appointed.
    pub fn handle_enlistment(&mut self, witness: N, term: Term, asked_ms: u64) {
        self.promises.push(Promise { witness, term, asked_ms });
    }

    /// Takes a promise that was requested at `asked_ms`.
    pub fn handle_renewal(&mut self, term: Term, asked_ms: u64) {
        for promise in self.promises.iter_mut().filter(|promise| promise.term == term) {
            promise.asked_ms = promise.asked_ms.max(asked_ms);
        }
    }

    /// Notes that the store has appointed this term or none, and that no earlier write can succeed any more.
    pub fn handle_appointment(&mut self, term: Option<Term>) {
        self.promises.retain(|promise| Some(promise.term) == term);
    }
}
