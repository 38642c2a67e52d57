//! Namespace fds that refer to one of the job's namespaces, or to a nested one with a member process.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use checkpoint_model::image::descriptors::{Kind, NamespaceFile};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::enter::KINDS;

use super::{DumpContext, DumpError, Handler, ScanContext};
use crate::scan::ScannedFile;

/// A file of `/proc/PID/ns`.
pub(crate) struct Namespace;

/// The prefixes of the /proc links of namespace fds.
const NAMES: [&str; 8] = ["net", "mnt", "pid", "user", "uts", "ipc", "cgroup", "time"];

fn name(seen: &ScannedFile) -> Option<&'static str> {
    NAMES.into_iter().find(|name| seen.link.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.starts_with(b":[")))
}

/// Identifies the namespace: 0 for the job's own, the inode for a nested one, or `None` if it can't be recreated.
fn namespace_id(seen: &ScannedFile, name: &str, view: &ScanContext<'_>) -> io::Result<Option<u64>> {
    let Some(status) = seen.status else { return Ok(None) };
    if sys::proc::namespace(view.job.init, name)? == status.inode {
        return Ok(Some(0));
    }
    let can_be_made = KINDS.iter().any(|(kind, _)| *kind == name);
    let is_in = |process: &crate::job::Process| {
        sys::proc::namespace(process.pid, name).is_ok_and(|inode| inode == status.inode)
    };
    Ok((can_be_made && view.job.processes.iter().any(is_in)).then_some(status.inode))
}

impl Handler for Namespace {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        name(seen).is_some()
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        let name = name(seen).unwrap_or_default();
        Ok(match namespace_id(seen, name, view)? {
            Some(_) => None,
            None => Some(Cause::UnusedNamespace { name: seen.display_name() }),
        })
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        if let Some(cause) = self.obstacle(seen, dump.view)? {
            return Err(DumpError::Blocked(cause));
        }
        let name = name(seen).unwrap_or_default();
        let inode = namespace_id(seen, name, dump.view)?.unwrap_or_default();
        Ok(Kind::Namespace(NamespaceFile { name: name.to_owned(), inode }))
    }
}

/// Opens the job's own namespace of a kind.
pub(crate) fn open(init: sys::Pid, name: &str) -> io::Result<OwnedFd> {
    if !NAMES.contains(&name) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    File::open(format!("/proc/{init}/ns/{name}")).map(OwnedFd::from)
}
