//! Recreates the open files of an image and installs them in the stubs.
//!
//! This process opens the files, inside the job's namespaces where necessary. It uses its own privileges, because a
//! program may have opened a file before dropping privileges. Each stub then receives its fds over a socket pair, 253
//! per message. The kernel assigns the lowest free fd, so sending them in ascending order, with placeholders in the
//! gaps, puts nearly all of them in the right place. That is ten times faster than fetching them one by one.

mod channel;
mod early;
mod epolls;
mod in_flight;
mod open_files;
mod settled;
mod tables;

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::ExternalKey;
use checkpoint_model::image::descriptors::{ContentImage, Kind, Origin, Slot, TreeDescriptors};
use checkpoint_sandbox::enter;
use rustc_hash::FxHashMap;
use sys::helper_thread::Spare;
use sys::inject::SyscallBatch;
use sys::{fd, libc};

use crate::job::{Job, Process, SyscallInjector};
use crate::kinds::unix::loggers::Reconnected;
use crate::kinds::unix::restore::Unfinished;
use crate::kinds::unix::scratch::Scratches;
use crate::kinds::{dnotify, index32, inotify, locks, message_queues, unlinked, unnamed_files};
use crate::preview::Early;

pub use self::channel::hand_over;
pub use self::early::{create_pair as create_early_pair, place as place_early};
pub use self::settled::take_baseline;

/// Returns the fd of an external file.
pub(crate) type Externals<'a> = dyn FnMut(ExternalKey) -> io::Result<OwnedFd> + 'a;
/// Returns the shared memory object that had this device and inode on the source.
pub(crate) type Objects<'a> = dyn FnMut((u32, u32), u64) -> Option<OwnedFd> + 'a;

/// Maximum wait for contended locks. A network file system may take time to notice that the source has released them.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Restores a job's fds. Call [`place`](Restorer::place) before the commit, and [`finish`](Restorer::finish) after it.
/// Dropping the restorer before that removes everything it created.
#[derive(Debug)]
pub struct Restorer {
    image: TreeDescriptors,
    init: sys::Pid,
    processes: Vec<Process>,
    /// The open files that are still needed, by image index.
    files: Vec<Option<OwnedFd>>,
    /// The fds that were installed before the freeze.
    early: Early,
    /// The early epoll instances that match the image: file index to job PID and fd.
    kept_epolls: FxHashMap<u32, (u32, RawFd)>,
    scratches: Scratches,
    /// Unix sockets that are connected to the node's loggers.
    loggers: Reconnected,
    /// Unix sockets whose queues haven't been filled yet.
    unfinished_sockets: Option<Unfinished>,
    /// Files that the caller has opened, by index.
    opened: HashMap<usize, OwnedFd>,
    /// Unlinked directories and special files, by index.
    removed: Vec<OwnedFd>,
    /// Message queues, by index.
    queues: Vec<OwnedFd>,
    /// Nested namespaces, by their inode on the source.
    namespaces: HashMap<u64, OwnedFd>,
    /// Unlinked files with an inotify watch, by index.
    watched: HashMap<u32, OwnedFd>,

    /// How far the job's CLOCK_MONOTONIC is ahead of the host's.
    clock_offset_ns: i64,
    /// The external standard streams, cached while the tables are filled: a program that opens /dev/stdout has a second
    /// open file description of the same pipe.
    streams: HashMap<ExternalKey, OwnedFd>,
    /// The thread that opens files in the job's namespaces.
    spare: Spare,
}

/// The resources that the caller of a [`Restorer`] has created.
#[derive(Debug, Default)]
pub struct Prepared {
    /// The fds installed before the freeze. Those that match the image are kept.
    pub early: Early,
    /// By index, the files that only the stubs can open: terminals, and files that refer to exited processes.
    pub opened: HashMap<usize, OwnedFd>,
    pub loggers: Reconnected,
    /// The unlinked files from [`make_removed`].
    pub removed: Vec<OwnedFd>,
    /// Nested namespaces, by their inode on the source.
    pub namespaces: HashMap<u64, OwnedFd>,
    /// How far the job's CLOCK_MONOTONIC is ahead of the host's, so that timers account for the time since the dump.
    pub clock_offset_ns: i64,
    /// A thread that may already be started.
    pub spare: Spare,
}

