//! Finds and kills the processes of a lab.
//!
//! A process belongs to the lab if it is in one of the lab's network namespaces (daemons, shims, commands of `lab
//! exec`), if it inherited the lab's marker variable, or if an ancestor belongs to the lab (jobs have their own
//! namespaces). Processes are killed through a pidfd and checked again after it is opened, which guards against PID
//! reuse.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use host::lab_paths::LabNames;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use sys::namespaces::netns::{NamespaceId, of_process};

/// Environment variable with the lab's name, by which `lab down` finds all descendants of the daemons.
pub(super) const MARK: &str = "MIGD_LAB";
/// The same for `lab reboot`: its value is `LAB/NODE`.
const NODE_MARK: &str = "MIGD_LAB_NODE";

/// How many pidfds are open at a time.
const KILL_BATCH: usize = 256;
/// How long it may take until one more killed process has exited. Even a large job takes well under a second.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(5);

/// Marks a process, and those that it starts, as belonging to a node.
pub(super) fn mark(command: &mut Command, names: &LabNames, node: &str) {
    command.env(MARK, names.lab()).env(NODE_MARK, format!("{}/{node}", names.lab()));
}

/// Selects the processes of a lab or of one of its nodes.
pub(super) struct ProcessSelector {
    /// The marker variable as `NAME=VALUE`.
    mark: String,
    namespaces: BTreeSet<NamespaceId>,
}

impl ProcessSelector {
    pub(super) fn for_lab(lab: &str, namespaces: BTreeSet<NamespaceId>) -> ProcessSelector {
        ProcessSelector { mark: format!("{MARK}={lab}"), namespaces }
    }

    pub(super) fn for_node(names: &LabNames, node: &str, namespace: Option<NamespaceId>) -> ProcessSelector {
        ProcessSelector {
            mark: format!("{NODE_MARK}={}/{node}", names.lab()),
            namespaces: namespace.into_iter().collect(),
        }
    }

    /// The lab's processes, without the calling one and its ancestors, so that a caller inside the lab survives taking
    /// it down.
    pub(super) fn find(&self) -> BTreeSet<u32> {
        let parents = parents();
        let mut found: BTreeSet<u32> = parents.keys().copied().filter(|&pid| self.is_direct(pid)).collect();
        // A child's PID may be lower than its parent's, so repeat until nothing is added.
        loop {
            let more: Vec<u32> = parents
                .iter()
                .filter(|(pid, parent)| found.contains(parent) && !found.contains(pid))
                .map(|(&pid, _)| pid)
                .collect();
            if more.is_empty() {
                break;
            }
            found.extend(more);
        }
        let mut own = std::process::id();
        while own > 1 {
            found.remove(&own);
            own = parents.get(&own).copied().unwrap_or(0);
        }
        found
    }

    fn is_direct(&self, pid: u32) -> bool {
        of_process(pid).is_ok_and(|namespace| self.namespaces.contains(&namespace)) || self.is_marked(pid)
    }

    fn is_marked(&self, pid: u32) -> bool {
        fs::read(format!("/proc/{pid}/environ"))
            .is_ok_and(|environment| environment.split(|&byte| byte == 0).any(|entry| entry == self.mark.as_bytes()))
    }

    /// Kills the selected processes until none is left. Returns those that did not exit in time.
    pub(super) fn kill_all(&self) -> BTreeSet<u32> {
        let (mut deadline, mut fewest) = (Instant::now(), usize::MAX);
        loop {
            let found = self.find();
            // The kernel removes the TUN devices of exiting shims one after another.
            if found.len() < fewest {
                (deadline, fewest) = (Instant::now() + EXIT_TIMEOUT, found.len());
            }
            if found.is_empty() || Instant::now() > deadline {
                return found;
            }
            Vec::from_iter(found).chunks(KILL_BATCH).for_each(|batch| self.kill(batch));
            std::thread::sleep(POLL);
        }
    }

    /// Kills those of the processes that are still selected once their pidfds are open, because a PID may be reused.
    fn kill(&self, pids: &[u32]) {
        let open =
            |&pid: &u32| Some((pid, pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?));
        let opened: Vec<_> = pids.iter().filter_map(open).collect();
        let selected = self.find();
        for (_, descriptor) in opened.iter().filter(|(pid, _)| selected.contains(pid)) {
            // Fails only when the process is gone already.
            let _ = pidfd_send_signal(descriptor, Signal::KILL);
        }
    }
}

/// Maps the PID of every process except zombies to its parent's PID.
fn parents() -> BTreeMap<u32, u32> {
    let Ok(entries) = fs::read_dir("/proc") else { return BTreeMap::new() };
    let pids = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter_map(|pid| Some((pid, parent_of_living(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?)))
        .collect()
}

/// The parent PID in a `/proc/PID/stat` line, or `None` for a zombie. The command name is in parentheses and may
/// contain anything, so parsing starts after the last closing parenthesis.
fn parent_of_living(stat: &str) -> Option<u32> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?;
    if matches!(state, "Z" | "X") {
        return None;
    }
    fields.next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_lines_parse_with_any_command_name() {
        assert_eq!(parent_of_living("12 (redis) S 7 1 1 0"), Some(7));
        assert_eq!(parent_of_living("12 (a) R 1) (b) S 7 1 1 0"), Some(7));
        assert_eq!(parent_of_living("12 (redis) Z 7 1 1 0"), None);
        assert_eq!(parent_of_living("12 (redis"), None);
    }

    #[test]
    fn marked_processes_and_their_children_are_found_and_killed() {
        let lab = format!("unit{}", std::process::id());
        let selector = ProcessSelector::for_lab(&lab, BTreeSet::new());
        // The shell's child loses the mark, so only its parent identifies it.
        let mut shell = std::process::Command::new("sh")
            .args(["-c", "env -u MIGD_LAB sleep 100 & wait"])
            .env(MARK, &lab)
            .spawn()
            .expect("sh starts");
        let deadline = Instant::now() + Duration::from_secs(60);
        while selector.find().len() < 2 && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
        let found = selector.find();
        // The shell stays a zombie of ours until it is reaped, and must not count as left over.
        let left = selector.kill_all();
        shell.wait().expect("it was ours");
        assert_eq!(found.len(), 2);
        assert!(found.contains(&shell.id()));
        assert_eq!(left, BTreeSet::new());
        assert_eq!(selector.find(), BTreeSet::new());
    }
}
