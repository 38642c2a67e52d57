//! Checks that the target protects the job and its files as well as the source does.
//!
//! Copies keep their numeric owners, modes and ACLs. That protects them only if the numbers stand for the same accounts,
//! and if the directories that the target has already admit no other users. Images and scratch directories are in a
//! directory that only root can enter, so only their encryption matters.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde_bytes::ByteBuf;

use super::protocol::{Request, Response};
use super::{Conflict, Transfer, bytes};
use crate::copies::root::Root;
use crate::copies::storage::{Storage, relative};
use crate::error::{At, Result, StorageError};
use crate::files::access::{self, Account, Permissions};
use crate::files::scan::Item;

/// How the target gets a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Arrival {
    /// It gets the permissions that it has on the source.
    Copied,
    /// The job uses the target's own file.
    Adopted,
    /// Its content is encrypted on the source.
    Encrypted,
}

/// What was planned since the last check.
#[derive(Debug, Default)]
pub(super) struct Exposure {
    paths: BTreeSet<(PathBuf, Arrival)>,
    /// Each account with a file that favors it; `None` for that of a process.
    accounts: BTreeMap<Account, Option<PathBuf>>,
    checked: BTreeSet<Account>,
    /// An encrypted file whose copy is in migd's own directory.
    decrypted: Option<PathBuf>,
}

impl Exposure {
    /// Notes copied entries. They are visible unless they go to migd's own directory. The directories above a top entry are
    /// the target's.
    pub fn add_items(
        &mut self,
        root: &Root,
        is_visible: bool,
        is_top: impl Fn(&[u8]) -> bool,
        items: impl IntoIterator<Item = Item>,
    ) -> Result<()> {
        let mut last_encrypted: Option<PathBuf> = None;
        for Item { ref path, ref status } in items.into_iter().filter(|item| is_visible || item.status.has_flags) {
            let mut permissions = Permissions::of_mode(status);
            if status.has_flags || permissions.favors_a_group() {
                permissions = Permissions::read(&root.folder, path).at(|| root.shown(path))?.unwrap_or(permissions);
            }
            if permissions.is_encrypted && last_encrypted.as_ref().is_none_or(|it| !root.shown(path).starts_with(it)) {
                let path = last_encrypted.insert(root.shown(path)).clone();
                match is_visible {
                    true => drop(self.paths.insert((path, Arrival::Encrypted))),
                    false => self.decrypted = Some(path),
                }
            }
            if is_visible {
                permissions.favored().for_each(|account| self.add_account(account, || Some(root.shown(path))));
                if is_top(path) {
                    self.paths.insert((root.shown(path), Arrival::Copied));
                }
            }
        }
        Ok(())
    }

    fn add_account(&mut self, account: Account, path: impl FnOnce() -> Option<PathBuf>) {
        if !account.is_universal() && !self.checked.contains(&account) {
            self.accounts.entry(account).or_insert_with(path);
        }
    }
}

impl Transfer {
    /// Notes the accounts of the job's processes for [`Transfer::exposure`].
    pub fn note_accounts(&mut self, accounts: impl IntoIterator<Item = Account>) {
        accounts.into_iter().for_each(|account| self.exposure.add_account(account, || None));
    }

    /// Notes a file that the target creates with the source's permissions, or, if it `is_adopted`, has already.
    pub fn note_file(&mut self, path: &Path, is_adopted: bool) {
        self.exposure.paths.insert((path.to_owned(), if is_adopted { Arrival::Adopted } else { Arrival::Copied }));
    }

    /// Checks what was planned and noted since the last call. A target of release 0.5 can't tell.
    ///
    /// # Errors
    /// If a file or an account can't be read on either node, or the connection breaks.
    pub fn exposure(&mut self) -> Result<Option<Conflict>> {
        if let Some(path) = self.exposure.decrypted.take() {
            return Ok(Some(Conflict::Unencrypted(path)));
        }
        let (top, mut files) = (self.storage.top()?, Vec::new());
        for (path, arrival) in std::mem::take(&mut self.exposure.paths) {
            let ours = Permissions::along(&top, relative(&path)).at(|| path.clone())?;
            if ours.len() < path.components().count() {
                // The job has removed it.
                continue;
            }
            let is_protected = !access::is_reachable_by_all(&ours);
            let relevant = ours.iter().skip(if is_protected { 0 } else { ours.len() - 1 });
            for account in relevant.flat_map(Permissions::favored) {
                self.exposure.add_account(account, || Some(path.clone()));
            }
            files.extend((is_protected || arrival != Arrival::Copied).then_some((path, arrival, ours)));
        }
        let accounts = std::mem::take(&mut self.exposure.accounts);
        if self.has_target_of_0_5 || files.is_empty() && accounts.is_empty() {
            return Ok(None);
        }
        let request =
            Request::Access(files.iter().map(|it| bytes(&it.0)).collect(), accounts.keys().copied().collect());
        let (paths, names) = match self.connection.call(&request)? {
            Response::Access(paths, names) if (paths.len(), names.len()) == (files.len(), accounts.len()) => {
                (paths, names)
            }
            _ => return Err(StorageError::unexpected()),
        };
        for ((account, path), theirs) in accounts.into_iter().zip(names) {
            let ours = account.name().at(|| account.to_string().into())?;
            if let Some(theirs) = theirs.filter(|theirs| ours.as_ref() != Some(theirs)) {
                return Ok(Some(Conflict::OtherAccount { account, ours, theirs, path }));
            }
            self.exposure.checked.insert(account);
        }
        Ok(files.into_iter().zip(paths).find_map(|((path, arrival, ours), mut theirs)| {
            // A listed directory gets the source's permissions.
            for (depth, theirs) in theirs.iter_mut().enumerate().filter(|_| arrival != Arrival::Encrypted) {
                if self.is_listed(&path.components().take(depth + 1).collect::<PathBuf>()) {
                    theirs.clone_from(&ours[depth]);
                }
            }
            judge(path, arrival, &ours, theirs)
        }))
    }
}

/// The target's response to [`Request::Access`].
pub(super) fn describe(storage: &Storage, paths: &[ByteBuf], accounts: &[Account]) -> Result<Response> {
    let (top, paths) = (storage.top()?, paths.iter().map(|path| Path::new(OsStr::from_bytes(path))));
    let paths = paths.map(|path| Permissions::along(&top, relative(path)).at(|| path.to_owned()));
    let names = accounts.iter().map(|account| account.name().at(|| account.to_string().into()));
    Ok(Response::Access(paths.collect::<Result<_>>()?, names.collect::<Result<_>>()?))
}

fn judge(path: PathBuf, arrival: Arrival, ours: &[Permissions], mut theirs: Vec<Permissions>) -> Option<Conflict> {
    if arrival == Arrival::Encrypted {
        // New files inherit the encryption of their directory.
        return theirs.last().is_none_or(|it| !it.is_encrypted).then_some(Conflict::Unencrypted(path));
    }
    // The missing components are created as they are on the source.
    theirs.truncate(ours.len() - usize::from(arrival == Arrival::Copied));
    theirs.extend_from_slice(&ours[theirs.len()..]);
    let at = access::first_widening(ours, &theirs)?;
    Some(Conflict::Exposed { barrier: path.components().take(at + 1).collect(), wanted: ours[at].clone(), path })
}
