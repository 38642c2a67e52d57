//! Starts, stops and restarts a job's containers, on the main thread. So none of that happens during a migration.

use std::sync::Arc;

use anyhow::Context;
use api::added_containers::ContainerAction;
use api::{ApiError, ErrorKind, Exit, ExitFile, JobDefinition, JobSpec, StorageFile};
use checkpoint::{ExitStatus, Launch};
use lifecycle::Termination;
use lifecycle::containers::{Action, Container, Group, Member};
use nix::libc;

use super::setup;
use crate::containers::table::{exit_of, status_of};
use crate::job::{self, Job};
use crate::mounts;

impl Job {
    /// Sets up the added containers of a job that is being launched. They start after its first one.
    pub(crate) fn add_containers(&self, job: &JobDefinition) -> anyhow::Result<()> {
        for added in &job.added {
            self.add_container((job, &mounts::read(&self.shared)?), &added.name)?;
            self.shared.containers.lock().group.handle_start(&Member::Added(added.name.clone()), 0);
        }
        if !job.has_first() {
            self.shared.containers.lock().group = Group::without_first(job.added.iter().map(|it| it.name.clone()), 0);
        }
        Ok(())
    }

    /// Handles the containers' exits, and takes the actions that are due. `first` is the status of the first one's main
    /// process, while it has none; after its removal, that of the latest exit. Returns whether the job is over.
    pub(crate) fn supervise(&mut self, first: &mut Option<ExitStatus>) -> bool {
        let mut exits = {
            let mut table = self.shared.containers.lock();
            let mut exits = std::mem::take(&mut table.exited);
            let exited = table.mains.extract_if(.., |_, main| main.try_wait().is_some());
            exits.extend(exited.filter_map(|(name, main)| Some((name, exit_of(main.try_wait()?)))));
            Vec::from_iter(exits.into_iter().map(|(name, exit)| (Member::Added(name), exit)))
        };
        if let Some((_, exit)) = exits.last().filter(|_| !self.sandbox.container(None).exists()) {
            *first = Some(status_of(*exit));
        }
        exits.extend(first.filter(|_| self.runs(&Member::First)).map(|status| (Member::First, exit_of(status))));
        exits.into_iter().for_each(|(member, exit)| self.note_exit(&member, exit));
        if self.take_actions(first).is_some() {
            self.report_containers();
        }
        let (is_checked, mut table) = (self.runs(&Member::First), self.shared.containers.lock());
        let pause = table.health_pause.take();
        table.health_pause = (!is_checked).then(|| pause.unwrap_or_else(|| self.shared.health.suspend()));
        table.group.is_over()
    }

    /// Notes a signal that the whole job gets.
    pub(crate) fn note_signal(&self, signal: i32) {
        if self.asks_to_exit(&Member::First, signal) {
            self.shared.containers.lock().group.handle_end();
        }
    }

    /// Handles a signal for the whole job while its first container doesn't run. After one that asks the job to exit,
    /// the others get their own stop signals.
    pub(crate) fn signal_without_first(&self, signal: i32) {
        if !self.sandbox.container(None).exists() && !self.asks_to_exit(&Member::First, signal) {
            // A container may have just exited.
            self.shared.containers.mains().iter().for_each(|main| drop(main.signal(signal)));
        }
    }

    /// Carries out a request about one container. `first` is as in [`Job::supervise`].
    pub(crate) fn act(
        &mut self,
        member: &Member,
        action: &ContainerAction,
        first: &mut Option<ExitStatus>,
    ) -> Result<(), ApiError> {
        let (label, shared) = (self.label(member), Arc::clone(&self.shared));
        let conflict = |problem: &str| ApiError::new(ErrorKind::Conflict, format!("{label} {problem}"));
        let now_ms = shared.containers.lock().now_ms();
        let done = match *action {
            ContainerAction::Start if self.runs(member) => Ok(()),
            ContainerAction::Start if *member == Member::First && !self.sandbox.container(None).exists() => {
                Err(conflict("has lost its files to an interrupted removal")
                    .hint("repeat the removal, or restart the job"))
            }
            ContainerAction::Start if !shared.containers.lock().group.handle_start(member, now_ms) => {
                Err(conflict("can't start, because its job is exiting"))
            }
            ContainerAction::Start => {
                let failures = self.take_actions(first).unwrap_or_default();
                failures.into_iter().find(|(failed, _)| failed == member).map_or(Ok(()), |(_, error)| Err(error))
            }
            ContainerAction::Stop(options) => {
                let own = self.termination(member);
                let kill_at_ms = now_ms.saturating_add(options.timeout_ms.unwrap_or(own.timeout_ms));
                shared.containers.lock().group.handle_stop(member, Some(kill_at_ms));
                // It may have exited already.
                let _ = self.signal_container(member, options.signal.unwrap_or(own.signal));
                Ok(())
            }
            ContainerAction::Signal(signal) => {
                let was_active =
                    self.asks_to_exit(member, signal) && shared.containers.lock().group.handle_stop(member, None);
                match self.signal_container(member, signal) {
                    Err(error) if !was_active => {
                        let cause = if self.runs(member) { error.to_string() } else { "it is not running".to_owned() };
                        Err(ApiError::new(ErrorKind::Invalid, format!("can't signal {label}: {cause}")))
                    }
                    _ => Ok(()),
                }
            }
            ContainerAction::Update(_) => self.limit_container(member).map_err(|error| conflict(&format!("{error:#}"))),
            ContainerAction::Remove if !shared.containers.lock().group.remove(member) => Err(conflict("is running")),
            ContainerAction::Remove => self.remove_container(member).map_err(ApiError::internal),
        };
        self.report_containers();
        done
    }

