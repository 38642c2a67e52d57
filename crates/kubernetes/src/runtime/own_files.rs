//! The parts of a pod's managed volume that the shim writes. `first` is the PID of the job's first container.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use api::{Alias, RequestedSource};

use crate::job_root::visit;

/// Where the first container has the volume.
pub const OWN: &str = "/pod";
/// The generated files that a pod's containers share. The kubelet writes the first again for each container.
pub const SHARED: [&str; 2] = ["/etc/hosts", "/etc/resolv.conf"];
/// The kubelet reads no more of a termination message.
const MESSAGE_BYTES_MAX: u64 = 4096;

/// A part of a mount of the first container.
pub fn alias(of: &str, path: &str) -> RequestedSource {
    RequestedSource::Alias(Alias { of: of.to_owned(), path: path.trim_end_matches('/').to_owned() })
}

/// The source of one of the [`SHARED`] files.
pub fn shared(target: &str) -> RequestedSource {
    alias(OWN, target.trim_start_matches('/'))
}

/// Gives one of the [`SHARED`] files the content of `model`, before a container starts.
pub async fn write_shared(first: i32, target: &str, model: &Path) -> io::Result<()> {
    let (path, is_kept) = (PathBuf::from(format!("{OWN}{target}")), target != SHARED[0]);
    let (content, found) = (fs::read(model)?, model.metadata()?);
    visit(first, move || match is_kept && path.exists() {
        true => Ok(()),
        false => write(&path, &content, found.mode()).and_then(|()| lchown(path, Some(found.uid()), Some(found.gid()))),
    })
    .await
}

/// Removes the [`SHARED`] files of an earlier sandbox.
pub async fn reset(first: i32) -> io::Result<()> {
    visit(first, || remove(&Path::new(OWN).join("etc"))).await
}

/// The source of a container's termination message.
pub fn message(container: &str) -> RequestedSource {
    alias(OWN, &format!("messages/{container}"))
}

pub async fn clear_message(first: i32, container: &str) -> io::Result<()> {
    let path = Path::new(OWN).join("messages").join(container);
    visit(first, move || write(&path, b"", 0o666)).await
}

/// Copies a termination message to the kubelet's file.
pub async fn copy_message(first: i32, container: &str, to: &Path) -> io::Result<()> {
    let (path, mut to) = (Path::new(OWN).join("messages").join(container), File::create(to)?);
    visit(first, move || io::copy(&mut open(&path, false)?.take(MESSAGE_BYTES_MAX), &mut to).map(drop)).await
}

/// The source of a container's `VOLUME` with this index.
pub fn image_volume(container: &str, index: usize) -> RequestedSource {
    alias(OWN, &format!("images/{container}/{index}"))
}

/// Gives the [`image_volume`]s of a container that doesn't run their initial files.
pub async fn fill_image_volumes(first: i32, container: &str, models: &[PathBuf]) -> io::Result<()> {
    for (index, model) in models.iter().cloned().enumerate() {
        let (directory, (reader, writer)) = (Path::new(OWN).join("images").join(container), io::pipe()?);
        let packed = tokio::task::spawn_blocking(move || {
            let mut archive = tar::Builder::new(writer);
            archive.follow_symlinks(false);
            archive.append_dir_all(index.to_string(), model).and_then(|()| archive.finish())
        });
        let unpack = move || {
            remove(&directory.join(index.to_string()))?;
            let mut archive = tar::Archive::new(reader);
            archive.set_preserve_permissions(true);
            archive.set_preserve_ownerships(true);
            archive.unpack(directory)?;
            io::copy(&mut archive.into_inner(), &mut io::sink())
        };
        visit(first, unpack).await?;
        packed.await??;
    }
    Ok(())
}

fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let file = open(path, true)?;
    // Other containers may be reading it, so it is never empty in between.
    file.write_all_at(content, 0)?;
    file.set_len(content.len() as u64)?;
    file.set_permissions(Permissions::from_mode(mode & 0o777))
}

/// A container that shares the PID namespace can put a FIFO or a link in a file's place.
fn open(path: &Path, is_written: bool) -> io::Result<File> {
    let flags = nix::libc::O_NONBLOCK | nix::libc::O_NOFOLLOW;
    File::options().read(true).write(is_written).create(is_written).custom_flags(flags).open(path)
}

fn remove(directory: &Path) -> io::Result<()> {
    if directory.exists() { fs::remove_dir_all(directory) } else { Ok(()) }
}
