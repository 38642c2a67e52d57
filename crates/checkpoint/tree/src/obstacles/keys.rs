//! Detects kernel keys (keyrings(7)). They can't migrate: a key's serial number can't be chosen, and not every key can be
//! read.

use std::collections::BTreeSet;
use std::io;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::REGION_AT;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::freeze;
use checkpoint_sandbox::view::SandboxView;
use sys::inject::{Region, SyscallBatch};
use sys::proc::Task;
use sys::ptrace::Stopped;
use sys::{fd, helper_thread, libc};

/// A line of `/proc/keys`.
pub(super) struct Key {
    pub user: u32,
    kind: String,
    description: String,
}

impl Key {
    /// Whether it holds data for a program. systemd gives every service an `invocation_id`.
    pub fn is_for_programs(&self) -> bool {
        ["user", "big_key"].contains(&self.kind.as_str()) && !self.description.starts_with("invocation_id:")
    }

    fn is_private_keyring_in_use(&self) -> bool {
        self.kind == "keyring"
            && matches!(self.description.split_once(": "), Some(("_pid" | "_tid", count)) if count != "empty")
    }
}

/// The keys that the users of the job's processes own, in or outside the job.
pub(super) fn of_users(inside: &SandboxView) -> Result<Vec<Key>> {
    let statuses =
        inside.processes()?.into_iter().filter_map(|process| inside.proc.status(Task::Process(process)).ok());
    let users: BTreeSet<u32> = statuses.flat_map(|status| status.uids).collect();
    // A kernel may have no keyrings.
    let owners = std::fs::read_to_string("/proc/key-users").unwrap_or_default();
    let owners = owners.lines().filter_map(|line| line.split(':').next()?.trim().parse().ok());
    let mut keys = Vec::new();
    for user in owners.filter(|owner| users.contains(owner)) {
        // The file lists only the keys that its reader may view, even for root.
        let list =
            helper_thread::run("keys", || fd::set_thread_identity(user, 0).and_then(|()| std::fs::read("/proc/keys")));
        let list = list.map_err(|error| Error::system("listing kernel keys", error))?;
        keys.extend(String::from_utf8_lossy(&list).lines().filter_map(parse).filter(|key| key.user == user));
    }
    Ok(keys)
}

fn parse(line: &str) -> Option<Key> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_serial, flags, _usage, _timeout, _permissions, user, _group, kind, description @ ..] = words.as_slice()
    else {
        return None;
    };
    // The kernel's own keys are outside the quotas.
    if !flags.contains('Q') {
        return None;
    }
    Some(Key { user: user.parse().ok()?, kind: (*kind).to_owned(), description: description.join(" ") })
}

/// Reports the processes with keys that a migration would destroy. Only a thread itself can find its keyrings, so the
/// job is briefly stopped if one of its users has such a keyring.
pub(crate) fn obstacles(inside: &SandboxView) -> Result<Vec<Blocker>> {
    let mut obstacles = Vec::new();
    if !of_users(inside)?.iter().any(Key::is_private_keyring_in_use) {
        return Ok(obstacles);
    }
    for frozen in &mut freeze::stop(inside, None)? {
        let process = frozen.process;
        let failed = |error| Error::process(process, "checking its keyrings", error);
        let region = Region::install(frozen.leader()?, REGION_AT, true).map_err(failed)?;
        let any = frozen.threads.values_mut().try_fold(false, |any, thread| Ok(any || has_keys(thread, region)?));
        region.remove(frozen.leader()?).map_err(failed)?;
        obstacles.extend(any.map_err(failed)?.then(|| Blocker::process(process, Cause::PrivateKeys)));
    }
    Ok(obstacles)
}

fn has_keys(thread: &mut Stopped, region: Region) -> io::Result<bool> {
    let mut batch = SyscallBatch::new();
    for keyring in [libc::KEY_SPEC_THREAD_KEYRING, libc::KEY_SPEC_PROCESS_KEYRING] {
        // Without a buffer, this returns the size of the list of keys.
        batch.syscall(libc::SYS_keyctl, &[libc::KEYCTL_READ.into(), keyring.into()]);
    }
    Ok(batch.run(thread, region)?.values().iter().any(|bytes| *bytes > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_freshly_booted_machine_are_not_for_programs() {
        let is_for_programs = |line| parse(line).is_some_and(|key| key.is_for_programs());
        assert!(!is_for_programs("1b332f67 I------ 2 perm 000d0000 0 0 user opal-boot-pin: 255"));
        assert!(!is_for_programs("08f5db70 I--Q--- 1 perm 0b0b0000 0 0 user invocation_id: 16"));
        assert!(is_for_programs("08f5db71 I--Q--- 1 perm 3f010000 0 0 user ticket: 16"));
    }
}
