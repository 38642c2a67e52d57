//! The memory that a host's connections share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A limit on the buffers of all connections, like Linux's `tcp_mem`. Clones share the count and the limit.
///
/// At the limit, no buffer grows beyond the 32 KiB with which every connection can make progress, or beyond one packet.
/// Writers then wait, and receive windows close. Data that has been acknowledged is never dropped.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<Counters>);

#[derive(Debug)]
struct Counters {
    used: AtomicUsize,
    limit: AtomicUsize,
}

impl Default for MemoryBudget {
    /// A budget without a limit.
    fn default() -> MemoryBudget {
        MemoryBudget(Arc::new(Counters { used: 0.into(), limit: usize::MAX.into() }))
    }
}

impl MemoryBudget {
    /// Sets the limit in bytes.
    pub fn set_limit(&self, bytes: usize) {
        self.0.limit.store(bytes, Relaxed);
    }

    /// The sum of all charges, in bytes.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.used.load(Relaxed)
    }

    /// Whether the limit is reached.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.used() >= self.0.limit.load(Relaxed)
    }
}

/// Memory that counts against a [`MemoryBudget`] until this value is dropped. A clone starts at zero.
#[derive(Debug, Default)]
pub struct Charge {
    budget: Option<MemoryBudget>,
    bytes: usize,
}

impl Charge {
    /// Replaces the amount.
    pub fn set(&mut self, budget: &MemoryBudget, bytes: usize) {
        if !self.budget.as_ref().is_some_and(|own| Arc::ptr_eq(&own.0, &budget.0)) {
            *self = Charge { budget: Some(budget.clone()), bytes: 0 };
        }
        if bytes != self.bytes {
            budget.0.used.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            self.bytes = bytes;
        }
    }

    /// The amount.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Clone for Charge {
    fn clone(&self) -> Charge {
        Charge::default()
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some(budget) = &self.budget {
            budget.0.used.fetch_sub(self.bytes, Relaxed);
        }
    }
}
