//! Mounts of overlayfs.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;

use nix::mount::MsFlags;

/// With these features off, an upper directory can be copied to another machine and mounted there over equal lower
/// directories. `xino` gives all files the overlay's device number.
const OPTIONS: &str = "index=off,metacopy=off,redirect_dir=off,xino=on";

const DESCRIPTORS: &str = "/proc/self/fd/";
const OPTIONS_BYTES_MAX: usize = 4095;

/// Mounts an overlay of the `lower` directories, bottom first, on `target`. `upper` is the upper and the work directory;
/// without it the overlay is read-only, and needs two lower directories.
///
/// The descriptors must have been opened in the calling thread's mount namespace. They keep the options short: mount(2)
/// takes one page, and before Linux 6.8 fsconfig(2) takes even less.
///
/// # Errors
/// As mount(2); `ENODEV` if the kernel lacks overlayfs.
pub fn mount(lower: &[BorrowedFd<'_>], upper: Option<[BorrowedFd<'_>; 2]>, target: &Path) -> io::Result<()> {
    let path = |directory: &BorrowedFd<'_>| format!("{DESCRIPTORS}{}", directory.as_raw_fd());
    let lower: Vec<String> = lower.iter().rev().map(path).collect();
    let mut options = format!("{OPTIONS},lowerdir={}", lower.join(":"));
    if let Some([upper, work]) = &upper {
        options += &format!(",upperdir={},workdir={}", path(upper), path(work));
    }
    let mount = |target: &Path, options: &str| {
        Ok(nix::mount::mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options))?)
    };
    if options.len() <= OPTIONS_BYTES_MAX {
        return mount(target, &options);
    }
    let target = std::path::absolute(target)?;
    crate::helper_thread::run("overlay", || {
        crate::namespaces::unshare_fs()?;
        std::env::set_current_dir(DESCRIPTORS)?;
        mount(&target, &options.replace(DESCRIPTORS, ""))
    })
}
