//! The target's checks of an offer. They have no side effects, so a dry run performs the same checks.
//!
//! Files that the caller handles ([`crate::Source::settle_files`]) aren't in the offer. For the others, shared storage
//! can't be proven, so a file that the job writes to is accepted unless its identity or timestamps show that it is a
//! different file.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use checkpoint_memory::vdso;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::VERSION;
use checkpoint_model::image::layout::{Backing, Layout, ObjectKind};
use checkpoint_sandbox::files::fingerprint;
use checkpoint_sandbox::files::hard_links::below_root;
use checkpoint_sandbox::files::requirements::{self, FileIdentity, OfferedFile, Role, Storage, modified_ns};
use checkpoint_sandbox::sandbox::Sandbox;
use checkpoint_sandbox::view::SandboxView;
use sys::Pid;

use crate::preflight::limits;
use crate::preflight::machine::{self, Machine};
use crate::preflight::mismatch::Mismatch;
use crate::preflight::offer::Offer;
use crate::process::restore::TIMER_IDS_MAX;

/// The tolerated clock skew between two nodes.
const CLOCK_SKEW_NS: i64 = 2_000_000_000;

impl Offer {
    /// Why [`crate::Target::create`] would refuse this offer on this machine, in a sandbox that sees the caller's
    /// files.
    pub fn mismatches(&self) -> Vec<Mismatch> {
        evaluate(self, Pid::this(), sys::process::can_choose_timer_ids()).mismatches
    }

    /// The job's sysctls that this machine rejects, each with its value and the cause.
    pub fn rejected_sysctls(&self) -> Vec<String> {
        // A machine that can't create namespaces refuses the job later.
        self.settings.rejected().unwrap_or_default()
    }

    /// Why [`crate::Target::create`] refuses this offer in this sandbox.
    pub fn mismatches_in(&self, sandbox: &Sandbox) -> Vec<Mismatch> {
        evaluate(self, sandbox.inside().init, sandbox.inside().chooses_timer_ids).mismatches
    }
}

/// Rejects an offer, or returns the target's plan for the mapped files.
pub(crate) fn check(inside: &SandboxView, offer: &Offer) -> Result<MappedFiles> {
    let Evaluation { mismatches, mapped } = evaluate(offer, inside.init, inside.chooses_timer_ids);
    let Some(first) = mismatches.first() else { return Ok(mapped) };
    Err(Error::Refused(match (first, first.remedy()) {
        (Mismatch::ImageVersion { .. }, _) => format!("{first}: upgrade migd here"),
        (_, Some(remedy)) => format!("{first}; {remedy}"),
        (_, None) => first.to_string(),
    }))
}

/// Mapped files that the target can't simply open by path.
#[derive(Debug, Default)]
pub(crate) struct MappedFiles {
    /// The source has to send these.
    pub wanted: Vec<String>,
    /// Paths and inodes at the source of files that a checkpoint has recorded, but that are still in place.
    in_place: HashSet<(Vec<u8>, u64)>,
}

impl MappedFiles {
    /// Points shared mappings at files that still exist instead of the checkpoint's copies, so that the job sees later
    /// writes.
    pub fn prefer_files(&self, layout: &mut Layout) {
        if self.in_place.is_empty() {
            return;
        }
        for object in &layout.objects {
            let ObjectKind::Deleted(path) = &object.kind else { continue };
            if !self.in_place.contains(&(path.clone(), object.inode)) {
                continue;
            }
            for area in layout.processes.iter_mut().flat_map(|process| &mut process.areas).filter(|area| area.shared) {
                if let Backing::Object { id, offset, writable: false } = area.backing
                    && id == object.id
                {
                    let (path, device, inode) = (path.clone(), object.device, object.inode);
                    area.backing = Backing::File { path, offset, device, inode, writable: false };
                }
            }
        }
    }
}

