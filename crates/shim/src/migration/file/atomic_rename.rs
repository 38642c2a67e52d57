//! How a file gets its name: at once, and only when it is whole.
//!
//! It has no name until then, so nothing is left of it if the program or the machine stops. A file that had the name before gets it
//! back if the new one turns out to be of no use.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, RenameFlags, linkat, renameat_with};
use rustix::io::Errno;

/// A file on its way to its name.
#[derive(Debug)]
pub struct AtomicRename {
    path: PathBuf,
    /// A name beside it: that of the new file where files can't be without one, later that of the former file.
    temporary: PathBuf,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The new file has no name.
    Nameless,
    /// The new file is beside.
    Temporary,
    /// The new file has the name, and no other had it.
    Named,
    /// The new file has the name, and the former one is beside.
    Exchanged,
    /// Nothing is left to do.
    Settled,
}

impl AtomicRename {
    /// Makes a file that only its owner can read.
    ///
    /// # Errors
    /// As open(2); [`io::ErrorKind::InvalidInput`] when something else than a file has the name.
    pub fn begin(path: &Path) -> io::Result<(AtomicRename, File)> {
        let path = match fs::metadata(path) {
            Ok(found) if !found.is_file() => {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "it exists and is not a regular file"));
            }
            // The name may be a link, which is to stay one.
            Ok(_) => path.canonicalize()?,
            Err(_) => std::path::absolute(path)?,
        };
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        let mut temporary = OsString::from(".");
        temporary.push(name);
        temporary.push(format!(".{}", std::process::id()));
        let temporary = directory.join(temporary);
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600);
        let nameless = options.clone().custom_flags(nix::libc::O_TMPFILE).open(directory);
        let (stage, file) = match nameless {
            Ok(file) => (Stage::Nameless, file),
            // Not every file system has such files.
            Err(error)
                if matches!(Errno::from_io_error(&error), Some(Errno::OPNOTSUPP | Errno::ISDIR | Errno::INVAL)) =>
            {
                (Stage::Temporary, options.create_new(true).open(&temporary)?)
            }
            Err(error) => return Err(error),
        };
        Ok((AtomicRename { path, temporary, stage }, file))
    }

    /// The file's name.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Gives the file its name, for good once the disk has it.
    ///
    /// # Errors
    /// As linkat(2), renameat2(2) and fsync(2).
    pub fn name(&mut self, file: &File) -> io::Result<()> {
        if self.stage == Stage::Nameless {
            let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
            linkat(CWD, opened, CWD, &self.temporary, AtFlags::SYMLINK_FOLLOW)?;
            self.stage = Stage::Temporary;
        }
        self.stage = match renameat_with(CWD, &self.temporary, CWD, &self.path, RenameFlags::EXCHANGE) {
            Ok(()) => Stage::Exchanged,
            // Nothing has the name, or the file system can't exchange two.
            Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS) => {
                fs::rename(&self.temporary, &self.path)?;
                Stage::Named
            }
            Err(error) => return Err(error.into()),
        };
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }

    /// Removes the former file.
    ///
    /// # Errors
    /// As unlink(2).
    pub fn keep(mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.stage, Stage::Settled) == Stage::Exchanged {
            fs::remove_file(&self.temporary)?;
        }
        Ok(())
    }
}

impl Drop for AtomicRename {
    /// Leaves everything as it was before.
    fn drop(&mut self) {
        let undone = match self.stage {
            Stage::Nameless | Stage::Settled => return,
            Stage::Temporary => fs::remove_file(&self.temporary),
            Stage::Named => fs::remove_file(&self.path),
            Stage::Exchanged => fs::rename(&self.temporary, &self.path),
        };
        if let Err(error) = undone.and_then(|()| self.sync()) {
            tracing::warn!(path = %self.path.display(), %error, "can't remove the discarded checkpoint file");
        }
    }
}
