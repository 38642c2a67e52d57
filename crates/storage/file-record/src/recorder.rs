//! Feeds a job's record with the watcher's events, and saves it.
//!
//! The reader thread applies the events. The keeper thread notes the versions that the job's project has at its start, and then
//! prunes and saves the record from time to time.

use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, Metadata};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags};
use sys::fs::named_events::{Event, Group, Happened};

use crate::mounts::{JobView, Mounts};
use crate::page::{Access, Cursor, Gap, Page, Version};
use crate::record::Record;
use crate::{places, watcher};

const BUFFER_BYTES: usize = 256 << 10;
/// How long the watcher and the reader may take to catch up.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(4);
/// The record is saved this often, but for at most the inverse of [`SAVE_SHARE`] of the time.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
const SAVE_SHARE: u32 = 100;
/// The versions of this many of a project's files are noted, and the job's start waits this long for them.
const BASELINE_FILES_MAX: usize = 20_000;
const BASELINE_WAIT: Duration = Duration::from_millis(20);

/// Records a job's operations until it is dropped.
pub struct Recorder {
    shared: Arc<Shared>,
    /// Dropping it ends the keeper.
    _keeper: mpsc::Sender<()>,
}

struct Shared {
    view: JobView,
    /// Where the record is saved.
    file: PathBuf,
    watcher: Option<UnixStream>,
    state: Mutex<State>,
    /// Notified when the reader has caught up with a request.
    flushed: Condvar,
    /// The revision in the file; `None` while the file isn't the recorder's.
    saved: Mutex<Option<u64>>,
}

#[derive(Default)]
struct State {
    record: Record,
    /// The requests for all events, and the responses to them.
    flushes: (u64, u64),
    /// The file that each thread has last begun to truncate by its path.
    truncating: HashMap<sys::Pid, PathBuf>,
    /// Whether the saved record is yet to be added, and with its gap.
    unloaded: Option<bool>,
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recorder").field("file", &self.shared.file).finish_non_exhaustive()
    }
}

impl Recorder {
    /// Starts to record a job that has no process yet but its init, with the watcher at `socket`. If the kernel doesn't allow
    /// that, the record has a gap. A job that `is_new` isn't arriving from another node.
    ///
    /// # Errors
    /// If a thread can't be created, or /proc can't be read.
    pub fn start(view: JobView, socket: &Path, file: PathBuf, is_new: bool) -> io::Result<Recorder> {
        let (mut state, table) = (State::default(), File::open("/proc/self/mountinfo")?);
        if let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(file.with_file_name("")) {
            tracing::warn!(%error, "can't create the directory for the record of the job's files");
        }
        let connected = watcher::connect(socket, view.init);
        let (watcher, group) =
            connected.map_err(|it| state.record.gap = Some(Gap::Unsupported(it.to_string()))).ok().unzip();
        let mounts = group.as_ref().map(|group| Mounts::watch(group, &view)).transpose()?.unwrap_or_default();
        let mut used = vec![view.directory.clone(), PathBuf::from("/tmp")];
        used.extend(places::named_by(&view.arguments, &view.directory).iter().flat_map(|path| path.canonicalize()));
        used.retain(|path| !places::is_within(path, &view.excluded));
        used.retain(|path| {
            *path == view.directory || !places::is_system_file(path) || places::is_project_directory(path)
        });
        for point in used.extract_if(.., |path| mounts.unwatched(path).is_some()).filter_map(|it| mounts.unwatched(&it))
        {
            state.record.add(point.as_os_str().as_bytes(), Access::UNWATCHED);
        }

        let shared = Arc::new(Shared {
            view,
            file,
            watcher,
            state: Mutex::new(state),
            flushed: Condvar::new(),
            saved: Mutex::default(),
        });
        let (reader, keeper, (stop, stopped), (scanning, scanned)) =
            (Arc::clone(&shared), Arc::clone(&shared), mpsc::channel(), mpsc::channel::<()>());
        let recorder = Recorder { shared, _keeper: stop };
        if let Some(group) = group {
            std::thread::Builder::new()
                .name("file-reader".into())
                .spawn(move || reader.read(&group, mounts, &table))?;
        }
        std::thread::Builder::new().name("file-keeper".into()).spawn(move || {
            keeper.note_baseline(if is_new { used } else { Vec::new() });
            drop(scanning);
            keeper.keep(&stopped);
        })?;
        if is_new {
            recorder.adopt_saved(false);
            // A version that is noted too late only means that a target with that file is refused.
            let _ = scanned.recv_timeout(BASELINE_WAIT);
        }
        Ok(recorder)
    }

    /// Takes over the saved record, once no transfer writes to it. If the job `continues`, so does a gap. A job that restarts
    /// opens the files again that it still needs.
    pub fn adopt_saved(&self, continues: bool) {
        self.shared.state.lock().unloaded = Some(continues);
        *self.shared.saved.lock() = Some(0);
    }

