//! Names of namespaces: bind mounts of their files in a nested mount namespace, as `ip netns` and container runtimes make
//! them.

use std::io;

use checkpoint_model::image::namespaces::{NamespaceName, Namespaces};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use sys::Pid;

use crate::mountinfo::{self, Line};

/// The names in the mount table `own` of a process, except those that it has inherited from the job or the node.
pub(super) fn find(process: u32, own: &[Line], job: &[Line], init: Pid) -> io::Result<Vec<NamespaceName>> {
    let lacks = |table: &[Line], line: &Line| !table.iter().any(|other| other.root == line.root);
    let mut added = Vec::from_iter(own.iter().filter(|line| line.kind == "nsfs" && lacks(job, line)));
    if !added.is_empty() {
        let node = mountinfo::read(Pid::this())?;
        added.retain(|line| lacks(&node, line));
    }
    let name = |line: &Line| {
        // "net:[4026531840]"
        let (kind, inode) = str::from_utf8(&line.root).ok()?.strip_suffix(']')?.split_once(":[")?;
        let inode = inode.parse().ok()?;
        let inode = if sys::proc::namespace(init, kind).ok() == Some(inode) { 0 } else { inode };
        Some(NamespaceName { process, place: line.place.clone().into(), kind: kind.to_owned(), inode })
    };
    Ok(added.into_iter().filter_map(name).collect())
}

/// Whether the target has the named namespace.
pub(super) fn is_recreated(name: &NamespaceName, found: &Namespaces) -> bool {
    (name.inode == 0 && name.kind != "mnt") || found.others.iter().any(|other| other.inode == name.inode)
}

/// Reports the names of namespaces that aren't recreated.
pub(super) fn obstacles(found: &Namespaces) -> impl Iterator<Item = Blocker> {
    found.names.iter().filter(|name| !is_recreated(name, found)).map(|name| {
        let what = format!("mount {}", String::from_utf8_lossy(&name.place));
        Blocker::new(name.process, what, Cause::NamedNamespace { kind: name.kind.clone() })
    })
}
