//! Runs per-process work on several CPUs.
//!
//! While a job is paused its CPUs are idle, and most of a dump consists of independent reads from /proc.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

/// Starting a thread takes about as long as processing this many items.
const ITEMS_PER_THREAD: usize = 12;
const THREADS_MAX: usize = 4;

/// Applies `work` to each item, and returns the results in the order of the items.
pub fn map<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let results: Vec<Mutex<Option<R>>> = items.iter().map(|_| Mutex::new(None)).collect();
    for_each(items.len(), &|index| {
        let result = work(&items[index]);
        *results[index].lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
    });
    results.into_iter().filter_map(|result| result.into_inner().unwrap_or_else(PoisonError::into_inner)).collect()
}

/// Applies `work` to each item, which it may change.
pub fn update<'a, T: Send + 'a>(items: impl Iterator<Item = &'a mut T>, work: impl Fn(&mut T) + Sync) {
    let items = Vec::from_iter(items.map(Mutex::new));
    for_each(items.len(), &|index| work(&mut items[index].lock().unwrap_or_else(PoisonError::into_inner)));
}

fn for_each(count: usize, work: &(dyn Fn(usize) + Sync)) {
    static CPUS: OnceLock<usize> = OnceLock::new();
    let cpus = *CPUS.get_or_init(|| sys::process::affinity(sys::process::CALLER).map_or(1, |all| all.len()));
    let next = AtomicUsize::new(0);
    let worker = || {
        std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
            .take_while(|index| *index < count)
            .for_each(work);
    };
    std::thread::scope(|scope| {
        for _ in 1..cpus.min(THREADS_MAX).min(count / ITEMS_PER_THREAD) {
            // If spawning fails, the other threads do its share.
            let _ = std::thread::Builder::new().spawn_scoped(scope, worker);
        }
        worker();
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
