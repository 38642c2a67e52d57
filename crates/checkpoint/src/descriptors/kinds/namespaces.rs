//! Namespace fds that refer to one of the job's namespaces, or to a nested one with a member process.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use super::super::image::{Kind, NamespaceFile};
use super::super::namespace::KINDS;
use super::super::scan::Seen;
use super::{Dumping, Handler, Problem, View};
use crate::obstacles::cause::Cause;

/// A file of `/proc/PID/ns`.
pub(in super::super) struct Namespace;

/// The prefixes of the /proc links of namespace fds.
const NAMES: [&str; 8] = ["net", "mnt", "pid", "user", "uts", "ipc", "cgroup", "time"];

fn name(seen: &Seen) -> Option<&'static str> {
    NAMES.into_iter().find(|name| seen.link.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.starts_with(b":[")))
}

/// Identifies the namespace: 0 for the job's own, the inode for a nested one, or `None` if it can't be recreated.
fn whose(seen: &Seen, name: &str, view: &View<'_>) -> io::Result<Option<u64>> {
    let Some(status) = seen.status else { return Ok(None) };
    if sys::proc::namespace(view.job.init, name)? == status.inode {
        return Ok(Some(0));
    }
    let can_be_made = KINDS.iter().any(|(kind, _)| *kind == name);
    let is_in = |process: &super::super::Process| {
        sys::proc::namespace(process.pid, name).is_ok_and(|inode| inode == status.inode)
    };
    Ok((can_be_made && view.job.processes.iter().any(is_in)).then_some(status.inode))
}

impl Handler for Namespace {
    fn recognises(&self, seen: &Seen) -> bool {
        name(seen).is_some()
    }

    fn obstacle(&self, seen: &Seen, view: &View<'_>) -> io::Result<Option<Cause>> {
        let name = name(seen).unwrap_or_default();
        Ok(match whose(seen, name, view)? {
            Some(_) => None,
            None => Some(Cause::UnusedNamespace { name: seen.shown() }),
        })
    }

    fn dump(&self, seen: &Seen, _: usize, dump: &mut Dumping<'_>) -> Result<Kind, Problem> {
        if let Some(cause) = self.obstacle(seen, dump.view)? {
            return Err(Problem::Blocked(cause));
        }
        let name = name(seen).unwrap_or_default();
        let inode = whose(seen, name, dump.view)?.unwrap_or_default();
        Ok(Kind::Namespace(NamespaceFile { name: name.to_owned(), inode }))
    }
}

/// Opens the job's own namespace of a kind.
pub(in super::super) fn open(init: sys::Pid, name: &str) -> io::Result<OwnedFd> {
    if !NAMES.contains(&name) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    File::open(format!("/proc/{init}/ns/{name}")).map(OwnedFd::from)
}
