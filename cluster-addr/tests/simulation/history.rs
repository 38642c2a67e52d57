//! Checks a history of events against the cluster's invariants.
//!
//! A [`History`] lists, with their times, the addresses assigned and released and the owners of jobs. Tests record one
//! from the nodes' results and one from the store's changes ([`History::note_change`]). [`History::check`] verifies
//! that:
//!
//! - no address is held by two jobs at once;
//! - no address is reassigned during its quarantine, except to the next job of its reservation;
//! - a job has one owner per epoch, and its epochs grow by one.

use std::{collections::HashMap, fmt, net::IpAddr, time::Duration};

use cluster_addr::{
    records::{JOBS, JobId, JobRecord, Owner, decode},
    store::{Change, StoreError},
};

/// An event in a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A job has an address from now on.
    Taken {
        /// The address.
        address: IpAddr,
        /// The job.
        job: JobId,
        /// The address's reservation, if any.
        reservation: Option<String>,
    },
    /// A job has released an address.
    Freed {
        /// The address.
        address: IpAddr,
        /// The job.
        job: JobId,
    },
    /// A job belongs to a node from now on.
    Owned {
        /// The job.
        job: JobId,
        /// The new owner and epoch.
        owner: Owner,
    },
}

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// An address was given to a job while another had it.
    HeldTwice {
        /// The address.
        address: IpAddr,
        /// The job that had the address.
        holder: JobId,
        /// The job that got the address.
        taker: JobId,
    },
    /// An address was reassigned during its quarantine.
    ReusedTooSoon {
        /// The address.
        address: IpAddr,
        /// The job that got the address.
        taker: JobId,
        /// The time since the address's release.
        elapsed: Duration,
    },
    /// An address was freed by a job that did not have it.
    FreedByStranger {
        /// The address.
        address: IpAddr,
        /// The job.
        job: JobId,
    },
    /// Two owners under one epoch.
    TwoOwners {
        /// The job.
        job: JobId,
        /// The first owner.
        first: Owner,
        /// The second owner.
        second: Owner,
    },
    /// A job's epoch didn't grow by exactly one.
    EpochOutOfOrder {
        /// The job.
        job: JobId,
        /// The previous epoch.
        before: u64,
        /// The new epoch.
        came: u64,
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HeldTwice { address, holder, taker } => {
                write!(f, "{address} was given to job {taker} while job {holder} had it")
            }
            Self::ReusedTooSoon { address, taker, elapsed } => {
                write!(f, "{address} was given to job {taker} after a quarantine of only {elapsed:?}")
            }
            Self::FreedByStranger { address, job } => {
                write!(f, "{address} was freed by job {job}, which did not have it")
            }
            Self::TwoOwners { job, first, second } => {
                write!(f, "job {job} had two owners under epoch {}: {} and {}", first.epoch, first.node, second.node)
            }
            Self::EpochOutOfOrder { job, before, came } => {
                write!(f, "epoch {came} of job {job} followed epoch {before}")
            }
        }
    }
}

/// Events in chronological order.
#[derive(Debug, Clone, Default)]
pub struct History {
    events: Vec<(Duration, Event)>,
    /// The last job records seen in the store's changes, by key.
    jobs: HashMap<String, JobRecord>,
}

impl History {
    /// Adds an event, which must not be earlier than the previous one.
    pub fn note(&mut self, at: Duration, event: Event) {
        self.events.push((at, event));
    }

    /// Adds the events implied by a change of a job record. Other changes are ignored.
    ///
    /// # Errors
    /// When a job's record can't be read.
    pub fn note_change(&mut self, at: Duration, change: &Change) -> Result<(), StoreError> {
        if !change.key.starts_with(JOBS) {
            return Ok(());
        }
        let after: Option<JobRecord> = change.value.as_ref().map(|value| decode(&change.key, value)).transpose()?;
        let before = self.jobs.remove(&change.key);
        if before.is_none()
            && let Some(job) = &after
        {
            for address in job.addresses() {
                let (job, reservation) = (job.id, job.reservation.clone());
                self.note(at, Event::Taken { address, job, reservation });
            }
        }
        match after {
            Some(job) => {
                if before.is_none_or(|before| before.owner != job.owner) {
                    self.note(at, Event::Owned { job: job.id, owner: job.owner.clone() });
                }
                self.jobs.insert(change.key.clone(), job);
            }
            None => {
                for job in before.into_iter() {
                    for address in job.addresses() {
                        self.note(at, Event::Freed { address, job: job.id });
                    }
                }
            }
        }
        Ok(())
    }

    /// How many addresses were taken more than once.
    #[must_use]
    pub fn reused(&self) -> usize {
        let mut taken: HashMap<IpAddr, usize> = HashMap::new();
        for (_, event) in &self.events {
            if let Event::Taken { address, .. } = event {
                *taken.entry(*address).or_default() += 1;
            }
        }
        taken.into_values().filter(|count| *count > 1).count()
    }

