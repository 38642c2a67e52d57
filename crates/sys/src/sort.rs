//! Stable sorting of short lists.
//!
//! The standard library's sort is compiled anew for each call, which takes a third of a second. This one is compiled once.

use std::cmp::Ordering;

/// As [`slice::sort_by`].
pub fn by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let mut sources = order(items.len(), &|one, other| compare(&items[one], &items[other]));
    for first in 0..items.len() {
        // Once round the cycle that begins here.
        let mut place = first;
        loop {
            let source = std::mem::replace(&mut sources[place], place);
            if source == first {
                break;
            }
            items.swap(place, source);
            place = source;
        }
    }
}

/// As [`slice::sort_by_key`].
pub fn by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    by(items, |one, other| key(one).cmp(&key(other)));
}

/// For each place, the index of the item that belongs there.
fn order(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices: Vec<usize> = (0..count).collect();
    indices.sort_by(|&one, &other| compare(one, other));
    indices
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_short_list_comes_out_as_from_the_standard_sort() {
        for length in 0..=5 {
            for digits in 0..5u32.pow(length) {
                let mut ours: Vec<_> = (0..length).map(|place| (digits / 5u32.pow(place) % 5, place)).collect();
                let mut standard = ours.clone();
                super::by_key(&mut ours, |item| item.0);
                standard.sort_by_key(|item| item.0);
                assert_eq!(ours, standard);
            }
        }
    }
}
