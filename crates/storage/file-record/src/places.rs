//! Tells the node's own files from those of a program, by the Filesystem Hierarchy Standard.

use std::path::{Path, PathBuf};

/// These hold no files that could be copied.
pub(crate) const KERNEL: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The trees of the operating system and of package managers.
const SYSTEM_TREES: [&str; 14] = [
    "/bin", "/boot", "/etc", "/gnu", "/lib", "/lib32", "/lib64", "/libx32", "/nix", "/run", "/sbin", "/snap", "/usr",
    "/var",
];
const PROGRAM_TREES: [&str; 3] = ["/var/opt", "/var/tmp", "/var/www"];
/// Services keep their data here, beside the system's.
const STATE_TREES: [&str; 4] = ["/var/cache", "/var/lib", "/var/local", "/var/spool"];
/// Directories in which unrelated programs keep files. A trailing `*` stands for the rest of one component.
const COMMON_DIRECTORIES: [&str; 27] = [
    "/",
    "/etc",
    "/home",
    "/home/*",
    "/media",
    "/mnt",
    "/opt",
    "/root",
    "/run",
    "/run/lock",
    "/run/user",
    "/run/user/*",
    "/srv",
    "/tmp",
    "/tmp/hsperfdata_*",
    "/usr",
    "/usr/*",
    "/usr/local/*",
    "/var",
    "/var/cache",
    "/var/lib",
    "/var/local",
    "/var/log",
    "/var/mail",
    "/var/opt",
    "/var/spool",
    "/var/tmp",
];

/// Whether each node has its own version of a file, so that a job may read whichever it finds. That includes the settings at
/// the top of a home directory, because a copy of those would affect the logins on the target.
pub fn is_system_file(path: &Path) -> bool {
    let is_setting = hidden_part_of_home(path).is_some_and(|it| it.iter().count() == 1 || it.starts_with(".ssh"));
    is_setting || is_within(path, &KERNEL) || is_within(path, &SYSTEM_TREES) && !is_within(path, &PROGRAM_TREES)
}

/// Whether a directory belongs to the node rather than to one program, so that its entries differ from node to node.
pub fn is_common_directory(directory: &Path) -> bool {
    let Some(directory) = directory.to_str() else { return false };
    COMMON_DIRECTORIES.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(start) => directory.strip_prefix(start).is_some_and(|rest| !rest.contains('/')),
        None => directory == *pattern,
    })
}

/// Whether a job that works in a directory, or is told to use it, may need all of it.
pub fn is_project_directory(directory: &Path) -> bool {
    let is_programs = !is_system_file(directory) || is_within(directory, &STATE_TREES);
    directory == Path::new("/srv") || is_programs && !is_common_directory(directory)
}

/// The rest of a path in a home directory, if that begins with a dot.
pub fn hidden_part_of_home(path: &Path) -> Option<&Path> {
    let of_user = || path.strip_prefix("/home").ok().and_then(|rest| rest.strip_prefix(rest.iter().next()?).ok());
    path.strip_prefix("/root")
        .ok()
        .or_else(of_user)
        .filter(|rest| rest.as_os_str().as_encoded_bytes().starts_with(b"."))
}

/// The existing files that a command may name, as whole arguments or as in `--data=DIR`. Symbolic links aren't resolved.
pub fn named_by(arguments: &[impl AsRef<str>], directory: &Path) -> Vec<PathBuf> {
    let words =
        arguments.iter().map(AsRef::as_ref).enumerate().filter(|(index, word)| *index > 0 || word.contains('/'));
    let words = words.flat_map(|(_, word)| [Some(word), word.split_once('=').map(|(_, value)| value)]).flatten();
    words.filter(|word| !word.is_empty()).map(|word| directory.join(word)).filter(|path| path.exists()).collect()
}

pub(crate) fn is_within(path: &Path, directories: &[impl AsRef<Path>]) -> bool {
    directories.iter().any(|directory| path.starts_with(directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_programs_own_places_are_needed_on_a_target() {
        for (path, is_system, is_project) in [
            ("/home/a", false, false),
            ("/home/a/shop", false, true),
            ("/home/a/.profile", true, false),
            ("/root/.ssh/authorized_keys", true, false),
            ("/root/.cache/models", false, true),
            ("/srv", false, true),
            ("/tmp", false, false),
            ("/usr/share/nginx", true, false),
            ("/var/lib/redis", true, true),
            ("/var/log/nginx", true, false),
            ("/var/www", false, true),
        ] {
            assert_eq!(
                (is_system_file(path.as_ref()), is_project_directory(path.as_ref())),
                (is_system, is_project),
                "{path}"
            );
        }
    }
}
