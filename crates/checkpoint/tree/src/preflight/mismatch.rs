//! Reasons for which a target rejects an offer.

use std::fmt;

use serde::{Deserialize, Serialize};

/// One way in which a target doesn't meet an [`crate::Offer`].
///
/// The message is about the target, and names no node. Paths are for display: invalid UTF-8 is replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mismatch {
    /// The target's migd is too old for the image.
    ImageVersion {
        /// The version of the image.
        offered: u32,
        /// The highest version that the target reads.
        readable: u32,
    },
    /// The target's CPU lacks instruction set extensions.
    CpuFeatures {
        /// Their names, as in /proc/cpuinfo.
        missing: Vec<String>,
    },
    /// The target's CPU lacks register state.
    RegisterState {
        /// Bits as in XCR0.
        missing: u64,
    },
    /// The target's CPU saves more register state than the job's C library has reserved space for.
    XsaveSize,
    /// The target's daemon may use none of the job's possible CPUs.
    CpuNumbers {
        /// Their list.
        possible: String,
    },
    /// The page size differs.
    PageSize {
        /// The job's page size in bytes.
        page_bytes: u64,
    },
    /// The vdso differs, and the source didn't send its own.
    Vdso {
        /// The release of the source's kernel.
        source_kernel: String,
        /// The release of the target's kernel.
        target_kernel: String,
    },
    /// The target can't keep the start times of the job's processes.
    Fuse,
    /// The target allows too few mounts for those start times.
    MountLimit {
        /// The mounts in the job's namespace.
        needed: u64,
        /// The target's `fs.mount-max`.
        allowed: u64,
    },
    /// The target's jobs can't use native AIO.
    AioUnavailable,
    /// The target has so many CPUs that its rings for native AIO are larger than one of the job's.
    AioRingSize {
        /// The argument of io_setup(2) that gives such a ring on any node.
        events: u64,
    },
    /// The target allows too few events of native AIO.
    AioLimit {
        /// Those of the job and of the target's processes.
        needed: u64,
        /// The target's `fs.aio-max-nr`.
        allowed: u64,
    },
    /// The target's kernel can't create a POSIX timer with the highest ID that the job uses.
    TimerId {
        /// The highest ID in the job.
        id: u32,
        /// The release of the target's kernel.
        kernel: String,
    },
    /// A soft limit of the job exceeds the target's hard limit, which its migd can't raise.
    ResourceLimit {
        /// The resource, without `RLIMIT_`.
        name: String,
        /// The job's limit.
        needed: u64,
        /// The target's limit.
        allowed: u64,
    },
    /// A program of the job is missing.
    MissingProgram {
        /// Its path.
        path: String,
        /// The error from accessing it.
        error: String,
    },
    /// A file that the job has open or mapped is missing.
    MissingFile {
        /// Its path.
        path: String,
        /// The error from accessing it.
        error: String,
        /// The job writes to it.
        is_written: bool,
    },
    /// A file that the job reads has a different size.
    FileSize {
        /// Its path.
        path: String,
        /// Its size at the source.
        source_bytes: u64,
        /// Its size at the target.
        target_bytes: u64,
    },
    /// A file that the job reads has different contents.
    FileContent {
        /// Its path.
        path: String,
    },
    /// The path of a file that the job writes to refers to a different file on the target.
    OtherFile {
        /// The path.
        path: String,
    },
    /// A file that the job writes to was modified after the checkpoint.
    ModifiedSinceCheckpoint {
        /// Its path.
        path: String,
    },
    /// A directory isn't on shared storage, but has to be: see [`checkpoint_model::held_file::Usage::HardLink`].
    HardLink {
        /// Its path.
        directory: String,
    },
    /// An AppArmor profile of the job isn't loaded in the same mode.
    ApparmorProfile {
        /// Its name and mode.
        label: String,
    },
    /// The job has inherited an SELinux context from migd that the target's migd doesn't have.
    SelinuxContext {
        /// The context.
        context: String,
    },
}

