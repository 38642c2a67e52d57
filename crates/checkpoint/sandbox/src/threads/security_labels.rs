//! AppArmor profiles and SELinux contexts.
//!
//! Both are attached by execve(2), which a restored process never calls. An unconfined thread may enter any AppArmor
//! profile, so each thread does that at the end of its restore. SELinux allows such a transition only to a process with
//! one thread and by a rule of the policy, and it also labels sockets and pipes. So a job can migrate only if it has
//! the context of migd itself.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::RawFd;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::parallel;
use serde::{Deserialize, Serialize};
use sys::inject::SyscallBatch;
use sys::libc;
use sys::proc::{Proc, Task};

/// The job's init, which has the label of migd itself.
const INIT: u32 = 1;
const PROFILE: &str = "attr/apparmor/current";
const UNCONFINED: &str = "unconfined";
/// Separates the profiles of a stack.
const STACK: &str = "//&";

/// The labels of a job.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Labels {
    /// The AppArmor labels of the confined threads, as `NAME (MODE)`, by PID and TID.
    pub profiles: BTreeMap<u32, BTreeMap<u32, String>>,
    /// The SELinux context of all threads, if it confines them.
    context: Option<String>,
}

/// The labels that a target must be able to give to a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequiredLabels {
    profiles: BTreeSet<String>,
    context: Option<String>,
}

impl Labels {
    /// Reads the labels of these processes' threads. Fails with [`Error::Blocked`] if one can't be restored.
    pub fn read(proc: &Proc, processes: impl Iterator<Item = u32>) -> Result<Labels> {
        let failed = |process| move |error| Error::process(process, "reading its security label", error);
        let has_apparmor = attribute(proc, Task::Process(INIT), PROFILE).map_err(failed(INIT))?.is_some();
        let inherited = if has_apparmor { None } else { context(proc, Task::Process(INIT)).map_err(failed(INIT))? };
        if !has_apparmor && inherited.is_none() {
            return Ok(Labels::default());
        }
        let threads_of = |process| proc.threads(process).unwrap_or_default().into_iter().map(move |tid| (process, tid));
        let threads: Vec<(u32, u32)> = processes.flat_map(threads_of).collect();
        let read = |&(process, thread): &(u32, u32)| {
            let task = Task::Thread(process, thread);
            if has_apparmor {
                return restorable_profile(proc, task);
            }
            let own = context(proc, task)?.filter(|own| Some(own) != inherited.as_ref());
            Ok(own.map(|context| Err(Cause::SelinuxContext { context })))
        };
        let (mut labels, mut blockers) = (Labels::default(), Vec::new());
        for (&(process, thread), found) in threads.iter().zip(parallel::map(&threads, read)) {
            match found.map_err(failed(process))? {
                Some(Ok(label)) => drop(labels.profiles.entry(process).or_default().insert(thread, label)),
                Some(Err(cause)) => blockers.push(Blocker::process(process, cause)),
                None => {}
            }
        }
        blockers.dedup();
        let confines = |context: &String| context.split(':').nth(2).is_some_and(|kind| !kind.starts_with(UNCONFINED));
        labels.context = inherited.filter(confines);
        if blockers.is_empty() { Ok(labels) } else { Err(Error::Blocked(blockers)) }
    }

    /// `None` if no thread is confined.
    pub fn required(self) -> Option<RequiredLabels> {
        let profiles = self.profiles.into_values().flat_map(BTreeMap::into_values).collect();
        Some(RequiredLabels { profiles, context: self.context }).filter(|all| *all != RequiredLabels::default())
    }
}

impl RequiredLabels {
    /// The AppArmor labels that this machine hasn't loaded in the same mode.
    pub fn missing_profiles(&self) -> impl Iterator<Item = &String> {
        let own = profile(&Proc::own(), Task::Process(std::process::id())).unwrap_or_default();
        // Without securityfs, only the restore can compare the modes.
        let loaded = std::fs::read_to_string("/sys/kernel/security/apparmor/profiles").unwrap_or_default();
        self.profiles.iter().filter(move |label| {
            let has_other_mode = loaded.lines().any(|line| name(line) == name(label) && line != *label);
            // This command tests a transition without making it.
            let test =
                || std::fs::write(format!("/proc/thread-self/{PROFILE}"), format!("permprofile {}", name(label)));
            own.as_ref() != Some(*label) && (has_other_mode || test().is_err())
        })
    }

    /// The SELinux context, if the caller's children wouldn't inherit it.
    pub fn missing_context(&self) -> Option<&String> {
        let own = context(&Proc::own(), Task::Process(std::process::id())).unwrap_or_default();
        self.context.as_ref().filter(|_| self.context != own)
    }
}