struct Evaluation {
    mismatches: Vec<Mismatch>,
    mapped: MappedFiles,
}

/// Paths are resolved from the root directory of `root`.
fn evaluate(offer: &Offer, root: Pid, chooses_timer_ids: bool) -> Evaluation {
    // The rest of a newer offer may mean something else.
    if offer.image_version > VERSION {
        let mismatch = Mismatch::ImageVersion { offered: offer.image_version, readable: VERSION };
        return Evaluation { mismatches: vec![mismatch], mapped: MappedFiles::default() };
    }
    let mut evaluation =
        Evaluation { mismatches: machine_mismatches(offer, chooses_timer_ids), mapped: MappedFiles::default() };
    evaluation.mismatches.extend(limits::mismatches(&offer.limits, root));
    evaluation.mismatches.extend(limits::aio_mismatch(&offer.aio_ring_bytes));
    evaluation.mismatches.extend(offer.code.as_ref().and_then(|_| limits::mount_mismatch(&offer.processes, root)));
    for program in &offer.programs {
        if let Err(error) = std::fs::metadata(below_root(root, Path::new(program))) {
            evaluation.mismatches.push(Mismatch::MissingProgram { path: program.clone(), error: error.to_string() });
        }
    }
    let source_boot = &offer.boot_id;
    let is_same_kernel = source_boot.is_some() && *source_boot == requirements::boot_id();
    let recorded: HashSet<_> = offer.recorded_shared().into_iter().map(|file| &file.path).collect();
    let stopped_ns = offer.stopped_ns;
    for file in &offer.files {
        let is_shared_mapping = file.role == Role::MappedShared;
        let is_recorded = is_shared_mapping && stopped_ns.is_some() && recorded.contains(&file.path);
        let can_be_sent = file.role == Role::Mapped || is_recorded || is_shared_mapping && stopped_ns.is_none();
        match (Comparison { file, is_same_kernel, stopped_ns }).mismatch(root) {
            None if is_recorded => {
                evaluation
                    .mapped
                    .in_place
                    .extend(file.identity.as_ref().map(|identity| (file.path.to_vec(), identity.inode)));
            }
            Some(mismatch) if can_be_sent => {
                tracing::debug!(%mismatch, "the content of a mapped file is transferred");
                evaluation.mapped.wanted.push(String::from_utf8_lossy(&file.path).into_owned());
            }
            Some(mismatch) if !evaluation.mismatches.contains(&mismatch) => evaluation.mismatches.push(mismatch),
            _ => {}
        }
    }
    evaluation
}

fn machine_mismatches(offer: &Offer, chooses_timer_ids: bool) -> Vec<Mismatch> {
    let (own, source) = (Machine::own(), &offer.machine);
    let mut mismatches = Vec::new();
    let (features, state) = (own.missing_features(source), own.missing_state(source));
    if !features.is_empty() {
        mismatches.push(Mismatch::CpuFeatures { missing: features });
    } else if state != 0 {
        mismatches.push(Mismatch::RegisterState { missing: state });
    }
    // XSAVE, unlike XSAVEC, writes all components that the CPU has.
    if offer.has_fixed_xsave_room && own.xstate_features & !source.xstate_features & machine::SAVED_BY_GLIBC != 0 {
        mismatches.push(Mismatch::XsaveSize);
    }
    if let Some(cpus) = offer.cpus.as_ref().filter(|cpus| cpus.usable().is_empty()) {
        mismatches.push(Mismatch::CpuNumbers { possible: cpus.to_string() });
    }
    if offer.page_bytes != 4096 {
        mismatches.push(Mismatch::PageSize { page_bytes: offer.page_bytes });
    }
    if source.vdso != own.vdso && vdso::proxy_for(&offer.vdso_image).is_none() {
        mismatches.push(Mismatch::Vdso { source_kernel: source.kernel.clone(), target_kernel: own.kernel.clone() });
    }
    if !chooses_timer_ids && offer.timer_ids > TIMER_IDS_MAX {
        mismatches.push(Mismatch::TimerId { id: offer.timer_ids - 1, kernel: own.kernel });
    }
    // A start time identifies a process only for another one.
    if offer.code.is_some() && offer.processes.len() > 1 && !crate::process::accounting::has_fuse() {
        mismatches.push(Mismatch::Fuse);
    }
    if let Some(labels) = &offer.labels {
        mismatches.extend(labels.missing_profiles().cloned().map(|label| Mismatch::ApparmorProfile { label }));
        mismatches.extend(labels.missing_context().cloned().map(|context| Mismatch::SelinuxContext { context }));
    }
    mismatches
}

