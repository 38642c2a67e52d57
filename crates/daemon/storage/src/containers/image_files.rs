//! Reads an image's accounts and directories. Its symbolic links are resolved inside it. All functions block.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use api::{ApiError, ErrorKind, User};
use images::Image;
use rustix::fs::{Mode, OFlags, ResolveFlags};

use super::image_store::to_api_error;

/// The part of /etc/passwd and /etc/group that is read.
const ACCOUNTS_BYTES: u64 = 16 << 20;

/// The merged layers of an image.
#[derive(Debug)]
pub struct ImageFiles(OwnedFd);

impl ImageFiles {
    /// Mounts an image, visibly only to the result.
    ///
    /// # Errors
    /// If the kernel lacks overlayfs.
    pub fn of(image: &Image) -> Result<ImageFiles, ApiError> {
        image.mount().map(ImageFiles).map_err(to_api_error)
    }

    /// Mounts an image under the writable layer on `device`, whose container doesn't run.
    ///
    /// # Errors
    /// As mount(2).
    pub(crate) fn of_container(image: &Image, device: PathBuf) -> io::Result<ImageFiles> {
        checkpoint::Layers::new(image.layers(), device, true).open().map(ImageFiles)
    }

    /// Opens a directory, and returns it with a path by which other processes of the node reach it while it is open.
    pub(crate) fn directory(&self, path: &Path) -> Option<(OwnedFd, PathBuf)> {
        let directory = self.open(path, OFlags::DIRECTORY).ok()?;
        let path = format!("/proc/{}/fd/{}", std::process::id(), directory.as_raw_fd());
        Some((directory, path.into()))
    }

    /// The user of `USER[:GROUP]` and its home directory, by Docker's rules.
    ///
    /// # Errors
    /// If the image lacks a user or group that is given by name.
    pub fn user(&self, text: &str) -> Result<(User, String), ApiError> {
        let read = |path| self.read(path).unwrap_or_default();
        find_user(text, &read("/etc/passwd"), &read("/etc/group"))
            .map_err(|message| ApiError::new(ErrorKind::Invalid, message).hint("give numbers instead: --user UID:GID"))
    }

    fn open(&self, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
        let (flags, resolve) = (flags | OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::IN_ROOT);
        loop {
            match rustix::fs::openat2(&self.0, path, flags, Mode::empty(), resolve) {
                // A rename or mount anywhere on the machine has raced with a `..` in the path.
                Err(rustix::io::Errno::AGAIN) => {}
                opened => return Ok(opened?),
            }
        }
    }

    fn read(&self, path: &str) -> io::Result<String> {
        let pinned = File::from(self.open(Path::new(path), OFlags::empty())?);
        // Opening a device or a FIFO has effects.
        if !pinned.metadata()?.is_file() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut bytes = Vec::new();
        File::from(sys::fd::reopen(pinned.as_fd(), sys::libc::O_RDONLY)?)
            .take(ACCOUNTS_BYTES)
            .read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

fn find_user(text: &str, passwd: &str, groups: &str) -> Result<(User, String), String> {
    let (name, group) = text.split_once(':').unwrap_or((text, ""));
    let name = if name.is_empty() { "0" } else { name };
    // -1 tells setresuid(2) to keep the ID, which is root's.
    let id = |field: &str| field.parse::<u32>().ok().filter(|id| *id != u32::MAX);
    let account = rows(passwd).find_map(|row| match row[..] {
        [own, _, uid, gid, _, home, ..] if id(name).map_or(own == name, |wanted| id(uid) == Some(wanted)) => {
            Some((own, id(uid)?, id(gid)?, home))
        }
        _ => None,
    });
    let (own, uid, gid, home) = account
        .or_else(|| Some(("", id(name)?, 0, "/")))
        .ok_or_else(|| format!("the image has no user {name:?} in /etc/passwd"))?;
    let entries =
        rows(groups).filter_map(|row| Some((row[0], id(row.get(2)?)?, row.get(3).copied().unwrap_or_default())));
    let (gid, others): (u32, Vec<u32>) = if group.is_empty() {
        let is_member = |members: &str| !own.is_empty() && members.split(',').any(|member| member == own);
        (gid, entries.filter(|(.., members)| is_member(members)).map(|(_, gid, _)| gid).collect())
    } else {
        let found = id(group).or_else(|| entries.into_iter().find(|(own, ..)| *own == group).map(|(_, gid, _)| gid));
        (found.ok_or_else(|| format!("the image has no group {group:?} in /etc/group"))?, Vec::new())
    };
    let groups = std::iter::once(gid).chain(others.into_iter().filter(|other| *other != gid)).collect();
    let name = if text.is_empty() { "root" } else { text }.to_owned();
    Ok((User { name, uid, gid, groups }, home.to_owned()))
}

fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.trim().split(':').collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_as_in_docker() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\n\nbroken\napp:x:100:101::/srv:/bin/false\n";
        let groups = "root:x:0:\napp:x:101:app\nadm:x:4:other,app\nshort:x:9\n";
        let find = |text| find_user(text, passwd, groups).map(|(user, home)| (user.uid, user.gid, user.groups, home));
        for (text, uid, gid, groups, home) in [
            ("", 0, 0, &[0][..], "/root"),
            ("app", 100, 101, &[101, 4], "/srv"),
            ("100", 100, 101, &[101, 4], "/srv"),
            ("app:adm", 100, 4, &[4], "/srv"),
            ("app:short", 100, 9, &[9], "/srv"),
            ("7", 7, 0, &[0], "/"),
            ("7:8", 7, 8, &[8], "/"),
        ] {
            assert_eq!(find(text), Ok((uid, gid, groups.to_vec(), home.to_owned())), "{text}");
        }
        for text in ["nobody", "app:nobody", "4294967295", "0:4294967295"] {
            assert!(find(text).is_err(), "{text}");
        }
    }
}
