//! The ring buffer that backs a connection's send and receive buffers.
//!
//! It grows by doubling, and exposes its content and its free space as two slices each. Out-of-order data can be
//! written beyond the content without becoming part of it. An empty ring can be freed, so that an idle connection uses
//! no buffer memory.
//!
//! In an image, a ring can be *omitted*: it has a length, but no content.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::tcp::portable::Buffered;

/// The greatest length of an omitted ring.
const OMITTED_MAX: usize = 1 << 30;
/// Smallest allocation.
const MINIMUM: usize = 4096;

/// A growable byte ring. Content is `0..len`; bytes up to `extent` may have been written ahead of it.
#[derive(Default)]
pub(crate) struct Ring {
    data: Box<[u8]>,
    head: usize,
    len: usize,
    extent: usize,
}

impl Ring {
    pub(crate) fn omitted(len: usize) -> Ring {
        Ring { len, ..Ring::default() }
    }

    pub(crate) const fn is_omitted(&self) -> bool {
        self.extent < self.len
    }

    /// Leaves an omitted ring of the same length.
    pub(crate) fn take_content(&mut self) -> Ring {
        std::mem::replace(self, Ring::omitted(self.len))
    }

    pub(crate) fn export(&self) -> Buffered {
        let held = self.len.min(self.extent);
        Buffered { bytes: self.span(0, held).concat(), urgent: None, omitted: self.len - held }
    }

    /// The content, in the ring's own memory.
    pub(crate) fn into_vec(self) -> Vec<u8> {
        let mut bytes = self.data.into_vec();
        if self.head + self.len > bytes.len() {
            bytes.rotate_left(self.head);
        } else if self.head > 0 {
            bytes.copy_within(self.head..self.head + self.len, 0);
        }
        bytes.truncate(self.len);
        bytes
    }

    /// Removes and returns the content from `at` on.
    pub(crate) fn split_off(&mut self, at: usize) -> Vec<u8> {
        let tail = self.parts(at, self.len - at).concat();
        (self.len, self.extent) = (at, at);
        tail
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) const fn capacity(&self) -> usize {
        self.data.len()
    }

    /// The end of all data written, including out-of-order data.
    pub(crate) const fn extent(&self) -> usize {
        self.extent
    }

    /// Grows the ring to a total capacity of at least `bytes`.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        if bytes > self.data.len() {
            *self = self.resized(bytes);
        }
    }

    /// Frees the capacity that neither `bytes` nor the data need.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        if capacity_for(bytes.max(self.extent)) < self.data.len() {
            *self = self.resized(bytes);
        }
    }

    fn resized(&self, bytes: usize) -> Ring {
        let mut data = vec![0; capacity_for(bytes.max(self.extent))].into_boxed_slice();
        let [first, second] = self.span(0, self.extent);
        data[..first.len()].copy_from_slice(first);
        data[first.len()..self.extent].copy_from_slice(second);
        Ring { data, head: 0, len: self.len, extent: self.extent }
    }

    /// Frees the ring if it holds no data. Returns whether no memory remains allocated.
    pub(crate) fn release(&mut self) -> bool {
        if self.extent == 0 {
            self.data = Box::default();
            self.head = 0;
        }
        self.data.is_empty()
    }

    fn wrap(&self, position: usize) -> usize {
        position & (self.data.len().wrapping_sub(1))
    }

    fn span(&self, offset: usize, len: usize) -> [&[u8]; 2] {
        if len == 0 {
            return [&[], &[]];
        }
        let start = self.wrap(self.head + offset);
        let first = len.min(self.data.len() - start);
        [&self.data[start..start + first], &self.data[..len - first]]
    }

    /// Content from `offset` on, `len` bytes.
    pub(crate) fn parts(&self, offset: usize, len: usize) -> [&[u8]; 2] {
        debug_assert!(offset + len <= self.len);
        self.span(offset, len)
    }

    /// Up to `len` bytes of free space after the content. Call [`Ring::commit`] after writing to it.
    pub(crate) fn room(&mut self, len: usize) -> [&mut [u8]; 2] {
        let len = len.min(self.data.len() - self.len);
        if len == 0 {
            return [&mut [], &mut []];
        }
        let start = self.wrap(self.head + self.len);
        let first = len.min(self.data.len() - start);
        let (low, high) = self.data.split_at_mut(start);
        [&mut high[..first], &mut low[..len - first]]
    }

    /// Extends the content by `bytes` that have already been written after it.
    pub(crate) fn commit(&mut self, bytes: usize) {
        debug_assert!(self.len + bytes <= self.data.len());
        self.len += bytes;
        self.extent = self.extent.max(self.len);
    }

    /// Writes `bytes` at `offset` from the start of the content, possibly ahead of its end, growing as needed.
    pub(crate) fn write_at(&mut self, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len();
        self.reserve(end);
        let start = self.wrap(self.head + offset);
        let first = bytes.len().min(self.data.len() - start);
        self.data[start..start + first].copy_from_slice(&bytes[..first]);
        self.data[..bytes.len() - first].copy_from_slice(&bytes[first..]);
        self.extent = self.extent.max(end);
    }

    /// Appends to the content, growing as needed.
    pub(crate) fn append(&mut self, bytes: &[u8]) {
        self.write_at(self.len, bytes);
        self.commit(bytes.len());
    }

    /// Drops `bytes` from the front of the content.
    pub(crate) fn consume(&mut self, bytes: usize) {
        debug_assert!(bytes <= self.len);
        self.len -= bytes;
        self.extent -= bytes;
        self.head = if self.extent == 0 { 0 } else { self.wrap(self.head + bytes) };
    }

    /// Discards the data written beyond the content.
    pub(crate) fn forget_ahead(&mut self) {
        self.extent = self.len;
    }
}

