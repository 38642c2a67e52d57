//! What a source tells a target before anything is copied, so that a refusal costs nothing.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::process::XstateComponent;

pub use crate::preflight::file_details::FileDetails;
use crate::preflight::machine::Machine;

/// Readings of the job's clocks, nanoseconds, as the job sees them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clocks {
    /// CLOCK_MONOTONIC.
    pub monotonic_ns: i64,
    /// CLOCK_BOOTTIME.
    pub boottime_ns: i64,
    /// CLOCK_REALTIME.
    pub realtime_ns: i64,
}

/// One process, for people to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessSummary {
    /// As the job numbers it.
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

/// What the job needs from a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The kernel's release, for messages.
    pub kernel: String,
    /// Instruction set extensions that the source's processor has.
    pub cpu_features: Vec<String>,
    /// Further ones, which /proc/cpuinfo doesn't name.
    #[serde(default)]
    pub hidden_cpu_features: Vec<String>,
    /// State components that the processor saves (XCR0).
    pub xstate_features: u64,
    /// Size of a page in bytes.
    pub page_bytes: u64,
    /// Hash of the vdso's contents.
    pub vdso: u64,
    /// The processes.
    pub processes: Vec<ProcessSummary>,
    /// Memory in use by all of them, in bytes.
    pub memory_bytes: u64,
    /// Files that must be the same at the target.
    pub files: Vec<RequiredFile>,
    /// Files that the job writes to.
    #[serde(default)]
    pub written: Vec<WrittenFile>,
    /// The job's clocks when the offer was made; a target's sandbox is given offsets that continue them.
    pub clocks: Clocks,
    /// One more than the highest number of a timer (timer_create(2)) in any process; 0 without timers.
    #[serde(default)]
    pub timer_ids: u32,
    /// The vdso itself, for a target that has another. Programs that came from such a machine have kept theirs; then [`Offer::vdso`] is 0,
    /// because only a target that reads this field can take them.
    #[serde(default, with = "serde_bytes")]
    pub vdso_image: Vec<u8>,
    /// The processes' programs: each must be there, if only in another version.
    #[serde(default)]
    pub programs: Vec<String>,
    /// Where the parts of the register state lie in [`crate::image::ThreadImage::xstate`].
    #[serde(default)]
    pub xstate_components: Vec<XstateComponent>,
    /// Whether the programs' C library saves registers with XSAVE, into room measured on the source's processor.
    #[serde(default)]
    pub has_fixed_xsave_room: bool,
    /// Processes that have used AVX-512 lately.
    #[serde(default)]
    pub avx512_users: Vec<u32>,
    /// Whether the source sends files of `/dev/shm` before the freeze, if the target asks: see [`crate::Source::early_files`].
    #[serde(default)]
    pub has_early_files: bool,
    /// Whether the source sends memory that processes share since a fork once, if the target asks: see [`crate::Source::share_memory`].
    #[serde(default)]
    pub shares_memory: bool,
    /// The version of the image that will come ([`crate::image::VERSION`]); 0 from the first release, whose images every release reads.
    #[serde(default)]
    pub image_version: u32,
    /// More about the job's files.
    #[serde(default)]
    pub file_details: FileDetails,
    /// The job's [`crate::Mount::tmpfs`]; the target's sandbox needs the same.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<OfferedTmpfs>,
}

impl Offer {
    /// The machine that the job is offered from.
    pub(crate) fn machine(&self) -> Machine {
        Machine {
            kernel: self.kernel.clone(),
            vdso: self.vdso,
            cpu_features: self.cpu_features.clone(),
            hidden_cpu_features: self.hidden_cpu_features.clone(),
            xstate_features: self.xstate_features,
        }
    }

    /// The mapped files whose content a checkpoint should hold, to be given to [`crate::Source::send_files`]: they may have been replaced
    /// by the time of the restore.
    pub fn files_to_record(&self) -> Vec<String> {
        let private = self.files.iter().filter(|file| file.can_travel).map(|file| file.path.clone());
        let shared = self.file_details.recorded_shared().into_iter();
        private.chain(shared.map(|file| String::from_utf8_lossy(&file.path).into_owned())).collect()
    }

    /// Marks the offer as that of a checkpoint whose job stopped at this time, in nanoseconds since 1970.
    pub fn set_stopped(&mut self, stopped_ns: i64) {
        self.file_details.stopped_ns = Some(stopped_ns);
        self.written.iter_mut().for_each(|file| file.stopped_ns = Some(stopped_ns));
    }

    /// Takes back what the programs were told not to use: extensions of the processor, by name, and register state (as in XCR0).
    /// AVX-512 stays while a process uses it nevertheless.
    pub fn limit_processor(&mut self, may_use: impl Fn(&str) -> bool, xstate_features: u64) {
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

    /// Of what `rmp_serde::to_vec_named` made of it. Here rather than where it arrives, so that it is compiled once, and for speed.
    ///
    /// # Errors
    /// When the bytes are none.
    pub fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, codec::Error> {
        codec::plain::from_slice(bytes)
    }
}

/// A tmpfs whose content comes with the job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OfferedTmpfs {
    /// Where it is mounted in the job.
    pub place: ByteBuf,
    /// `(major, minor)` of its device at the source.
    pub device: (u32, u32),
    /// The lowest inode numbers of its regular files, ascending.
    pub inodes: Vec<u64>,
}

/// A file that must be the same at the target.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequiredFile {
    /// Path in the job's mount namespace.
    pub path: String,
    /// Size in bytes.
    pub size: u64,
    /// Time of the last change, nanoseconds since 1970.
    pub modified_ns: i64,
    /// The same number for the same content; 0 where only the size is known.
    #[serde(default)]
    pub content: u64,
    /// Only mapped, so that its pages can travel with the job if the target hasn't the same file.
    #[serde(default)]
    pub can_travel: bool,
}

/// A file that the job writes to, so that its size and its content say nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WrittenFile {
    /// Path in the job's mount namespace.
    pub path: String,
    /// Its inode number, which is the same on all machines with a shared file system.
    pub inode: u64,
    /// Size in bytes.
    pub size: u64,
    /// Time of the last change, nanoseconds since 1970.
    pub modified_ns: i64,
    /// The job only appends to it, as to a log, and never sees what others write.
    pub is_log: bool,
    /// When the job stopped, if it did so long ago: nobody may have written to the file since. Nanoseconds since 1970.
    #[serde(default)]
    pub stopped_ns: Option<i64>,
}

/// What is added to this machine's clocks inside the job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOffsets {
    /// Added to CLOCK_MONOTONIC, in nanoseconds.
    pub monotonic_ns: i64,
    /// Added to CLOCK_BOOTTIME, in nanoseconds.
    pub boottime_ns: i64,
}

impl ClockOffsets {
    /// Offsets with which the job's clocks, read just now at another machine, continue here.
    ///
    /// Add to the readings the time they may have been under way: a clock that runs ahead is harmless, one that steps
    /// back is not.
    pub fn continuing(clocks: Clocks) -> ClockOffsets {
        ClockOffsets {
            monotonic_ns: clocks.monotonic_ns - sys::process::clock_ns(sys::libc::CLOCK_MONOTONIC),
            boottime_ns: clocks.boottime_ns - sys::process::clock_ns(sys::libc::CLOCK_BOOTTIME),
        }
    }
}
