//! A generational slab, with dirty tracking for pre-copy.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A vector of reusable slots. Each reuse increments the slot's generation, so that stale IDs don't match.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Slab<T> {
    places: Vec<Slot<T>>,
    free: Vec<u32>,
    /// By index, the generation of each value that has not been borrowed mutably since [`Slab::mark_precopied`]. This is
    /// apart from the slots, because merely loading thousands of those takes milliseconds.
    #[serde(skip)]
    precopied: Vec<Option<u32>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Slot<T> {
    generation: u32,
    value: Option<T>,
}

/// A slab without its pre-copied values.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PartialSlab<T> {
    /// The total number of slots.
    places: u32,
    /// The indices of the omitted slots.
    #[serde(rename = "told")]
    precopied: Vec<u32>,
    /// All other slots, with their indices.
    others: Vec<(u32, Slot<T>)>,
    free: Vec<u32>,
}

/// Pre-copied values, mostly stored at their final index: moving thousands in the pause would take milliseconds.
#[derive(Clone, Debug)]
pub(crate) struct Copies<T> {
    places: Vec<Slot<T>>,
    /// Values with implausibly large indices. The peer supplies the index, so it must not determine an allocation's
    /// size.
    far: BTreeMap<u32, Slot<T>>,
    added: usize,
}

impl<T> Slot<T> {
    fn empty() -> Slot<T> {
        Slot { generation: 0, value: None }
    }
}

impl<T> PartialSlab<T> {
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.others.iter_mut().filter_map(|(_, place)| place.value.as_mut())
    }
}

impl<T> Default for Copies<T> {
    fn default() -> Self {
        Copies { places: Vec::new(), far: BTreeMap::new(), added: 0 }
    }
}

impl<T> Copies<T> {
    /// The number of slots that may be allocated for the values so far.
    pub(crate) fn plausible_len(&self) -> usize {
        /// The number of empty slots allowed, in addition to one per value.
        const SLACK: usize = 1024;
        2 * self.added + SLACK
    }

    /// Adds a value, replacing any earlier one with the same index.
    pub(crate) fn add(&mut self, index: u32, generation: u32, value: T) {
        self.added += 1;
        let place = Slot { generation, value: Some(value) };
        if index as usize >= self.plausible_len() {
            self.far.insert(index, place);
            return;
        }
        self.far.remove(&index);
        self.places.resize_with(self.places.len().max(index as usize + 1), Slot::empty);
        self.places[index as usize] = place;
    }
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Slab { places: Vec::new(), free: Vec::new(), precopied: Vec::new() }
    }
}

