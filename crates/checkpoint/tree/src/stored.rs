//! The encoded form of an [`Offer`], in checkpoint files and between nodes.
//!
//! There is only this form, because no version can be negotiated for an offer: daemons pass it to any node that might
//! take the job, and the command line decodes and encodes it again in a restore. It spreads the files over three
//! lists, by their roles, and nests most other additions in `file_details`.

use std::collections::BTreeMap;

use checkpoint_model::clocks::Clocks;
use checkpoint_model::cpus::CpuSet;
use checkpoint_sandbox::files::requirements::{FileIdentity, OfferedFile, Role, Storage};
use checkpoint_sandbox::namespaces::settings::OfferedSettings;
use checkpoint_sandbox::threads::security_labels::RequiredLabels;
use checkpoint_sandbox::view::libraries::Loaded;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::ByteBuf;
use sys::process::XstateComponent;

use crate::files::tmpfs::OfferedTmpfs;
use crate::preflight::machine::Machine;
use crate::preflight::offer::{Offer, ProcessSummary, Settled};
use crate::process::accounting::OfferedCode;

#[derive(Serialize, Deserialize)]
struct StoredOffer {
    kernel: String,
    cpu_features: Vec<String>,
    #[serde(default)]
    hidden_cpu_features: Vec<String>,
    xstate_features: u64,
    page_bytes: u64,
    vdso: u64,
    processes: Vec<ProcessSummary>,
    memory_bytes: u64,
    files: Vec<ComparedFile>,
    #[serde(default)]
    written: Vec<WrittenFile>,
    clocks: Clocks,
    #[serde(default)]
    timer_ids: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    excludes_post_copy: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    aio_ring_bytes: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    limits: Vec<u64>,
    #[serde(default, with = "serde_bytes")]
    vdso_image: Vec<u8>,
    #[serde(default)]
    programs: Vec<String>,
    #[serde(default)]
    xstate_components: Vec<XstateComponent>,
    #[serde(default)]
    has_fixed_xsave_room: bool,
    #[serde(default)]
    avx512_users: Vec<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cpus: Option<CpuSet>,
    /// Release 0.5 accepts pre-copied tmpfs files and shared copy-on-write pages only if these two are set.
    #[serde(default)]
    has_early_files: bool,
    #[serde(default)]
    shares_memory: bool,
    #[serde(default)]
    image_version: u32,
    #[serde(default)]
    file_details: Details,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tmpfs: Vec<OfferedTmpfs>,
}

/// A file with a UTF-8 path and [`Role::Read`] or [`Role::Mapped`].
#[derive(Serialize, Deserialize)]
struct ComparedFile {
    path: String,
    size: u64,
    modified_ns: i64,
    #[serde(default)]
    content: u64,
    #[serde(default, rename = "can_travel")]
    is_mapped: bool,
}