impl Restorer {
    /// Creates a restorer for these stubs, which must share fd tables as in the image. Fails if the image is
    /// inconsistent.
    pub fn new(image: TreeDescriptors, job: &Job<'_>, prepared: Prepared) -> Result<Restorer> {
        check(&image, job)?;
        let Prepared { early, opened, loggers, removed, namespaces, clock_offset_ns, spare } = prepared;
        let files = image.files.iter().map(|_| None).collect();
        Ok(Restorer {
            image,
            init: job.init,
            processes: job.processes.to_vec(),
            files,
            early,
            kept_epolls: FxHashMap::default(),
            scratches: Scratches::default(),
            loggers,
            unfinished_sockets: None,
            opened,
            removed,
            queues: Vec::new(),
            namespaces,
            watched: HashMap::new(),
            clock_offset_ns,
            streams: HashMap::new(),
            spare,
        })
    }

    /// Recreates all open files and installs them in the stubs. The stubs' other fds are closed.
    ///
    /// # Errors
    /// A file is missing or differs on the target, or a syscall failed. The stubs are unusable afterwards.
    pub fn place(
        &mut self,
        injector: &mut dyn SyscallInjector,
        externals: &mut Externals<'_>,
        objects: &mut Objects<'_>,
    ) -> Result<()> {
        self.kept_epolls = early::kept_epolls(self);
        settled::reconcile(self, injector)?;
        let mut uses = self.count_uses();
        open_files::make(self, injector, objects)?;
        early::fetch_misplaced(self, &uses)?;
        in_flight::finish_sockets(self, externals)?;
        self.scratches.check(&self.image.socket_files)?;
        let (watched, removals) = early::reconcile_watches(self);
        let watches = epolls::assign(&self.image, &watched);
        if watches.is_plain() {
            let complete = |table, channel: &_, batch: &mut _| watches.complete_table(table, channel, batch);
            tables::place(self, removals, &complete, &mut uses, injector, externals)?;
        } else {
            let channels = tables::place(self, removals, &|_, _, _| (), &mut uses, injector, externals)?;
            epolls::fill(self, &channels, watches, injector, externals)?;
        }
        self.streams.clear();
        let watched = watched_files(&self.image);
        for (index, file) in self.files.iter_mut().enumerate() {
            if is_unfinished(&self.image.files[index].kind) {
                continue;
            }
            let file = file.take();
            if let Some(file) = file.filter(|_| watched.contains(&index32(index))) {
                self.watched.insert(index32(index), file);
            }
        }
        Ok(())
    }

    /// Publishes the Unix socket files on these devices early. They are private to the target, so this needn't wait for
    /// [`Restorer::finish`].
    pub fn name_private_sockets(&mut self, devices: &[u64]) -> Result<()> {
        let mut private = self.scratches.split_off(devices);
        private.publish(&self.image.socket_files)?;
        private.keep();
        Ok(())
    }