impl Mismatch {
    /// A snake_case name for JSON output. It never changes between releases.
    pub fn code(&self) -> &'static str {
        match self {
            Mismatch::ImageVersion { .. } => "image_version",
            Mismatch::CpuFeatures { .. } => "cpu_features",
            Mismatch::RegisterState { .. } => "register_state",
            Mismatch::XsaveSize => "xsave_size",
            Mismatch::CpuNumbers { .. } => "cpu_numbers",
            Mismatch::PageSize { .. } => "page_size",
            Mismatch::Vdso { .. } => "vdso",
            Mismatch::Fuse => "fuse",
            Mismatch::MountLimit { .. } => "mount_limit",
            Mismatch::AioUnavailable => "aio_unavailable",
            Mismatch::AioRingSize { .. } => "aio_ring_size",
            Mismatch::AioLimit { .. } => "aio_limit",
            Mismatch::TimerId { .. } => "timer_id",
            Mismatch::ResourceLimit { .. } => "resource_limit",
            Mismatch::MissingProgram { .. } => "missing_program",
            Mismatch::MissingFile { .. } => "missing_file",
            Mismatch::FileSize { .. } => "file_size",
            Mismatch::FileContent { .. } => "file_content",
            Mismatch::OtherFile { .. } => "other_file",
            Mismatch::ModifiedSinceCheckpoint { .. } => "modified_since_checkpoint",
            Mismatch::HardLink { .. } => "hard_link",
            Mismatch::ApparmorProfile { .. } => "apparmor_profile",
            Mismatch::SelinuxContext { .. } => "selinux_context",
        }
    }

    /// The action that resolves the mismatch, if there is one.
    pub fn remedy(&self) -> Option<String> {
        Some(match self {
            Mismatch::ImageVersion { .. } => "upgrade migd on the target".into(),
            Mismatch::CpuFeatures { .. } | Mismatch::RegisterState { .. } | Mismatch::XsaveSize => {
                "set the same cpu-baseline in /etc/migd/migd.toml on all nodes, restart migd on them, then restart the job"
                    .into()
            }
            Mismatch::CpuNumbers { .. } => {
                "run the job again with --possible-cpus and the target's number of CPUs".into()
            }
            Mismatch::PageSize { .. } => return None,
            Mismatch::Vdso { .. } => "upgrade migd on the source and restart the job, or boot the same kernel on both nodes".into(),
            Mismatch::Fuse => "load the module on the target: modprobe fuse".into(),
            Mismatch::MountLimit { needed, .. } => {
                format!("raise the limit on the target: sysctl fs.mount-max={}", needed.saturating_mul(2))
            }
            Mismatch::AioUnavailable => "boot a kernel with BTF on the target, without lockdown=confidentiality".into(),
            Mismatch::AioRingSize { events } => {
                format!("configure the program for {events} or more simultaneous requests, and restart it")
            }
            Mismatch::AioLimit { needed, .. } => {
                format!("raise the limit on the target: sysctl fs.aio-max-nr={}", needed.saturating_mul(2))
            }
            Mismatch::TimerId { .. } => "boot Linux 6.15 or later on the target".into(),
            Mismatch::ResourceLimit { name, .. } => {
                format!("raise Limit{name}= in the unit of the target's daemon, or give it CAP_SYS_RESOURCE")
            }
            Mismatch::MissingProgram { path, .. } => format!("install {path} on the target"),
            Mismatch::MissingFile { .. } => {
                "add --ship to migd move to copy the job's open files, or --volume DIR to copy a whole directory".into()
            }
            Mismatch::FileSize { path, .. } | Mismatch::FileContent { path } => {
                format!("replace {path} on the target with the source's file")
            }
            Mismatch::OtherFile { path } => format!(
                "rename or remove {path} on the target, then add --ship to migd move, or --volume DIR to copy a whole directory"
            ),
            Mismatch::ModifiedSinceCheckpoint { .. } => "restore the file's contents and modification time from the time of the checkpoint".into(),
            Mismatch::HardLink { .. } => "have the program reopen the file by its current name, or restart it".into(),
            Mismatch::ApparmorProfile { .. } => {
                "copy the profile from /etc/apparmor.d to the target, and load it: apparmor_parser -r FILE".into()
            }
            Mismatch::SelinuxContext { .. } => "run migd in the same SELinux context on both nodes".into(),
        })
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Mismatch::ImageVersion { offered, readable } => {
                write!(
                    f,
                    "the job needs image version {offered}, but the installed migd reads versions up to {readable}"
                )
            }
            Mismatch::CpuFeatures { missing } => write!(f, "the CPU lacks {}", missing.join(", ")),
            Mismatch::RegisterState { missing } => {
                write!(f, "the CPU lacks the register state {missing:#x} (XSAVE components)")
            }
            Mismatch::XsaveSize => {
                f.write_str("the CPU has more registers than the job's C library has reserved space for")
            }
            Mismatch::CpuNumbers { possible } => {
                write!(f, "the job knows only the CPUs {possible}, and the daemon's affinity has none of them")
            }
            Mismatch::PageSize { page_bytes } => write!(f, "the job's page size of {page_bytes} bytes isn't supported"),
            Mismatch::Vdso { source_kernel, target_kernel } => {
                write!(f, "kernel {target_kernel} has a different vdso from the job's kernel {source_kernel}")
            }
            Mismatch::Fuse => f.write_str("/dev/fuse is missing, so the job's processes would get other start times"),
            Mismatch::MountLimit { needed, allowed } => {
                write!(f, "the start times of the job's threads need {needed} mounts, but fs.mount-max is {allowed}")
            }
            Mismatch::AioUnavailable => f.write_str("the job uses native AIO, which migd can't support on the kernel"),
            Mismatch::AioRingSize { .. } => {
                f.write_str("the job has a ring for native AIO that is too small for so many CPUs")
            }
            Mismatch::AioLimit { needed, allowed } => {
                write!(f, "native AIO would need {needed} events with the job's, but fs.aio-max-nr is {allowed}")
            }
            Mismatch::TimerId { id, kernel } => {
                write!(f, "kernel {kernel} can't recreate the job's POSIX timer with ID {id}")
            }
            Mismatch::ResourceLimit { name, needed, allowed } => {
                let needed = if *needed == u64::MAX { "unlimited".to_owned() } else { needed.to_string() };
                write!(f, "the job's RLIMIT_{name} is {needed}, but the hard limit is {allowed}")
            }
            Mismatch::MissingProgram { path, error } => write!(f, "the job's program {path} is missing: {error}"),
            Mismatch::MissingFile { path, error, is_written } => {
                let verb = if *is_written { "writes to" } else { "reads" };
                write!(f, "{path}, which the job {verb}, is missing: {error}")
            }
            Mismatch::FileSize { path, source_bytes, target_bytes } => {
                write!(f, "{path} has {target_bytes} bytes, but the file that the job reads has {source_bytes}")
            }
            Mismatch::FileContent { path } => write!(f, "{path} differs in content from the file that the job reads"),
            Mismatch::OtherFile { path } => write!(f, "{path} is not the same file as the one that the job writes to"),
            Mismatch::ModifiedSinceCheckpoint { path } => write!(f, "{path} was modified after the checkpoint"),
            Mismatch::ApparmorProfile { label } => write!(f, "the job's AppArmor profile {label} isn't loaded"),
            Mismatch::SelinuxContext { context } => write!(f, "migd doesn't have the job's SELinux context {context}"),
            Mismatch::HardLink { directory } => write!(
                f,
                "{directory} isn't on shared storage, and the job writes to a file that was unlinked from it and has \
                 another hard link, which wasn't found"
            ),
        }
    }
}
