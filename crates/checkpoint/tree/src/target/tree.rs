//! Recreates the shape of the process tree: parents, sessions, process groups, zombies and the next PID.

use std::collections::{BTreeMap, HashMap};
use std::os::fd::AsFd;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::layout::{Layout, Zombie};
use checkpoint_model::image::{ProcessImage, ProcessState, TreeImage};
use checkpoint_model::job::INIT;
use checkpoint_model::obstacles::cause::{Cause, ProcessAttribute};
use sys::inject::SyscallBatch;
use sys::libc;
use sys::proc::Task;

use super::Target;
use crate::process::fork_order::{self, Step, TreeEntry};
use crate::process::restore;

impl Target {
    /// Creates stubs for new processes, and new sessions for existing stubs.
    pub(super) fn create_processes(&mut self, layout: &Layout) -> Result<()> {
        let mut wanted: Vec<TreeEntry> = Vec::with_capacity(layout.processes.len());
        for next in &layout.processes {
            let session = match next.session {
                // Older sources don't report sessions. Assume the last known one or the parent's; the image corrects a
                // wrong guess.
                0 => {
                    let known = self.sessions.get(&next.process).or_else(|| self.sessions.get(&next.parent));
                    known.copied().unwrap_or(next.process)
                }
                // The process may have called setsid(2) since the offer.
                reported => reported,
            };
            self.sessions.insert(next.process, session);
            wanted.push(TreeEntry { process: next.process, parent: next.parent, session });
        }
        for &Zombie { process, parent, session, .. } in &layout.zombies {
            // A PID can't be allocated while an existing session uses it as its ID.
            let is_taken = self.stubs.contains(process) || self.stubs.member_of(process).is_some();
            if !is_taken && layout.process(process).is_none() && (parent == INIT || layout.process(parent).is_some()) {
                self.zombies.insert(process);
                wanted.push(TreeEntry { process, parent, session });
            }
        }
        let of_zombies = layout.zombies.iter().map(|zombie| (zombie.process, zombie.exit_signal));
        let of_living = layout.processes.iter().filter_map(|next| Some((next.process, next.exit_signal?)));
        let exit_signals: HashMap<u32, i32> = of_zombies.chain(of_living).collect();
        let parents: HashMap<u32, u32> = wanted.iter().map(|entry| (entry.process, entry.parent)).collect();
        for entry in wanted.iter_mut().filter(|entry| entry.parent == INIT) {
            *entry = entry.below_container(self.container_main(&layout.namespaces, entry.process));
        }
        self.stubs.expect_parent_threads(&layout.processes);
        let steps = fork_order::plan(&wanted, |process| self.stubs.session_of(process));
        let terminals: BTreeMap<u32, u32> =
            layout.processes.iter().filter_map(|process| Some((process.process, process.terminal?))).collect();
        for step in steps {
            let process = match step {
                Step::Create(TreeEntry { process, session, .. }) => {
                    let parent = parents[&process];
                    let exit_signal = exit_signals.get(&process).copied().unwrap_or(libc::SIGCHLD);
                    self.exit_signals.insert(process, exit_signal);
                    if layout.process(process).is_some_and(|next| next.begins_as_parent) {
                        self.stubs.create_copy(process, parent, session, exit_signal)?;
                    } else {
                        self.stubs.create(process, parent, session, exit_signal)?;
                    }
                    self.enter_container_cgroup(&layout.namespaces, process, parent)?;
                    process
                }
                Step::Setsid(process) => {
                    self.lead_session(process)?;
                    process
                }
            };
            // Set the controlling terminal before forking children, which inherit it.
            if let Some(&number) = terminals.get(&process) {
                self.set_controlling_terminal(process, number)?;
            }
        }
        for next in layout.processes.iter().filter(|next| next.begins_as_parent) {
            if !self.stubs.get(next.process)?.is_copy {
                return Err(Error::Image(format!("process {} was created before its parent had memory", next.process)));
            }
        }
        // Existing stubs may have acquired a controlling terminal since the last layout.
        for (&process, &number) in &terminals {
            self.set_controlling_terminal(process, number)?;
        }
        Ok(())
    }

