//! Remembers the capacity of the control buffers of blocked recvmsg(2) calls with `MSG_WAITALL`.
//!
//! A stop makes a partial call return, and the kernel then overwrites `msg_controllen` with the bytes used. Completing
//! the call needs the former value, so it is read before the stop.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sys::proc::{Proc, Task};
use sys::{Pid, libc};

use super::message_header::Header;

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub struct ControlBuffers(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// By host TID.
    headers: HashMap<Pid, Header>,
    /// The processes that have been seen in such a call.
    users: HashSet<u32>,
}

impl ControlBuffers {
    /// Looks at the threads of a process that is about to be stopped, each a TID with its host TID.
    pub(crate) fn note(&self, proc: &Proc, process: u32, threads: &[(u32, Pid)]) {
        for &(thread, tid) in threads {
            let call = proc.read_text(Task::Thread(process, thread), "syscall").unwrap_or_default();
            if let Some(header) = header_of(tid, &call).filter(|header| header.control != 0) {
                let mut known = self.known();
                known.headers.insert(tid, header);
                known.users.insert(process);
            }
        }
    }

    pub(crate) fn users(&self) -> Vec<u32> {
        self.known().users.iter().copied().collect()
    }

    /// The header that a thread's call had before the present stop.
    pub(super) fn take(&self, tid: Pid) -> Option<Header> {
        self.known().headers.remove(&tid)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `call` is the content of the thread's file `syscall` in /proc.
fn header_of(tid: Pid, call: &str) -> Option<Header> {
    let (number, arguments) = call.split_once(' ')?;
    let argument = |index| u64::from_str_radix(arguments.split(' ').nth(index)?.strip_prefix("0x")?, 16).ok();
    let waits = number.parse() == Ok(libc::SYS_recvmsg) && argument(2)? & libc::MSG_WAITALL as u64 != 0;
    Header::read(tid, argument(1).filter(|_| waits)?).ok()
}