    /// The changes after `cursor`. The first page of a pass is followed by all operations that have ended.
    ///
    /// # Errors
    /// If the watcher doesn't respond.
    pub fn page(&self, cursor: Cursor, is_new_pass: bool) -> io::Result<Page> {
        if cursor == Cursor::default() {
            self.shared.prune()?;
        }
        let mut state = if is_new_pass { self.shared.current()? } else { self.shared.state.lock() };
        Ok(state.record.share(cursor, Instant::now()))
    }

    /// Whether a reader who has reached `cursor` may have missed a change.
    pub fn is_ahead_of(&self, cursor: Cursor) -> bool {
        !self.shared.current().is_ok_and(|state| state.record.end() <= cursor && state.record.gap.is_none())
    }

    /// Records a file that another process has written for the job.
    pub fn note_written(&self, path: &Path) {
        if !places::is_within(path, &self.shared.view.excluded) {
            self.shared.state.lock().record.add(path.as_os_str().as_bytes(), Access::WRITTEN);
        }
    }

    /// Records a file for which a thread is about to call truncate(2). No event reports that.
    pub fn note_truncation(&self, thread: sys::Pid, path: PathBuf) {
        self.shared.note_version(&path, path.metadata().ok());
        self.note_written(&path);
        if !places::is_within(&path, &self.shared.view.excluded) {
            let former = self.shared.state.lock().truncating.insert(thread, path);
            former.iter().for_each(|path| self.note_written(path));
        }
    }

    /// Saves the record now.
    pub fn save(&self) {
        self.shared.save(true);
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        // The file may receive a newer record if the job returns.
        *self.shared.saved.lock() = None;
        // This fails if the watcher is gone, and then the reader has ended too.
        let _ = self.shared.watcher.iter().try_for_each(|watcher| watcher.shutdown(Shutdown::Both));
    }
}

impl Shared {
    /// `table` reports changes of the node's mounts.
    fn read(&self, group: &Group, mut mounts: Mounts, table: &File) {
        let (mut buffer, mut filled) = (vec![0; BUFFER_BYTES], 0);
        while let Some(mut watcher) = self.watcher.as_ref() {
            let mut polled = [PollFd::new(watcher, PollFlags::IN), PollFd::new(table, PollFlags::PRI)];
            if rustix::event::poll(&mut polled, None).is_err() {
                continue;
            }
            if polled[1].revents().contains(PollFlags::PRI) {
                mounts = Mounts::watch(group, &self.view).unwrap_or(mounts);
            }
            if !polled[0].revents().is_empty() {
                let Ok(length @ 1..) = watcher.read(&mut buffer[filled..]) else { break };
                let rest = self.apply(&mounts, &buffer[..filled + length]);
                buffer.copy_within(filled + length - rest..filled + length, 0);
                filled = rest;
            }
        }
        let mut state = self.state.lock();
        state.record.gap.get_or_insert(Gap::Lost);
        state.flushes.1 = u64::MAX;
        self.flushed.notify_all();
    }

