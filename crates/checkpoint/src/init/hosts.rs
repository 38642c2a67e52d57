//! The job's own `/etc/hosts`.
//!
//! A job has its own host name, which DNS doesn't know. Programs often resolve their host name, and hang or fail if
//! they can't. So the job sees the node's file plus one line for each of its addresses. The name and the addresses are
//! the same on every node, so the target regenerates the file, and it isn't part of an image.

use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use sys::namespaces;

const PATH: &str = "/etc/hosts";

/// Mounts the job's file over the node's, in the current mount namespace. `scratch` is a directory that can serve as a
/// temporary mount point. Does nothing if the node has no `/etc/hosts`.
pub(super) fn mount(name: &str, addresses: &[IpAddr], scratch: &Path) -> io::Result<()> {
    if name.is_empty() || addresses.is_empty() || !scratch.is_dir() {
        return Ok(());
    }
    let mut text = match fs::read(PATH) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if text.last().is_some_and(|last| *last != b'\n') {
        text.push(b'\n');
    }
    for address in addresses {
        text.extend_from_slice(format!("{address}\t{name}\n").as_bytes());
    }
    // The file lives on a private tmpfs, which its bind mount keeps alive after the tmpfs is detached.
    namespaces::mount_tmpfs(scratch)?;
    let file = scratch.join("hosts");
    let written = fs::OpenOptions::new().write(true).create_new(true).mode(0o644).open(&file);
    let mounted = written
        .and_then(|mut file| file.write_all(&text))
        .and_then(|()| namespaces::bind_mount(&file, Path::new(PATH)));
    namespaces::detach(scratch)?;
    mounted
}