/// Compares an offered file with the target's.
struct Comparison<'a> {
    file: &'a OfferedFile,
    is_same_kernel: bool,
    stopped_ns: Option<i64>,
}

/// The result of comparing the identities of two files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    /// Both are the same inode in the same running kernel.
    Same,
    /// Inode number and creation time agree, as they do on shared storage, but also on cloned disks.
    Matching,
    /// The identities differ, but some network file systems report different ones for the same file.
    Differing,
    /// They can't be the same file.
    Separate,
}

impl Comparison<'_> {
    fn mismatch(&self, root: Pid) -> Option<Mismatch> {
        let file = self.file;
        let full = below_root(root, Path::new(OsStr::from_bytes(&file.path)));
        let path = String::from_utf8_lossy(&file.path).into_owned();
        let (found, identity) = match requirements::examine(&full) {
            Ok(examined) => examined,
            Err(_) if file.role == Role::HardLink => return Some(Mismatch::HardLink { directory: path }),
            Err(error) => {
                let is_written = matches!(file.role, Role::Written | Role::Log);
                return Some(Mismatch::MissingFile { path, error: error.to_string(), is_written });
            }
        };
        let relation = self.relation(&identity);
        let is_live = self.stopped_ns.is_none();
        let is_shared = is_live && relation == Relation::Same;
        match file.role {
            Role::Log => None,
            Role::HardLink => (!self.is_current(&found, relation)).then_some(Mismatch::HardLink { directory: path }),
            Role::Written
                if self
                    .stopped_ns
                    .is_some_and(|stopped| modified_ns(&found) > stopped.saturating_add(CLOCK_SKEW_NS)) =>
            {
                Some(Mismatch::ModifiedSinceCheckpoint { path })
            }
            Role::Written => (!self.is_current(&found, relation)).then_some(Mismatch::OtherFile { path }),
            // Another process may be writing to it, and the job has to see that.
            Role::MappedShared
                if is_shared || relation == Relation::Matching && identity.storage == Storage::Network =>
            {
                None
            }
            // It was updated in place, as it could have been while the job ran.
            Role::MappedShared if !is_live && matches!(relation, Relation::Same | Relation::Matching) => None,
            _ if found.size() != file.size => {
                Some(Mismatch::FileSize { path, source_bytes: file.size, target_bytes: found.size() })
            }
            Role::Read if is_shared || self.changed_before_checkpoint(&found, relation) => None,
            Role::Read | Role::Mapped | Role::MappedShared => {
                (!found.is_file() || self.has_other_content(&full)).then_some(Mismatch::FileContent { path })
            }
        }
    }

    fn relation(&self, target: &FileIdentity) -> Relation {
        let Some(source) = &self.file.identity else { return Relation::Differing };
        let birth_times_differ = source.born_ns.zip(target.born_ns).is_some_and(|(one, other)| one != other);
        let is_matching = source.inode == target.inode && !birth_times_differ;
        if is_matching && self.is_same_kernel && source.device == target.device {
            Relation::Same
        } else if self.stopped_ns.is_none() && [source.storage, target.storage] == [Storage::Local; 2] {
            // A checkpoint may be restored after a reboot, or after its disk was moved.
            Relation::Separate
        } else if is_matching {
            Relation::Matching
        } else {
            Relation::Differing
        }
    }

    /// Whether the target's file appears to contain the job's writes.
    fn is_current(&self, found: &Metadata, relation: Relation) -> bool {
        let offered_ns = self.file.modified_ns;
        match relation {
            Relation::Same if self.stopped_ns.is_none() => true,
            // The job may have written to it after the offer; only an outdated copy is older.
            Relation::Same | Relation::Matching if self.stopped_ns.is_some() => {
                // The job may also have set its time back, which leaves a later ctime.
                let changed_ns = found.ctime().saturating_mul(1_000_000_000).saturating_add(found.ctime_nsec());
                modified_ns(found).max(changed_ns) >= offered_ns
            }
            Relation::Same | Relation::Matching => modified_ns(found) >= offered_ns,
            Relation::Differing => (found.size(), modified_ns(found)) == (self.file.size, offered_ns),
            Relation::Separate => false,
        }
    }

    /// Whether the file was modified between a checkpoint's offer and its dump.
    fn changed_before_checkpoint(&self, found: &Metadata, relation: Relation) -> bool {
        let modified = modified_ns(found);
        matches!(relation, Relation::Same | Relation::Matching)
            && self.stopped_ns.is_some_and(|stopped| self.file.modified_ns < modified && modified <= stopped)
    }

    fn has_other_content(&self, path: &Path) -> bool {
        match (self.file.content, self.file.identity.as_ref().map_or(0, |identity| identity.sample)) {
            (0, 0) => false,
            (0, sample) => fingerprint::sample(path) != sample,
            (content, _) => fingerprint::identify(path) != content,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_bytes::ByteBuf;

    use super::*;

    /// Whether a written file is accepted after `change` has altered its description.
    fn accepts(
        is_same_kernel: bool,
        is_checkpoint: bool,
        change: impl Fn(&mut OfferedFile, &mut FileIdentity),
    ) -> bool {
        let own = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        let (found, mut identity) = requirements::examine(own.path()).unwrap();
        let mut file = OfferedFile {
            path: ByteBuf::from(own.path().as_os_str().as_bytes()),
            role: Role::Written,
            size: 0,
            modified_ns: modified_ns(&found),
            content: 0,
            identity: None,
        };
        change(&mut file, &mut identity);
        file.identity = Some(identity);
        let stopped_ns = is_checkpoint.then_some(file.modified_ns + 1000);
        Comparison { file: &file, is_same_kernel, stopped_ns }.mismatch(Pid::this()).is_none()
    }

    fn keep_only_inode(identity: &mut FileIdentity) {
        *identity = FileIdentity { device: None, born_ns: None, storage: Storage::Unknown, ..identity.clone() };
    }

    #[test]
    fn an_equal_inode_number_is_not_enough() {
        assert!(accepts(true, false, |_, _| ()));
        assert!(!accepts(false, false, |_, _| ()), "a cloned disk in another machine");
        assert!(!accepts(true, false, |_, identity| identity.device = Some(1)), "another disk of this machine");
        assert!(accepts(false, false, |_, identity| identity.storage = Storage::Network), "the NFS server itself");
    }

    #[test]
    fn a_file_with_only_an_inode_number_is_checked_by_timestamps() {
        for is_checkpoint in [false, true] {
            let with_time = |later_ns: i64| {
                accepts(false, is_checkpoint, |file, identity| {
                    keep_only_inode(identity);
                    file.modified_ns += later_ns;
                })
            };
            assert!(with_time(-1_000_000), "written after the offer");
            assert!(with_time(0));
            assert!(!with_time(1_000_000_000), "an outdated copy");
        }
    }

    #[test]
    fn a_checkpoint_is_restored_after_a_reboot() {
        assert!(accepts(false, true, |_, identity| identity.device = Some(1)));
    }
}
