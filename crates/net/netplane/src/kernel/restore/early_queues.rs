//! How the queues of an early socket relate to the [copies of the source's](crate::queues). No I/O.

/// The receive queue of an early socket.
#[derive(Debug, Default)]
pub(super) struct Unread {
    pub bytes: usize,
    /// All bytes that it has got, modulo 2^32.
    pub added: u32,
    pub state: Likeness,
}

/// How that relates to the copy of the source's queue.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Likeness {
    #[default]
    Equal,
    /// It has missed an update.
    Behind,
    /// An update has failed, so the socket must be rebuilt.
    Unknown,
}

/// The send queue of an early socket.
#[derive(Debug, Default)]
pub(super) struct Unsent {
    /// The socket has this many bytes from the start of the copy, unless they are stale.
    pub bytes: usize,
    /// The length of the copy of the source's queue.
    pub copied: usize,
    pub is_stale: bool,
}

impl Unsent {
    /// Notes an [update](crate::queues::Update) of the copy.
    pub fn follow(&mut self, keep: usize, added: usize) {
        self.is_stale |= self.bytes > 0 && keep != self.copied;
        self.copied = keep + added;
    }
}
