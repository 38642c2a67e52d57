//! The source's messages about the pages that stay behind.

use std::io;

use checkpoint_model::ranges::{Span, SpanSet};
use serde::{Deserialize, Serialize};

use super::PAGE;

/// The most spans in one message, which then has less than 256 KiB.
const SPANS_MAX: usize = 8 << 10;

/// What a [`Notice`] says about its pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// The job still runs, and has dirtied them. The target frees its copies.
    Stale,
    /// The job is paused, and resumes without them.
    Missing,
}

/// One message.
#[derive(Debug, Serialize, Deserialize)]
pub struct Notice {
    pub subject: Subject,
    /// The PID in the job, and the start and end of a span.
    spans: Vec<(u32, u64, u64)>,
}

impl Notice {
    /// Sends the pages of these processes in at least one message.
    pub fn send<'a>(
        subject: Subject,
        pages: impl Iterator<Item = (u32, &'a SpanSet)>,
        send: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let all = pages.flat_map(|(process, set)| set.spans().iter().map(move |span| (process, span.start, span.end)));
        let mut all = all.peekable();
        loop {
            let notice = Notice { subject, spans: all.by_ref().take(SPANS_MAX).collect() };
            send(&rmp_serde::to_vec_named(&notice).map_err(io::Error::other)?)?;
            if all.peek().is_none() {
                return Ok(());
            }
        }
    }

    pub fn from_bytes(bytes: &[u8]) -> io::Result<Notice> {
        let notice: Notice = rmp_serde::from_slice(bytes).map_err(io::Error::other)?;
        if notice.spans.iter().all(|(_, start, end)| start < end && (start | end).is_multiple_of(PAGE)) {
            Ok(notice)
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, "a range of pages is empty or unaligned"))
        }
    }

    /// The pages of each process.
    pub fn pages(&self) -> impl Iterator<Item = (u32, SpanSet)> {
        let by_process = self.spans.chunk_by(|one, other| one.0 == other.0);
        by_process.map(|spans| (spans[0].0, spans.iter().map(|&(_, start, end)| Span { start, end }).collect()))
    }
}
