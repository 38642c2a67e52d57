//! The job's `/sys`. A sysfs shows the network interfaces of the namespace in which it was mounted, and programs such as
//! UCX look for theirs in `/sys/class/net`.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use sys::namespaces::{self, mounts};

use super::spares;
use crate::mountinfo;

const PLACE: &str = "/sys";

/// Replaces the node's sysfs, if it has one, with that of the current network namespace. The mounts below it stay.
pub fn mount() -> io::Result<()> {
    let table = mountinfo::read("self")?;
    let is_covered = |id| table.iter().any(|line| line.parent == id && line.place == PLACE.as_bytes());
    let nodes = table.iter().find(|line| line.place == PLACE.as_bytes() && !is_covered(line.id));
    let Some(nodes) = nodes.filter(|line| line.kind == "sysfs") else { return Ok(()) };
    let root = File::open("/")?;
    let make = || {
        let mount = mounts::make("sysfs", b"sysfs", b"")?;
        mounts::set_attributes(mount.as_fd(), nodes.attributes).map(|()| mount)
    };
    let (under, own) = (make()?, make()?);
    let below = table.iter().filter(|line| line.parent == nodes.id);
    let below = below.map(|line| Ok((mounts::copy(root.as_fd(), &line.place, true)?, &line.place)));
    let below = below.collect::<io::Result<Vec<_>>>()?;
    // In a container the mount may be locked. The job's then covers it.
    let _ = namespaces::detach(Path::new(PLACE));
    mounts::attach(under.as_fd(), root.as_fd(), PLACE.as_bytes())?;
    let spare = spares::mount("sysfs", PLACE, nodes.attributes);
    mounts::attach(own.as_fd(), root.as_fd(), PLACE.as_bytes())?;
    // All are attempted, also after a failure.
    below.iter().map(|(mount, place)| mounts::attach(mount.as_fd(), root.as_fd(), place)).fold(spare, Result::and)
}
