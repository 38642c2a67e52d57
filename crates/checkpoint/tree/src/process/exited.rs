//! Recreates descriptors of processes and threads that have exited: pidfds, and files in `/proc`.
//!
//! Each is opened on a temporary process or thread, which then exits.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::ProcessImage;
use checkpoint_model::image::descriptors::{ExitedPidfd, ExitedProcFile, Kind, TreeDescriptors};
use checkpoint_model::job::INIT;
use checkpoint_sandbox::enter;
use sys::{fd, libc};

use crate::process::restore;
use crate::process::stubs::Stubs;

/// Open files by their index in the image.
type Opened = HashMap<usize, OwnedFd>;

/// An open file to recreate: its index in the image, its flags, and for `/proc` its path below the task's directory.
type Wanted<'a> = (usize, i32, &'a [u8]);

/// Opens all such files of an image. `processes` are those of the image.
pub(crate) fn open(image: &TreeDescriptors, processes: &[ProcessImage], stubs: &mut Stubs) -> Result<Opened> {
    let mut pidfds: BTreeMap<(u64, Option<i32>), Vec<Wanted<'_>>> = BTreeMap::new();
    let mut proc_files: BTreeMap<(u32, Option<u32>), Vec<Wanted<'_>>> = BTreeMap::new();
    for (index, file) in image.files.iter().enumerate() {
        let (group, path) = match &file.kind {
            Kind::EndedProcess => (pidfds.entry((0, None)).or_default(), &[][..]),
            Kind::ExitedPidfd(ExitedPidfd { inode, status, .. }) => {
                (pidfds.entry((*inode, *status)).or_default(), &[][..])
            }
            Kind::ExitedProcFile(ExitedProcFile { process, thread, path, .. }) => {
                (proc_files.entry((*process, *thread)).or_default(), path.as_slice())
            }
            _ => continue,
        };
        group.push((index, file.flags, path));
    }
    let mut opened = Opened::new();
    for ((_, status), files) in pidfds {
        opened.extend(open_pidfds(&files, status, stubs)?);
    }
    for ((process, thread), files) in proc_files {
        let is_in_image = processes.iter().any(|known| known.process == process);
        opened.extend(open_proc_files(&files, process, thread, is_in_image, stubs)?);
    }
    Ok(opened)
}

fn open_pidfds(files: &[Wanted<'_>], status: Option<i32>, stubs: &mut Stubs) -> Result<Opened> {
    const PIDFD_THREAD: i32 = libc::O_EXCL;
    let process = stubs.unused();
    stubs.create(process, INIT, process, 0)?;
    let pid = stubs.get(process)?.pid;
    let open = |&(index, flags, _): &Wanted<'_>| {
        let open = if flags & PIDFD_THREAD == 0 { sys::process::pidfd_open } else { sys::process::pidfd_open_thread };
        Ok((index, open(pid)?))
    };
    let opened = files.iter().map(open).collect::<io::Result<Opened>>();
    let opened = opened.map_err(|error| Error::system("recreating a pidfd of an exited process", error))?;
    if let Some(stub) = stubs.remove(process) {
        restore::end(stub, b"exited", status.unwrap_or(libc::SIGKILL))?;
        stubs.reap(INIT, process);
    }
    Ok(opened)
}

/// The files keep their path, unless an ID in it has been reused.
fn open_proc_files(
    files: &[Wanted<'_>],
    process: u32,
    thread: Option<u32>,
    is_in_image: bool,
    stubs: &mut Stubs,
) -> Result<Opened> {
    let other_thread = thread.filter(|thread| *thread != process);
    // A stub that isn't in the image is a placeholder, and is killed later.
    let is_usable = stubs.contains(process) && !stubs.is_nested(process) && (other_thread.is_some() || !is_in_image);
    let host = if is_usable { process } else { stubs.free_or_unused(process) };
    if !is_usable {
        stubs.create(host, INIT, host, 0)?;
    }
    let temporary = other_thread.map(|thread| stubs.free_or_unused(thread));
    if let Some(thread) = temporary {
        let pids = Arc::clone(&stubs.inside.pids);
        stubs.get(host)?.make_threads(&[vec![thread]], &pids)?;
    }
    let directory = match thread {
        Some(_) => format!("/proc/{host}/task/{}", temporary.unwrap_or(host)),
        None => format!("/proc/{host}"),
    };
    let open = |&(index, flags, path): &Wanted<'_>| {
        let path = [directory.as_bytes(), path].concat();
        let file = fd::open_at(None, OsStr::from_bytes(&path), checkpoint_descriptors::open_flags(flags), 0)?;
        Ok((index, file))
    };
    let opened = enter::enter(stubs.inside.init, || files.iter().map(open).collect());
    let opened = opened.map_err(|error| Error::system(format!("reopening a file in {directory}"), error))?;
    stubs.get(host)?.end_threads(|thread| Some(thread) != temporary)?;
    if !is_usable {
        stubs.kill(host);
    }
    Ok(opened)
}
