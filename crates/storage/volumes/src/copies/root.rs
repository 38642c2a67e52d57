//! An open tree of this node: its entries, marks and mount points.

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::{fs, io};

use serde_bytes::ByteBuf;
use xxhash_rust::xxh3::Xxh3;

use super::lookup::Space;
use super::mark::{self, CopyState, Mark, Marker, Sealing};
use crate::error::{At, Result, is_gone};
use crate::files::content::Digest;
use crate::files::flags;
use crate::files::listing::Listing;
use crate::files::mount_table::{self, Mount};
use crate::files::scan::{self, Item, Selection};
use crate::files::status::{FileKind, Status, Time};
use crate::files::tree::{DirHandle, proc_path};
use crate::files::users::{self, User};
use crate::image::{Image, birth_times};

/// An open tree.
#[derive(Debug)]
pub struct Root {
    pub(crate) folder: DirHandle,
    pub(crate) image: Option<Image>,
    pub(crate) node: String,
}

impl Root {
    /// Lists the tree's entries, each directory before its content.
    ///
    /// # Errors
    /// As readdir(3).
    pub fn scan(&self, selection: &Selection) -> Result<Listing> {
        let mut items = Listing::default();
        self.walk(selection, |item| {
            items.push(item);
            Ok(())
        })?;
        Ok(items)
    }

    /// As [`Root::scan`], but passes each entry to `take` instead of keeping it.
    ///
    /// # Errors
    /// As readdir(3), and that of `take`.
    pub fn walk(&self, selection: &Selection, mut take: impl FnMut(Item) -> Result<()>) -> Result<()> {
        scan::scan(&self.folder, selection, &mut take)
    }

    /// As [`Root::walk`], without the files that `migd cp` has yet to put in their places.
    pub(crate) fn walk_settled(&self, selection: &Selection, mut take: impl FnMut(Item) -> Result<()>) -> Result<()> {
        self.walk(selection, |item| if item.is_staged() { Ok(()) } else { take(item) })
    }

    /// The inode numbers and birth times of the entries.
    pub(crate) fn birth_times(&self) -> Result<Vec<(u64, Time)>> {
        let mut times = Vec::new();
        self.walk_settled(&Selection::all(), |Item { status, .. }| {
            times.extend(status.born.map(|born| (status.inode, born)));
            Ok(())
        })?;
        Ok(times)
    }

    /// Removes the files that an interrupted `migd cp` has left. None may be under way.
    ///
    /// # Errors
    /// As unlink(2).
    pub fn remove_staged(&self) -> Result<()> {
        let items = self.scan(&Selection::all())?;
        let mut staged = items.iter().filter(Item::is_staged);
        staged.try_for_each(|Item { path, .. }| self.folder.unlink(&path, false).at(|| self.shown(&path)))?;
        self.sync()
    }

    /// The status of an entry, if it exists.
    ///
    /// # Errors
    /// As statx(2).
    pub fn status(&self, path: &[u8]) -> Result<Option<Status>> {
        scan::status(&self.folder, path).at(|| self.shown(path))
    }

    /// Gives the inodes of an image these birth times. None of its files may be open.
    pub(crate) fn set_birth_times(&mut self, mut times: Vec<(u64, Time)>) -> Result<()> {
        let present = HashMap::<_, _>::from_iter(self.birth_times()?);
        times.retain(|(inode, time)| present.get(inode).is_some_and(|born| born != time));
        if let Some(image) = self.image.as_mut().filter(|_| !times.is_empty())
            && !image
                .edit_unmounted(&mut self.folder, |device| birth_times::set(device, &times))
                .at(|| self.shown(&[]))?
        {
            tracing::warn!(image = ?self.shown(&[]), "can't set birth times, because the image is mounted elsewhere");
        }
        Ok(())
    }

    /// The path of an entry, for messages.
    pub fn shown(&self, path: &[u8]) -> PathBuf {
        self.folder.shown(path)
    }

