//! Reads what frozen processes and threads show to others than their tracer, while that goes on with the dump.

use std::io;
use std::sync::mpsc::{self, Receiver};

use sys::proc::Place;

use super::Facts;
use super::thread::Shown;
use crate::error::Result;
use crate::freeze::Frozen;
use crate::sandbox::Inside;

/// Each process with one of its threads, and what all of them show.
#[derive(Debug)]
pub(crate) struct Reader {
    inside: Inside,
    processes: Vec<(u32, u32, Receiver<io::Result<Shown>>)>,
}

impl Reader {
    /// Begins with the threads, of which there may be thousands.
    pub fn start<'a>(inside: &Inside, frozen: impl Iterator<Item = &'a Frozen>) -> Reader {
        let (mut processes, mut threads) = (Vec::new(), Vec::new());
        for frozen in frozen {
            let (sender, receiver) = mpsc::channel();
            let first = frozen.threads.first_key_value();
            let (living, first) =
                first.map_or((frozen.process, frozen.pid), |(number, thread)| (*number, thread.thread()));
            processes.push((frozen.process, living, receiver));
            for (number, thread) in &frozen.threads {
                threads.push((Place::Thread(frozen.process, *number), thread.thread(), first, sender.clone()));
            }
        }
        let theirs = inside.clone();
        std::thread::spawn(move || {
            for (place, tid, first, sender) in threads {
                // Nobody wants the rest when the dump has failed.
                if sender.send(Shown::read(&theirs, place, tid, first)).is_err() {
                    return;
                }
            }
        });
        Reader { inside: inside.clone(), processes }
    }

    /// Goes on with the processes, in their order. They must have their regions: those show whether memory to come is locked.
    pub fn facts(self) -> Receiver<(u32, Result<Facts>)> {
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            for (process, living, threads) in self.processes {
                if sender.send((process, Facts::read(&self.inside, process, living, threads))).is_err() {
                    return;
                }
            }
        });
        receiver
    }
}
