//! Notices when the owner of a lent node returns, as Sprite did (Douglis and Ousterhout, "Transparent Process
//! Migration: Design Alternatives and the Sprite Implementation"). The sign is load that belongs to no job.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::load::Cpus;

/// The node is reclaimed after this many periods in a row with load of its own.
const BUSY_PERIODS: u32 = 3;

/// The terms on which a node is lent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Loan {
    /// Guests leave when processes other than jobs need this much CPU.
    pub host_cpus: Cpus,
    /// Guests leave when processes other than jobs use this much memory.
    pub host_memory_bytes: Option<u64>,
    /// The node takes guests again after it has been idle for this many seconds.
    pub idle_seconds: u64,
}

impl Default for Loan {
    fn default() -> Loan {
        Loan { host_cpus: Cpus::from_millis(500), host_memory_bytes: None, idle_seconds: 300 }
    }
}

/// The load of a node that belongs to no job.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnLoad {
    pub cpus: Cpus,
    pub memory_bytes: u64,
    pub is_short_of_memory: bool,
}

/// Whether a lent node is in use by its owner.
#[derive(Debug, Clone, Default)]
pub(super) struct Presence {
    busy_periods: u32,
    /// When the owner's load was last seen, and what it was, while the node is reclaimed.
    reclaimed: Option<(Duration, String)>,
}

impl Presence {
    pub fn update(&mut self, now: Duration, loan: &Loan, own: OwnLoad) {
        let sign = if own.cpus >= loan.host_cpus {
            Some(format!("its own processes need {} CPUs", own.cpus))
        } else if loan.host_memory_bytes.is_some_and(|limit| own.memory_bytes >= limit) {
            Some(format!("its own processes use {} MB", own.memory_bytes / 1_000_000))
        } else {
            own.is_short_of_memory.then(|| "it is short of memory".to_owned())
        };
        self.busy_periods = if sign.is_some() { self.busy_periods.saturating_add(1) } else { 0 };
        match sign {
            Some(sign) if self.busy_periods >= BUSY_PERIODS || own.is_short_of_memory => {
                self.reclaimed = Some((now, sign));
            }
            Some(_) => {}
            None => drop(self.reclaimed.take_if(|(seen, _)| now.saturating_sub(*seen).as_secs() >= loan.idle_seconds)),
        }
    }

    /// Why the node is reclaimed, if it is.
    pub fn reason(&self) -> Option<&str> {
        self.reclaimed.as_ref().map(|(_, reason)| reason.as_str())
    }

    /// Whether the node is reclaimed or may be in a moment.
    pub fn is_suspected(&self) -> bool {
        self.reclaimed.is_some() || self.busy_periods > 0
    }
}
