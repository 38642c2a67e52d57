//! A log of JSON lines with a size limit.
//!
//! When the file is full, it replaces the older file `NAME.1`. Lines are written in the background and never synced, so
//! a slow, full or broken disk costs only lines. Reading skips every line that doesn't decode.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use daemon_node::task;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};

/// Maximum size of each of the two files.
const FILE_BYTES: u64 = 2 << 20;
/// Maximum number of lines that wait for the disk. Further ones are dropped.
const QUEUE_MAX: usize = 256;

/// The writing end of a log.
#[derive(Debug)]
pub struct Journal(mpsc::Sender<(Vec<u8>, oneshot::Sender<()>)>);

impl Journal {
    /// Starts the task that writes to `path`. It ends when the journal is dropped.
    pub fn start(path: PathBuf) -> Journal {
        let (sender, mut lines) = mpsc::channel::<(Vec<u8>, oneshot::Sender<()>)>(QUEUE_MAX);
        task::spawn(async move {
            let mut has_failed = false;
            while let Some((line, _done)) = lines.recv().await {
                let file = path.clone();
                let Ok(written) = tokio::task::spawn_blocking(move || append(&file, &line)).await else { return };
                if let (Err(error), false) = (&written, has_failed) {
                    tracing::warn!(path = %path.display(), %error, "can't save the history of migrations");
                }
                has_failed = written.is_err();
            }
        });
        Journal(sender)
    }

    /// Queues a line. The future completes once it is written or lost; dropping it doesn't cancel the write.
    pub fn append<T: Serialize>(&self, value: &T) -> impl Future<Output = ()> + use<T> {
        let (done, is_done) = oneshot::channel();
        if let Ok(line) = host::json::to_vec(value) {
            let _ = self.0.try_send((line, done));
        }
        async move { is_done.await.unwrap_or_default() }
    }
}

/// The values in the log at `path`, the oldest first.
pub fn read<T: DeserializeOwned>(path: &Path) -> Vec<T> {
    let mut values = Vec::new();
    for path in [&older(path), path] {
        let mut bytes = Vec::new();
        if let Err(error) = File::open(path).and_then(|file| file.take(FILE_BYTES).read_to_end(&mut bytes))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "can't read the history of migrations");
        }
        values.extend(bytes.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<T>(line).ok()));
    }
    values
}

fn older(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".1");
    name.into()
}

fn append(path: &Path, line: &[u8]) -> io::Result<()> {
    let open = || File::options().read(true).append(true).create(true).mode(0o600).open(path);
    let mut file = open()?;
    let mut size = file.metadata()?.len();
    if size + line.len() as u64 + 2 > FILE_BYTES {
        fs::rename(path, older(path))?;
        (file, size) = (open()?, 0);
    }
    let mut last = *b"\n";
    if size > 0 {
        file.read_exact_at(&mut last, size - 1)?;
    }
    // A torn line must not take the next one with it.
    let start: &[u8] = if last == *b"\n" { b"" } else { b"\n" };
    file.write_all(&[start, line, b"\n"].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_line_costs_only_itself() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        fs::write(&path, b"[1]\n\0\0\xff\n[2").unwrap();
        append(&path, b"[3]").unwrap();
        assert_eq!(read::<[u8; 1]>(&path), [[1], [3]]);
    }

    #[test]
    fn the_oldest_lines_make_room() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        for number in 0..10 {
            append(&path, format!("{number}{}", " ".repeat(600_000)).as_bytes()).unwrap();
        }
        assert_eq!(read::<u8>(&path), [6, 7, 8, 9]);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    #[tokio::test]
    async fn writing_resumes_after_a_failure() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("missing/log");
        let journal = Journal::start(path.clone());
        journal.append(&1).await;
        fs::create_dir(directory.path().join("missing")).unwrap();
        journal.append(&2).await;
        assert_eq!(read::<u8>(&path), [2]);
    }
}
