//! The new content of a volume, until it takes the old one's place in one step. All functions block.
//!
//! For a managed volume it is a new volume, and the step is a transaction of the store. For a directory it is a sibling,
//! and the step is a rename. Dropping either before that step deletes it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use api::{ApiError, ErrorKind};
use cluster_addr::store::Transaction;
use cluster_addr::{StoredVolume, VolumeRecord};
use daemon_node::ids;
use rustix::fs::{CWD, RenameFlags};
use volumes::archive::ArchiveError;
use volumes::{CopyState, Location, Root, Selection, StorageError};

use super::leftovers;
use super::session::Session;
use crate::attach::directory::Reservation;
use crate::attach::{self, Size};
use crate::copies::{self, Gap, inventory, records};
use crate::upkeep::registration;

pub struct Incoming<'a> {
    session: &'a Session,
    /// What the user has asked for, for messages.
    action: &'a str,
    /// The import's ID in the inventory.
    id: String,
    pub volume: VolumeRecord,
    /// Whether the store has the image's record, or may get it.
    is_kept: bool,
}

impl<'a> Incoming<'a> {
    /// Begins a managed volume.
    pub fn image(session: &'a Session, action: &'a str, name: &str, size: Size) -> Result<Incoming<'a>, ApiError> {
        session.wait(registration::require_complete(&session.node))?;
        let volume = session.wait(attach::format(&session.node, name, size))?;
        leftovers::note_import(&session.node.volumes, &volume.id, Some(&volume));
        Ok(Incoming { session, action, id: volume.id.clone(), volume, is_kept: false })
    }

    /// Begins the new content of a directory volume.
    pub fn directory(session: &'a Session, action: &'a str, volume: VolumeRecord) -> Result<Incoming<'a>, ApiError> {
        let id = ids::new_volume().map_err(ApiError::internal)?;
        let incoming = Incoming { session, action, id, volume, is_kept: false };
        incoming.check_directory()?;
        leftovers::note_import(&session.node.volumes, &incoming.id, Some(&incoming.volume));
        let sibling = incoming.sibling();
        fs::create_dir_all(&sibling)
            .map_err(|error| incoming.failed(format_args!("{}: {error}", sibling.display())))?;
        Ok(incoming)
    }

    /// Durably unpacks the client's archive. The arguments are those of [`volumes::archive::unpack_volume`].
    pub fn fill(&self, from: (&str, bool), inodes: &[(Vec<u8>, u64)]) -> Result<(), ApiError> {
        let location = match self.volume.directory() {
            Some(_) => Location::directory(&self.sibling()),
            None => copies::location(&self.volume),
        };
        let root = self.open(&location)?.ok_or_else(|| self.failed("its new files were deleted"))?;
        let unpacked = volumes::archive::unpack_volume(&root, &mut self.session.input()?, from, inodes);
        unpacked.map_err(|error| self.explain(&error, &root))?;
        root.set_mark(&self.volume.id, CopyState::Complete, &Default::default()).map_err(|error| self.failed(error))
    }

    /// Records the managed volume with a transaction.
    pub fn commit_image(mut self, transaction: &Transaction) -> Result<VolumeRecord, ApiError> {
        let (node, volume) = (&self.session.node, self.volume.clone());
        let committed = self.session.wait(records::commit(&node.store, &volume, transaction));
        // After any other error the write may have been made. The next daemon finds out.
        self.is_kept = !matches!(&committed, Err(error) if error.kind == ErrorKind::Conflict);
        committed
            .map_err(|error| ApiError { message: format!("can't {}: {}", self.action, error.message), ..error })?;
        inventory::note(&node.volumes, &volume);
        leftovers::note_import(&node.volumes, &self.id, None);
        Ok(volume)
    }

    /// Puts the directory in the volume's place, provided that its record is still `before`. Returns whether there was
    /// an old one, which then has the path `kept`.
    pub fn commit_directory(self, before: Option<&StoredVolume>, kept: &Path) -> Result<bool, ApiError> {
        let (session, path) = (self.session, Path::new(self.volume.name()));
        let storage = &session.node.volumes;
        // These keep this node's jobs from starting on the directory, and other nodes from fetching it. Any start that
        // has read the record already fails once it is rewritten.
        let _reservation = session.wait(Reservation::new(vec![self.volume.name().to_owned()]));
        let _lock = storage.lock(&self.volume.id).map_err(|error| self.failed(error))?;
        let exists = self.check_directory()?;
        session.wait(records::put(&session.node.store, before, &self.volume))?;
        let kept = exists.then_some(kept);
        let rename = |from: &Path, to: &Path, flags| {
            volumes::overriding_flags(&[from, to], || Ok(rustix::fs::renameat_with(CWD, from, CWD, to, flags)?))
        };
        let swap = || {
            let mut new = self.sibling();
            // The old content must never have the sibling's name, under which it would be deleted after a crash.
            if let Some(kept) = kept {
                rename(&std::mem::replace(&mut new, kept.to_owned()), kept, RenameFlags::NOREPLACE)?;
            }
            rename(&new, path, if exists { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE })?;
            File::open(path.parent().unwrap_or(path))?.sync_all()
        };
        swap().map_err(|error: io::Error| self.failed(format_args!("can't replace {}: {error}", path.display())))?;
        inventory::note(storage, &self.volume);
        if let Some(old) = kept.map(|kept| self.open(&Location::directory(kept))).transpose()?.flatten() {
            old.scan(&Selection::all()).and_then(|items| old.remove_marks(&items)).map_err(|it| self.failed(it))?;
        }
        Ok(kept.is_some())
    }

    /// Refuses a directory that can't be replaced, and returns whether it exists.
    fn check_directory(&self) -> Result<bool, ApiError> {
        let (node, volume) = (&self.session.node, &self.volume);
        let examine = || -> Result<_, StorageError> {
            if let Some(gap @ Gap::Unmounted(_)) = copies::gap(&node.volumes, volume)? {
                return Ok(Err(self.failed(gap.message(&node.name, volume)).hint("mount it")));
            }
            let Some(root) = node.volumes.open(&copies::location(volume))? else { return Ok(Ok(false)) };
            root.reinstate()?;
            if root.status(&[])?.is_some_and(|it| it.is_mount_root) || !root.mount_points()?.is_empty() {
                let cause =
                    format!("{} is or contains a mount point, so it can't be replaced in one step", volume.name());
                return Ok(Err(self.failed(cause).hint("unmount it first, or use a managed volume")));
            }
            Ok(match root.find_user()? {
                Some((path, user)) => Err(self
                    .failed(format_args!("process {} ({}) uses {}", user.pid, user.command, path.display()))
                    .hint("stop it first")),
                None => Ok(true),
            })
        };
        examine().map_err(|error| self.failed(error))?
    }

    fn explain(&self, error: &ArchiveError, root: &Root) -> ApiError {
        let hint = match error {
            ArchiveError::SeveralVolumes(_) => "choose one with --from NAME".to_owned(),
            _ if error.lacks_space() => {
                let remedy = if root.image().is_some() { "give a larger --size, or free" } else { "free" };
                let cause = format!("the archive is too large for the volume or its disk ({error})");
                return self.failed(cause).hint(format!("nothing was changed; {remedy} some space on that node"));
            }
            _ => "nothing was changed".to_owned(),
        };
        ApiError { kind: ErrorKind::Invalid, ..self.failed(error).hint(hint) }
    }

    fn open(&self, location: &Location) -> Result<Option<Root>, ApiError> {
        self.session.node.volumes.open(location).map_err(|error| self.failed(error))
    }

    fn sibling(&self) -> PathBuf {
        leftovers::sibling(self.volume.name(), &self.id)
    }

    fn failed(&self, cause: impl std::fmt::Display) -> ApiError {
        self.session.failed(self.action, cause)
    }
}

impl Drop for Incoming<'_> {
    fn drop(&mut self) {
        let storage = &self.session.node.volumes;
        if self.is_kept {
            return;
        }
        if self.volume.directory().is_some() {
            leftovers::delete_tree(&self.sibling());
        } else if let Err(error) = copies::discard_new(storage, &self.volume) {
            return tracing::warn!(%error, "can't delete the image of a failed import");
        }
        leftovers::note_import(storage, &self.id, None);
    }
}
