//! Collects pages at regular intervals, from which the properties of all pages can be estimated.

use std::io;

use checkpoint_model::ranges::SpanSet;

use crate::PAGE;

/// One in every `stride` of the pages that were offered.
pub(crate) struct Excerpt {
    stride_bytes: u64,
    /// The bytes to skip before the next page.
    skip: u64,
    pub pages: Vec<u8>,
}

impl Excerpt {
    pub fn new(stride: usize) -> Excerpt {
        Excerpt { stride_bytes: (stride.max(1) as u64).saturating_mul(PAGE), skip: 0, pages: Vec::new() }
    }

    /// Offers these pages. One that can't be read, because the job has just freed it, is left out.
    pub fn offer(&mut self, spans: &SpanSet, read: impl Fn(u64, &mut [u8]) -> io::Result<()>) {
        let mut page = [0; PAGE as usize];
        for span in spans.spans() {
            while self.skip < span.length() {
                if read(span.start + self.skip, &mut page).is_ok() {
                    self.pages.extend_from_slice(&page);
                }
                self.skip = self.skip.saturating_add(self.stride_bytes);
            }
            self.skip -= span.length();
        }
    }
}
