//! Detects that a file has been opened, by any process and through any mount (inotify(7)).

use std::collections::HashSet;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;

/// An inotify instance. Closing it takes milliseconds, and happens when its last clone and [`OpenWatch`] are dropped.
#[derive(Debug, Clone)]
pub struct OpenWatcher(Arc<Instance>);

#[derive(Debug)]
struct Instance {
    fd: OwnedFd,
    /// The watches that have had no event.
    quiet: Mutex<HashSet<i32>>,
}

/// The watch of one file.
#[derive(Debug)]
pub struct OpenWatch {
    instance: Arc<Instance>,
    number: i32,
}

impl OpenWatcher {
    /// Creates an instance without watches.
    pub fn new() -> io::Result<OpenWatcher> {
        let fd = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(OpenWatcher(Arc::new(Instance { fd, quiet: Mutex::default() })))
    }

    /// Watches a file until it is next opened.
    pub fn watch(&self, file: BorrowedFd<'_>) -> io::Result<OpenWatch> {
        let mut quiet = self.0.quiet.lock().unwrap_or_else(PoisonError::into_inner);
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let number = inotify::add_watch(&self.0.fd, path, WatchFlags::OPEN | WatchFlags::ONESHOT)?;
        quiet.insert(number);
        Ok(OpenWatch { instance: Arc::clone(&self.0), number })
    }
}

impl OpenWatch {
    /// Whether the file certainly hasn't been opened since the watch began.
    pub fn is_quiet(&self) -> bool {
        let mut quiet = self.instance.quiet.lock().unwrap_or_else(PoisonError::into_inner);
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(&self.instance.fd, &mut buffer);
        loop {
            match events.next() {
                Err(Errno::AGAIN) => return quiet.contains(&self.number),
                Ok(event) if event.wd() >= 0 => _ = quiet.remove(&event.wd()),
                // Events were lost.
                Ok(_) | Err(_) => {
                    quiet.clear();
                    return false;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn only_the_watch_of_the_opened_file_ends() {
        let files = [c"one", c"other"].map(|name| crate::memory::memfd::create(name).unwrap());
        let watcher = OpenWatcher::new().unwrap();
        let [one, other] = files.each_ref().map(|file| watcher.watch(file.as_fd()).unwrap());
        assert!(one.is_quiet());
        File::open(format!("/proc/self/fd/{}", files[0].as_raw_fd())).unwrap();
        assert!(other.is_quiet() && !one.is_quiet());
        assert!(watcher.watch(files[0].as_fd()).unwrap().is_quiet() && !one.is_quiet());
    }
}
