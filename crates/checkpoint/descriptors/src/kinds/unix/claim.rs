//! Moves a restored socket file to its path, without replacing another program's file.
//!
//! The path may be free, or have a stale socket file, or have the job's own socket from the source on shared storage.
//! An existing file is renamed rather than removed, so that the claim can be undone until the job runs.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use checkpoint_model::image::descriptors::SocketFileIdentity;
use checkpoint_sandbox::enter;
use sys::fd::{self, Status};
use sys::libc;
use sys::socket::{self, diag};

/// The job's own socket at the source.
#[derive(Clone, Copy, Debug)]
pub(super) struct Predecessor<'a> {
    /// The files of all the job's sockets. Empty in some checkpoint files.
    pub files: &'a [SocketFileIdentity],
    /// The inode of the socket itself.
    pub socket: u64,
}

/// The current occupant of the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    Nothing,
    /// A socket's file that may be replaced, with its inode.
    Obsolete(u64),
    /// Another program's file or socket.
    Other,
}

/// A directory entry that a socket file is to take.
#[derive(Clone, Copy)]
pub(super) struct SocketPath<'a> {
    pub directory: BorrowedFd<'a>,
    pub name: &'a OsStr,
    /// The socket file's temporary path.
    pub scratch: &'a OsStr,
    /// The path to which an existing file is renamed.
    pub displaced: &'a OsStr,
}

impl SocketPath<'_> {
    /// Examines the current occupant. `/proc/self` must refer to this process.
    pub fn holder(&self, predecessor: Predecessor<'_>) -> io::Result<Holder> {
        let file = match self.open(self.name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Holder::Nothing),
            other => other?,
        };
        let status = fd::status(file.as_fd())?;
        let is_obsolete = status.file_type() == libc::S_IFSOCK && (!is_bound(&file)? || predecessor.is(&status));
        Ok(if is_obsolete { Holder::Obsolete(status.inode) } else { Holder::Other })
    }

    /// Takes the name from `holder`. Returns false, with nothing changed, if another program has it.
    pub fn take(&self, holder: Holder) -> io::Result<bool> {
        match holder {
            Holder::Other => Ok(false),
            Holder::Nothing => self.rename_unless_taken(self.scratch, self.name),
            Holder::Obsolete(inode) => {
                match fd::rename_at(self.directory, self.name, self.displaced) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return self.take(Holder::Nothing),
                    other => other?,
                }
                // Another program may have replaced the file since it was examined.
                let taken = self.inode(self.displaced).and_then(|displaced| match displaced == inode {
                    true => self.rename_unless_taken(self.scratch, self.name),
                    false => Ok(false),
                });
                if !matches!(taken, Ok(true)) {
                    self.rename_unless_taken(self.displaced, self.name)?;
                }
                taken
            }
        }
    }

    /// Undoes [`SocketPath::take`], unless the name no longer refers to the inode `own`.
    pub fn release(&self, own: u64) -> io::Result<()> {
        if self.inode(self.name)? != own {
            return Ok(());
        }
        match fd::rename_at(self.directory, self.displaced, self.name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fd::remove_at(self.directory, self.name, false),
            other => other,
        }
    }

    pub fn inode(&self, name: &OsStr) -> io::Result<u64> {
        Ok(fd::status(self.open(name)?.as_fd())?.inode)
    }

    fn open(&self, name: &OsStr) -> io::Result<OwnedFd> {
        fd::open_at(Some(self.directory), name, libc::O_PATH | libc::O_NOFOLLOW, 0)
    }

    fn rename_unless_taken(&self, from: &OsStr, to: &OsStr) -> io::Result<bool> {
        match sys::fs::inodes::rename_no_replace(self.directory, from, to) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            // NFS doesn't support RENAME_NOREPLACE. A hard link would be atomic, but the kernel would keep reporting
            // the scratch path for the socket.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => match self.open(to) {
                Ok(_) => Ok(false),
                Err(_) => fd::rename_at(self.directory, from, to).map(|()| true),
            },
            Err(error) => Err(error),
        }
    }
}

/// Whether a socket on this kernel is bound to a file. Probing with a datagram socket has no effect on a listener.
fn is_bound(file: &OwnedFd) -> io::Result<bool> {
    let probe = socket::socket(libc::AF_UNIX, libc::SOCK_DGRAM, 0)?;
    let address = sys::socket::unix::address(format!("/proc/self/fd/{}", file.as_raw_fd()).as_bytes());
    let refused = socket::connect(probe.as_fd(), &address).err().and_then(|error| error.raw_os_error());
    Ok(refused != Some(libc::ECONNREFUSED))
}

impl Predecessor<'_> {
    fn is(self, file: &Status) -> bool {
        if self.files.is_empty() {
            return file_of_socket(self.socket) == Some((file.device, file.inode));
        }
        self.files.contains(&(file.device, file.inode, file.modified_ns))
    }
}

/// Device and inode of the file that a socket is bound to, in whichever network namespace it is.
fn file_of_socket(inode: u64) -> Option<(u64, u64)> {
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut seen = std::collections::HashSet::new();
    let networks = processes.filter_map(|process| File::open(process.path().join("ns/net")).ok());
    networks.filter(|network| network.metadata().is_ok_and(|found| seen.insert(found.ino()))).find_map(|network| {
        let diag = enter::enter_namespace(network.as_fd(), libc::CLONE_NEWNET, diag::open).ok()?;
        diag::bound_file(&diag, inode).ok()?
    })
}
