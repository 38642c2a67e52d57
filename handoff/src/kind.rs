//! Message kinds and their wire numbers.

/// The length of the process index and the address that precede the data in a pages frame.
pub(crate) const PAGES_PREFIX: usize = 12;

/// The kinds of messages, as numbered on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are those of Message")]
pub enum Kind {
    Hello,
    Offer,
    Accept,
    Refuse,
    Layout,
    Pages,
    RoundEnd,
    RoundAck,
    Freezing,
    Section,
    ResidualEnd,
    Prepared,
    Committed,
    Abort,
    Wanted,
}

impl Kind {
    /// All kinds. A kind's wire number is its index in this array plus one.
    pub const ALL: [Kind; 15] = [
        Kind::Hello,
        Kind::Offer,
        Kind::Accept,
        Kind::Refuse,
        Kind::Layout,
        Kind::Pages,
        Kind::RoundEnd,
        Kind::RoundAck,
        Kind::Freezing,
        Kind::Section,
        Kind::ResidualEnd,
        Kind::Prepared,
        Kind::Committed,
        Kind::Abort,
        Kind::Wanted,
    ];

    pub(crate) fn number(self) -> u16 {
        self as u16 + 1
    }

    pub(crate) fn from_number(number: u16) -> Option<Kind> {
        let index = usize::from(number).checked_sub(1)?;
        Kind::ALL.get(index).copied()
    }
}