    /// Returns the length of the incomplete event at the end.
    fn apply<'a>(&self, mounts: &'a Mounts, mut events: &'a [u8]) -> usize {
        let (mut locator, now) = (mounts.locator(), Instant::now());
        while let Some(event) = Event::take(&mut events) {
            let (happened, Some((handle, name))) = (event.happened(), event.subject()) else {
                let mut state = self.state.lock();
                match event.happened().is_empty() {
                    true => state.flushes.1 += 1,
                    false => drop(state.record.gap.get_or_insert(Gap::Lost)),
                }
                self.flushed.notify_all();
                continue;
            };
            let Some(name) = name else {
                locator.inode(handle).into_iter().for_each(|inode| self.state.lock().record.note_relink(inode));
                continue;
            };
            let Some(directory) = locator.path(handle) else { continue };
            let path = if name == b"." { directory.to_owned() } else { directory.join(OsStr::from_bytes(name)) };
            let (bytes, change) = (path.as_os_str().as_bytes(), happened - Happened::CLOSE_READ);
            let is_read = happened.contains(Happened::CLOSE_READ) && !places::is_system_file(&path);
            let is_changed = !(change - Happened::DIRECTORY).is_empty();
            if !is_read && !is_changed || path.parent().is_none() || places::is_within(&path, &self.view.excluded) {
                continue;
            }
            let mut state = self.state.lock();
            if event.process() == 0 {
                state.record.note_contention(bytes, now);
            } else if is_changed {
                state.record.note_change(bytes, change);
            } else if state.record.note_read(bytes, happened.contains(Happened::DIRECTORY)) {
                drop(state);
                self.note_version(&path, path.symlink_metadata().ok());
            }
        }
        events.len()
    }

    /// Notes the upper levels of the directories that are the job's project, and the other files among `paths`.
    fn note_baseline(&self, paths: Vec<PathBuf>) {
        let (mut waiting, mut count) = (VecDeque::new(), 0);
        for path in paths {
            self.note_version(&path, path.metadata().ok());
            waiting.extend(
                path.metadata()
                    .ok()
                    .filter(|it| it.is_dir() && places::is_project_directory(&path))
                    .map(|it| (path, it.dev())),
            );
        }
        while let Some((directory, device)) = waiting.pop_front().filter(|_| count < BASELINE_FILES_MAX) {
            for entry in directory.read_dir().into_iter().flatten().flatten().take(BASELINE_FILES_MAX - count) {
                let (path, found) = (entry.path(), entry.metadata().ok());
                let is_inner = found.as_ref().is_some_and(|it| it.is_dir() && it.dev() == device);
                self.note_version(&path, found);
                waiting.extend((is_inner && !places::is_within(&path, &self.view.excluded)).then_some((path, device)));
                count += 1;
            }
        }
    }

    fn note_version(&self, path: &Path, found: Option<Metadata>) {
        let Some(found) = found.filter(|it| !it.is_dir() || !places::is_common_directory(path)) else { return };
        let modified = (found.mtime(), u32::try_from(found.mtime_nsec()).unwrap_or(0));
        self.state.lock().record.add_version(Version::of(
            path.as_os_str().as_bytes(),
            found.mode(),
            found.len(),
            modified,
        ));
    }

    fn keep(&self, stopped: &mpsc::Receiver<()>) {
        let (mut interval, mut kept) = (SAVE_INTERVAL, 0);
        while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            let (begun, has_grown) = (Instant::now(), self.state.lock().record.len() > 2 * kept + 1000);
            self.save(has_grown);
            if has_grown {
                kept = self.state.lock().record.len();
            }
            interval = SAVE_INTERVAL.max(begun.elapsed() * SAVE_SHARE);
        }
    }

    /// The state with the saved record.
    fn loaded(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if let Some(keeps_gap) = state.unloaded.take() {
            let lost = |error| {
                tracing::warn!(%error, "can't read the record of the job's files");
                vec![Page { gap: Some(Gap::Lost), ..Page::default() }]
            };
            for page in Page::read_all(&self.file).unwrap_or_else(lost) {
                state.record.merge(Page { gap: page.gap.filter(|_| keeps_gap), ..page });
            }
        }
        state
    }

    /// The state with all operations that have ended.
    fn current(&self) -> io::Result<MutexGuard<'_, State>> {
        let (mut state, deadline) = (self.loaded(), Instant::now() + FLUSH_TIMEOUT);
        if let Some(mut watcher) = self.watcher.as_ref() {
            state.flushes.0 += 1;
            let request = state.flushes.0;
            // If the watcher is gone, the reader notices that.
            let _ = watcher.write_all(&[0]);
            if self.flushed.wait_while_until(&mut state, |state| state.flushes.1 < request, deadline).timed_out() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the job's file operations are not yet recorded"));
            }
        }
        // Such a call is known to have ended only when its thread has.
        let State { record, truncating, .. } = &mut *state;
        truncating.retain(|thread, path| {
            record.add(path.as_os_str().as_bytes(), Access::WRITTEN);
            Path::new(&format!("/proc/{thread}")).exists()
        });
        Ok(state)
    }

    /// Forgets the temporary files that are gone.
    fn prune(&self) -> io::Result<()> {
        let mut paths = self.current()?.record.transient_paths();
        let is_gone = |error: io::Error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
        paths.retain(|(path, _)| Path::new(OsStr::from_bytes(path)).symlink_metadata().is_err_and(is_gone));
        if !paths.is_empty() {
            let mut state = self.current()?;
            paths.iter().for_each(|(path, at)| state.record.forget(path, *at));
        }
        Ok(())
    }

    /// The file isn't synced, because the job restarts after a power failure.
    fn save(&self, prunes: bool) {
        if let Some(Err(error)) = prunes.then(|| self.prune()) {
            tracing::warn!(%error, "the record of the job's files is saved as it is");
        }
        let (mut saved, revision) = (self.saved.lock(), self.loaded().record.revision);
        if saved.is_none_or(|saved| saved == revision) {
            return;
        }
        let first = self.state.lock().record.page(Cursor::default());
        let next = |page: &Page| page.has_more.then(|| self.state.lock().record.page(page.end));
        let content = Vec::from_iter(std::iter::successors(Some(first), next).flat_map(|page| page.encode()));
        match host::durable::replace_unsynced(&self.file, &content) {
            Ok(()) => *saved = Some(revision),
            Err(error) => tracing::warn!(%error, "can't save the record of the job's files"),
        }
    }
}
