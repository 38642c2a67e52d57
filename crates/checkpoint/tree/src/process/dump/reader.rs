//! Reads process and thread state that needs no ptrace, on background threads, while the tracer continues the dump.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use checkpoint_model::error::{Error, Result};
use checkpoint_sandbox::freeze::Frozen;
use checkpoint_sandbox::view::SandboxView;
use sys::helper_thread::Spare;
use sys::proc::Task;

use super::status_files::StatusFiles;
use super::thread::ThreadInfo;
use super::{ProcessInfo, Unchanged};
use crate::process::unshared::ThreadNamespaces;

/// For a process with more threads than this, thread namespaces are compared only before the freeze, because doing so
/// doubles the time per thread.
const THREADS_COMPARED: usize = 256;

/// For each process: its PID, a live thread, and a channel with the state of all its threads.
#[derive(Debug)]
pub(crate) struct Reader {
    inside: SandboxView,
    processes: Vec<(u32, u32, Receiver<io::Result<ThreadInfo>>)>,
}

impl Reader {
    /// Starts reading thread state. It comes first because there may be thousands of threads.
    pub fn start<'a>(
        inside: &SandboxView,
        frozen: impl Iterator<Item = &'a Frozen>,
        statuses: Arc<StatusFiles>,
        thread: Spare,
    ) -> Result<Reader> {
        let (mut processes, mut all) = (Vec::new(), Vec::new());
        for frozen in frozen {
            let (sender, receiver) = mpsc::channel();
            let threads: Vec<_> = frozen.threads.iter().map(|(number, thread)| (*number, thread.thread())).collect();
            processes.push((frozen.process, threads.first().map_or(frozen.process, |(number, _)| *number), receiver));
            all.push((frozen.process, threads, sender));
        }
        let theirs = inside.clone();
        let started = thread.run(move || {
            for (process, threads, sender) in all {
                let Some(&(_, first)) = threads.first() else { continue };
                let namespaces = (2..=THREADS_COMPARED).contains(&threads.len()).then(|| ThreadNamespaces::of(first));
                for (number, tid) in threads {
                    let namespaces = namespaces.as_ref().filter(|_| tid != first);
                    let info = statuses.read(&theirs.proc, process, number).and_then(|status| {
                        ThreadInfo::read(&theirs, Task::Thread(process, number), status, tid, first, namespaces)
                    });
                    // The receiver is dropped if the dump has failed.
                    if sender.send(info).is_err() {
                        return;
                    }
                }
            }
        });
        started.map_err(no_thread)?;
        Ok(Reader { inside: inside.clone(), processes })
    }

    /// Starts reading process state, in order. The injection regions must be mapped by now: their flags reveal
    /// `MCL_FUTURE`.
    pub fn facts(self, unchanged: Unchanged, thread: Spare) -> Result<Receiver<(u32, Result<ProcessInfo>)>> {
        let (sender, receiver) = mpsc::channel();
        let started = thread.run(move || {
            for (process, living, threads) in self.processes {
                let facts = ProcessInfo::read(&self.inside, process, living, unchanged.private_info(process), threads);
                if sender.send((process, facts)).is_err() {
                    return;
                }
            }
        });
        started.map(|_| receiver).map_err(no_thread)
    }
}

fn no_thread(error: io::Error) -> Error {
    Error::system("starting a thread for the dump", error)
}
