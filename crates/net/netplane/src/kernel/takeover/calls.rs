//! Executes bind(2) and listen(2) in the job's place, on a duplicate of its socket.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use sys::process::seccomp::{self, Notification};
use sys::socket::{self, unix};

use super::binding::Binding;
use super::listeners::Listeners;
use super::owners::Owners;
use crate::bridge::notify::{int, may_bind};
use crate::bridge::sockaddr;
use crate::kernel::trapped::NamespaceCookie;

pub(super) struct Calls {
    namespace: NamespaceCookie,
    /// The inodes of the sockets whose bind(2) succeeded, but was interrupted by a signal and will be restarted.
    undelivered: BTreeSet<u64>,
}

impl Calls {
    pub fn new() -> io::Result<Calls> {
        Ok(Calls { namespace: NamespaceCookie::current()?, undelivered: BTreeSet::new() })
    }

    /// Returns whether the call was handled. The kernel executes all others, including those with invalid arguments.
    pub fn handle(
        &mut self,
        seccomp: &seccomp::Listener,
        call: &Notification,
        listeners: &mut Listeners,
        owners: &Owners,
    ) -> bool {
        let Some(duplicate) = self.namespace.socket_of(call) else { return false };
        let Ok(inode) = unix::inode(duplicate.as_fd()) else { return false };
        let (socket, party) = (duplicate.as_fd(), owners.lineage.party(call.thread.cast_unsigned()));
        let is_bind = call.number == libc::SYS_bind;
        let address =
            if is_bind { given_address(call) } else { socket::local_address(socket).ok() }.unwrap_or_default();
        let Ok(binding) = Binding::requested(socket, &address) else { return false };
        let port = binding.address.port();
        if is_bind && !(listeners.old_ports.contains(&port) && may_bind(call.thread, port))
            || !seccomp.is_valid(call.id)
        {
            return false;
        }
        let result = listeners.refresh(owners).and_then(|()| match is_bind {
            true if self.undelivered.remove(&inode) => Ok(()),
            true => listeners.share(socket, party, binding, || socket::bind(socket, &address)),
            false => {
                listeners.share(socket, party, binding, || socket::listen(socket, int(call.args[1])))?;
                listeners.add(socket, party).inspect_err(|error| undo_listen(socket, error))
            }
        });
        // The program's next close must be the last one.
        drop(duplicate);
        let result = result.map(|()| 0).map_err(|error| error.raw_os_error().unwrap_or(libc::EOPNOTSUPP));
        if seccomp.respond(call.id, result).is_err() && is_bind && result.is_ok() {
            self.undelivered.insert(inode);
        }
        true
    }
}

fn given_address(call: &Notification) -> Option<Vec<u8>> {
    let length = usize::try_from(int(call.args[2])).ok().filter(|length| *length <= sockaddr::LEN_MAX)?;
    let mut address = vec![0; length];
    seccomp::read_memory(call.thread, call.args[1], &mut address).ok().map(|()| address)
}

fn undo_listen(socket: BorrowedFd<'_>, error: &io::Error) {
    tracing::warn!(%error, "a new listener can't take part in the upgrade");
    // This fails only if the socket no longer listens.
    let _ = unix::shutdown(socket, unix::Half::Read);
}