    /// Gives a process its controlling terminal, if it leads a session.
    fn set_controlling_terminal(&mut self, process: u32, number: u32) -> Result<()> {
        match &mut self.terminals {
            Some(terminals) if self.stubs.session_of(process) == Some(process) => {
                terminals.control(process, number, &mut self.stubs)
            }
            _ => Ok(()),
        }
    }

    /// Makes a stub a session leader, if it exists and isn't one yet.
    fn lead_session(&mut self, process: u32) -> Result<()> {
        if !self.stubs.contains(process) {
            return Ok(());
        }
        let stub = self.stubs.get(process)?;
        if stub.session != process {
            let mut batch = SyscallBatch::new();
            batch.require(libc::SYS_setsid, &[]);
            stub.run(&batch, "creating its session")?;
            stub.session = process;
            self.sessions.entry(process).and_modify(|session| *session = process);
        }
        Ok(())
    }

    /// Creates stubs for zombies, and placeholders for exited processes whose PIDs are still referenced.
    pub(super) fn create_exited(&mut self, image: &TreeImage) -> Result<()> {
        for process in &image.processes {
            if self.stubs.contains(process.process) {
                continue;
            }
            if matches!(process.state, ProcessState::Alive(_)) {
                return Err(Error::Image(format!("process {} has no memory", process.process)));
            }
            // The process led a session when its stub was killed, and that session keeps its PID in use.
            if self.stubs.member_of(process.process).is_some() {
                return Err(Error::rejected(
                    process.process,
                    Cause::ChangedDuringCopy { attribute: ProcessAttribute::Session },
                ));
            }
            self.stubs.create(process.process, process.parent, process.session, process.exit_signal)?;
        }
        // Browser sandboxes chroot into the /proc directory of a process that then exits, to get an empty root.
        for process in &image.processes {
            let ProcessState::Alive(live) = &process.state else { continue };
            for path in [&live.root_directory, &live.directory] {
                let number = path.strip_prefix("/proc/").and_then(|rest| rest.split('/').next()?.parse().ok());
                if let Some(number) = number
                    && number > 1
                    && !self.stubs.contains(number)
                {
                    self.stubs.create(number, 1, number, 0)?;
                }
            }
        }
        // A process group outlives its leader, so a placeholder with the leader's PID recreates it. A session leader's
        // group needs no placeholder, because the session's members inherit it.
        for process in &image.processes {
            // All processes of a terminal's foreground group may have exited.
            let foreground = process.terminal.map_or(0, |terminal| terminal.foreground);
            if foreground > 1 && !self.stubs.contains(foreground) && self.stubs.member_of(foreground).is_none() {
                self.stubs.create(foreground, 1, process.session, 0)?;
            }
            if !self.stubs.contains(process.group) && self.stubs.member_of(process.group).is_none() {
                self.stubs.create(process.group, 1, process.session, 0)?;
            }
        }
        Ok(())
    }

    pub(super) fn set_sessions_and_groups(&mut self, image: &TreeImage) -> Result<()> {
        for process in &image.processes {
            let stub = self.stubs.get(process.process)?;
            if stub.session == process.session {
                continue;
            }
            if process.session != process.process {
                return Err(Error::rejected(
                    process.process,
                    Cause::ChangedDuringCopy { attribute: ProcessAttribute::Session },
                ));
            }
            self.lead_session(process.process)?;
        }
        // Leaders come first: a group must exist before it can be joined.
        let foreground = |process: &ProcessImage| process.terminal.map_or(0, |terminal| terminal.foreground);
        let is_leader = |number: &u32| {
            let mut processes = image.processes.iter();
            let is_made = !processes.clone().any(|process| process.process == *number);
            processes.any(|process| process.group == *number || is_made && foreground(process) == *number)
        };
        let leaders = self.stubs.numbers().into_iter().filter(is_leader);
        for leader in leaders.collect::<Vec<_>>() {
            self.join_group(leader, leader)?;
        }
        for process in &image.processes {
            self.join_group(process.process, process.group)?;
        }
        Ok(())
    }