/// The capacity of a ring for this many bytes.
fn capacity_for(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { bytes.max(MINIMUM).next_power_of_two() }
}

impl Clone for Ring {
    fn clone(&self) -> Ring {
        self.resized(0)
    }
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Ring({}/{} of {})", self.len, self.extent, self.data.len())
    }
}

impl Serialize for Ring {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let [first, second] = self.span(0, self.extent);
        let bytes = serde_bytes::ByteBuf::from([first, second].concat());
        (self.len as u64, bytes).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Ring {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (len, bytes) = <(u64, serde_bytes::ByteBuf)>::deserialize(deserializer)?;
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        if bytes.is_empty() && len <= OMITTED_MAX {
            return Ok(Ring::omitted(len));
        }
        if len > bytes.len() {
            return Err(serde::de::Error::custom("ring buffer length exceeds its data"));
        }
        let mut ring = Ring::default();
        ring.write_at(0, &bytes);
        ring.commit(len);
        Ok(ring)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Append(Vec<u8>),
        Ahead(usize, Vec<u8>),
        Consume(usize),
        Release,
        Shrink(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..9000).prop_map(Step::Append),
            (0usize..6000, proptest::collection::vec(any::<u8>(), 0..3000))
                .prop_map(|(gap, bytes)| Step::Ahead(gap, bytes)),
            (0usize..12_000).prop_map(Step::Consume),
            Just(Step::Release),
            (0usize..9000).prop_map(Step::Shrink),
        ]
    }

    proptest! {
        #[test]
        fn behaves_like_a_vector(steps in proptest::collection::vec(step(), 1..40)) {
            let mut ring = Ring::default();
            let mut model: Vec<u8> = Vec::new();
            for step in steps {
                match step {
                    Step::Append(bytes) => {
                        ring.forget_ahead();
                        ring.append(&bytes);
                        model.extend_from_slice(&bytes);
                    }
                    Step::Ahead(gap, bytes) => {
                        // Data written beyond the content becomes content only when it is committed.
                        let offset = ring.len() + gap;
                        ring.write_at(offset, &bytes);
                        prop_assert_eq!(ring.len(), model.len());
                        if gap == 0 {
                            ring.commit(bytes.len());
                            model.extend_from_slice(&bytes);
                        }
                    }
                    Step::Consume(bytes) => {
                        let bytes = bytes.min(model.len());
                        ring.consume(bytes);
                        model.drain(..bytes);
                    }
                    Step::Shrink(bytes) => ring.shrink_to(bytes),
                    Step::Release => {
                        ring.forget_ahead();
                        prop_assert_eq!(ring.release(), model.is_empty());
                    }
                }
                prop_assert_eq!(ring.parts(0, ring.len()).concat(), model.clone());
            }
            prop_assert_eq!(ring.into_vec(), model);
        }
    }
}
