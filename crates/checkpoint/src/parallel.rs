//! The same work for many processes, on several processors.
//!
//! While a job stands still, its processors are idle, and most of a freeze is questions to /proc that don't depend on each other.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

/// A thread takes as long to start as so many items.
const ITEMS_A_THREAD: usize = 12;
const THREADS_MAX: usize = 4;

/// What `work` returns for each item, in their order.
pub(crate) fn map<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let results: Vec<Mutex<Option<R>>> = items.iter().map(|_| Mutex::new(None)).collect();
    for_each(items.len(), &|index| {
        let result = work(&items[index]);
        *results[index].lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
    });
    results.into_iter().filter_map(|result| result.into_inner().unwrap_or_else(PoisonError::into_inner)).collect()
}

fn for_each(count: usize, work: &(dyn Fn(usize) + Sync)) {
    static PROCESSORS: OnceLock<usize> = OnceLock::new();
    let processors =
        *PROCESSORS.get_or_init(|| sys::process::affinity(sys::process::MYSELF).map_or(1, |all| all.len()));
    let next = AtomicUsize::new(0);
    let take_turns = || {
        std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
            .take_while(|index| *index < count)
            .for_each(work);
    };
    std::thread::scope(|scope| {
        for _ in 1..processors.min(THREADS_MAX).min(count / ITEMS_A_THREAD) {
            // Without it the others do its part.
            let _ = std::thread::Builder::new().spawn_scoped(scope, take_turns);
        }
        take_turns();
    });
}

#[cfg(test)]
mod tests {
    #[test]
    fn results_come_in_the_order_of_the_items() {
        for count in [0, 1, 23, 24, 5000] {
            let items: Vec<u32> = (0..count).collect();
            assert_eq!(super::map(&items, |item| item * 2), Vec::from_iter((0..count).map(|item| item * 2)));
        }
    }
}
