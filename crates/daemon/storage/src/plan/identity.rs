//! Refuses a migration that would change the identity of a file on which the job [depends](dependents). For most SQLite
//! databases the shims can hide the change instead.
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
use crate::files::job_root::JobRoot;
use crate::files::paths;

/// A part of a file's identity that differs on the target.
struct Change {
    dependent: Dependent,
    part: &'static str,
    loss: IdentityLoss,
}

impl Planner {
    /// Checks files that the job holds. In the pause, they `are_late` if the shim has just found them.
    pub(super) fn check_identities(&mut self, files: &[HeldFile], stage: Stage, are_late: bool) -> Result<()> {
        let Some(root) = self.job.root.clone() else { return Ok(()) };
        // After a conflict, a volume has no plan.
        if !self.reasons.is_empty() || stage == Stage::Paused && self.job.ignores_identity {
            return Ok(());
        }
        let (mounts, tables) = (&self.storage.mounts, &mut self.lock_tables);
        // This comes first, because a table in memory may list the other files.
        let in_memory = (stage == Stage::Running).then(|| dependents::find_in_memory(&root, mounts, tables));
        let Found { mut dependents, undecided } =
            dependents::find(&root, mounts, files, tables, stage == Stage::Paused);
        let mut changes = Vec::from_iter(in_memory.into_iter().flatten().map(|dependent| {
            let part = if dependent.identity.device.is_some() { DEVICE } else { BIRTH };
            Change { dependent, part, loss: IdentityLoss::Unmanaged(None) }
        }));
        let written = files.iter().filter(|file| file.usage == Usage::Write && self.plan.covers(&file.path));
        self.settled.extend(written.cloned());
        let at_risk = dependents.iter().filter(|it| it.sign.minor_risk().is_none()).map(|it| it.file.clone());
        self.rechecked.extend(at_risk.chain(undecided.iter().map(|(file, _)| file.clone())));
        if stage == Stage::Running {
            let all = dependents.iter().chain(changes.iter().map(|it| &it.dependent)).filter_map(Dependent::database);
            all.chain(undecided.iter().map(|(_, number)| *number))
                .for_each(|it| _ = self.databases.entry(it).or_default());
        }
        dependents.sort_by_key(|dependent| dependent.identity.mount);
        for group in dependents.chunk_by(|one, other| one.identity.mount == other.identity.mount) {
            match &group[0].identity.mount.map(|index| self.storage.mounts[index].clone()) {
                Some(mount @ Mount { source: Source::Volume(volume), .. }) if volume.directory().is_none() => {
                    changes.extend(self.check_managed(mount, volume, group, stage)?);
                }
                mount => {
                    for dependent in group {
                        changes.extend(self.check_unmanaged(mount.as_ref(), dependent)?);
                    }
                }
            }
        }
        self.judge_changes(&root, changes, stage, are_late);
        Ok(())
    }

    /// Leaves to the shims the changes that they can hide, and reports the others.
    fn judge_changes(&mut self, root: &JobRoot, mut changes: Vec<Change>, stage: Stage, are_late: bool) {
        let listed =
            |change: &Change| change.dependent.database().and_then(|number| self.databases.get(&number).copied());
        // The shim checks the processes of a required database in its dump.
        changes.retain(|change| stage == Stage::Running || listed(change) != Some(true));
        let known = changes.iter().filter(|change| are_late || listed(change).is_some()).map(|it| &it.dependent);
        let kept = dependents::keepable(root, known.filter(|_| !self.transfer.has_target_of_0_5()));
        if stage == Stage::Running && !self.job.ignores_identity {
            self.databases.extend(kept.iter().map(|number| (*number, true)));
        }
        changes.retain(|change| change.dependent.database().is_none_or(|number| !kept.contains(&number)));
        changes.into_iter().for_each(|change| self.note_loss(change));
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
    fn check_unmanaged(&mut self, mount: Option<&Mount<Source>>, dependent: &Dependent) -> Result<Option<Change>> {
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
        let loss = IdentityLoss::Unmanaged(directory.map(Path::to_owned));
        Ok(dependents::difference(&dependent.identity, shared).map(|part| Change {
            dependent: dependent.clone(),
            part,
            loss,
        }))
    }

    fn check_managed(
        &mut self,
        mount: &Mount<Source>,
        volume: &VolumeRecord,
        group: &[Dependent],
        stage: Stage,
    ) -> Result<Vec<Change>> {
        let reserved = devices::reserved(volume, mount.is_root());
        let paths: Vec<PathBuf> = group.iter().map(|it| dependents::in_volume(mount, &it.identity)).collect();
        let identify =
            |transfer: &mut Transfer| transfer.identify(&volume.id, &paths, reserved.filter(|_| mount.is_root()));
        let standby = self.standby.clone().filter(|standby| standby.has(volume));
        let theirs = match &standby {
            Some(standby) => standby.with(identify)?,
            None => identify(&mut self.transfer)?,
        };
        let mut changes = Vec::new();
        for (index, dependent @ Dependent { identity, .. }) in group.iter().enumerate() {
            let mut note = |part, loss| changes.push(Change { dependent: dependent.clone(), part, loss });
            if dependent.is_from_image && identity.inode.is_some() {
                let path = Path::new("/").join(&*identity.path);
                let parent = path.parent().filter(|parent| parent.parent().is_some());
                let inner = paths::program_directory(&path).or(parent).and_then(|it| it.strip_prefix("/").ok());
                let directory = inner.map(|inner| Path::new(&mount.target).join(inner));
                note(INODE, IdentityLoss::Unmanaged(directory));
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
                note(DEVICE, loss);
            }
            if identity.born_ms.is_some() && identity.born_ms != theirs.born.map(Time::unix_ms) {
                match stage {
                    Stage::Paused => note(BIRTH, IdentityLoss::CreatedLate),
                    Stage::Running => {
                        self.unborn.extend(standby.as_ref().map(|_| (volume.id.clone(), paths[index].clone())))
                    }
                }
            }
        }
        Ok(changes)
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
    fn note_loss(&mut self, Change { dependent: Dependent { file, sign, .. }, part, loss }: Change) {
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
