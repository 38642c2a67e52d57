//! The job's files on the source: their inventory, and which of them the caller handles.

use std::collections::HashSet;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use checkpoint_descriptors::held_paths::Scope;
use checkpoint_descriptors::job::Process;
use checkpoint_memory::FileMapping;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::held_file::{HeldFile, Usage};
use checkpoint_model::image::TreeImage;
use checkpoint_model::image::layout::MappedFile;
use checkpoint_model::job::{INIT, TrackedProcess};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::{Cause, UnsupportedMemory};
use checkpoint_sandbox::files::hard_links::{LinkFinder, below_root};
use checkpoint_sandbox::files::node_paths::NodePaths;
use checkpoint_sandbox::files::requirements;
use serde_bytes::ByteBuf;
use sys::Pid;

use super::Source;
use crate::files::inventory::{self, Inventory};
use crate::preflight::offer::{Offer, Settled};
use crate::process::file_numbers::{self, FileNumber, Need};

type IsSettled = Box<dyn Fn(&Path) -> bool + Send>;

/// The source's state concerning the job's files.
pub(super) struct Files {
    pub names: LinkFinder,
    is_settled: Option<IsSettled>,
    copied: Vec<PathBuf>,
    /// Mapped files whose content is transferred.
    sent: HashSet<PathBuf>,
    /// This field and the following ones are cached from the offer, to save time in the pause.
    mapped: HashSet<(MappedFile, PathBuf)>,
    identified: HashSet<PathBuf>,
    node: Option<NodePaths>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").field("copied", &self.copied).field("sent", &self.sent).finish_non_exhaustive()
    }
}

impl Files {
    pub fn of(init: Pid) -> Files {
        Files {
            names: LinkFinder::of(init),
            is_settled: None,
            copied: Vec::new(),
            sent: HashSet::new(),
            mapped: HashSet::new(),
            identified: HashSet::new(),
            node: None,
        }
    }

    fn is_copied(&self, path: &Path) -> bool {
        self.copied.iter().any(|copied| path.starts_with(copied))
    }

    fn is_settled(&self, path: &Path) -> bool {
        self.is_copied(path) || self.is_settled.as_ref().is_some_and(|is_settled| is_settled(path))
    }

    fn is_checked(&self, file: &HeldFile) -> bool {
        match file.usage {
            // Only the target can decide whether it needs the contents.
            Usage::Mapped { is_identified: true } => !self.is_copied(&file.path),
            _ => !self.is_settled(&file.path),
        }
    }
}

impl Source {
    /// Lists, sorted by path, every file on the node's file systems that a restore of the running job would access by
    /// path.
    /// `/proc`, `/sys`, devices and the job's own tmpfs mounts are left out.
    ///
    /// # Errors
    /// /proc can't be read.
    pub fn held_files(&self) -> Result<Vec<HeldFile>> {
        Ok(inventory::of_running(&self.inside, &self.inside.living()?, &self.files.names, Scope::All)?.files)
    }

    /// Like [`Source::held_files`], but from the image that [`Source::dump_rest`] returned. Ordinary files cost no
    /// system call.
    ///
    /// # Errors
    /// The job's mounts can't be read.
    pub fn dumped_files(&self, image: &TreeImage) -> Result<Vec<HeldFile>> {
        let frozen = self.frozen.iter().map(|held| &held.frozen);
        let pids: Vec<_> = frozen.map(|own| Process { process: own.process, pid: own.pid }).collect();
        self.with_node_paths(|node| inventory::of_image(self.inside.init, &pids, image, node, &self.files.identified))
    }

    /// Makes the restored processes see the present device and inode numbers of their SQLite databases, for the files
    /// that have a `need`.
    ///
    /// # Errors
    /// See [`Need::Required`].
    pub fn keep_file_numbers(&self, image: &mut TreeImage, need: &dyn Fn(FileNumber) -> Option<Need>) -> Result<()> {
        for held in &self.frozen {
            image.file_numbers.extend(file_numbers::dump(
                (held.frozen.process, held.frozen.pid),
                &image.descriptors,
                need,
            )?);
        }
        Ok(())
    }

    /// The numbers of the file at a path of the job.
    pub fn number_of(&self, path: &Path) -> Option<FileNumber> {
        below_root(self.inside.init, path).metadata().ok().map(|file| (file.dev(), file.ino()))
    }

    /// Calls `look` with the job's mounts, which the offer has usually cached.
    pub(super) fn with_node_paths<T>(&self, look: impl FnOnce(&NodePaths) -> T) -> Result<T> {
        match &self.files.node {
            Some(node) => Ok(look(node)),
            None => self.node_paths().map(|node| look(&node)),
        }
    }

