//! Applies the options that the [hook](super::keepalive_hook) has taken.
//!
//! That happens before each round, trapped call and freeze, so nothing can observe an old value.

use std::os::fd::AsFd;
use std::time::Duration;

use netstack::{Instant, TcpOption};
use sys::net::option_hook::Change;

use super::keepalive_hook;
use crate::bridge::abi::KEEPALIVE_OPTIONS;
use crate::bridge::{Bridge, options};

/// How long a call may wait in an idle net thread. Keepalive times are whole seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(in crate::bridge) struct HookedOptions {
    /// Set while the hook doesn't wake the net thread.
    pub poll_at: Option<Instant>,
    /// The changes of delegated sockets, which have been recalled.
    deferred: Vec<Change>,
}

impl Bridge {
    pub(crate) fn take_hooked_options(&mut self) {
        // A home has no programs. The calls are for the plane to which they return.
        let Some(mut hook) = keepalive_hook::get().filter(|_| self.stack.as_home().is_none()) else { return };
        if self.hooked.poll_at.take_if(|at| *at <= self.now).is_some() {
            hook.set_polled(false);
        }
        let (mut changes, has_spilled) = hook.take();
        if !changes.is_empty() && self.hooked.poll_at.is_none() {
            hook.set_polled(true);
            self.hooked.poll_at = Some(self.now + POLL_INTERVAL);
        }
        for (inode, place) in has_spilled.then(|| self.processes.scan()).into_iter().flatten() {
            let end = self.by_inode.open(inode).and_then(|_| self.duplicate_checked(place, inode));
            changes.extend(end.and_then(|end| hook.spilled(end.as_fd()).ok()).unwrap_or_default());
        }
        drop(hook);
        std::mem::take(&mut self.hooked.deferred)
            .into_iter()
            .chain(changes)
            .for_each(|change| self.apply_hooked(change));
    }

    fn apply_hooked(&mut self, change @ (inode, index, value): Change) {
        let Some(key) = self.by_inode.open(inode) else { return };
        let key = self.natives.as_ref().and_then(|natives| natives.owner(key)).unwrap_or(key);
        if self.recall_if_delegated(key) {
            return self.hooked.deferred.push(change);
        }
        let option = match KEEPALIVE_OPTIONS[index] {
            (libc::SOL_SOCKET, ..) => Ok(Some(TcpOption::KeepAlive(value != 0))),
            (level, name, _) => options::stack_option(level, name, value.cast_signed()),
        };
        if let Err(errno) = option.and_then(|option| self.set_stack_option(key, option.ok_or(libc::ENOPROTOOPT)?)) {
            tracing::debug!(%key, errno, "can't set a keepalive option");
        }
    }
}