    /// Opens pidfds of threads, which are created after all other files. `number_for` returns a thread's ID as a given
    /// process sees it.
    pub fn open_threads(&self, injector: &mut dyn SyscallInjector, number_for: impl Fn(u32, u32) -> u32) -> Result<()> {
        const PIDFD_THREAD: i32 = libc::O_EXCL;
        for table in &self.image.tables {
            let Some(&process) = table.processes.first() else { continue };
            for slot in &table.slots {
                let Kind::Thread { thread } = self.image.files[slot.file as usize].kind else { continue };
                let failed = |error| Error::process(process, "opening a pidfd of a thread", error);
                let mut batch = SyscallBatch::new();
                // Close the placeholder first, which frees an fd for the pidfd.
                batch.require(libc::SYS_close, &[slot.number.into()]);
                let thread = number_for(process, thread);
                let opened = batch.require(libc::SYS_pidfd_open, &[thread.into(), PIDFD_THREAD.into()]);
                let opened = injector.run(process, &batch).map_err(failed)?.raw(opened);
                let mut batch = SyscallBatch::new();
                if opened == i64::from(slot.number) {
                    let flag = if slot.close_on_exec { libc::FD_CLOEXEC } else { 0 };
                    batch.require(libc::SYS_fcntl, &[slot.number.into(), libc::F_SETFD.into(), flag.into()]);
                } else {
                    let flag = if slot.close_on_exec { libc::O_CLOEXEC } else { 0 };
                    batch.require(libc::SYS_dup3, &[opened.into(), slot.number.into(), flag.into()]);
                    batch.require(libc::SYS_close, &[opened.into()]);
                }
                injector.run(process, &batch).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Takes the resources that only one node can hold (locks and Unix socket paths), and adds the inotify watches.
    /// Call it after the commit and before the job runs.
    ///
    /// # Errors
    /// Another program holds one of the locks, or occupies the path of a Unix socket. No path has been changed in that case.
    pub fn finish(&mut self, injector: &mut dyn SyscallInjector) -> Result<()> {
        self.scratches = self.finish_revocably(injector)?;
        self.scratches.keep();
        Ok(())
    }

    /// Whether [`Restorer::finish`] has to inject syscalls.
    pub fn injects_after_commit(&self) -> bool {
        self.image.queues.iter().any(|queue| queue.notification.is_some())
            || !self.image.directory_notifications.is_empty()
            || !locks::held(&self.image).is_empty()
    }

    /// Like [`Restorer::finish`], but dropping the result without [`Scratches::keep`] releases the Unix socket paths.
    pub fn finish_revocably(&mut self, injector: &mut dyn SyscallInjector) -> Result<Scratches> {
        let mut scratches = std::mem::take(&mut self.scratches);
        scratches.publish(&self.image.socket_files)?;
        if let Err(error) = self.watch() {
            tracing::error!(%error, "can't restore an inotify watch");
        }
        self.files.clear();
        self.watched.clear();
        let job_pid_of_host = |process: u32, queue: u32| {
            let table = self.image.tables.iter().find(|table| table.processes.contains(&process))?;
            let is_it = |slot: &&Slot| self.image.files[slot.file as usize].kind == Kind::Queue(queue);
            table.slots.iter().find(is_it).map(|slot| slot.number)
        };
        if let Err(error) = message_queues::notify(&self.image.queues, job_pid_of_host, injector) {
            tracing::error!(%error, "can't restore an mq_notify registration");
        }
        self.queues.clear();
        for request in &self.image.directory_notifications {
            if let Err(error) = dnotify::restore(request, injector) {
                tracing::error!(%error, "can't restore an F_NOTIFY request");
            }
        }
        let deadline = Instant::now() + LOCK_TIMEOUT;
        locks::held(&self.image).iter().try_for_each(|lock| lock.take(injector, deadline))?;
        Ok(scratches)
    }

    /// Adds the watches of inotify descriptors.
    fn watch(&self) -> io::Result<()> {
        let watching = self.image.files.iter().zip(&self.files).filter_map(|(file, fd)| match &file.kind {
            Kind::Inotify { watches } => Some((fd.as_ref()?, watches)),
            _ => None,
        });
        let watching: Vec<_> = watching.collect();
        if watching.is_empty() {
            return Ok(());
        }
        // Unlinked files are watched through this process's /proc/self/fd, so do this outside the job's mounts.
        for (fd, watches) in &watching {
            for watch in watches.iter() {
                let file = watch.file.and_then(|file| self.watched.get(&file));
                file.map(|file| inotify::watch_file(fd, file, watch)).transpose()?;
            }
        }
        enter::enter(self.init, || watching.into_iter().try_for_each(|(fd, watches)| inotify::watch(fd, watches)))
    }

    /// Counts the references to each file from fds, messages and watches.
    fn count_uses(&self) -> Vec<u32> {
        let mut uses = vec![0; self.image.files.len()];
        for slot in self.image.tables.iter().flat_map(|table| &table.slots) {
            uses[slot.file as usize] += 1;
        }
        for (index, file) in self.image.files.iter().enumerate() {
            if is_unfinished(&file.kind) {
                uses[index] += 1;
            }
        }
        let messages = self.image.sockets.iter().flat_map(|socket| &socket.queue);
        messages.flat_map(|message| &message.files).for_each(|file| uses[*file as usize] += 1);
        watched_files(&self.image).into_iter().for_each(|file| uses[file as usize] += 1);
        for watch in epolls::displaced(&self.image) {
            uses[watch.file as usize] += 1;
        }
        uses
    }
}

/// Recreates the unlinked directories and special files of an image.
pub fn make_removed(image: &TreeDescriptors, init: sys::Pid) -> Result<Vec<OwnedFd>> {
    if image.removed.is_empty() {
        return Ok(Vec::new());
    }
    enter::enter(init, || image.removed.iter().map(unlinked::make).collect())
        .map_err(|error| Error::system("recreating unlinked files", error))
}

/// Recreates executables that are memfds or have been deleted.
pub fn make_programs(images: &[ContentImage], init: sys::Pid) -> Result<Vec<OwnedFd>> {
    let failed = |error| Error::system("recreating a deleted executable", error);
    let made = enter::enter(init, || images.iter().map(unnamed_files::make).collect::<io::Result<Vec<_>>>());
    let finish = |(file, image): (OwnedFd, &ContentImage)| {
        unnamed_files::seal(&file, image)?;
        match image.origin {
            // An executable must not be open for writing, but a memfd's original fd doesn't count as a writer.
            Origin::Memfd(_) => Ok(file),
            Origin::Deleted(_) => fd::reopen(file.as_fd(), libc::O_RDONLY),
        }
    };
    made.map_err(failed)?.into_iter().zip(images).map(finish).collect::<io::Result<_>>().map_err(failed)
}

/// Lists the unlinked files that have an inotify watch.
fn watched_files(image: &TreeDescriptors) -> Vec<u32> {
    let watches = image.files.iter().filter_map(|file| match &file.kind {
        Kind::Inotify { watches } => Some(watches),
        _ => None,
    });
    watches.flatten().filter_map(|watch| watch.file).filter(|file| (*file as usize) < image.files.len()).collect()
}

/// Whether [`Restorer::finish`] still needs a file of this kind.
fn is_unfinished(kind: &Kind) -> bool {
    matches!(kind, Kind::Inotify { .. })
}

/// Checks that all indexes are in range, and that every fd table has a stub.
fn check(image: &TreeDescriptors, job: &Job<'_>) -> Result<()> {
    let wrong = |what: String| Err(Error::Image(format!("descriptors: {what}")));
    let files = image.files.len();
    let inside = |index: u32, length: usize| (index as usize) < length;
    for table in &image.tables {
        let Some(first) = table.processes.first() else { return wrong("a table has no process".into()) };
        if job.pid_of(*first).is_none() {
            return wrong(format!("process {first} has no stub"));
        }
        if !table.slots.iter().all(|slot| inside(slot.file, files) && slot.number >= 0) {
            return wrong(format!("process {first} has a descriptor that refers to a missing file"));
        }
        if !table.slots.is_sorted_by(|one, next| one.number < next.number) {
            return wrong(format!("the descriptors of process {first} are not in order"));
        }
    }
    for file in &image.files {
        let fine = match &file.kind {
            Kind::Pipe(end) => inside(end.pipe, image.pipes.len()),
            Kind::Content(content) => inside(content.content, image.contents.len()),
            Kind::Unix(socket) => inside(*socket, image.sockets.len()),
            Kind::Epoll { watches } => watches.iter().all(|watch| inside(watch.file, files)),
            Kind::Process { process } => job.pid_of(*process).is_some(),
            Kind::Terminal(end) => inside(end.terminal, image.terminals.len()),
            Kind::External(_) | Kind::Path(_) | Kind::Event { .. } | Kind::Timer(_) | Kind::Signal { .. } => true,
            Kind::Inotify { .. } | Kind::Socket(_) | Kind::EndedProcess => true,
            Kind::Namespace(_) | Kind::Thread { .. } | Kind::ExitedPidfd(_) | Kind::ExitedProcFile(_) => true,
            Kind::Queue(queue) => inside(*queue, image.queues.len()),
            Kind::Removed(file) => inside(file.removed, image.removed.len()),
        };
        if !fine {
            return wrong("an open file refers to a missing object".into());
        }
    }
    let mut messages = image.sockets.iter().flat_map(|socket| &socket.queue);
    if messages.any(|message| message.files.iter().any(|file| !inside(*file, files))) {
        return wrong("a queued message refers to a missing file".into());
    }
    if image.process_locks.iter().any(|lock| !inside(lock.table, image.tables.len())) {
        return wrong("a lock refers to a missing table".into());
    }
    Ok(())
}
