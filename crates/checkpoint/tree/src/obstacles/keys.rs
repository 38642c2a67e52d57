//! Detects kernel keys (keyrings(7)). They can't migrate: a key's serial number can't be chosen, and not every key can be
//! read.
//!
//! Keys in a thread, process or session keyring are the job's. Those in a user's keyrings are shared with the node's other
//! programs, so they are obstacles only if the job has added or looked up any key.

use std::collections::BTreeSet;
use std::io;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::{INIT, REGION_AT};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::freeze::Frozen;
use checkpoint_sandbox::view::SandboxView;
use sys::inject::{Region, SyscallBatch};
use sys::proc::Task;
use sys::process::keyrings;
use sys::ptrace::Stopped;
use sys::{fd, helper_thread, libc};

/// A line of `/proc/keys`.
struct Key {
    serial: u32,
    user: u32,
    kind: String,
    description: String,
}

impl Key {
    /// Whether it holds data for a program. systemd gives every service an `invocation_id`.
    fn is_for_programs(&self) -> bool {
        ["user", "big_key"].contains(&self.kind.as_str()) && !self.description.starts_with("invocation_id:")
    }

    /// Whether it is data of the job if a session keyring links to it. The kernel's own keyrings begin with `_`.
    fn is_session_data(&self) -> bool {
        match self.kind.as_str() {
            "keyring" => !self.description.starts_with(['_', '.']) && !self.description.ends_with(": empty"),
            "logon" => true,
            _ => self.is_for_programs(),
        }
    }

    fn is_private_keyring_in_use(&self) -> bool {
        self.kind == "keyring"
            && matches!(self.description.split_once(": "), Some(("_pid" | "_tid", count)) if count != "empty")
    }
}

/// The keys that the users of the job's processes own, in or outside the job.
fn of_users(inside: &SandboxView) -> Result<Vec<Key>> {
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
    let [serial, flags, _usage, _timeout, _permissions, user, _group, kind, description @ ..] = words.as_slice() else {
        return None;
    };
    // The kernel's own keys are outside the quotas.
    if !flags.contains('Q') {
        return None;
    }
    Some(Key {
        serial: u32::from_str_radix(serial, 16).ok()?,
        user: user.parse().ok()?,
        kind: (*kind).to_owned(),
        description: description.join(" "),
    })
}

/// The keys that the users of a job own.
pub(crate) struct Keys {
    all: Vec<Key>,
    /// The daemon's session keyring, to which each job's links.
    daemons: Option<i64>,
    /// The serial numbers of those that are the job's if its session keyring has them.
    session_data: BTreeSet<u32>,
}

impl Keys {
    pub fn list(inside: &SandboxView) -> Result<Keys> {
        let (all, daemons) = (of_users(inside)?, keyrings::session().ok().flatten());
        let data = all.iter().filter(|key| key.is_session_data() && Some(key.serial.into()) != daemons);
        Ok(Keys { session_data: data.map(|key| key.serial).collect(), all, daemons })
    }

    /// Whether any may be in a keyring of the job. Only a thread itself can find its keyrings, so it must be stopped.
    pub fn may_be_the_jobs(&self) -> bool {
        !self.session_data.is_empty() || self.all.iter().any(Key::is_private_keyring_in_use)
    }

    /// Reports the processes with keys that a migration would destroy. If there are none and the job `uses_keys`, reports
    /// the users whose keys would stay behind.
    pub fn obstacles<'a>(
        &self,
        processes: impl Iterator<Item = &'a mut Frozen>,
        uses_keys: bool,
    ) -> Result<Vec<Blocker>> {
        let mut obstacles = Vec::new();
        for frozen in processes {
            let process = frozen.process;
            let failed = |error| Error::process(process, "checking its keyrings", error);
            let region = Region::install(frozen.leader()?, REGION_AT, true).map_err(failed)?;
            let probe = |thread| probe(thread, region, &self.session_data, self.daemons).transpose();
            let cause = frozen.threads.values_mut().find_map(probe);
            region.remove(frozen.leader()?).map_err(failed)?;
            obstacles.extend(cause.transpose().map_err(failed)?.map(|cause| Blocker::process(process, cause)));
        }
        if obstacles.is_empty() && uses_keys {
            let users: BTreeSet<u32> =
                self.all.iter().filter(|key| key.is_for_programs()).map(|key| key.user).collect();
            obstacles.extend(users.into_iter().map(|user| Blocker::new(INIT, "keyrings", Cause::UserKeys { user })));
        }
        Ok(obstacles)
    }
}

/// Looks for any key in a thread's private keyrings, and for one of `data` in a session keyring of the job.
fn probe(
    thread: &mut Stopped,
    region: Region,
    data: &BTreeSet<u32>,
    daemons: Option<i64>,
) -> io::Result<Option<Cause>> {
    /// Room for the serial numbers of 1,024 keys.
    const LIST_BYTES: usize = 4096;
    let mut batch = SyscallBatch::new();
    // Without a buffer, this returns the size of the list of keys.
    let private = [libc::KEY_SPEC_THREAD_KEYRING, libc::KEY_SPEC_PROCESS_KEYRING]
        .map(|keyring| batch.syscall(libc::SYS_keyctl, &[libc::KEYCTL_READ.into(), keyring.into()]));
    let [session, default] = [libc::KEY_SPEC_SESSION_KEYRING, libc::KEY_SPEC_USER_SESSION_KEYRING]
        .map(|keyring| batch.syscall(libc::SYS_keyctl, &[libc::KEYCTL_GET_KEYRING_ID.into(), keyring.into()]));
    let list = batch.reserve(LIST_BYTES);
    let listed =
        batch.syscall(libc::SYS_keyctl, &[libc::KEYCTL_READ.into(), session.into(), list.into(), LIST_BYTES.into()]);
    let results = batch.run(thread, region)?;
    if private.iter().any(|bytes| results.raw(*bytes) > 0) {
        return Ok(Some(Cause::PrivateKeys));
    }
    let is_nodes = [Some(results.raw(default)), daemons].contains(&Some(results.raw(session)));
    let bytes = usize::try_from(results.raw(listed)).unwrap_or(0);
    let serials = results.data(list, bytes.min(LIST_BYTES)).as_chunks().0;
    let has_data = bytes > LIST_BYTES || serials.iter().any(|serial| data.contains(&u32::from_ne_bytes(*serial)));
    Ok((has_data && !is_nodes).then_some(Cause::SessionKeys))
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
