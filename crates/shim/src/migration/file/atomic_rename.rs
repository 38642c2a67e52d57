//! Gives a file its name atomically, once it is complete.
//!
//! Until then the file is unnamed (O_TMPFILE), so a crash leaves nothing behind. A file that is replaced is restored if
//! the new one is discarded.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, RenameFlags, linkat, renameat_with};
use rustix::io::Errno;

/// A pending rename of a new file to its final path. Dropping it rolls the rename back.
#[derive(Debug)]
pub struct AtomicRename {
    path: PathBuf,
    /// A temporary name in the same directory: first for the new file, and after the exchange for the replaced one.
    temporary: PathBuf,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The new file has no name.
    Nameless,
    /// The new file has the temporary name.
    Temporary,
    /// The new file has the final name, and no previous file was kept.
    Named,
    /// The new file has the final name, and the replaced file has the temporary name.
    Exchanged,
    /// The rename is committed.
    Settled,
}

impl AtomicRename {
    /// Creates the new file with mode 0600.
    ///
    /// # Errors
    /// As open(2); [`io::ErrorKind::InvalidInput`] if `path` exists and isn't a regular file.
    pub fn begin(path: &Path) -> io::Result<(AtomicRename, File)> {
        let path = match fs::metadata(path) {
            Ok(found) if !found.is_file() => {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "it exists and is not a regular file"));
            }
            // Resolve symlinks, so that the link's target is replaced and not the link.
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
            // Not every file system supports O_TMPFILE.
            Err(error)
                if matches!(Errno::from_io_error(&error), Some(Errno::OPNOTSUPP | Errno::ISDIR | Errno::INVAL)) =>
            {
                (Stage::Temporary, options.create_new(true).open(&temporary)?)
            }
            Err(error) => return Err(error),
        };
        Ok((AtomicRename { path, temporary, stage }, file))
    }

    /// The file's final path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Renames the file to its final path, and syncs the directory.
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
            // There is no file to replace, or the file system doesn't support RENAME_EXCHANGE.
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

    /// Commits the rename and removes the replaced file.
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
    /// Removes the new file and restores the replaced one, unless the rename was committed.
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
