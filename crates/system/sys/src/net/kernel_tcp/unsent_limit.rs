//! Makes the send queues of a server's connections follow their clients' rates.
//!
//! Linux sizes a send buffer by the congestion window, which a slow reader leaves large, so it queues about a megabyte for
//! such a client. A migration must copy all of that, and partly in the pause. `TCP_NOTSENT_LOWAT` limits only the
//! data that isn't in flight, so a fast or distant client keeps its rate. Connections inherit it from their listener, which
//! gets it from a cgroup program.
//!
//! The sysctl of that name would also apply to a program that connects to itself, and writes before it reads.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use super::layout::Layout;
use crate::bpf_loader;
use crate::net::ebpf::{Link, Shared};

/// Two full-sized TSO segments, so that one is ready while the program is woken for the next.
const LIMIT_BYTES: i32 = 128 << 10;

/// The attached program. It leaves out the listeners on a loopback address, and those whose limit a program has chosen.
#[derive(Debug)]
pub struct UnsentLimit {
    is_on: Shared<AtomicU32>,
    _link: Link,
}

impl UnsentLimit {
    /// `namespace` is the address of a `struct net`.
    pub(super) fn attach(layout: &Layout, namespace: u64, cgroup: BorrowedFd<'_>) -> io::Result<UnsentLimit> {
        let is_on = Shared::new()?;
        let object = bpf_loader!("unsent_limit")
            .set("namespace", namespace)
            .set("skc_net", layout.common.namespace.offset() as u32)
            .set("sndbuf_lock_bit", layout.full.locks.first_bit())
            .set("sysctl_tcp_notsent_lowat", layout.sysctls.notsent_lowat.offset() as u32)
            .set("limit_bytes", LIMIT_BYTES)
            .share("is_on", &is_on)
            .load()?;
        Ok(UnsentLimit { _link: object.attach_to_cgroup("limit_unsent", cgroup)?, is_on })
    }

    /// Applies it to the sockets that listen from now on.
    pub fn turn_on(&self) {
        self.is_on.store(1, SeqCst);
    }
}