    /// Marks the paths that the caller handles as *settled*, so that the target doesn't check them. Call it before
    /// [`Source::offer`].
    ///
    /// A settled file that is mapped at the time of the offer must be final at the target from then on, unless it is
    /// [copied](Source::mark_copied). Files that the job maps later are opened by [`crate::Target::restore`], and not
    /// before.
    pub fn settle_files(&mut self, is_settled: impl Fn(&Path) -> bool + Send + 'static) {
        self.files.is_settled = Some(Box::new(is_settled));
    }

    /// Names files and trees that the caller copies to the target, as paths in the job without symbolic links. They
    /// count as settled. The caller may modify them on the target until it calls [`crate::Target::restore`], and must
    /// have closed them by then. It must not replace the top directory of a tree. Call this before [`Source::offer`].
    pub fn mark_copied(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        self.files.copied.extend(paths);
        self.files.names.set_copied(&self.files.copied);
    }

    /// Transfers the contents of the mapped files that the target requests: see [`crate::Target::wanted_files`] and
    /// [`Source::send_paths`].
    pub fn send_files(&mut self, paths: impl IntoIterator<Item = String>) {
        self.send_paths(paths.into_iter().map(PathBuf::from));
    }

    /// Adds these paths to the files whose contents are transferred where they are [`Usage::Mapped`] or
    /// [`Usage::MappedShared`]. The job then maps a private copy. Call this before the first round. If it is called
    /// before [`Source::offer`], the target also checks that settled executables among the paths exist in some version.
    pub fn send_paths(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        let Files { sent, mapped, .. } = &mut self.files;
        sent.extend(paths);
        // Processes in nested mount namespaces use different paths for the same files.
        let names = mapped.iter().filter(|(_, path)| sent.contains(path)).map(|(file, _)| file.path.clone());
        let paths = sent.iter().map(|path| path.as_os_str().as_bytes().to_vec());
        self.tracker.send_names(paths.chain(names).collect());
    }

    fn node_paths(&self) -> Result<NodePaths> {
        NodePaths::read(self.inside.init).map_err(|error| Error::system("reading the job's mounts", error))
    }

    /// Reports mappings of unlinked files whose remaining hard link wasn't found.
    pub(super) fn unreachable_mappings(&self, processes: &[TrackedProcess]) -> Result<Vec<Blocker>> {
        let found = inventory::unreachable_mappings(&self.inside, processes, &self.files.names)?;
        let obstacle = |(process, mapping): (u32, FileMapping)| {
            let what = format!("mapping {}", String::from_utf8_lossy(&mapping.file.path));
            Blocker::new(process, what, Cause::Memory(UnsupportedMemory::NameNotFound))
        };
        Ok(found.into_iter().map(obstacle).collect())
    }

    /// Adds the job's files to an offer, and returns the inventory that it is based on.
    pub(super) fn offer_files(&mut self, offer: &mut Offer, processes: &[TrackedProcess]) -> Result<Inventory> {
        let mut inventory = inventory::of_running(&self.inside, processes, &self.files.names, Scope::RegularFiles)?;
        self.files.node = Some(self.node_paths()?);
        self.locks.offered = std::mem::take(&mut inventory.locks);
        let files = &mut self.files;
        let is_unlinkable = |file: &&HeldFile| file.usage == Usage::HardLink && files.is_copied(&file.path);
        if let Some(HeldFile { path, .. }) = inventory.files.iter().find(is_unlinkable) {
            let cause = Cause::NameNotFound { directory: path.clone() };
            return Err(Error::Blocked(vec![Blocker::new(INIT, "open file", cause)]));
        }
        // A program that isn't mapped by its path only has to exist.
        let mapped: HashSet<&Path> = inventory.mapped.iter().map(|(_, path)| path.as_path()).collect();
        let is_only_program =
            |file: &HeldFile| matches!(file.usage, Usage::Mapped { .. }) && !mapped.contains(file.path.as_path());
        offer.files = requirements::offered_files(self.inside.init, &inventory.files, |file| {
            files.is_checked(file) && !is_only_program(file)
        });

        let programs = inventory.programs.iter().filter(|path| !files.is_settled(path) || files.sent.contains(*path));
        offer.programs = programs.map(|path| path.to_string_lossy().into_owned()).collect();
        offer.programs.sort();

        if files.is_settled.is_some() || !files.copied.is_empty() {
            let copied = files.copied.iter().map(|path| ByteBuf::from(path.as_os_str().as_bytes())).collect();
            let stable = inventory.mapped.iter().filter(|(_, path)| !files.is_copied(path));
            let stable = stable.map(|(file, _)| file.clone()).collect();
            offer.settled = Some(Settled { copied, stable });
        }
        let identified = inventory.files.iter().filter(|file| file.usage == Usage::Mapped { is_identified: true });
        files.identified = identified.map(|file| file.path.clone()).collect();
        files.mapped = std::mem::take(&mut inventory.mapped);
        self.send_paths([]);
        Ok(inventory)
    }
}