    fn join_group(&mut self, process: u32, group: u32) -> Result<()> {
        let number = self.stubs.number_for(process, group);
        if self.group_of(process)? == group {
            return Ok(());
        }
        let mut batch = SyscallBatch::new();
        if number == 0 {
            return Err(Error::rejected(process, Cause::ChangedDuringCopy { attribute: ProcessAttribute::Group }));
        }
        batch.require(libc::SYS_setpgid, &[0.into(), number.into()]);
        self.stubs.get(process)?.run(&batch, "joining its process group")?;
        Ok(())
    }

    fn group_of(&mut self, process: u32) -> Result<u32> {
        let outside = sys::process::group(self.stubs.get(process)?.pid);
        let inside = &self.stubs.inside;
        // Only /proc can translate the ID of a group whose leader has exited.
        let group = outside.and_then(|group| inside.pids.inside(group));
        let group = group.or_else(|_| inside.proc.stat(Task::Process(process)).map(|stat| stat.group));
        group.map_err(|error| Error::process(process, "reading its stat", error))
    }

    /// Turns the stubs of zombies into zombies, and kills the placeholders.
    pub(super) fn exit_zombies_and_placeholders(&mut self, image: &TreeImage) -> Result<()> {
        // Children exit first, or they would be reparented.
        for process in image.processes.iter().rev() {
            if let ProcessState::Zombie { status } = process.state
                && let Some(stub) = self.stubs.remove(process.process)
            {
                restore::end(stub, &process.name, status)?;
            }
        }
        for process in self.stubs.numbers() {
            if !image.processes.iter().any(|wanted| wanted.process == process) {
                self.stubs.kill(process);
            }
        }
        Ok(())
    }

    /// Sets `ns_last_pid` of each nested PID namespace to the highest ID in use there.
    pub(super) fn set_nested_last_pids(&self, image: &TreeImage) {
        let mut last: HashMap<u64, u32> = HashMap::new();
        for member in &image.layout.namespaces.members {
            let process = image.processes.iter().find(|process| process.process == member.process);
            let threads = process.map_or([].as_slice(), |process| match &process.state {
                ProcessState::Alive(live) => live.threads.as_slice(),
                ProcessState::Zombie { .. } => &[],
            });
            for (index, level) in member.levels.iter().enumerate() {
                let numbers = threads.iter().filter_map(|thread| thread.numbers.get(index).copied());
                let highest = numbers.fold(level.number, u32::max);
                last.entry(level.namespace).and_modify(|last| *last = highest.max(*last)).or_insert(highest);
            }
        }
        // Outer namespaces come last: allocating a PID in an inner one also allocates one in each ancestor.
        let depth = |namespace: u64| {
            let levels = image.layout.namespaces.members.iter().map(|member| &member.levels);
            levels.filter_map(|levels| levels.iter().position(|level| level.namespace == namespace)).next()
        };
        let mut last: Vec<(u64, u32)> = last.into_iter().collect();
        last.sort_by_key(|(namespace, _)| std::cmp::Reverse(depth(*namespace)));
        for (namespace, number) in last {
            let opened = self.stubs.pid_namespace(namespace);
            // This fails if the namespace's init has exited, but then no further PID can be allocated.
            if let Err(error) =
                opened.and_then(|namespace| sys::namespaces::helper_process::set_last_pid(namespace.as_fd(), number))
            {
                tracing::debug!(%error, "failed to set ns_last_pid of a nested PID namespace");
            }
        }
    }

    /// Sets `ns_last_pid`, so that PID allocation continues where it stopped on the source.
    pub(super) fn set_last_pid(&mut self, last: u32) -> Result<()> {
        let mut batch = SyscallBatch::new();
        let path = batch.string(b"/proc/sys/kernel/ns_last_pid");
        let flags = libc::O_WRONLY | libc::O_CLOEXEC;
        let file = batch.syscall(libc::SYS_openat, &[libc::AT_FDCWD.into(), path.into(), flags.into()]);
        let text = last.to_string();
        let place = batch.data(text.as_bytes());
        batch.syscall(libc::SYS_write, &[file.into(), place.into(), text.len().into()]);
        batch.syscall(libc::SYS_close, &[file.into()]);
        self.stubs.run_on_init(&batch).map(drop)
    }
}
