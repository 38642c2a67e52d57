//! The last steps of a restore: starts timers, removes the injection regions and resumes the job.

use checkpoint_descriptors::Scratches;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::exit_status::Root;
use checkpoint_model::image::{LiveProcess, ProcessImage, TreeImage};
use sys::inject::SyscallBatch;
use sys::libc;
use sys::ptrace::Stopped;

use super::{Ready, Target};
use crate::process::restore::{self, alive};
use crate::process::stubs::Stub;
use crate::target::vdso_proxy;

/// A fully restored process tree that is ready to resume. Dropping it kills the processes.
#[derive(Debug)]
pub struct CompleteTree {
    target: Target,
    image: TreeImage,
    /// Unix socket paths taken over from the source, which needs them back if the job never runs on the target.
    socket_names: Scratches,
}

impl CompleteTree {
    /// Resumes the job.
    pub fn run(self) -> Result<()> {
        let CompleteTree { mut target, image, mut socket_names } = self;
        socket_names.keep();
        // Threads in a futex wait are resumed last: they are idle until woken, and there may be thousands.
        let (mut first, mut waiting) = (Vec::new(), Vec::new());
        let waits = |thread: &mut Stopped| thread.registers().is_ok_and(|all| all.call() == Some(libc::SYS_futex));
        for (process, _) in alive(&image) {
            let Some(Stub { process, mut leader, threads, early_threads, .. }) = target.stubs.remove(process.process)
            else {
                continue;
            };
            // The main thread is resumed before or after all others: if they exit the process, it can only be reaped
            // last.
            let at = if waits(&mut leader) { threads.len() } else { 0 };
            // Threads that have slept through the whole migration are the least likely to be woken.
            let (slept, others): (Vec<_>, Vec<_>) =
                threads.into_iter().partition(|(number, _)| early_threads.restored.contains_key(number));
            let mut threads = Vec::from_iter(others.into_iter().chain(slept).map(|(_, thread)| thread));
            threads.insert(at, leader);
            for mut thread in threads {
                if waits(&mut thread) { &mut waiting } else { &mut first }.push((process, thread));
            }
        }
        for (process, thread) in first.into_iter().chain(waiting) {
            // ESRCH is ignored: a thread that was already resumed may have killed this one.
            if let Err(error) = thread.release()
                && error.raw_os_error() != Some(libc::ESRCH)
            {
                return Err(Error::process(process, "resuming it", error));
            }
        }
        target.stubs.release_init()?;
        target.container.clean_up();
        target.control.adopted()
    }
}

impl Target {
    /// Calls [`Target::complete`] and resumes the job.
    pub fn run(self) -> Result<()> {
        self.complete()?.run()
    }

    /// Performs the last steps of the restore. On failure the processes are killed before any of the job's code has
    /// run.
    pub fn complete(mut self) -> Result<CompleteTree> {
        let Ready { image, first, mut restorer, is_complete } = self.take_ready()?;
        let socket_names = restorer.finish_revocably(&mut self.stubs)?;
        if !is_complete {
            self.complete_all(&image, first)?;
        }
        self.begin_paging()?;
        Ok(CompleteTree { target: self, image, socket_names })
    }

    /// Performs the steps of [`Target::complete`] that have no effect outside the job, so that they can overlap the
    /// commit. It does nothing for a job with file locks, which have to be taken first. After an error, the tree can
    /// only be dropped.
    pub fn complete_privately(&mut self) -> Result<()> {
        let mut ready = self.take_ready()?;
        if !ready.is_complete && !ready.restorer.injects_after_commit() {
            self.complete_all(&ready.image, ready.first)?;
            self.stubs.release_init()?;
            ready.is_complete = true;
        }
        self.ready = Some(ready);
        Ok(())
    }

    fn take_ready(&mut self) -> Result<Ready> {
        self.ready.take().ok_or_else(|| Error::Image("it wasn't restored".into()))
    }

    fn complete_all(&mut self, image: &TreeImage, first: Root) -> Result<()> {
        // The signals that this causes are discarded below.
        for (ProcessImage { process, .. }, _) in alive(image).filter(|(_, live)| live.was_continued) {
            let continued = self.stubs.get(*process)?.stop_and_continue();
            continued.map_err(|error| Error::process(*process, "stopping and continuing it", error))?;
        }
        // Children come first, because a parent has to consume a stopped child's notification. Processes between two
        // stopped ones form a batch.
        let mut living: Vec<_> = alive(image).collect();
        living.reverse();
        for some in living.split_inclusive(|(_, live)| live.stopped_by.is_some()) {
            self.complete_processes(image, some)?;
        }
        self.control.adopt(first)
    }

    /// Prepares processes to resume, and stops those again that a signal had stopped on the source.
    fn complete_processes(&mut self, image: &TreeImage, processes: &[(&ProcessImage, &LiveProcess)]) -> Result<()> {
        let numbered: Vec<_> = processes.iter().map(|(process, live)| (process.process, *live)).collect();
        restore::start_clocks(&mut self.stubs, &numbered, image.clocks)?;
        let inside = self.stubs.inside.clone();
        for &(process, live) in &numbered {
            let stub = self.stubs.get(process)?;
            if image.layout.process(process).is_some_and(|layout| !vdso_proxy::uses_vdso(layout, live)) {
                stub.remove_kernel_areas()?;
            }
            if live.first_thread_ended {
                stub.exit_main_thread(&inside.proc)?;
            }
        }
        self.stubs.remove_regions(&Vec::from_iter(numbered.iter().map(|(process, _)| *process)))?;
        for &(process, live) in processes {
            match live.stopped_by {
                Some(_) if live.stop_seen => self.stop_without_notification(process)?,
                Some(signal) => sys::process::kill(self.stubs.get(process.process)?.pid, signal)
                    .map_err(|error| Error::process(process.process, "stopping it again", error))?,
                None => {}
            }
        }
        Ok(())
    }

    /// Stops a process and consumes the notification in its parent, which had already collected it on the source.
    fn stop_without_notification(&mut self, image: &ProcessImage) -> Result<()> {
        let number = self.stubs.number_for(image.parent, image.process);
        let stopped = self.stubs.get(image.process)?.stop();
        stopped.map_err(|error| Error::process(image.process, "stopping it again", error))?;
        if self.stubs.contains(image.parent) {
            let mut batch = SyscallBatch::new();
            let options = libc::WSTOPPED | libc::WNOHANG | libc::__WALL;
            batch.syscall(libc::SYS_waitid, &[libc::P_PID.into(), number.into(), 0.into(), options.into(), 0.into()]);
            // The SIGCHLD is discarded with the other signals that the restore caused.
            self.stubs.get(image.parent)?.run(&batch, "collecting the stop of a child")?;
        }
        Ok(())
    }
}
