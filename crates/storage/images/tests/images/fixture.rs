//! A store in a temporary directory, and transfers into it.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;

use images::{Digest, Error, Image, Limits, Origin, Progress, Result, Source, SourceOptions, Store};
use tempfile::TempDir;

use crate::builder::Draft;
use crate::tree;

pub struct Fixture {
    pub store: Arc<Store>,
    directory: TempDir,
}

impl Fixture {
    pub fn new() -> Fixture {
        Fixture::with_limits(Limits::default())
    }

    pub fn with_limits(limits: Limits) -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        Fixture { store: Store::open_with_limits(&directory.path().join("store"), limits).unwrap(), directory }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn reopen(&mut self) {
        self.store = Store::open(&self.path("store")).unwrap();
    }

    /// The paths of everything in the store.
    pub fn files(&self) -> Vec<PathBuf> {
        tree::describe(&self.path("store")).into_keys().collect()
    }

    /// Writes a new layout.
    pub fn layout(&self, draft: &Draft) -> Origin {
        draft.write(&tempfile::tempdir_in(self.directory.path()).unwrap().keep())
    }

    pub fn source(&self, draft: &Draft, name: Option<&str>) -> Source {
        let options = SourceOptions { name: name.map(String::from), ..Default::default() };
        Source::open(&self.layout(draft), &options).unwrap()
    }

    pub fn add(&self, draft: &Draft, name: Option<&str>) -> Image {
        self.copy(self.source(draft, name)).unwrap().0
    }

    pub fn import(&self, origin: &Origin) -> Result<Image> {
        Ok(self.copy(Source::open(origin, &SourceOptions::default())?)?.0)
    }

    /// Returns the image and the bytes sent, or the sender's error.
    pub fn copy(&self, source: Source) -> Result<(Image, u64)> {
        transfer(source, &self.store, &mut |_| Ok(()))
    }

    /// Checks that an import fails with `phrase` in its message, and leaves nothing.
    #[track_caller]
    pub fn refuse(&self, origin: &Origin, phrase: &str) -> Error {
        let before = self.files();
        let error = self.import(origin).unwrap_err();
        assert!(error.to_string().contains(phrase), "{phrase:?} isn't in: {error}");
        assert_eq!(self.files(), before);
        error
    }
}

pub fn transfer(
    source: Source,
    store: &Arc<Store>,
    progress: &mut dyn FnMut(&Progress) -> io::Result<()>,
) -> Result<(Image, u64)> {
    let (ours, theirs) = UnixStream::pair().unwrap();
    thread::scope(|scope| {
        let receiver = scope.spawn(|| store.receive(theirs));
        let sent = images::send(source, ours, progress);
        let received = receiver.join().unwrap();
        assert_eq!(sent.is_ok(), received.is_ok(), "{sent:?}, {received:?}");
        sent.map(|bytes| (received.unwrap(), bytes))
    })
}

pub fn unused(_: &Digest) -> Option<String> {
    None
}

/// Runs a shell script in `directory`, and returns its output.
#[track_caller]
pub fn sh(directory: &Path, script: &str) -> String {
    let output =
        Command::new("sh").args(["-ec", &format!("umask 022; {script}")]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `test` in a thread with its own mount namespace, in which `path` is a tmpfs.
pub fn with_tmpfs(path: &Path, options: &str, test: impl FnOnce() + Send) {
    use sys::namespaces::{self, Namespaces};
    std::fs::create_dir_all(path).unwrap();
    sys::helper_thread::run("tmpfs", || {
        namespaces::unshare(Namespaces::MOUNT)?;
        namespaces::make_mounts_slave()?;
        namespaces::mount_virtual("tmpfs", path, options)?;
        test();
        Ok(())
    })
    .unwrap();
}