/// A thread's AppArmor label; `None` if it is unconfined.
pub fn profile(proc: &Proc, task: Task) -> io::Result<Option<String>> {
    let Some(label) = attribute(proc, task, PROFILE)? else { return Ok(None) };
    // With `apparmor_restrict_unprivileged_unconfined`, a restored profile is stacked on `unconfined`.
    let (names, mode) = label.split_at(name(&label).len());
    let confining: Vec<&str> = names.split(STACK).filter(|name| *name != UNCONFINED).collect();
    Ok((!confining.is_empty()).then(|| confining.join(STACK) + mode))
}

/// The syscalls with which a thread enters a profile. `tasks` is its descriptor of `/proc/PID/task`.
pub fn enter_profile(tasks: RawFd, thread: u32, label: &str) -> SyscallBatch {
    let mut batch = SyscallBatch::new();
    let path = batch.string(format!("{thread}/{PROFILE}").as_bytes());
    let file = batch.require(libc::SYS_openat, &[tasks.into(), path.into(), libc::O_WRONLY.into()]);
    let command = format!("changeprofile {}", name(label));
    let text = batch.data(command.as_bytes());
    // The caller reads the label back.
    batch.syscall(libc::SYS_write, &[file.into(), text.into(), command.len().into()]);
    batch.require(libc::SYS_close, &[file.into()]);
    batch
}

fn restorable_profile(proc: &Proc, task: Task) -> io::Result<Option<std::result::Result<String, Cause>>> {
    if let Some(label) = attribute(proc, task, "attr/apparmor/exec")? {
        return Ok(Some(Err(Cause::ApparmorTransition { label })));
    }
    let Some(label) = profile(proc, task)? else { return Ok(None) };
    let is_hat = attribute(proc, task, "attr/apparmor/prev")?.is_some();
    Ok(Some(if is_hat { Err(Cause::ApparmorHat { label }) } else { Ok(label) }))
}

/// A thread's SELinux context. Without a policy, the file has a single word instead of `user:role:type`.
fn context(proc: &Proc, task: Task) -> io::Result<Option<String>> {
    Ok(attribute(proc, task, "attr/current")?.filter(|context| context.contains(':')))
}

/// `None` if the attribute isn't set, its security module isn't active, or the thread has exited.
fn attribute(proc: &Proc, task: Task, file: &str) -> io::Result<Option<String>> {
    match proc.read_text(task, file) {
        Ok(text) => Ok(Some(text.trim_end_matches(['\n', '\0']).to_owned()).filter(|text| !text.is_empty())),
        Err(error)
            if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOENT | libc::ESRCH | libc::EOPNOTSUPP)) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// An AppArmor label without its mode.
fn name(label: &str) -> &str {
    label.rsplit_once(" (").map_or(label, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPARMOR: (&str, &str) = ("1/attr/apparmor/current", "unconfined\n");

    /// Reads process 2 from a /proc with these files.
    fn read(files: &[(&str, &str)]) -> Result<Labels> {
        in_proc(files, |proc| Labels::read(proc, [2].into_iter()))
    }

    fn in_proc<T>(files: &[(&str, &str)], read: impl FnOnce(&Proc) -> T) -> T {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        read(&Proc::new(std::fs::File::open(root.path()).unwrap().into()))
    }

    fn refusal(files: &[(&str, &str)]) -> &'static str {
        read(files).unwrap_err().blockers()[0].cause.code()
    }

    #[test]
    fn a_target_needs_the_profile_of_each_confined_thread() {
        let labels = read(&[
            APPARMOR,
            ("2/task/2/attr/apparmor/current", "/opt/a (b)/c (enforce)\n"),
            ("2/task/3/attr/apparmor/current", "unconfined\n"),
            ("2/task/4/attr/apparmor/current", "not-loaded//&unconfined (complain)\n"),
        ]);
        let required = labels.unwrap().required().unwrap();
        assert_eq!(Vec::from_iter(required.missing_profiles()), ["/opt/a (b)/c (enforce)", "not-loaded (complain)"]);
    }

    #[test]
    fn a_hat_or_a_pending_transition_is_refused() {
        let current = ("2/task/2/attr/apparmor/current", "web//site (enforce)\n");
        assert_eq!(refusal(&[APPARMOR, current, ("2/task/2/attr/apparmor/prev", "web (enforce)\n")]), "apparmor_hat");
        assert_eq!(refusal(&[APPARMOR, ("2/task/2/attr/apparmor/exec", "web (enforce)\n")]), "apparmor_transition");
    }

    #[test]
    fn only_an_inherited_selinux_context_migrates() {
        let (free, confined) = ("system_u:system_r:unconfined_service_t:s0\0", "system_u:system_r:named_t:s0\0");
        let job = |init, own| [("1/attr/current", init), ("2/task/2/attr/current", own)];
        assert_eq!(read(&job(free, free)).unwrap().required(), None);
        assert_eq!(refusal(&job(free, confined)), "selinux_context");
        assert!(read(&job(confined, confined)).unwrap().required().unwrap().missing_context().is_some());
    }
}
