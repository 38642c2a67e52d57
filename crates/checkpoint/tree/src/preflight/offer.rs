//! The description of a job that the source sends before copying anything, so that the target can reject it cheaply.

pub use checkpoint_model::clocks::{ClockOffsets, Clocks};
pub use checkpoint_sandbox::files::requirements::{RequiredFile, WrittenFile};

use checkpoint_sandbox::view::libraries::Library;
use serde::{Deserialize, Serialize};
use sys::process::XstateComponent;

pub use crate::files::tmpfs::OfferedTmpfs;
use crate::preflight::machine::Machine;

pub use checkpoint_sandbox::files::file_details::FileDetails;

/// A summary of one process, for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessSummary {
    /// Its PID in the job.
    pub process: u32,
    /// Its parent.
    pub parent: u32,
    /// Its session.
    pub session: u32,
    /// Its name.
    pub name: String,
    /// Number of threads.
    pub threads: u32,
    /// Memory in use, in bytes.
    pub memory_bytes: u64,
}

/// A job's requirements on a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The kernel's release, for messages.
    pub kernel: String,
    /// The instruction set extensions of the source's CPU.
    pub cpu_features: Vec<String>,
    /// Extensions that /proc/cpuinfo doesn't list.
    #[serde(default)]
    pub hidden_cpu_features: Vec<String>,
    /// The XSAVE components that the CPU saves (XCR0).
    pub xstate_features: u64,
    /// Size of a page in bytes.
    pub page_bytes: u64,
    /// Hash of the vdso's contents.
    pub vdso: u64,
    /// The processes.
    pub processes: Vec<ProcessSummary>,
    /// The memory in use by all processes, in bytes.
    pub memory_bytes: u64,
    /// Files that must be the same at the target.
    pub files: Vec<RequiredFile>,
    /// Files that the job writes to.
    #[serde(default)]
    pub written: Vec<WrittenFile>,
    /// The job's clocks at the time of the offer. The target derives its sandbox's [`ClockOffsets`] from them.
    pub clocks: Clocks,
    /// The highest POSIX timer ID in any process, plus one; 0 if there are no timers.
    #[serde(default)]
    pub timer_ids: u32,
    /// The source's vDSO, for a target whose vDSO differs. If a process still uses the vDSO proxy of an earlier
    /// migration, [`Offer::vdso`] is 0, so that only a target that reads this field accepts the job.
    #[serde(default, with = "serde_bytes")]
    pub vdso_image: Vec<u8>,
    /// The processes' executables. Each must exist on the target, though its version may differ.
    #[serde(default)]
    pub programs: Vec<String>,
    /// The offsets of the XSAVE components in [`checkpoint_model::image::ThreadImage::xstate`].
    #[serde(default)]
    pub xstate_components: Vec<XstateComponent>,
    /// Whether the C library saves registers with XSAVE, into a buffer sized for the source's CPU.
    #[serde(default)]
    pub has_fixed_xsave_room: bool,
    /// Processes that have recently used AVX-512.
    #[serde(default)]
    pub avx512_users: Vec<u32>,
    /// Whether the source can pre-copy tmpfs files on request: see [`crate::Source::early_files`].
    #[serde(default)]
    pub has_early_files: bool,
    /// Whether the source can send copy-on-write pages shared since a fork only once: see
    /// [`crate::Source::share_memory`].
    #[serde(default)]
    pub shares_memory: bool,
    /// The version of the upcoming image ([`checkpoint_model::image::VERSION`]). The first release sends 0; every release reads
    /// its images.
    #[serde(default)]
    pub image_version: u32,
    /// More about the job's files.
    #[serde(default)]
    pub file_details: FileDetails,
    /// The job's [`checkpoint_sandbox::mounts::Mount::tmpfs`]; the target's sandbox needs the same.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<OfferedTmpfs>,
}

impl Offer {
    /// The properties of the source node.
    pub(crate) fn machine(&self) -> Machine {
        Machine {
            kernel: self.kernel.clone(),
            vdso: self.vdso,
            cpu_features: self.cpu_features.clone(),
            hidden_cpu_features: self.hidden_cpu_features.clone(),
            xstate_features: self.xstate_features,
        }
    }

    /// The mapped files whose content a checkpoint should hold, to be given to [`crate::Source::send_files`]: they may
    /// have been replaced by the time of the restore.
    pub fn files_to_record(&self) -> Vec<String> {
        let private = self.files.iter().filter(|file| file.can_travel).map(|file| file.path.clone());
        let shared = self.file_details.recorded_shared().into_iter();
        private.chain(shared.map(|file| String::from_utf8_lossy(&file.path).into_owned())).collect()
    }

    /// The libraries that the job has loaded, on the source or before.
    pub fn libraries(&self) -> impl Iterator<Item = &Library> {
        self.file_details.libraries.iter().map(|(library, _)| library)
    }

    /// Marks this as the offer of a checkpoint whose job stopped at this time, in nanoseconds since the epoch.
    pub fn set_stopped(&mut self, stopped_ns: i64) {
        self.file_details.stopped_ns = Some(stopped_ns);
        self.written.iter_mut().for_each(|file| file.stopped_ns = Some(stopped_ns));
    }

    /// Restricts the required CPU features and XSAVE components (an XCR0 mask) to the job's CPU baseline. AVX-512
    /// remains required if a process uses it despite the baseline.
    pub fn limit_cpu(&mut self, may_use: impl Fn(&str) -> bool, xstate_features: u64) {
        let uses_avx512 = !self.avx512_users.is_empty();
        let mut machine = self.machine();
        machine.limit(
            |feature| may_use(feature) || uses_avx512 && feature.starts_with("avx512"),
            if uses_avx512 { u64::MAX } else { xstate_features },
        );
        self.cpu_features = machine.cpu_features;
        self.hidden_cpu_features = machine.hidden_cpu_features;
        self.xstate_features = machine.xstate_features;
        self.has_fixed_xsave_room = false;
    }

    /// Deserializes an offer that was written with `rmp_serde::to_vec_named`.
    ///
    /// # Errors
    /// The bytes aren't a valid offer.
    pub fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, codec::Error> {
        let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes);
        // Unknown fields are skipped recursively, so a peer must not control the depth.
        deserializer.set_max_depth(96);
        Offer::deserialize(&mut deserializer).map_err(serde::de::Error::custom)
    }
}