impl<T> Slab<T> {
    /// Stores `make(index, generation)` in a free slot and returns the index.
    pub(crate) fn insert(&mut self, make: impl FnOnce(u32, u32) -> T) -> u32 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.places.push(Slot::empty());
            u32::try_from(self.places.len() - 1).expect("fewer sockets than 2^32")
        });
        let place = &mut self.places[index as usize];
        place.generation = place.generation.wrapping_add(1);
        place.value = Some(make(index, place.generation));
        index
    }

    pub(crate) fn remove(&mut self, index: u32) -> Option<T> {
        let place = self.places.get_mut(index as usize)?;
        let value = place.value.take()?;
        self.unmark(index);
        self.free.push(index);
        Some(value)
    }

    pub(crate) fn get(&self, index: u32) -> Option<&T> {
        self.places.get(index as usize)?.value.as_ref()
    }

    pub(crate) fn get_mut(&mut self, index: u32) -> Option<&mut T> {
        self.unmark(index);
        self.places.get_mut(index as usize)?.value.as_mut()
    }

    /// The values that aren't marked as pre-copied.
    pub(crate) fn changed_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let marks = self.precopied.iter().chain(std::iter::repeat(&None));
        self.places
            .iter_mut()
            .zip(marks)
            .filter(|(_, mark)| mark.is_none())
            .filter_map(|(place, _)| place.value.as_mut())
    }

    /// Marks a value as pre-copied, until it is next borrowed mutably.
    pub(crate) fn mark_precopied(&mut self, index: u32) {
        if let Some(place) = self.places.get(index as usize).filter(|place| place.value.is_some()) {
            self.precopied.resize(self.places.len(), None);
            self.precopied[index as usize] = Some(place.generation);
        }
    }

    fn unmark(&mut self, index: u32) {
        self.precopied.get_mut(index as usize).and_then(Option::take);
    }

    /// The generation of a value that is marked as pre-copied.
    pub(crate) fn precopied(&self, index: u32) -> Option<u32> {
        *self.precopied.get(index as usize)?
    }

    pub(crate) fn reset_precopied(&mut self) {
        self.precopied = Vec::new();
    }

    /// The indices of all slots, including the free ones.
    pub(crate) fn indices(&self) -> std::ops::Range<u32> {
        0..u32::try_from(self.places.len()).unwrap_or(u32::MAX)
    }

    /// Clones the slab, unless `may_continue` returns false before one of the slots.
    pub(crate) fn clone_while(&self, mut may_continue: impl FnMut() -> bool) -> Option<Slab<T>>
    where
        T: Clone,
    {
        let places = self.places.iter().map(|place| may_continue().then(|| place.clone())).collect::<Option<_>>()?;
        Some(Slab { places, free: self.free.clone(), precopied: self.precopied.clone() })
    }

    /// Like [`Slab::clone_while`], without the pre-copied values.
    pub(crate) fn rest(&self, mut may_continue: impl FnMut() -> bool) -> Option<PartialSlab<T>>
    where
        T: Clone,
    {
        let (precopied, others): (Vec<_>, Vec<_>) = self.indices().partition(|index| self.precopied(*index).is_some());
        let copy = |index| may_continue().then(|| (index, self.places[index as usize].clone()));
        let others = others.into_iter().map(copy).collect::<Option<_>>()?;
        Some(PartialSlab { places: self.indices().end, precopied, others, free: self.free.clone() })
    }

    /// Rebuilds a slab from `rest` and the copies that it refers to, which are marked as pre-copied. Fails with the
    /// index of a missing or duplicate slot.
    pub(crate) fn complete(rest: PartialSlab<T>, copies: Copies<T>) -> Result<Slab<T>, u32> {
        let PartialSlab { places: count, precopied, others, free } = rest;
        if precopied.len() + others.len() != count as usize {
            return Err(count);
        }
        let mut is_set = vec![false; count as usize];
        let mut set =
            |index: u32| is_set.get_mut(index as usize).is_some_and(|is_set| !std::mem::replace(is_set, true));
        let Copies { mut places, far, added: _ } = copies;
        places.resize_with(count as usize, Slot::empty);
        for (index, place) in far.into_iter().filter(|(index, _)| *index < count) {
            places[index as usize] = place;
        }
        let mut marks = vec![None; count as usize];
        for index in precopied {
            if !set(index) || places[index as usize].value.is_none() {
                return Err(index);
            }
            marks[index as usize] = Some(places[index as usize].generation);
        }
        for (index, place) in others {
            if !set(index) {
                return Err(index);
            }
            places[index as usize] = place;
        }
        Ok(Slab { places, free, precopied: marks })
    }

    pub(crate) fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &T)> + '_ {
        self.places.iter().enumerate().filter_map(|(index, place)| {
            let index = u32::try_from(index).ok()?;
            Some((index, place.value.as_ref()?))
        })
    }

    /// Checks the free list of a slab read from an image.
    pub(crate) fn is_consistent(&self) -> bool {
        let mut free = self.free.clone();
        free.sort_unstable();
        free.dedup();
        let holes = self.places.iter().filter(|place| place.value.is_none()).count();
        free.len() == self.free.len()
            && free.len() == holes
            && free.iter().all(|&index| self.places.get(index as usize).is_some_and(|place| place.value.is_none()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_copy_of_each_slot_completes_a_slab() {
        let mut slab = Slab::default();
        for value in 0..5000u32 {
            slab.insert(|_, _| value);
            slab.mark_precopied(value);
        }
        let mut copies = Copies::default();
        copies.add(4000, 0, 1);
        copies.add(u32::MAX, 0, 1);
        assert!(copies.places.is_empty());
        assert_eq!(Slab::complete(slab.rest(|| true).unwrap(), copies.clone()).err(), Some(0));
        (0..5000).rev().filter(|index| *index != 4000).chain([4000]).for_each(|index| copies.add(index, 0, index));
        let whole = Slab::complete(slab.rest(|| true).unwrap(), copies).expect("all are there");
        assert!(whole.iter().eq(slab.iter()));
    }
}
