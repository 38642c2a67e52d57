//! The archive of one volume or of several.
//!
//! One volume is at the archive's root. Each of several is in a directory with its name, and a PAX comment on the first
//! entry lists these.

use std::io::BufRead;

use tar_reader::Entry;

use super::error::{ArchiveError, InFile, Result};
use super::input::Input;
use super::pack::Packer;
use super::unpack::{Purpose, Unpacker};
use crate::copies::root::Root;

/// The first line of the comment. Each further one is the name of a volume.
const HEADING: &str = "migd volumes\n";

/// Lists the files of volumes, each given with its name or path.
///
/// # Errors
/// As readdir(3).
pub fn pack_volumes(volumes: &[(&str, Root)]) -> Result<Packer> {
    let (mut packer, mut comment) = (Packer::default(), HEADING.to_owned());
    for (name, root) in volumes {
        let directory = if volumes.len() == 1 { "." } else { name.trim_matches('/') };
        packer.add(root.folder.descend(&[]).in_file(name.as_bytes())?, &[], directory.as_bytes())?;
        comment.extend([name, "\n"]);
    }
    packer.comment = (volumes.len() > 1).then(|| comment.into_bytes());
    Ok(packer)
}

/// Durably fills an empty tree from an archive, which may be compressed with gzip, zstd or xz. If that has several
/// volumes, it takes the one called `name`; `is_required` demands such an archive. In a managed volume, the regular files
/// of `inodes` get these inode numbers.
///
/// # Errors
/// If the archive is empty, faulty or doesn't fit. The tree is then incomplete.
pub fn unpack_volume(
    root: &Root,
    input: &mut dyn BufRead,
    (name, is_required): (&str, bool),
    inodes: &[(Vec<u8>, u64)],
) -> Result<()> {
    let (input, first) = Input::open(input)?;
    let directory = name.trim_matches('/');
    let from = match names(&first) {
        Some(names) if names.iter().any(|name| name.trim_matches('/') == directory) => directory,
        Some(names) => return Err(ArchiveError::SeveralVolumes(names)),
        None if is_required => {
            return Err(ArchiveError::Invalid(format!(
                "the archive is not one of several volumes, so it has no {name}"
            )));
        }
        None => "",
    };
    let mut unpacker = Unpacker::new(&root.folder, input, Purpose::Volume, true);
    unpacker.from = from.into();
    if let Some(image) = root.image().filter(|_| !inodes.is_empty()) {
        let goal = image.inode_goal().in_file(&[])?;
        inodes.iter().try_for_each(|(path, inode)| unpacker.reserve(&goal, path, *inode).in_file(path))?;
    }
    unpacker.run(first)?;
    rustix::fs::syncfs(&root.folder).in_file(&[])
}

fn names(first: &Entry) -> Option<Vec<String>> {
    let list = str::from_utf8(first.record("comment")?).ok()?.strip_prefix(HEADING)?;
    Some(list.lines().map(|name| name.replace(char::is_control, "?")).collect())
}
