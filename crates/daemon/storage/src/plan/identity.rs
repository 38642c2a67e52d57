//! Refuses a migration that would change the identity of a file on which the job [depends](dependents).
//!
//! Before the pause this is a prediction. After the last round the target reports what the files have really got.

use std::path::{Path, PathBuf};

use api::{HeldFile, Mount, Source, Usage};
use cluster_addr::VolumeRecord;
use daemon_node::obstacles::{IdentityLoss, Reason};
use volumes::Time;
use volumes::transfer::Transfer;

use super::{Planner, Result, Stage};
use crate::copies::devices;
use crate::files::dependents::{self, BIRTH, DEVICE, Dependent, Found, INODE};
use crate::files::paths;

impl Planner {
    /// Checks files that the job holds.
    pub(super) fn check_identities(&mut self, files: &[HeldFile], stage: Stage) -> Result<()> {
        let Some(root) = &self.job.root else { return Ok(()) };
        // After a conflict, a volume has no plan.
        if !self.reasons.is_empty() || stage == Stage::Paused && self.job.ignores_identity {
            return Ok(());
        }
        let (mounts, tables) = (&self.storage.mounts, &mut self.lock_tables);
        // This comes first, because a table in memory may list the other files.
        let in_memory = (stage == Stage::Running).then(|| dependents::find_in_memory(root, mounts, tables));
        let Found { mut dependents, undecided } = dependents::find(root, mounts, files, tables, stage == Stage::Paused);
        for dependent in in_memory.unwrap_or_default() {
            let part = if dependent.identity.device.is_some() { DEVICE } else { BIRTH };
            self.note_loss(&dependent, part, IdentityLoss::Unmanaged(None));
        }
        let written = files.iter().filter(|file| file.usage == Usage::Write && self.plan.covers(&file.path));
        self.settled.extend(written.cloned());
        let at_risk = dependents.iter().filter(|it| it.sign.minor_risk().is_none()).map(|it| it.file.clone());
        self.rechecked.extend(at_risk.chain(undecided));
        dependents.sort_by_key(|dependent| dependent.identity.mount);
        for group in dependents.chunk_by(|one, other| one.identity.mount == other.identity.mount) {
            match &group[0].identity.mount.map(|index| self.storage.mounts[index].clone()) {
                Some(mount @ Mount { source: Source::Volume(volume), .. }) if volume.directory().is_none() => {
                    self.check_managed(mount, volume, group, stage)?;
                }
                mount => group.iter().try_for_each(|dependent| self.check_unmanaged(mount.as_ref(), dependent))?,
            }
        }
        Ok(())
    }

    /// Call this if the target lacks only the job's volumes, because a restore fetches nothing else.
    pub(super) fn suggest_checkpoint(&mut self) {
        for reason in &mut self.reasons {
            if let Reason::FileIdentity { loss: IdentityLoss::OneKernel { can_restore }, .. } = reason {
                *can_restore = true;
            }
        }
    }

    /// Only shared storage may keep the identity, and a network file system's device number differs between machines.
    fn check_unmanaged(&mut self, mount: Option<&Mount<Source>>, dependent: &Dependent) -> Result<()> {
        let inner = &*dependent.identity.path;
        let (on_node, directory) = match mount {
            None => (Some(inner.to_owned()), paths::program_directory(inner)),
            Some(Mount { source: Source::Volume(volume), target, .. }) => {
                (Some(Path::new(volume.name()).join(inner)), Some(Path::new(target)))
            }
            Some(_) => (None, None),
        };
        let mut shared = None;
        if let Some(path) = on_node {
            let (ours, theirs) = (self.node.look_up(&path)?, self.transfer.look_up_one(&path)?);
            shared = if self.transfer.is_shared(&path, &ours, &theirs)? { theirs.status } else { None };
        }
        if let Some(part) = dependents::difference(&dependent.identity, shared) {
            self.note_loss(dependent, part, IdentityLoss::Unmanaged(directory.map(Path::to_owned)));
        }
        Ok(())
    }

    fn check_managed(
        &mut self,
        mount: &Mount<Source>,
        volume: &VolumeRecord,
        group: &[Dependent],
        stage: Stage,
    ) -> Result<()> {
        let reserved = devices::reserved(volume, mount.is_root());
        let paths: Vec<PathBuf> = group.iter().map(|it| dependents::in_volume(mount, &it.identity)).collect();
        let identify =
            |transfer: &mut Transfer| transfer.identify(&volume.id, &paths, reserved.filter(|_| mount.is_root()));
        let standby = self.standby.clone().filter(|standby| standby.has(volume));
        let theirs = match &standby {
            Some(standby) => standby.with(identify)?,
            None => identify(&mut self.transfer)?,
        };
        for (index, dependent @ Dependent { identity, .. }) in group.iter().enumerate() {
            if dependent.is_from_image && identity.inode.is_some() {
                let path = Path::new("/").join(&*identity.path);
                let parent = path.parent().filter(|parent| parent.parent().is_some());
                let inner = paths::program_directory(&path).or(parent).and_then(|it| it.strip_prefix("/").ok());
                let directory = inner.map(|inner| Path::new(&mount.target).join(inner));
                self.note_loss(dependent, INODE, IdentityLoss::Unmanaged(directory));
                continue;
            }
            let theirs = &theirs[index];
            let device = match mount.is_root() {
                true => reserved.filter(|_| theirs.has_overlay || theirs.is_overlay_free && stage == Stage::Running),
                false => theirs.device,
            };
            if let Some(ours) = identity.device.filter(|ours| Some(*ours) != device) {
                let loss = match Some(ours) == reserved {
                    false => IdentityLoss::Unreserved,
                    true if theirs.shares_kernel() => IdentityLoss::OneKernel { can_restore: false },
                    true => IdentityLoss::DeviceTaken(ours),
                };
                self.note_loss(dependent, DEVICE, loss);
            }
            if identity.born_ms.is_some() && identity.born_ms != theirs.born.map(Time::unix_ms) {
                match stage {
                    Stage::Paused => self.note_loss(dependent, BIRTH, IdentityLoss::CreatedLate),
                    Stage::Running => {
                        self.unborn.extend(standby.as_ref().map(|_| (volume.id.clone(), paths[index].clone())))
                    }
                }
            }
        }
        Ok(())
    }

    /// Gives the standby copy the birth times that the job depends on.
    pub(super) fn send_birth_times(&mut self) -> Result<()> {
        let Some(standby) = &self.standby else { return Ok(()) };
        std::mem::take(&mut self.unborn).chunk_by(|one, other| one.0 == other.0).try_for_each(|files| {
            let paths = Vec::from_iter(files.iter().map(|(_, path)| path.as_os_str().as_encoded_bytes()));
            standby.with(|transfer| transfer.set_birth_times(&files[0].0, &paths))
        })
    }

    /// Records one obstacle for each cause, or one warning for each kind of file.
    fn note_loss(&mut self, Dependent { file, sign, .. }: &Dependent, part: &'static str, loss: IdentityLoss) {
        let (file, target) = (format!("{} {}", sign.describe(), file.path.display()), &self.job.participants.target);
        if let Some(risk) = sign.minor_risk().or(self.job.ignores_identity.then_some("fail or lose data")) {
            if !self.notes.iter().any(|note| note.starts_with(sign.describe())) {
                self.notes.push(format!("{file} gets another {part} on node {target}, so the job may {risk}"));
            }
        } else if !self
            .reasons
            .iter()
            .any(|it| matches!(it, Reason::FileIdentity { loss: known, .. } if *known == loss))
        {
            self.reasons.push(Reason::FileIdentity { file, part, loss });
        }
    }
}
