//! Syscall user dispatch (`PR_SET_SYSCALL_USER_DISPATCH`), with which programs such as Wine turn their system calls
//! into SIGSYS. It must be off during injected calls. A tracer can get and set it since Linux 6.4.

use std::io;

use serde::{Deserialize, Serialize};

use super::request;
use crate::Pid;

const PTRACE_SET_SYSCALL_USER_DISPATCH_CONFIG: u32 = 0x4210;
const PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG: u32 = 0x4211;
const OFF: u64 = 0;
/// Mode: calls from outside the address range are dispatched.
const EXCLUSIVE: u64 = 1;
/// Mode: calls from inside the address range are dispatched.
const INCLUSIVE: u64 = 2;

/// A thread's syscall user dispatch configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dispatch {
    /// Address of the byte with which the program enables and disables dispatch.
    selector: u64,
    /// Start of the address range whose calls are exempt. The range may wrap around.
    start: u64,
    length: u64,
}

/// `None` if dispatch is off, or if the kernel can't report it.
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
