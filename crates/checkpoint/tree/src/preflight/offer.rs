//! The description of a job that the source sends before copying anything, so that the target can reject it cheaply.

use checkpoint_model::clocks::Clocks;
use checkpoint_model::cpus::CpuSet;
use checkpoint_model::image::layout::MappedFile;
use checkpoint_sandbox::files::requirements::{OfferedFile, Role};
use checkpoint_sandbox::namespaces::settings::OfferedSettings;
use checkpoint_sandbox::threads::security_labels::RequiredLabels;
use checkpoint_sandbox::view::libraries::{Library, Loaded};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::process::XstateComponent;

use crate::files::tmpfs::OfferedTmpfs;
use crate::preflight::machine::Machine;
use crate::process::accounting::OfferedCode;

/// The total size of files in read-only shared mappings that a checkpoint stores. This is meant for system caches, not
/// for a job's data.
const RECORDED_SHARED_BYTES: u64 = 64 << 20;

/// A job's requirements on a target. The module `stored` encodes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offer {
    /// The oldest [version](checkpoint_model::image) in which the source can write the image.
    pub image_version: u32,
    /// The source node. If a process still uses the vDSO proxy of an earlier migration, [`Machine::vdso`] is 0, so that
    /// every target looks at [`Offer::vdso_image`].
    pub machine: Machine,
    /// The source's boot ID. Device numbers are comparable only within one boot.
    pub boot_id: Option<String>,
    pub page_bytes: u64,
    /// The source's vDSO, for a target whose vDSO differs. It is empty in some checkpoint files.
    pub vdso_image: Vec<u8>,
    /// The offsets of the XSAVE components in [`checkpoint_model::image::ThreadImage::xstate`].
    pub xstate_components: Vec<XstateComponent>,
    /// Whether the C library saves registers with XSAVE, into a buffer sized for the source's CPU.
    pub has_fixed_xsave_room: bool,
    /// Processes that have recently used AVX-512.
    pub avx512_users: Vec<u32>,
    /// The job's possible CPUs, which the target's sandbox needs too. Without them the job gets the target's.
    pub cpus: Option<CpuSet>,

    pub processes: Vec<ProcessSummary>,
    /// The memory in use by all processes.
    pub memory_bytes: u64,
    /// The job's clocks at the time of the offer. The target derives its sandbox's [`crate::ClockOffsets`] from them.
    pub clocks: Clocks,
    /// In the restore of a checkpoint: when the job stopped, in nanoseconds since 1970. The files that it wrote must be
    /// unmodified since.
    pub stopped_ns: Option<i64>,
    /// All memory arrives before the job resumes. Release 0.5 doesn't promise that.
    pub excludes_post_copy: bool,
    /// The size of each ring of io_setup(2).
    pub aio_ring_bytes: Vec<u64>,
    /// The highest POSIX timer ID in any process, plus one; 0 if there are no timers.
    pub timer_ids: u32,
    /// `None` if the image will have no accounts.
    pub code: Option<OfferedCode>,
    /// The highest soft limit of each resource in any process.
    pub limits: Vec<u64>,
    /// The security labels that the job's programs have given to its threads.
    pub labels: Option<RequiredLabels>,
    pub settings: OfferedSettings,

    /// The files that the target checks.
    pub files: Vec<OfferedFile>,
    /// The processes' executables. Each must exist on the target, though its version may differ.
    pub programs: Vec<String>,
    pub libraries: Loaded,
    /// Present if the target's files may change until the restore.
    pub settled: Option<Settled>,
    /// The job's [`checkpoint_sandbox::mounts::Mount::tmpfs`]; the target's sandbox needs the same.
    pub tmpfs: Vec<OfferedTmpfs>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessSummary {
    /// Its PID in the job.
    pub process: u32,
    pub parent: u32,
    pub session: u32,
    pub name: String,
    pub threads: u32,
    /// Its resident memory.
    pub memory_bytes: u64,
}

/// Tells the target which files it may map during pre-copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settled {
    /// Files and trees that are final only at the restore.
    pub copied: Vec<ByteBuf>,
    /// The files that can be mapped before the restore. Files that the job maps after the offer may not be on the
    /// target yet.
    pub stable: Vec<MappedFile>,
}

impl Offer {
    /// The mapped files whose content a checkpoint should hold, to be given to [`crate::Source::send_files`]: they may
    /// have been replaced by the time of the restore.
    pub fn files_to_record(&self) -> Vec<String> {
        let private = self.files.iter().filter(|file| file.role == Role::Mapped);
        private.chain(self.recorded_shared()).map(|file| String::from_utf8_lossy(&file.path).into_owned()).collect()
    }

    /// The files in read-only shared mappings that a checkpoint stores: the smallest ones that fit the limit.
    pub(crate) fn recorded_shared(&self) -> Vec<&OfferedFile> {
        let mut shared: Vec<_> = self.files.iter().filter(|file| file.role == Role::MappedShared).collect();
        shared.sort_by_key(|file| file.size);
        let mut bytes = 0u64;
        shared.retain(|file| {
            bytes = bytes.saturating_add(file.size);
            bytes <= RECORDED_SHARED_BYTES
        });
        shared
    }

    /// The libraries that the job has loaded, on the source or before.
    pub fn libraries(&self) -> impl Iterator<Item = &Library> {
        self.libraries.iter().map(|(library, _)| library)
    }

    /// Restricts the required CPU features and XSAVE components (an XCR0 mask) to the job's CPU baseline. AVX-512
    /// remains required if a process uses it despite the baseline.
    pub fn limit_cpu(&mut self, may_use: impl Fn(&str) -> bool, xstate_features: u64) {
        let uses_avx512 = !self.avx512_users.is_empty();
        self.machine.limit(
            |feature| may_use(feature) || uses_avx512 && feature.starts_with("avx512"),
            if uses_avx512 { u64::MAX } else { xstate_features },
        );
        self.has_fixed_xsave_room = false;
    }

    /// Decodes an offer that was written with `rmp_serde::to_vec_named`.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, codec::Error> {
        let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes);
        // Unknown fields are skipped recursively, so a peer must not control the depth.
        deserializer.set_max_depth(96);
        Offer::deserialize(&mut deserializer).map_err(serde::de::Error::custom)
    }
}
