//! The fallback handler, which reports an unsupported fd as an obstacle.

use std::io;

use checkpoint_model::image::descriptors::Kind;
use checkpoint_model::obstacles::cause::Cause;

use super::{DumpContext, DumpError, Handler, ScanContext};
use crate::scan::ScannedFile;

/// Handles every file that no other handler recognises.
pub(super) struct Other;

/// Anonymous inode names, with their descriptions for messages.
const KNOWN: &[(&str, &str)] = &[
    ("userfaultfd", "userfaultfd"),
    ("perf_event", "performance counter"),
    ("fanotify", "fanotify group"),
    ("bpf-map", "BPF map"),
    ("bpf-prog", "BPF program"),
    ("bpf_link", "BPF link"),
    ("bpf-link", "BPF link"),
    ("btf", "BPF type information"),
    ("seccomp notify", "seccomp listener"),
    ("landlock-ruleset", "Landlock ruleset"),
    ("fscontext", "file system context (fsopen)"),
    ("kvm-vm", "KVM virtual machine"),
    ("kvm-vcpu", "KVM virtual CPU"),
];

fn cause(seen: &ScannedFile) -> Cause {
    if seen.is_anonymous("io_uring") {
        return Cause::IoUring;
    }
    let known = KNOWN.iter().find(|(name, _)| seen.is_anonymous(name)).map(|(_, kind)| (*kind).to_owned());
    let anonymous = || seen.link.strip_prefix(b"anon_inode:").map(|kind| String::from_utf8_lossy(kind).into_owned());
    Cause::UnsupportedDescriptor { kind: known.or_else(anonymous).unwrap_or_else(|| seen.display_name()) }
}

impl Handler for Other {
    fn recognises(&self, _: &ScannedFile) -> bool {
        true
    }

    fn obstacle(&self, seen: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(Some(cause(seen)))
    }

    fn dump(&self, seen: &ScannedFile, _: usize, _: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        Err(DumpError::Blocked(cause(seen)))
    }
}
