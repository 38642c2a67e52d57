//! x

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::Bind;

use crate::bind_files::copies;

/// The first letter of a writable bind's ID. The others are hexadecimal digits.
pub(crate) const WRITABLE: char = 'w';

/// Notes in a writable bind that its new copy was made from the origin. `file` is one of the two.
///
/// The base becomes `FINGERPRINT@TIME`. The time is that in the copy's name, and identifies this *loan* of the origin.
pub(crate) fn lend(bind: &mut Bind, file: &Path) {
    let name = bind.copy.as_deref().and_then(copies::Name::parse);
    bind.base = name.map(|name| format!("{}@{}", fingerprint(file).unwrap_or_default(), name.time));
}

/// The owner in the origin's mark during the loan to which this bind's copy belongs.
pub(crate) fn mark_owner(bind: &Bind) -> String {
    loan_owner(bind, base(bind).map(|(_, loan)| loan))
}

/// `ID-TIME`. With only the bind's ID, a repeated write-back would overwrite an origin that a later run has taken.
pub(crate) fn loan_owner(bind: &Bind, loan: Option<&str>) -> String {
    loan.map_or_else(|| bind.id.clone(), |loan| format!("{}-{loan}", bind.id))
}

/// The fingerprint and the loan that [`lend`] has noted.
pub(crate) fn base(bind: &Bind) -> Option<(&str, &str)> {
    bind.base.as_deref()?.split_once('@')
}

/// A file's size and modification time, which its copies have too.
pub(crate) fn fingerprint(file: &Path) -> Option<String> {
    file.metadata().ok().map(|found| format!("{} {}.{:09}", found.len(), found.mtime(), found.mtime_nsec()))
}

pub(crate) fn is_writable(bind: &Bind) -> bool {
    bind.id.starts_with(WRITABLE)
}
