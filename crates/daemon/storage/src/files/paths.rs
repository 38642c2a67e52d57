//! Classifies files by their paths, following the Filesystem Hierarchy Standard.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};

use api::{ApiError, ErrorKind};
use file_record::places::is_common_directory;
use host::paths::StatePaths;

/// Directories for files that don't outlive their programs.
const TEMPORARY: [&str; 3] = ["/tmp", "/var/tmp", "/run"];
/// The node's directory of logs.
const LOGS: &str = "/var/log";
/// Bytes at each end of a file that show whether it is text.
const SAMPLE_BYTES: usize = 4096;

/// Whether a path is beneath a directory for temporary files.
pub(crate) fn is_temporary(path: &Path) -> bool {
    TEMPORARY.iter().any(|directory| path.starts_with(directory))
}

/// Whether a path is among the node's logs, of which each node has its own.
pub(crate) fn is_in_logs(path: &Path) -> bool {
    path.starts_with(LOGS)
}

/// Whether this directory can be replaced with a private one without hiding the node's services from the job.
pub(crate) fn can_be_private(directory: &Path) -> bool {
    is_temporary(directory) && !TEMPORARY.iter().chain(&["/run/lock"]).any(|top| directory == Path::new(top))
}

/// The outermost directory above a file that belongs to one program.
pub(crate) fn program_directory(path: &Path) -> Option<&Path> {
    path.ancestors().skip(1).take_while(|directory| !is_common_directory(directory)).last()
}

/// Whether a file is named like a log, or lies in a directory of logs.
pub(crate) fn is_named_log(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let mut words = name.split(|letter: char| !letter.is_ascii_alphabetic());
    let is_in_logs = path.ancestors().skip(1).filter_map(Path::file_name).any(|name| name == "log" || name == "logs");
    is_in_logs || words.any(|word| ["log", "logfile", "syslog", "out", "err", "stdout", "stderr"].contains(&word))
}

/// Whether a file that a job only appends to is a text log. Databases append too, such as Redis to its AOF and others
/// to binary `*.log` files, and those are data.
pub fn is_log(path: &Path) -> bool {
    path.starts_with(LOGS) || is_named_log(path) && is_text(path)
}

/// Whether a file is a text log in /var/log, which counts as a log in any open mode.
pub fn is_system_log(path: &Path) -> bool {
    path.starts_with(LOGS) && is_text(path)
}

fn is_text(path: &Path) -> bool {
    let has_no_zeros = |file: File| {
        let end = file.metadata().map_or(0, |found| found.len()).saturating_sub(SAMPLE_BYTES as u64);
        [0, end].into_iter().all(|at| {
            let mut sample = [0; SAMPLE_BYTES];
            file.read_at(&mut sample, at).is_ok_and(|length| !sample[..length].contains(&0))
        })
    };
    !volumes::has_write_lease(path) && File::open(path).is_ok_and(has_no_zeros)
}

/// Whether a file matters only while its program runs.
pub(crate) fn is_runtime_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "pid" || extension == "lock")
}

/// A path of this node that a job is to mount, with its symbolic links resolved.
///
/// # Errors
/// If it belongs to the kernel or the daemon.
pub(crate) fn source_path(paths: &StatePaths, text: &str) -> Result<String, ApiError> {
    let path = canonical(text)?;
    let own = [paths.root().to_owned(), paths.volumes()].map(|path| path.canonicalize().unwrap_or(path));
    match own.iter().find(|own| own.starts_with(&path) || Path::new(&path).starts_with(own)) {
        Some(own) => {
            Err(invalid(format!("{path} can't be a volume: it overlaps the daemon's directory {}", own.display())))
        }
        None => Ok(path),
    }
}

/// An absolute path with the symbolic links of its existing part resolved, and with the usual names of retired directories.
pub(crate) fn canonical(text: &str) -> Result<String, ApiError> {
    let path = Path::new(text);
    let existing =
        path.ancestors().find_map(|above| Some((above.canonicalize().ok()?, path.strip_prefix(above).ok()?)));
    let resolved = existing
        .filter(|(_, rest)| path.is_absolute() && rest.components().all(|part| matches!(part, Component::Normal(_))));
    let resolved: Option<PathBuf> = resolved.map(|(above, rest)| above.components().chain(rest.components()).collect());
    let resolved = resolved.map(|path| volumes::unretired(&path));
    let resolved = resolved.and_then(|path| path.into_os_string().into_string().ok());
    let resolved = resolved.ok_or_else(|| invalid(format!("{text:?} is not an absolute path of a directory")))?;
    if resolved == "/" || ["/proc", "/sys", "/dev"].iter().any(|kernels| Path::new(&resolved).starts_with(kernels)) {
        return Err(invalid(format!("{resolved} can't be a volume or a private directory")));
    }
    Ok(resolved)
}

fn invalid(message: String) -> ApiError {
    ApiError::new(ErrorKind::Invalid, message)
}

/// Copies the entries and the attributes of a directory to another.
///
/// # Errors
/// The first message of cp(1).
pub(crate) fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    let output = Command::new("cp").args(["-a", "--"]).arg(from.join(".")).arg(to).stdin(Stdio::null()).output()?;
    let message = String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("cp failed").to_owned();
    if output.status.success() { Ok(()) } else { Err(std::io::Error::other(message)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_directory_is_the_outermost_below_the_system() {
        for (file, directory) in [
            ("/var/lib/postgresql/15/main/base/1", Some("/var/lib/postgresql")),
            ("/data/x", Some("/data")),
            ("/home/a/app/x", Some("/home/a/app")),
            ("/home/a/x", None),
            ("/tmp/hsperfdata_root/2", None),
            ("/srv/x.db", None),
        ] {
            assert_eq!(program_directory(Path::new(file)), directory.map(Path::new), "{file}");
        }
    }

    #[test]
    fn a_log_has_the_name_of_one_and_is_text() {
        let directory = tempfile::tempdir().unwrap();
        let is_log = |name: &str, content: &[u8]| {
            std::fs::write(directory.path().join(name), content).unwrap();
            is_log(&directory.path().join(name))
        };
        assert!(is_log("access.log", b"GET /\n") && is_log("error_log", b"") && is_log("nohup.out", b"x\n"));
        assert!(!is_log("appendonly.aof.1.incr.aof", b"*2\r\n") && !is_log("catalog", b"x\n"));
        assert!(!is_log("000003.log", b"\x7f\0\0\x01"));
    }
}
