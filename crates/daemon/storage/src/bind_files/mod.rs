//! The files of [binds](crate::binds) on this node: origins, their [`copies`], and the [`loan`] of a writable one.

pub mod copies;
pub(crate) mod loan;

use std::io;
use std::path::{Path, PathBuf};

use api::Bind;
use volumes::transfer::Transfer;
use volumes::{CopyState, Location, Mark, Selection, Side, Storage, StorageError};

use crate::bind_files;
use crate::bind_files::loan::{Fingerprint, Loan, is_writable};

/// As `absence`, from the file's lookup.
pub(crate) fn absence_in(path: &Path, found: &volumes::Lookup) -> Option<Mark> {
    let ((depth, mark), status) = found.mark.clone().zip(found.status)?;
    let is_own = depth + 1 == path.components().count();
    (is_own && mark.state != CopyState::Complete && !mark.is_modified(&status)).then_some(mark)
}

/// The file or directory that a job mounts for a bind on this node.
///
/// # Errors
/// If the copy of a file is missing.
pub(crate) fn source(storage: &Storage, bind: &Bind) -> Result<PathBuf, StorageError> {
    let Some(copy) = &bind.copy else { return Ok(PathBuf::from(&bind.resolved)) };
    let directory = storage.path(&Location::Scratch(copy.clone()))?;
    if !bind.is_file {
        return Ok(directory);
    }
    let file = std::fs::read_dir(&directory).and_then(|mut all| all.next().ok_or(io::ErrorKind::NotFound)?);
    file.map(|file| file.path()).map_err(at(&directory))
}

/// The directory and the entries to copy, for a bind with this source.
pub(crate) fn tree<'a>(bind: &Bind, source: &'a Path) -> (&'a Path, Selection) {
    match source.parent().zip(source.file_name()).filter(|_| bind.is_file) {
        Some((directory, name)) => (directory, Selection::Files([name.as_encoded_bytes().to_vec().into()].into())),
        None => (source, Selection::all()),
    }
}

pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> StorageError + '_ {
    move |source| StorageError::File { side: Side::Local, path: path.to_owned(), source }
}

/// Plans to copy a bind's `source` to a new scratch directory.
///
/// # Errors
/// As [`Transfer::plan_copy`].
pub(crate) fn plan(transfer: &mut Transfer, bind: &Bind, source: &Path, copy: &str) -> Result<(), StorageError> {
    let source = source.canonicalize().map_err(at(source))?;
    match bind_files::tree(bind, &source) {
        (directory, Selection::Files(names)) if is_writable(bind) && bind.copy.is_none() => {
            let names = Vec::from_iter(names.iter().map(|name| name.as_slice()));
            let owner = loan::loan_owner(bind, new_loan(copy, &source));
            transfer.plan_files(&owner, directory, &names, &Location::Scratch(copy.to_owned()))
        }
        (directory, selection) => transfer.plan_copy(&bind.id, directory, selection, copy),
    }
}

/// Notes in a writable bind that its new copy was made from the origin. `file` is one of the two.
pub(crate) fn lend(bind: &mut Bind, file: &Path) {
    bind.base = bind.copy.as_deref().and_then(|copy| new_loan(copy, file)).map(|loan| loan.to_string());
}

fn new_loan<'a>(copy: &'a str, file: &Path) -> Option<Loan<'a>> {
    Some(Loan { base: Fingerprint::of(file), time: copies::Name::parse(copy)?.time })
}
