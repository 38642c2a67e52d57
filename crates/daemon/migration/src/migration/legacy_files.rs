//! The files of a job whose shim is of release 0.2.
//!
//! Such a shim lists open files without saying which of them are written, and leaves out shared mappings. The rest is
//! read from /proc.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::{HeldFile, OpenFile, Usage};
use sys::Pid;

/// Device and inode number.
type Inode = (u64, u64);

/// How the processes of a job use regular files.
#[derive(Default)]
struct Uses {
    written: HashSet<Inode>,
    /// Standard output or standard error of some process.
    output: HashSet<Inode>,
    /// Files of the node that are in shared mappings.
    mapped: BTreeSet<PathBuf>,
}

/// Completes the list that the shim with this PID has sent.
///
/// # Errors
/// If /proc can't be listed.
pub fn held(shim: u32, listed: Vec<OpenFile>) -> io::Result<Vec<HeldFile>> {
    let mut uses = Uses::default();
    for process in descendants(shim)? {
        uses.add(process);
    }
    let listed = listed.into_iter().map(|file| (PathBuf::from(file.path), file.is_log));
    let all: BTreeSet<_> = listed.chain(uses.mapped.iter().map(|path| (path.clone(), false))).collect();
    let held = |(path, is_appended): (PathBuf, bool)| {
        let is_in = |set: &HashSet<Inode>| inode(&path).is_some_and(|inode| set.contains(&inode));
        let usage = match is_appended {
            true if is_in(&uses.output) => Usage::Output,
            true => Usage::Append,
            false if is_in(&uses.written) => Usage::Write,
            // Includes read-only mappings: a 0.2 shim can't transfer a mapping's content if the target's file differs.
            false => Usage::Read,
        };
        HeldFile::new(path, usage)
    };
    Ok(all.into_iter().map(held).collect())
}

impl Uses {
    /// A process that has exited meanwhile adds nothing.
    fn add(&mut self, process: i32) {
        for entry in fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten() {
            if let Some(inode) = self.add_link(&entry.path())
                && matches!(entry.file_name().to_str(), Some("1" | "2"))
            {
                self.output.insert(inode);
            }
        }
        let mappings = sys::memory::vm::maps(Pid::from_raw(process)).unwrap_or_default();
        for mapping in mappings.iter().filter(|mapping| mapping.shared) {
            let link = PathBuf::from(format!("/proc/{process}/map_files/{:x}-{:x}", mapping.start, mapping.end));
            let Some(mapped) = self.add_link(&link) else { continue };
            // Deleted files and those of the job's own mounts are transferred as memory.
            self.mapped.extend(fs::read_link(&link).ok().filter(|path| inode(path) == Some(mapped)));
        }
    }

    /// The mode of a link in `fd` or `map_files` shows whether its file was opened for writing.
    fn add_link(&mut self, link: &Path) -> Option<Inode> {
        let inode = inode(link)?;
        if fs::symlink_metadata(link).ok()?.mode() & 0o200 != 0 {
            self.written.insert(inode);
        }
        Some(inode)
    }
}

/// `None` for anything but a regular file.
fn inode(path: &Path) -> Option<Inode> {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|file| (file.dev(), file.ino()))
}

/// The processes below `ancestor`.
pub fn descendants(ancestor: u32) -> io::Result<Vec<i32>> {
    let mut children: HashMap<i64, Vec<i32>> = HashMap::new();
    for entry in fs::read_dir("/proc")? {
        let Some(process) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        let status = fs::read(format!("/proc/{process}/status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        if let Some(parent) = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()) {
            children.entry(parent).or_default().push(process);
        }
    }
    let (mut found, mut parents) = (Vec::new(), vec![i64::from(ancestor)]);
    while let Some(parent) = parents.pop() {
        let processes = children.remove(&parent).unwrap_or_default();
        parents.extend(processes.iter().copied().map(i64::from));
        found.extend(processes);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    const PROGRAM: &str = r#"
import ctypes, os, sys
os.chdir(sys.argv[1])
os.open("read", os.O_RDONLY)
os.open("written", os.O_RDWR)
os.open("appended", os.O_WRONLY | os.O_APPEND)
os.dup2(os.open("output", os.O_WRONLY | os.O_APPEND), 2)
for name, flags in ("mapped", os.O_RDONLY), ("mapped-writable", os.O_RDWR), ("deleted", os.O_RDWR):
    file = os.open(name, flags)
    ctypes.CDLL(None).mmap(None, ctypes.c_size_t(1), 1, 1, file, ctypes.c_long(0))  # PROT_READ, MAP_SHARED
    os.close(file)
os.unlink("deleted")
print(flush=True)
sys.stdin.read()
"#;

    #[test]
    fn written_files_and_shared_mappings_are_found() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path().canonicalize().unwrap();
        for name in ["read", "written", "appended", "output", "mapped", "mapped-writable", "deleted"] {
            fs::write(directory.join(name), "x").unwrap();
        }
        // The shell stands for the shim. Both exit when the pipe is closed.
        let mut command = Command::new("sh");
        command.args(["-c", "python3 -c \"$0\" \"$1\"; true", PROGRAM]).arg(&directory);
        let mut shim = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(shim.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();

        let listed = [("read", false), ("written", false), ("appended", true), ("output", true)];
        let listed = listed.map(|(name, is_log)| OpenFile { path: directory.join(name).display().to_string(), is_log });
        let mut found = held(shim.id(), listed.to_vec()).unwrap();
        shim.wait().unwrap();
        found.retain(|file| file.path.starts_with(&directory));
        let expected = [
            ("appended", Usage::Append),
            ("mapped", Usage::Read),
            ("mapped-writable", Usage::Write),
            ("output", Usage::Output),
            ("read", Usage::Read),
            ("written", Usage::Write),
        ];
        assert_eq!(found, expected.map(|(name, usage)| HeldFile::new(directory.join(name), usage)));
    }
}