    /// Replays all events, given the required length of the quarantine.
    #[must_use]
    pub fn check(&self, quarantine: Duration) -> Vec<Violation> {
        let mut held: HashMap<IpAddr, (JobId, Option<String>)> = HashMap::new();
        let mut freed: HashMap<IpAddr, (Duration, Option<String>)> = HashMap::new();
        let mut owners: HashMap<JobId, Owner> = HashMap::new();
        let mut violations = Vec::new();
        for (at, event) in &self.events {
            match event {
                Event::Taken { address, job, reservation } => {
                    if let Some((holder, _)) = held.get(address) {
                        let (holder, taker) = (*holder, *job);
                        violations.push(Violation::HeldTwice { address: *address, holder, taker });
                    }
                    if let Some((since, of)) = freed.get(address) {
                        let elapsed = at.saturating_sub(*since);
                        if elapsed < quarantine && (of.is_none() || of != reservation) {
                            let taker = *job;
                            violations.push(Violation::ReusedTooSoon { address: *address, taker, elapsed });
                        }
                    }
                    held.insert(*address, (*job, reservation.clone()));
                }
                Event::Freed { address, job } => match held.remove(address) {
                    Some((holder, reservation)) if holder == *job => {
                        freed.insert(*address, (*at, reservation));
                    }
                    other => {
                        held.extend(other.map(|holder| (*address, holder)));
                        violations.push(Violation::FreedByStranger { address: *address, job: *job });
                    }
                },
                Event::Owned { job, owner } => {
                    if let Some(before) = owners.get(job) {
                        if before.epoch == owner.epoch && before.node != owner.node {
                            let (first, second) = (before.clone(), owner.clone());
                            violations.push(Violation::TwoOwners { job: *job, first, second });
                        } else if before.epoch + 1 != owner.epoch {
                            let (before, came) = (before.epoch, owner.epoch);
                            violations.push(Violation::EpochOutOfOrder { job: *job, before, came });
                        }
                    }
                    owners.insert(*job, owner.clone());
                }
            }
        }
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUARANTINE: Duration = Duration::from_secs(300);

    fn id(number: u8) -> JobId {
        JobId::from_entropy([number; 12])
    }

    fn address() -> IpAddr {
        IpAddr::from([10, 77, 0, 1])
    }

    fn taken(number: u8, reservation: Option<&str>) -> Event {
        Event::Taken { address: address(), job: id(number), reservation: reservation.map(str::to_owned) }
    }

    fn freed(number: u8) -> Event {
        Event::Freed { address: address(), job: id(number) }
    }

    fn owned(node: &str, epoch: u64) -> Event {
        Event::Owned { job: id(1), owner: Owner { node: node.to_owned(), epoch } }
    }

    /// Checks events, each given with its time in seconds.
    fn check(events: &[(u64, Event)]) -> Vec<Violation> {
        let mut history = History::default();
        for (second, event) in events {
            history.note(Duration::from_secs(*second), event.clone());
        }
        history.check(QUARANTINE)
    }

    #[test]
    fn valid_history_has_no_violations() {
        let events =
            [(0, taken(1, None)), (10, freed(1)), (310, taken(2, None)), (400, freed(2)), (800, taken(3, Some("web")))];
        assert_eq!(check(&events), []);
        assert_eq!(check(&[(0, owned("a", 1)), (1, owned("b", 2)), (2, owned("b", 3))]), []);
        // A reservation's next job needs no quarantine.
        assert_eq!(check(&[(0, taken(1, Some("web"))), (1, freed(1)), (2, taken(2, Some("web")))]), []);
    }

    #[test]
    fn planted_violations_are_found() {
        let (holder, taker) = (id(1), id(2));
        let twice = Violation::HeldTwice { address: address(), holder, taker };
        assert_eq!(check(&[(0, taken(1, None)), (9, taken(2, None))]), [twice]);
        let elapsed = Duration::from_secs(299);
        let soon = Violation::ReusedTooSoon { address: address(), taker, elapsed };
        assert_eq!(check(&[(0, taken(1, None)), (1, freed(1)), (300, taken(2, None))]), std::slice::from_ref(&soon));
        for other in [None, Some("mail")] {
            let events = [(0, taken(1, Some("web"))), (1, freed(1)), (300, taken(2, other))];
            assert_eq!(check(&events), std::slice::from_ref(&soon), "{other:?}");
        }
        let stranger = Violation::FreedByStranger { address: address(), job: id(2) };
        assert_eq!(check(&[(0, taken(1, None)), (1, freed(2))]), [stranger]);
        let [first, second] = ["a", "b"].map(|node| Owner { node: node.to_owned(), epoch: 1 });
        assert_eq!(
            check(&[(0, owned("a", 1)), (1, owned("b", 1))]),
            [Violation::TwoOwners { job: id(1), first, second }]
        );
        for (before, came) in [(2, 1), (2, 4), (2, 2)] {
            let found = check(&[(0, owned("a", before)), (1, owned("a", came))]);
            assert_eq!(found, [Violation::EpochOutOfOrder { job: id(1), before, came }]);
        }
    }
}
