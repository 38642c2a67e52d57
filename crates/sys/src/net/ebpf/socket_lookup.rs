//! Programs that select the listener for a new connection (Documentation/bpf/prog_sk_lookup.rst).

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use super::Arithmetic::Set;
use super::Register::{self, R1, R2, R3, R6};
use super::{Assembler, BPF_PROG_TYPE_SK_LOOKUP, BPF_SK_LOOKUP, Helper, Link};

// linux/bpf.h
const SK_ASSIGN: i32 = 124;
const BPF_SK_LOOKUP_F_NO_REUSEPORT: i32 = 2;

impl Assembler {
    /// Selects this very socket, not another of its `SO_REUSEPORT` group, and releases the reference. Calls must preserve the register.
    pub fn select_socket(&mut self, socket: Register) {
        self.apply(Set, R1, R6);
        self.apply(Set, R2, socket);
        self.apply(Set, R3, BPF_SK_LOOKUP_F_NO_REUSEPORT);
        self.call_by_id(SK_ASSIGN);
        self.apply(Set, R1, socket);
        self.call(Helper::SkRelease);
    }

    /// Attaches the program to the calling thread's network namespace. It returns 0 to refuse the connection, and otherwise 1.
    ///
    /// # Errors
    /// As bpf(2).
    pub fn attach_to_socket_lookup(&self) -> io::Result<Link> {
        let namespace = std::fs::File::open("/proc/thread-self/ns/net")?;
        Link::new(self.load_as(BPF_PROG_TYPE_SK_LOOKUP)?.as_fd(), namespace.as_raw_fd().cast_unsigned(), BPF_SK_LOOKUP)
    }
}
