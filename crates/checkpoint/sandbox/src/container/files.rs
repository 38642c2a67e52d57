//! The files and mount points that a container's root needs, whatever its image has. The functions run in that root.
//!
//! They are ordinary files of the writable layer, so they migrate with it, and so do the container's changes to them.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};

use crate::name_server::{HOSTS, NameServer, RESOLV_CONF};

const DIRECTORIES: [&str; 6] = ["/proc", "/sys", "/dev", "/dev/pts", "/dev/shm", "/dev/mqueue"];
/// The node's devices that a container gets.
pub(super) const DEVICES: [&str; 6] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty"];
const LINKS: [(&str, &str); 5] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/ptmx", "pts/ptmx"),
];
const LOOPBACK_HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n";

/// The files that are written to a container's root before each start.
#[derive(Clone, Debug)]
pub struct StartFiles {
    working_directory: PathBuf,
    files: Vec<StartFile>,
}

#[derive(Clone, Debug)]
struct StartFile {
    path: PathBuf,
    content: Vec<u8>,
    owner: (u32, u32),
    mode: u32,
}

impl StartFiles {
    /// `/etc/hostname`, `/etc/hosts`, `/etc/resolv.conf` with the node's search list and options, and the working
    /// directory.
    pub fn new(hostname: &str, addresses: &[IpAddr], server: &NameServer, working_directory: &Path) -> StartFiles {
        let mut files = StartFiles { working_directory: working_directory.to_owned(), files: Vec::new() };
        for (path, text) in [
            ("/etc/hostname", format!("{hostname}\n")),
            (HOSTS, LOOPBACK_HOSTS.to_owned()),
            (RESOLV_CONF, server.resolv_conf(&fs::read_to_string(RESOLV_CONF).unwrap_or_default())),
        ] {
            files.add(Path::new(path), text.into_bytes(), (0, 0), 0o644);
        }
        // Scripts expect `hostname -i` to print one address.
        if let Some(address) = addresses.iter().min_by_key(|address| address.is_ipv6()) {
            files.add_host(hostname, *address);
        }
        files
    }

    /// Adds a line to `/etc/hosts`, unless [`StartFiles::add`] replaces that file.
    pub fn add_host(&mut self, name: &str, address: IpAddr) {
        if let Some(generated) = self.files.iter_mut().find(|file| file.path == Path::new(HOSTS)) {
            generated.content.extend(format!("{address}\t{name}\n").bytes());
        }
    }

    /// Adds a file with its user, group and mode.
    pub fn add(&mut self, path: &Path, content: Vec<u8>, owner: (u32, u32), mode: u32) {
        self.files.push(StartFile { path: path.to_owned(), content, owner, mode });
    }

    /// Leaves out a file, because it is a mount point. Replacing it could remove a link that leads to the mount.
    pub fn omit(&mut self, path: &Path) {
        self.files.retain(|file| file.path != path);
    }

    pub fn write(&self) -> io::Result<()> {
        for StartFile { path, content, owner: (uid, gid), mode } in &self.files {
            at(path, || {
                let mut file = replace(path)?;
                file.write_all(content)?;
                fchown(&file, Some(*uid), Some(*gid))?;
                file.set_permissions(Permissions::from_mode(*mode))
            })?;
        }
        create_working_directory(&self.working_directory)
    }
}

pub(crate) fn create_working_directory(path: &Path) -> io::Result<()> {
    at(path, || create_directories(path))
}

/// Creates the links in `/dev`, and the mount points that every container has.
pub(crate) fn create_skeleton() -> io::Result<()> {
    for path in DIRECTORIES.map(Path::new) {
        if !path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            at(path, || remove(path).and_then(|()| create_directories(path)))?;
        }
    }
    for path in DEVICES.map(Path::new) {
        if !path.symlink_metadata().is_ok_and(|found| found.is_file()) {
            at(path, || replace(path).map(drop))?;
        }
    }
    for (path, target) in LINKS.map(|(path, target)| (Path::new(path), Path::new(target))) {
        if !path.read_link().is_ok_and(|found| found == target) {
            at(path, || remove(path).and_then(|()| symlink(target, path)))?;
        }
    }
    Ok(())
}

/// Makes `/dev/console` lead to the job's terminal, unless `/dev` is read-only.
pub(crate) fn link_console(terminal: u32) -> io::Result<()> {
    let path = Path::new("/dev/console");
    match remove(path).and_then(|()| symlink(format!("pts/{terminal}"), path)) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(()),
        linked => at(path, || linked),
    }
}

/// Creates the directory or file that a mount covers.
pub(crate) fn create_mount_point(path: &Path, is_directory: bool) -> io::Result<()> {
    at(path, || {
        match is_directory {
            true => create_directories(path)?,
            false if path.exists() => {}
            false => drop(replace(path)?),
        }
        match path.canonicalize()? == path {
            true => Ok(()),
            false => Err(io::Error::other("the mount point has become a symbolic link")),
        }
    })
}

/// Whether [`create_skeleton`] creates this mount point.
pub(crate) fn is_in_skeleton(path: &Path) -> bool {
    DIRECTORIES.iter().chain(&DEVICES).any(|own| path == Path::new(own))
}

/// Unlike `create_dir_all`, this ignores the umask.
fn create_directories(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    missing.into_iter().rev().try_for_each(|path| {
        fs::create_dir(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o755))
    })
}

/// Creates an empty file in place of any file or link.
fn replace(path: &Path) -> io::Result<File> {
    create_directories(path.parent().unwrap_or(path))?;
    remove(path)?;
    File::create_new(path)
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn at(path: &Path, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    work().map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}