    /// A path by which other processes of the node reach the tree, while it is open.
    pub fn proc_path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.folder.as_fd().as_raw_fd()).into()
    }

    /// The image, if it is a managed volume.
    pub fn image(&self) -> Option<&Image> {
        self.image.as_ref()
    }

    /// Whether the tree is empty, apart from `lost+found`.
    ///
    /// # Errors
    /// As readdir(3).
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.folder.names(&[]).at(|| self.shown(&[]))?.iter().all(|name| name == b"lost+found"))
    }

    /// Reads the mark of the tree's root.
    ///
    /// # Errors
    /// As getxattr(2).
    pub fn mark(&self) -> Result<Option<Mark>> {
        Mark::read(&self.folder, &[]).at(|| self.shown(&[]))
    }

    /// Durably marks the tree as a copy of the volume `owner`. Marks go on the root and on the mount points in `items`.
    ///
    /// # Errors
    /// As setxattr(2): `Unsupported` on a file system without trusted attributes.
    pub fn set_mark(&self, owner: &str, state: CopyState, items: &Listing) -> Result<()> {
        let inner = items.iter().filter(|item| !item.path.is_empty() && is_marked(item)).map(|item| item.path);
        inner.chain([Vec::new()]).try_for_each(|path| self.mark_at(&path, owner, |it, file| it.set(file, state)))?;
        // With its new mark, the tree can't be retired again.
        self.reinstate()
    }

    /// Durably marks a copy of the volume `owner` as stale since an earlier time, in milliseconds since 1970.
    ///
    /// # Errors
    /// As [`Root::set_mark`].
    pub fn mark_stale_since(&self, owner: &str, since_ms: u64) -> Result<()> {
        for Item { path, .. } in self.scan(&self.own_selection(owner)?)?.iter().rev().filter(is_marked) {
            self.mark_at(&path, owner, |marker, file| marker.backdate(file, since_ms))?;
        }
        Ok(())
    }

    /// Durably marks an unmodified copy of the volume `owner` as stale, without changing [`Mark::current_at`].
    ///
    /// # Errors
    /// As [`Root::set_mark`].
    pub fn mark_stale_unchanged(&self, owner: &str) -> Result<()> {
        let as_of = self.mark()?.and_then(|mark| mark.current_at()).unwrap_or(Time(0, 0));
        for Item { path, .. } in self.scan(&self.own_selection(owner)?)?.iter().rev().filter(is_marked) {
            self.mark_at(&path, owner, |marker, file| marker.set_stale(file, as_of, Sealing::Sealed))?;
        }
        Ok(())
    }

    pub(crate) fn mark_at(
        &self,
        path: &[u8],
        owner: &str,
        set: impl FnOnce(Marker<'_>, &fs::File) -> io::Result<()>,
    ) -> Result<()> {
        let marked = mark::open(&self.folder, path).and_then(|file| {
            set(Marker { owner, node: &self.node }, &file)?;
            file.sync_all()
        });
        marked.at(|| self.shown(path))
    }

    /// Removes the tree's marks, which makes it an ordinary directory again.
    ///
    /// # Errors
    /// As removexattr(2).
    pub fn remove_marks(&self, items: &Listing) -> Result<()> {
        self.reinstate()?;
        for Item { path, .. } in items.iter().filter(is_marked) {
            let removed =
                mark::open(&self.folder, &path).and_then(|file| mark::remove(&file).and_then(|()| file.sync_all()));
            removed.at(|| self.shown(&path))?;
        }
        Ok(())
    }

    /// Lists the mount points in the tree by relative path, outermost first.
    ///
    /// # Errors
    /// When /proc can't be read.
    pub fn mount_points(&self) -> Result<Vec<Vec<u8>>> {
        let mut points: Vec<_> = self.mounts()?.into_iter().map(|mount| mount.point).collect();
        points.sort();
        points.dedup();
        Ok(points)
    }

    /// The mounts in the tree, with relative mount points.
    pub(crate) fn mounts(&self) -> Result<Vec<Mount>> {
        if self.image.is_some() {
            return Ok(Vec::new());
        }
        let read = || Ok::<_, io::Error>((fs::read_link(proc_path(&self.folder))?, mount_table::read()?));
        let (own, table) = read().at(|| self.shown(&[]))?;
        let prefix = own.join("").into_os_string().into_vec();
        let relative = |mut mount: Mount| {
            mount.point = mount.point.strip_prefix(&prefix[..])?.to_vec();
            Some(mount)
        };
        Ok(table.into_iter().filter_map(relative).collect())
    }

    /// Syncs the tree's file system. Afterwards the next write through any mapping updates the file's timestamps.
    ///
    /// # Errors
    /// As syncfs(2).
    pub fn sync(&self) -> Result<()> {
        rustix::fs::syncfs(&self.folder).at(|| self.shown(&[]))
    }

    /// Hashes the paths, sizes and mtimes of the tree's files. A complete copy has the same fingerprint.
    ///
    /// # Errors
    /// As [`Root::scan`].
    pub fn fingerprint(&self, selection: &Selection) -> Result<Digest> {
        let mut hasher = Xxh3::new();
        for Item { path, status } in self.scan(selection)?.iter() {
            // A restore recreates sockets, which changes directory timestamps, so ignore both.
            let version = match status.kind {
                FileKind::Regular | FileKind::Symlink => Some((status.size, status.modified)),
                FileKind::Socket => continue,
                _ => None,
            };
            hasher.update(&rmp_serde::to_vec(&(ByteBuf::from(path), version)).expect("it is plain data"));
        }
        Ok(Digest::from_bits(hasher.digest128()))
    }

    /// Whether the tree's file system supports marks.
    ///
    /// # Errors
    /// As statvfs(3).
    pub fn supports_marks(&self) -> Result<bool> {
        Ok(Space::of(&self.folder).at(|| self.shown(&[]))?.supports_marks)
    }

    /// Selects the whole tree except nested mounts that aren't marked as belonging to `owner`.
    ///
    /// # Errors
    /// As [`Root::mount_points`].
    pub fn own_selection(&self, owner: &str) -> Result<Selection> {
        let is_own = |point: &Vec<u8>| {
            Mark::read(&self.folder, point).is_ok_and(|mark| mark.is_some_and(|mark| mark.owner == owner))
        };
        Ok(Selection::AllExcept(
            self.mount_points()?.into_iter().filter(|point| !is_own(point)).map(Into::into).collect(),
        ))
    }

    /// Finds a regular file in the tree that a process has open or mapped.
    ///
    /// # Errors
    /// As [`Root::scan`].
    pub fn find_user(&self) -> Result<Option<(PathBuf, User)>> {
        let items = self.scan(&Selection::all())?;
        let files = || items.iter().filter(|item| item.status.kind == FileKind::Regular && !item.is_staged());
        let user = users::find(&files().map(|item| (item.status.device, item.status.inode)).collect());
        Ok(user.and_then(|user| {
            let item = files().find(|item| (item.status.device, item.status.inode) == user.file)?;
            Some((self.shown(&item.path), user))
        }))
    }

    /// Removes all entries except mount points, excluded directories and their ancestors. Marks are removed last.
    ///
    /// # Errors
    /// As unlink(2).
    pub fn clear(&self, selection: &Selection) -> Result<()> {
        let items = self.scan(selection)?;
        for Item { path, status } in items.iter().rev().filter(|item| !is_marked(item)) {
            match self.folder.unlink(&path, status.kind == FileKind::Directory) {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty || is_gone(&error) => {}
                removed => removed.at(|| self.shown(&path))?,
            }
        }
        for Item { path, .. } in items.iter().filter(|item| is_marked(item) && item.status.is_protected) {
            mark::open(&self.folder, &path).and_then(|file| flags::lift(&file)).at(|| self.shown(&path))?;
        }
        self.remove_marks(&items)
    }
}

/// Whether an entry of a whole tree bears a mark: the root, and each file system mounted beneath it.
pub(crate) fn is_marked(item: &Item) -> bool {
    item.path.is_empty() || item.status.is_mount_root && item.status.kind == FileKind::Directory
}
