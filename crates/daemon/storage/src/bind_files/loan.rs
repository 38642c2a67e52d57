//! The types behind the strings of a stored [`Bind`]. No other module reads or writes their encoding.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::Bind;
use daemon_node::ids;

/// Whether a job may write to a bind. The ID of a writable one has a `w` before its hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    ReadOnly,
    Writable,
}

impl Access {
    pub fn of(bind: &Bind) -> Access {
        if bind.id.starts_with('w') { Access::Writable } else { Access::ReadOnly }
    }

    pub fn new_id(self) -> String {
        format!("{}{:016x}", if self == Access::Writable { "w" } else { "" }, ids::number())
    }
}

pub(crate) fn is_writable(bind: &Bind) -> bool {
    Access::of(bind) == Access::Writable
}

/// A file's size and modification time, which its copies have too. It is stored as `SIZE SECONDS.NANOSECONDS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    bytes: u64,
    modified: (i64, i64),
}

impl Fingerprint {
    pub fn of(file: &Path) -> Option<Fingerprint> {
        file.metadata().ok().map(|it| Fingerprint { bytes: it.len(), modified: (it.mtime(), it.mtime_nsec()) })
    }

    fn parse(text: &str) -> Option<Fingerprint> {
        let [bytes, seconds, nanoseconds] = Vec::from_iter(text.split([' ', '.'])).try_into().ok()?;
        Some(Fingerprint { bytes: bytes.parse().ok()?, modified: (seconds.parse().ok()?, nanoseconds.parse().ok()?) })
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}.{:09}", self.bytes, self.modified.0, self.modified.1)
    }
}

/// The period in which a job has a copy in place of a writable origin. It is stored as `FINGERPRINT@TIME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Loan<'a> {
    /// The origin when the copy was made.
    pub base: Option<Fingerprint>,
    /// The time in the name of that first copy, which identifies the loan.
    pub time: &'a str,
}

impl Loan<'_> {
    /// The loan to which a bind's copy belongs.
    pub fn of(bind: &Bind) -> Option<Loan<'_>> {
        let (base, time) = bind.base.as_deref()?.split_once('@')?;
        Some(Loan { base: Fingerprint::parse(base), time })
    }
}

impl fmt::Display for Loan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.base.iter().try_for_each(|base| base.fmt(f))?;
        write!(f, "@{}", self.time)
    }
}

/// The owner in the origin's mark during the loan to which this bind's copy belongs.
pub(crate) fn mark_owner(bind: &Bind) -> String {
    loan_owner(bind, Loan::of(bind))
}

/// `ID-TIME`. With only the bind's ID, a repeated write-back would overwrite an origin that a later run has taken.
pub(super) fn loan_owner(bind: &Bind, loan: Option<Loan<'_>>) -> String {
    loan.map_or_else(|| bind.id.clone(), |loan| format!("{}-{}", bind.id, loan.time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_that_of_release_0_4() {
        let mut bind = Bind::default();
        for (text, base) in [("12 -3.000000045@0a", Some(Fingerprint { bytes: 12, modified: (-3, 45) })), ("@0a", None)]
        {
            (bind.id, bind.base) = ("w1f".to_owned(), Some(text.to_owned()));
            let loan = Loan { base, time: "0a" };
            assert_eq!((Loan::of(&bind), loan.to_string()), (Some(loan), text.to_owned()));
            assert_eq!((Access::of(&bind), mark_owner(&bind)), (Access::Writable, "w1f-0a".to_owned()));
        }
    }
}