    /// Whether a container has processes.
    pub(crate) fn runs(&self, member: &Member) -> bool {
        self.shared.containers.lock().group.get(member).is_some_and(Container::runs)
    }

    /// Reports the containers to the daemon, if the job has had several.
    pub(crate) fn report_containers(&self) {
        if self.sandbox.has_hub() {
            self.shared.containers.report(&self.shared.paths, &self.shared.file.spec.name, Some(&self.sandbox));
        }
    }

    /// A container with its job and its node, for messages.
    pub(crate) fn label(&self, member: &Member) -> String {
        let (job, node) = (&self.shared.file.spec.name, &self.shared.file.node.name);
        format!("container {job}/{} on node {node}", member.name().unwrap_or(job))
    }

    /// Takes the actions that are due, if there are any. Returns the starts that have failed.
    fn take_actions(&mut self, first: &mut Option<ExitStatus>) -> Option<Vec<(Member, ApiError)>> {
        let mut failures = None;
        loop {
            let mut table = self.shared.containers.lock();
            let now_ms = table.now_ms();
            let Some(action) = table.group.poll_action(now_ms, |member| self.termination(member)) else {
                return failures;
            };
            drop(table);
            let failures: &mut Vec<_> = failures.get_or_insert_default();
            match action {
                Action::Start(member) => {
                    failures.extend(self.start_container(&member, first).err().map(|it| (member, it)))
                }
                // The container may have just exited.
                Action::Signal(member, signal) => drop(self.signal_container(&member, signal)),
                Action::Kill(member) => drop(self.signal_container(&member, libc::SIGKILL)),
            }
        }
    }

    fn own_definition(&self, member: &Member) -> Option<JobDefinition> {
        let job = JobDefinition::read(&self.shared.paths)
            .inspect_err(|error| tracing::error!(?member, %error, "can't read the definition; using the defaults"));
        job.ok()??.of_container(member.name()).cloned()
    }

    fn termination(&self, member: &Member) -> Termination {
        let lifecycle = self.own_definition(member).map(|own| own.lifecycle).unwrap_or_default();
        Termination { signal: lifecycle.stop_signal, timeout_ms: lifecycle.stop_timeout_ms }
    }

    pub(crate) fn asks_to_exit(&self, member: &Member, signal: i32) -> bool {
        [libc::SIGKILL, libc::SIGTERM, libc::SIGINT, self.termination(member).signal].contains(&signal)
    }

    fn oom_kills(&self, member: &Member) -> u64 {
        match member.name() {
            Some(name) => self.shared.containers.lock().cgroups.get(name).map(|cgroup| cgroup.oom_kills()),
            None => self.shared.group.get().map(|cgroup| cgroup.oom_kills()),
        }
        .unwrap_or(0)
    }

    fn note_exit(&self, member: &Member, exit: Exit) {
        tracing::info!(?member, %exit, "a container has exited");
        self.sandbox.container(member.name()).set_main(None);
        // In a shared PID namespace, the kernel doesn't kill its other processes.
        let cgroup = member.name().and_then(|name| self.shared.containers.lock().cgroups.get(name).cloned());
        if let Some(Err(error)) = cgroup.map(|cgroup| cgroup.kill()) {
            tracing::warn!(?member, %error, "can't kill the container's remaining processes");
        }
        // Its clients get all of its output before its exit.
        self.stdio.of(member.name()).inspect(|stdio| stdio.drain());
        let policy = self.own_definition(member).map(|own| own.restart_policy()).unwrap_or_default();
        let (oom_kills, mut table) = (self.oom_kills(member), self.shared.containers.lock());
        let out_of_memory = oom_kills > table.oom_kills.insert(member.clone(), oom_kills).unwrap_or(0);
        let (ended, now_ms) = (ExitFile { out_of_memory, ..ExitFile::now(exit) }, table.now_ms());
        table.group.handle_exit(member, ended, |restarts| policy.restarts_after(exit, restarts), now_ms);
        drop(table);
        // A client that has waited for the exit finds it in the listings.
        self.report_containers();
        self.shared.containers.lock().end_run(member, exit);
    }

    fn signal_container(&self, member: &Member, signal: i32) -> checkpoint::Result<()> {
        let Some(name) = member.name() else { return self.sandbox.signal_root(signal) };
        self.shared.containers.lock().mains.get(name).ok_or(checkpoint::Error::Gone)?.signal(signal)
    }

