//! Syscall user dispatch (`PR_SET_SYSCALL_USER_DISPATCH`): a thread has its system calls turned into SIGSYS, as Wine does. That must not
//! happen to those that it makes for us. Linux lets a tracer read and change it since 6.4.

use std::io;

use serde::{Deserialize, Serialize};

use super::request;
use crate::Pid;

const PTRACE_SET_SYSCALL_USER_DISPATCH_CONFIG: u32 = 0x4210;
const PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG: u32 = 0x4211;
const OFF: u64 = 0;
/// Calls from outside a range of addresses are dispatched.
const EXCLUSIVE: u64 = 1;
/// Those from inside.
const INCLUSIVE: u64 = 2;

/// Which calls of a thread are dispatched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dispatch {
    /// Address of the byte with which the program switches it on and off.
    selector: u64,
    /// The addresses whose calls are spared. The range may wrap around.
    start: u64,
    length: u64,
}

/// `None` also on a kernel that doesn't tell.
pub(super) fn get(thread: Pid) -> Option<Dispatch> {
    let mut config = [OFF; 4];
    request(PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG, thread, size_of_val(&config), (&raw mut config).addr()).ok()?;
    let [mode, selector, start, length] = config;
    (mode != OFF).then_some(Dispatch { selector, start, length })
}

pub(super) fn set(thread: Pid, dispatch: Option<Dispatch>) -> io::Result<()> {
    let config = match dispatch {
        None => [OFF; 4],
        Some(Dispatch { selector, start, length }) => match start.overflowing_add(length) {
            (_, false) => [EXCLUSIVE, selector, start, length],
            (end, true) => [INCLUSIVE, selector, end, length.wrapping_neg()],
        },
    };
    request(PTRACE_SET_SYSCALL_USER_DISPATCH_CONFIG, thread, size_of_val(&config), (&raw const config).addr()).map(drop)
}