/// A file with a UTF-8 path and [`Role::Written`] or [`Role::Log`].
#[derive(Serialize, Deserialize)]
struct WrittenFile {
    path: String,
    inode: u64,
    size: u64,
    modified_ns: i64,
    is_log: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Details {
    boot_id: Option<String>,
    /// The identities of the compared and the written files, by path.
    identities: BTreeMap<String, FileIdentity>,
    /// The files that are neither.
    others: Vec<OfferedFile>,
    stopped_ns: Option<i64>,
    settled: Option<Settled>,
    #[serde(skip_serializing_if = "Option::is_none")]
    labels: Option<RequiredLabels>,
    libraries: Loaded,
    settings: OfferedSettings,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<OfferedCode>,
}

impl Serialize for Offer {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StoredOffer::from(self.clone()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Offer {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        StoredOffer::deserialize(deserializer).map(Offer::from)
    }
}

impl From<StoredOffer> for Offer {
    fn from(stored: StoredOffer) -> Offer {
        let StoredOffer { kernel, vdso, cpu_features, hidden_cpu_features, xstate_features, .. } = stored;
        let Details { boot_id, identities, others, stopped_ns, settled, labels, libraries, settings, code } =
            stored.file_details;
        let compared = stored.files.into_iter().map(|ComparedFile { path, size, modified_ns, content, is_mapped }| {
            let (role, identity) = (if is_mapped { Role::Mapped } else { Role::Read }, identities.get(&path).cloned());
            OfferedFile { path: ByteBuf::from(path), role, size, modified_ns, content, identity }
        });
        let written = stored.written.into_iter().map(|WrittenFile { path, inode, size, modified_ns, is_log }| {
            let bare = FileIdentity { inode, device: None, born_ns: None, storage: Storage::Unknown, sample: 0 };
            let identity = Some(identities.get(&path).cloned().unwrap_or(bare));
            let role = if is_log { Role::Log } else { Role::Written };
            OfferedFile { path: ByteBuf::from(path), role, size, modified_ns, content: 0, identity }
        });
        Offer {
            image_version: stored.image_version,
            machine: Machine { kernel, vdso, cpu_features, hidden_cpu_features, xstate_features },
            boot_id,
            page_bytes: stored.page_bytes,
            vdso_image: stored.vdso_image,
            xstate_components: stored.xstate_components,
            has_fixed_xsave_room: stored.has_fixed_xsave_room,
            avx512_users: stored.avx512_users,
            cpus: stored.cpus,
            processes: stored.processes,
            memory_bytes: stored.memory_bytes,
            clocks: stored.clocks,
            stopped_ns,
            excludes_post_copy: stored.excludes_post_copy,
            aio_ring_bytes: stored.aio_ring_bytes,
            timer_ids: stored.timer_ids,
            code,
            limits: stored.limits,
            labels,
            settings,
            files: compared.chain(written).chain(others).collect(),
            programs: stored.programs,
            libraries,
            settled,
            tmpfs: stored.tmpfs,
        }
    }
}

impl From<Offer> for StoredOffer {
    fn from(offer: Offer) -> StoredOffer {
        let Offer {
            image_version,
            machine: Machine { kernel, vdso, cpu_features, hidden_cpu_features, xstate_features },
            boot_id,
            page_bytes,
            vdso_image,
            xstate_components,
            has_fixed_xsave_room,
            avx512_users,
            cpus,
            processes,
            memory_bytes,
            clocks,
            stopped_ns,
            excludes_post_copy,
            aio_ring_bytes,
            timer_ids,
            code,
            limits,
            labels,
            settings,
            files: offered,
            programs,
            libraries,
            settled,
            tmpfs,
        } = offer;
        let mut details =
            Details { boot_id, stopped_ns, settled, labels, libraries, settings, code, ..Details::default() };
        let (mut files, mut written) = (Vec::new(), Vec::new());
        for file in offered {
            let OfferedFile { role, size, modified_ns, content, .. } = file;
            let path = match (String::from_utf8(file.path.to_vec()), role) {
                (Ok(path), Role::Read | Role::Mapped) => {
                    let is_mapped = role == Role::Mapped;
                    files.push(ComparedFile { path: path.clone(), size, modified_ns, content, is_mapped });
                    path
                }
                (Ok(path), Role::Written | Role::Log) => {
                    let inode = file.identity.as_ref().map_or(0, |identity| identity.inode);
                    written.push(WrittenFile {
                        path: path.clone(),
                        inode,
                        size,
                        modified_ns,
                        is_log: role == Role::Log,
                    });
                    path
                }
                (Ok(_), Role::MappedShared | Role::HardLink) | (Err(_), _) => {
                    details.others.push(file);
                    continue;
                }
            };
            details.identities.extend(file.identity.map(|identity| (path, identity)));
        }
        StoredOffer {
            kernel,
            cpu_features,
            hidden_cpu_features,
            xstate_features,
            page_bytes,
            vdso,
            processes,
            memory_bytes,
            files,
            written,
            clocks,
            timer_ids,
            excludes_post_copy,
            aio_ring_bytes,
            limits,
            vdso_image,
            programs,
            xstate_components,
            has_fixed_xsave_room,
            avx512_users,
            cpus,
            has_early_files: true,
            shares_memory: true,
            image_version,
            file_details: details,
            tmpfs,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer() -> Offer {
        let file = |inode, path: &[u8], role, content| {
            let identity =
                FileIdentity { inode, device: Some(8), born_ns: Some(9), storage: Storage::Local, sample: 0 };
            OfferedFile {
                path: ByteBuf::from(path),
                role,
                size: 10,
                modified_ns: 11,
                content,
                identity: Some(identity),
            }
        };
        let files = vec![
            file(1, b"/read", Role::Read, 21),
            file(2, b"/mapped", Role::Mapped, 22),
            file(3, b"/written", Role::Written, 0),
            file(4, b"/log", Role::Log, 0),
            file(5, b"/shared", Role::MappedShared, 25),
            file(6, b"/directory", Role::HardLink, 0),
            file(7, b"/\xff", Role::Written, 0),
        ];
        let settings =
            OfferedSettings { sysctls: vec![("kernel/sem".into(), ByteBuf::from("1"))], ..OfferedSettings::default() };
        Offer { files, settings, boot_id: Some("boot".into()), stopped_ns: Some(12), ..Offer::default() }
    }

    #[test]
    fn files_of_each_role_survive_the_encoding() {
        assert_eq!(Offer::from_bytes(&rmp_serde::to_vec_named(&offer()).unwrap()).unwrap(), offer());
    }

    #[test]
    fn the_previous_release_finds_each_file_in_its_list() {
        let StoredOffer { files, written, file_details, has_early_files, shares_memory, .. } = offer().into();
        let files = Vec::from_iter(files.iter().map(|file| (file.path.as_str(), file.is_mapped)));
        assert_eq!(files, [("/read", false), ("/mapped", true)]);
        let written = Vec::from_iter(written.iter().map(|file| (file.path.as_str(), file.inode, file.is_log)));
        assert_eq!(written, [("/written", 3, false), ("/log", 4, true)]);
        assert_eq!((file_details.identities.len(), file_details.others.len()), (4, 3));
        assert!(has_early_files && shares_memory);
    }

    #[test]
    fn a_written_file_without_details_is_identified_by_its_inode() {
        let stored = StoredOffer { file_details: Details::default(), ..offer().into() };
        let identities = Vec::from_iter(Offer::from(stored).files.into_iter().map(|file| file.identity));
        let bare =
            |inode| Some(FileIdentity { inode, device: None, born_ns: None, storage: Storage::Unknown, sample: 0 });
        assert_eq!(identities, [None, None, bare(3), bare(4)]);
    }
}