    /// Starts a run. A failure counts as an exit with a shell's status, and its log gets the reason.
    fn start_container(&mut self, member: &Member, first: &mut Option<ExitStatus>) -> Result<(), ApiError> {
        self.shared.containers.lock().begin_run(member);
        let started = self.spawn_main(member).map_err(|error| crate::api_error(&error));
        let status = started.as_ref().err().map(|error| match error.kind {
            ErrorKind::NoSuchProgram => ExitStatus::Code(127),
            ErrorKind::NotExecutable => ExitStatus::Code(126),
            _ => ExitStatus::Code(125),
        });
        if *member == Member::First {
            *first = status;
        }
        status.into_iter().zip(started.as_ref().err()).for_each(|(status, error)| {
            self.stdio.of(member.name()).inspect(|stdio| stdio.append_notice(&error.message));
            self.note_exit(member, exit_of(status));
        });
        started.map_err(|error| ApiError { message: format!("{}: {}", self.label(member), error.message), ..error })
    }

    fn spawn_main(&mut self, member: &Member) -> anyhow::Result<()> {
        let (shared, name) = (Arc::clone(&self.shared), member.name());
        let job = JobDefinition::read(&shared.paths)?.context("the job has no definition")?;
        let spec = spec_of(&shared.current_spec(), &job, name).context("the job has no such container")?;
        let own = job.of_container(name).context("the job has no such container")?;
        match name.filter(|_| !self.sandbox.container(name).exists()) {
            Some(new) => self.add_container((&job, &mounts::read(&shared)?), new)?,
            None => {
                mounts::rebind(&shared, &self.sandbox, Some(member))?;
                self.sandbox.container(name).empty_tmpfs()?;
            }
        }
        let (container, stdio) = (self.sandbox.container(name), self.stdio.of(name).context("it has no streams")?);
        let mut env = own.request.env.clone();
        spec.cpu_baseline.iter().for_each(|baseline| baseline.add_to(&mut env));
        let mut launch = Launch {
            argv: own.request.argv.iter().map(Into::into).collect(),
            env: env.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
            cwd: own.request.cwd.clone().into(),
            stdio: stdio.program_ends()?,
        };
        setup::prepare_launch(&container, &stdio, own, &mut launch)?;
        let identity = job::identity(&spec);
        if let Some(name) = name {
            let main = container.start(launch, identity, own.terminal)?;
            shared.containers.lock().mains.insert(name.to_owned(), Arc::new(main));
            return Ok(());
        }
        match own.terminal {
            true => self.sandbox.spawn_on_terminal(launch, identity)?,
            false => self.sandbox.spawn_as(launch, identity)?,
        };
        shared.health.reset();
        shared.set_status(|status| status.root = self.sandbox.root_pid());
        Ok(())
    }

    /// Gives an added container its mounts, its root, its limits and its streams. After an error it has none of them.
    fn add_container(&self, files @ (job, _): (&JobDefinition, &StorageFile), name: &str) -> anyhow::Result<()> {
        let (shared, sandbox) = (&self.shared, &self.sandbox);
        let added = job.added.iter().find(|added| added.name == name).context("the job has no such container")?;
        let add = || {
            setup::add(shared, sandbox, files, name)?;
            let root = setup::mount_root(shared, sandbox, files, Some(name))?.context("the container has no root")?;
            sandbox.container(Some(name)).replace_root(root)?;
            mounts::limit(shared, sandbox)?;
            shared.limit()?;
            let window = added.definition.terminal.then_some(added.definition.window);
            let (path, reader) = (shared.paths.output_of(Some(name)), added.definition.first_reader);
            let created = self.stdio.add(name, &path, sandbox, &added.user, window, reader);
            created.context("can't create the container's standard streams")
        };
        add().inspect_err(|_| drop(self.remove_container(&Member::Added(name.to_owned()))))
    }

    fn remove_container(&self, member: &Member) -> anyhow::Result<()> {
        match member.name() {
            Some(name) => self.stdio.remove(name),
            // Its streams and its cgroup are the job's.
            None => self.shared.health.forget(),
        }
        self.sandbox.remove_container(member.name())?;
        let mut table = self.shared.containers.lock();
        table.oom_kills.remove(member);
        Ok(member.name().and_then(|name| table.cgroups.remove(name)).map_or(Ok(()), |cgroup| cgroup.remove())?)
    }

    fn limit_container(&self, member: &Member) -> anyhow::Result<()> {
        let limits = self.own_definition(member).context("has no definition")?.request.isolation.limits;
        let cgroup = member.name().and_then(|name| self.shared.containers.lock().cgroups.get(name).cloned());
        cgroup.map_or(Ok(()), |cgroup| cgroup.set_limits(limits)).context("can't have these limits")
    }
}

/// The job's specification with the user and the privileges of the added container with this name, if there is a name.
pub fn spec_of(spec: &JobSpec, job: &JobDefinition, name: Option<&str>) -> Option<JobSpec> {
    let Some(name) = name else { return Some(spec.clone()) };
    let added = job.added.iter().find(|added| added.name == name)?;
    Some(JobSpec {
        user: Some(added.user.clone()),
        isolation: added.definition.request.isolation.clone(),
        ..spec.clone()
    })
}
