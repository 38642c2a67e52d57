//! The mounts of the calling thread's namespace.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The mount points at or below `root`, innermost first.
pub(super) fn mounts_below(root: &Path) -> io::Result<Vec<PathBuf>> {
    let table = fs::read("/proc/thread-self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    let mut found: Vec<PathBuf> = table.lines().filter_map(mount_point).filter(|path| path.starts_with(root)).collect();
    found.sort_by(|one, other| other.cmp(one));
    Ok(found)
}

/// The mount point of a line of mountinfo (its fifth field, with blanks written as octal escapes).
fn mount_point(line: &str) -> Option<PathBuf> {
    let field = line.split(' ').nth(4)?;
    let text = field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\");
    Some(PathBuf::from(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_unescaped() {
        let line = r"36 35 98:0 / /mnt/with\040blank rw,noatime master:1 - ext3 /dev/root rw";
        assert_eq!(mount_point(line), Some(PathBuf::from("/mnt/with blank")));
        assert_eq!(mount_point("36 35"), None);
    }
}
