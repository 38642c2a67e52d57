//! The job's own `/etc/hosts` and `/etc/resolv.conf`.
//!
//! Programs often resolve their host name, and hang or fail if they can't. So the job's `/etc/hosts` is the node's plus
//! one line for each of its addresses. Its `/etc/resolv.conf` is the node's with another name server, since the node's
//! may be on a loopback that the job can't reach. The target of a migration generates both files from its own, and they
//! aren't part of an image.
//!
//! Each file is bind-mounted over the node's directory entry, even if that is a symbolic link. When the node replaces
//! the entry, as DHCP clients and editors do, the kernel detaches the mount in every other namespace. Init then
//! generates the file again and mounts it again.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use sys::namespaces::{self, mounts};
use sys::{fd, libc};

use super::log;
use super::protocol::Begin;
use crate::mountinfo;
use crate::name_server::{HOSTS, NameServer, RESOLV_CONF};

/// The number of detached mounts kept of each file. Only an attached mount can be cloned, and the node may detach one
/// before init has cloned it.
const SPARES: usize = 3;
/// Interval between attempts to mount a file while the node has none.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How a file is derived from the node's.
enum Recipe {
    /// These lines are appended.
    Hosts(String),
    ResolvConf(NameServer),
}

struct GeneratedFile {
    path: &'static str,
    recipe: Recipe,
    /// The only file of a private tmpfs.
    file: File,
    device: u64,
    spares: Vec<OwnedFd>,
}

/// The generated files of a job.
pub(super) struct GeneratedFiles {
    files: Vec<GeneratedFile>,
    /// Init's `mountinfo`, which reports an error to epoll when a mount has changed.
    table: File,
    /// A file is not mounted, and the attempt must be repeated.
    is_incomplete: bool,
}

impl GeneratedFiles {
    /// Mounts the files in the current mount namespace, except those that the node lacks. `scratch` is a directory that
    /// can serve as a temporary mount point.
    ///
    /// A failure of one file is only logged, because many programs resolve no names.
    pub fn mount(begin: &Begin, scratch: &Path) -> io::Result<GeneratedFiles> {
        let lines: String = begin.addresses.iter().map(|address| format!("{address}\t{}\n", begin.hostname)).collect();
        let hosts = (!begin.hostname.is_empty() && !lines.is_empty()).then_some((HOSTS, Recipe::Hosts(lines)));
        let resolv_conf = begin.name_server.clone().map(|server| (RESOLV_CONF, Recipe::ResolvConf(server)));
        let wanted = hosts.into_iter().chain(resolv_conf).filter(|(path, _)| fs::symlink_metadata(path).is_ok());
        let mounted = wanted.filter_map(|(path, recipe)| {
            let mounted = GeneratedFile::mount(path, recipe, scratch);
            mounted.inspect_err(|error| log(&format!("failed to mount the job's own {path}: {error}"))).ok()
        });
        Ok(GeneratedFiles {
            files: mounted.collect(),
            table: File::open("/proc/self/mountinfo")?,
            is_incomplete: false,
        })
    }

    /// Stops maintaining the files that the job's configured mounts cover.
    pub fn forget_covered(&mut self, mount_points: &[impl AsRef<Path>]) {
        self.files.retain(|file| !mount_points.iter().any(|place| Path::new(file.path).starts_with(place)));
    }

    /// The descriptor on which an error event means that [`GeneratedFiles::repair`] is due; `None` without files.
    pub fn changes(&self) -> Option<BorrowedFd<'_>> {
        (!self.files.is_empty()).then(|| self.table.as_fd())
    }

    /// The time after which [`GeneratedFiles::repair`] is due even without an event.
    pub fn timeout(&self) -> Option<Duration> {
        self.is_incomplete.then_some(RETRY_INTERVAL)
    }

    /// Mounts the files again that were detached.
    pub fn repair(&mut self) {
        self.is_incomplete = false;
        for file in &mut self.files {
            if file.is_visible() || file.spares.is_empty() || is_mounted(&self.table, file) {
                continue;
            }
            match file.attach() {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.is_incomplete = true,
                Err(error) => log(&format!("failed to mount the job's own {} again: {error}", file.path)),
            }
        }
    }
}

/// Whether a file is still mounted at its path, perhaps below another mount.
fn is_mounted(mut table: &File, file: &GeneratedFile) -> bool {
    let mut text = Vec::new();
    let _ = table.rewind().and_then(|()| table.read_to_end(&mut text));
    let device = fd::device_numbers(file.device);
    mountinfo::parse(&text).iter().any(|line| line.device == device && line.place == file.path.as_bytes())
}

impl GeneratedFile {
    fn mount(path: &'static str, recipe: Recipe, scratch: &Path) -> io::Result<GeneratedFile> {
        // The bind mounts keep the tmpfs alive after it is detached.
        namespaces::mount_tmpfs(scratch)?;
        let created = File::create_new(scratch.join(path.trim_start_matches("/etc/"))).and_then(|file| {
            file.set_permissions(fs::Permissions::from_mode(0o644))?;
            let spares = (0..SPARES).map(|_| mounts::copy(file.as_fd(), b"", false)).collect::<Result<_, _>>()?;
            Ok(GeneratedFile { path, recipe, device: file.metadata()?.dev(), file, spares })
        });
        namespaces::detach(scratch)?;
        let mut created = created?;
        created.attach()?;
        Ok(created)
    }

    fn is_visible(&self) -> bool {
        fs::symlink_metadata(self.path).is_ok_and(|found| found.dev() == self.device)
    }

    /// Generates the content from the node's file, which must be visible, and mounts the result over it.
    fn attach(&mut self) -> io::Result<()> {
        let place = fd::open_at(None, self.path.as_ref(), libc::O_PATH | libc::O_NOFOLLOW, 0)?;
        // The link may dangle, or lead into a hidden directory. Keep the previous content then.
        let original = fs::read(self.path).ok();
        if original.is_some() || self.file.metadata()?.len() == 0 {
            let text = self.recipe.apply(original.unwrap_or_default());
            self.file.write_all_at(&text, 0)?;
            self.file.set_len(text.len() as u64)?;
        }
        let spare = self.spares.last().ok_or(io::ErrorKind::ResourceBusy)?;
        mounts::attach(spare.as_fd(), place.as_fd(), b"")?;
        let attached = self.spares.pop().expect("it was just used");
        let missing = SPARES - self.spares.len();
        self.spares.extend((0..missing).filter_map(|_| mounts::copy(attached.as_fd(), b"", false).ok()));
        Ok(())
    }
}

impl Recipe {
    fn apply(&self, mut original: Vec<u8>) -> Vec<u8> {
        match self {
            Recipe::Hosts(lines) => {
                if original.last().is_some_and(|last| *last != b'\n') {
                    original.push(b'\n');
                }
                original.extend_from_slice(lines.as_bytes());
                original
            }
            Recipe::ResolvConf(server) => server.resolv_conf(&String::from_utf8_lossy(&original)).into_bytes(),
        }
    }
}
