//! The lease that lets another node restart a job, without ever running it twice.
//!
//! A node that is silent may be down, or only cut off. If its job were restarted after a timeout, a node that is only cut
//! off would keep running it, and two databases would accept writes under one name. No message can settle this, so time
//! does: the job may run only until a deadline that its node keeps extending, and another node waits for longer than that
//! before it declares the job lost. The job's shim enforces the deadline, so that it also holds when the daemon hangs.
//!
//! The lease is not kept in the cluster store, because an outage of the store would then kill every such job. It is an
//! agreement between two nodes: the *holder*, which runs the job, and a *witness*. A *term* is one series of promises by
//! one witness. The store only *appoints* the term that counts, so the holder needs it only to change its witness.
//!
//! For example, the holder sends a renewal at second 0 of its clock, and the witness receives it two seconds later. Then
//! the holder is cut off. Its shim kills the job at second 15, and the witness declares it lost at second 19. Had the
//! holder counted from the response instead, a response that took five seconds would let the job run until second 22.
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
//! * Labs may shorten the lease. Each term carries its [`Length`], so the two sides can't disagree about it.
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
pub(crate) const MARGIN_MS: u64 = 2000;
/// The interval between renewals.
pub const RENEW_MS: u64 = 1000;
/// A witness is replaced if it has missed this many renewals.
const SUSPECT_RENEWALS: u64 = 3;

/// The length of a lease, and of the intervals that depend on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Length {
    /// [`LEASE_MS`], [`MARGIN_MS`] and [`RENEW_MS`].
    #[default]
    Standard,
    /// For labs, whose tests wait until leases expire.
    Short,
}

impl Length {
    /// How long a job may run after a renewal.
    #[must_use]
    pub const fn lease_ms(self) -> u64 {
        match self {
            Length::Standard => LEASE_MS,
            Length::Short => 6000,
        }
    }

    /// How long a witness waits after a renewal.
    #[must_use]
    pub const fn expiry_ms(self) -> u64 {
        self.lease_ms() + MARGIN_MS
    }

    /// The interval between renewals.
    #[must_use]
    pub const fn renew_ms(self) -> u64 {
        RENEW_MS * self.lease_ms() / LEASE_MS
    }

    fn is_standard(&self) -> bool {
        *self == Length::Standard
    }

    fn is_over(self, since_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(since_ms) >= self.expiry_ms()
    }
}

/// One series of promises by one witness. No two are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    run: u64,
    serial: u64,
    #[serde(default, skip_serializing_if = "Length::is_standard")]
    length: Length,
}

/// The side that makes promises, for any number of jobs. `N` identifies a node.
#[derive(Debug)]
pub struct Witness<N> {
    run: u64,
    length: Length,
    started_ms: u64,
    has_reported_start: bool,
    serials: u64,
    /// The holder of each term, and the time of its last request.
    terms: BTreeMap<u64, (N, u64)>,
}

impl<N: PartialEq> Witness<N> {
    /// The witness of a daemon that has just started. `run` must differ from that of every other daemon, past or present.
    pub fn new(run: u64, now_ms: u64) -> Self {
        let length = Length::Standard;
        Witness { run, length, started_ms: now_ms, has_reported_start: false, serials: 0, terms: BTreeMap::new() }
    }

    /// Sets the length of the leases that a new witness grants.
    #[must_use]
    pub fn granting(self, length: Length) -> Self {
        Witness { length, ..self }
    }

    /// Begins a term, with its first promise.
    pub fn handle_enlistment(&mut self, holder: N, now_ms: u64) -> Term {
        self.serials += 1;
        self.terms.insert(self.serials, (holder, now_ms));
        Term { run: self.run, serial: self.serials, length: self.length }
    }

    /// Returns whether it makes another promise.
    pub fn handle_renewal(&mut self, holder: &N, term: Term, now_ms: u64) -> bool {
        let is_granted = (term.run, term.length) == (self.run, self.length);
        match self.terms.get_mut(&term.serial) {
            Some((own, last_ms)) if is_granted && own == holder && !term.length.is_over(*last_ms, now_ms) => {
                *last_ms = now_ms;
                true
            }
            _ => false,
        }
    }

    /// Whether a job that has appointed this node with this term may be declared lost.
    pub fn has_expired(&self, term: Term, now_ms: u64) -> bool {
        match term.run == self.run {
            // This witness has not granted it, and can't tell how long its holder counts.
            true if term.length != self.length => false,
            true => self.terms.get(&term.serial).is_none_or(|(_, last_ms)| term.length.is_over(*last_ms, now_ms)),
            false => term.length.is_over(self.started_ms, now_ms),
        }
    }

    /// Whether any term may have expired since the last call.
    pub fn poll_expiry(&mut self, now_ms: u64) -> bool {
        let before = self.terms.len();
        self.terms.retain(|_, (_, last_ms)| !self.length.is_over(*last_ms, now_ms));
        let ends_earlier =
            self.length.is_over(self.started_ms, now_ms) && !std::mem::replace(&mut self.has_reported_start, true);
        ends_earlier || self.terms.len() < before
    }
}

/// The latest promise of a term.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise<N> {
    /// The node that has made it.
    pub witness: N,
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
        self.promises.iter().map(|promise| promise.asked_ms.saturating_add(promise.term.length.lease_ms())).min()
    }

    /// The terms to renew.
    pub fn promises(&self) -> &[Promise<N>] {
        &self.promises
    }

    /// The latest term whose witness responds. Without one, enlist another witness or appoint none.
    pub fn sound(&self, now_ms: u64) -> Option<&Promise<N>> {
        let missed = |promise: &Promise<N>| now_ms.saturating_sub(promise.asked_ms) / promise.term.length.renew_ms();
        self.promises.iter().rfind(|promise| missed(promise) < SUSPECT_RENEWALS)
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
