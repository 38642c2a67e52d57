//! Plans the [binds](crate::binds) and aliases of a migrating job.
//!
//! The target mounts the origin if it has that with the content that the job sees. Otherwise it gets a new copy.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{Alias, Bind, HeldFile};
use daemon_node::obstacles::Reason;
use volumes::{Location, Selection, Side, Status, StorageError};

use super::{Planner, Result};
use crate::bind_files::copies::{self, Temporary};
use crate::bind_files::{self, loan};
use crate::files::job_root::Pinned;

impl Planner {
    /// Plans the bind at `target`, and changes it to what the target mounts. Returns whether those are other files.
    pub(super) fn plan_bind(&mut self, target: &Path, bind: &mut Bind, files: &[HeldFile]) -> Result<bool> {
        let (mut source, node) = (bind_files::source(&self.node, bind)?, self.job.participants.target.clone());
        let name = copies::new_name(&self.job.id, bind);
        self.scratch.extend(bind.copy.clone().map(Location::Scratch));
        match self.replaced(target, &source) {
            // An editor has replaced the file. The job keeps the old one, as it would on this node.
            Some(seen) if bind.is_file && !loan::is_writable(bind) => source = self.stage(bind, &seen)?,
            Some(_) => {
                self.reasons.push(Reason::MountReplaced(target.to_owned()));
                return Ok(true);
            }
            None if bind.copy.is_none() && self.is_shared(bind, &source)? => return Ok(false),
            None if bind.must_be_shared => {
                self.reasons.push(Reason::MountNotShared(source));
                return Ok(false);
            }
            None if bind.is_on(&node) && self.plan_return(target, bind, &source, files)? => {
                *bind = bind.origin();
                return Ok(true);
            }
            None => {}
        }
        bind_files::plan(&mut self.transfer, bind, &source, &name)?;
        if bind.copy.replace(name).is_none() && loan::is_writable(bind) {
            bind_files::lend(bind, &source);
        }
        Ok(true)
    }

    /// Refuses an alias whose path in its volume now leads to another file.
    pub(super) fn check_alias(&mut self, target: &Path, alias: &Alias) {
        let is_replaced = match self.storage.volume_of(alias).and_then(|volume| volume.directory()) {
            Some(directory) => self.replaced(target, &Path::new(directory).join(&alias.path)).is_some(),
            None if alias.path.is_empty() => false,
            None => {
                let inode = |path: &Path| Some(self.job.root.as_ref()?.pin(path)?.status.inode);
                inode(target).is_some_and(|seen| inode(&Path::new(&alias.of).join(&alias.path)) != Some(seen))
            }
        };
        if is_replaced {
            self.reasons.push(Reason::MountReplaced(target.to_owned()));
        }
    }

    /// Checks in the pause that the origins to which the job returns still have the files that it uses.
    pub(super) fn recheck_origins(&mut self) -> Result<()> {
        if self.returned.is_empty() {
            return Ok(());
        }
        let found = self.transfer.look_up(&Vec::from_iter(self.returned.iter().map(|(path, _)| path.as_path())))?;
        let changed =
            self.returned.iter().zip(found).find(|((_, ours), it)| !it.status.is_some_and(|it| it.is_alike(ours)));
        self.reasons.extend(changed.map(|((path, _), _)| Reason::FileDiffers(path.clone())));
        Ok(())
    }

    /// What the job sees at `target`, if that is no longer the file at `source`.
    fn replaced(&self, target: &Path, source: &Path) -> Option<Pinned> {
        let seen = self.job.root.as_ref()?.pin(target)?;
        let is_same =
            source.symlink_metadata().is_ok_and(|it| (it.dev(), it.ino()) == (seen.status.device, seen.status.inode));
        (!is_same).then_some(seen)
    }

    /// Copies a file that has lost its path to one from which it can be sent.
    fn stage(&mut self, bind: &Bind, seen: &Pinned) -> Result<PathBuf> {
        let failed = |source| StorageError::File { side: Side::Local, path: bind.path.clone().into(), source };
        let file = File::open(seen.link()).map_err(failed)?;
        let modified = file.metadata().and_then(|found| found.modified()).map_err(failed)?;
        let (name, Status { uid, gid, mode, .. }) = (copies::new_name(&self.job.id, bind), seen.status);
        self.staged.push(Temporary(Arc::clone(&self.node), name.clone()));
        copies::create(&self.node, &name, file, ((uid, gid), mode, modified))
    }

    fn is_shared(&mut self, bind: &mut Bind, source: &Path) -> Result<bool> {
        let (ours, theirs) = (self.node.look_up(source)?, self.transfer.look_up_one(source)?);
        let (is_shared, node) = (self.transfer.is_shared(source, &ours, &theirs)?, &self.job.participants.target);
        bind.shared_with.retain(|name| name != node);
        bind.shared_with.extend((is_shared && *node != bind.node).then(|| node.clone()));
        self.shared.extend((is_shared && loan::is_writable(bind) && !ours.space.is_local).then(|| source.to_owned()));
        Ok(is_shared)
    }

    /// Whether the job can have the origin again. A writable file is then written to it.
    fn plan_return(&mut self, target: &Path, bind: &Bind, source: &Path, files: &[HeldFile]) -> Result<bool> {
        let (origin, source) = (Path::new(&bind.resolved), &source.canonicalize().unwrap_or(source.to_owned()));
        let theirs = self.transfer.look_up_one(origin)?;
        if loan::is_writable(bind) {
            let owner = loan::mark_owner(bind);
            let has_left = bind_files::absence_in(origin, &theirs).is_some_and(|mark| mark.owner == owner);
            let (true, (directory, Selection::Files(names))) = (has_left, bind_files::tree(bind, source)) else {
                return Ok(false);
            };
            let (names, to) = (Vec::from_iter(names.iter().map(|it| it.as_slice())), bind_files::tree(bind, origin).0);
            return self.transfer.plan_files(&owner, directory, &names, &Location::directory(to)).map(|()| true);
        }
        let is_alike =
            self.node.look_up(source)?.status.zip(theirs.status).is_some_and(|(ours, it)| ours.is_alike(&it));
        // The copy that may follow locks the bind's ID on the target.
        let owner = format!("{}-origin", bind.id);
        if theirs.is_diverted || !is_alike || !bind.is_file && !self.transfer.is_alike(&owner, source, origin)? {
            return Ok(false);
        }
        let target = self.job.root.as_ref().map_or_else(|| target.to_owned(), |root| root.resolve(target));
        for inner in files.iter().filter_map(|file| file.path.strip_prefix(&target).ok()) {
            let join = |top: &Path| PathBuf::from_iter(top.components().chain(inner.components()));
            self.returned.extend(self.node.look_up(&join(source))?.status.map(|status| (join(origin), status)));
        }
        Ok(true)
    }
}
