//! The entries of a tree, compressed so that millions fit into the daemon's memory.

use std::cmp::Ordering;
use std::fmt;

use serde::de::{SeqAccess, Visitor};
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::scan::Item;
use super::status::Status;

/// Entries that are compressed together. A shorter listing, such as that of a pause, isn't compressed at all.
const CHUNK_ITEMS: usize = 1024;

/// Entries in the order of a walk: each directory before its content, and that by name. It is serialized like a `Vec`.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    chunks: Vec<Box<[u8]>>,
    latest: Vec<Item>,
}

impl Listing {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.chunks.len() * CHUNK_ITEMS + self.latest.len()
    }

    /// Whether it has no entry.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The entries. Each call decompresses them again.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Item> {
        self.chunks.iter().flat_map(|chunk| unpack(chunk)).chain(self.latest.iter().cloned())
    }

    pub(crate) fn push(&mut self, item: Item) {
        self.latest.push(item);
        if self.latest.len() == CHUNK_ITEMS {
            self.chunks.push(pack(&self.latest));
            self.latest.clear();
        }
    }

    /// Each entry, with the status that `other` has for its path.
    pub(crate) fn beside(&self, other: &Listing) -> impl Iterator<Item = (Item, Option<Status>)> {
        let mut other = other.iter().peekable();
        self.iter().map(move |item| {
            while other.next_if(|it| walk_order(&it.path, &item.path).is_lt()).is_some() {}
            let status = other.next_if(|it| it.path == item.path).map(|it| it.status);
            (item, status)
        })
    }
}

/// Compares two paths as a walk visits them.
pub(crate) fn walk_order(one: &[u8], other: &[u8]) -> Ordering {
    one.split(|byte| *byte == b'/').cmp(other.split(|byte| *byte == b'/'))
}

fn pack(items: &[Item]) -> Box<[u8]> {
    let whole = Vec::from_iter(items.iter().map(|item| (item, item.status.is_protected, item.status.has_flags)));
    // A copy has no spare capacity.
    lz4_flex::block::compress_prepend_size(&rmp_serde::to_vec(&whole).expect("it is plain data")).as_slice().into()
}

fn unpack(chunk: &[u8]) -> impl DoubleEndedIterator<Item = Item> + use<> {
    let bytes = lz4_flex::block::decompress_size_prepended(chunk).expect("it was compressed above");
    let whole: Vec<(Item, bool, bool)> = rmp_serde::from_slice(&bytes).expect("it was encoded above");
    whole.into_iter().map(|(Item { path, status }, is_protected, has_flags)| Item {
        path,
        status: Status { is_protected, has_flags, ..status },
    })
}

impl FromIterator<Item> for Listing {
    fn from_iter<T: IntoIterator<Item = Item>>(items: T) -> Listing {
        let mut listing = Listing::default();
        items.into_iter().for_each(|item| listing.push(item));
        listing
    }
}

impl Serialize for Listing {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut sequence = serializer.serialize_seq(Some(self.len()))?;
        self.iter().try_for_each(|item| sequence.serialize_element(&item))?;
        sequence.end()
    }
}

impl<'de> Deserialize<'de> for Listing {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Listing, D::Error> {
        struct Items;
        impl<'de> Visitor<'de> for Items {
            type Value = Listing;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the entries of a tree")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Listing, A::Error> {
                std::iter::from_fn(|| items.next_element().transpose()).collect()
            }
        }
        deserializer.deserialize_seq(Items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(path: &str) -> Item {
        Item { path: path.into(), status: Status::of(std::fs::File::open("/").unwrap()).unwrap() }
    }

    #[test]
    fn a_listing_keeps_its_entries_and_is_sent_like_a_vector() {
        let mut items = Vec::from_iter((0..2 * CHUNK_ITEMS + 7).map(|number| item(&number.to_string())));
        (items[1].status.is_protected, items[2].status.has_flags) = (true, true);
        let listing = Listing::from_iter(items.clone());
        assert!(listing.len() == items.len() && listing.iter().rev().eq(items.iter().rev().cloned()));

        let bytes = rmp_serde::to_vec(&items).unwrap();
        assert!(rmp_serde::to_vec(&listing).unwrap() == bytes);
        assert_eq!(rmp_serde::from_slice::<Listing>(&bytes).unwrap().iter().last().as_ref(), items.last());
    }

    #[test]
    fn entries_are_paired_in_the_order_of_a_walk() {
        let [one, other] = [&["", "a", "a/z", "a.b", "c"][..], &["", "a", "a/y", "a.b", "b"]]
            .map(|paths| Listing::from_iter(paths.iter().map(|path| item(path))));
        let is_paired = Vec::from_iter(one.beside(&other).map(|(_, status)| status.is_some()));
        assert_eq!(is_paired, [true, true, false, true, false]);
    }
}
