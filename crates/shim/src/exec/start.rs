//! Starts a command in the job, on the main thread. So no command starts during a migration.

use std::io;
use std::path::Path;

use api::exec::ExecCommand;
use api::{ApiError, ErrorKind, JobDefinition, JobSpec, User};
use checkpoint::{Launch, LaunchFailure};
use lifecycle::containers::Member;

use crate::commands::ExecStart;
use crate::ends::{self, Ends};
use crate::job::supervise::spec_of;
use crate::job::{self, Job};
use crate::stdio::exec::{Client, Exec, Label};
use crate::stdio::execs::COMMANDS_MAX;

/// `PATH` for a job whose environment is unknown.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

impl Job {
    /// Starts a command, unless its client has stopped waiting.
    pub(crate) fn start_exec(&self, ExecStart { id, command, container, user, reply }: ExecStart) {
        if !reply.is_closed()
            && let Err(Ok(Some(client))) = reply.send(self.exec(id, &command, container.as_deref(), user))
        {
            // This message is always valid.
            let _ = client.handle_input(&api::exec::ExecInput::HangUp);
        }
    }

    /// Attaches to the job's processes in order to describe them. The shim's own commands are left out, because a
    /// migration kills them.
    pub(crate) fn inspect_processes(&self) -> checkpoint::Result<checkpoint::Source> {
        let mut tree = checkpoint::Source::attach(&self.sandbox)?;
        tree.ignore_sessions(self.stdio.execs().own_sessions());
        Ok(tree)
    }

    fn exec(
        &self,
        id: Option<u64>,
        command: &ExecCommand,
        container: Option<&str>,
        user: Option<User>,
    ) -> Result<Option<Client>, ApiError> {
        let (file, execs) = (&self.shared.file, self.stdio.execs());
        if let Some(exec) = id.and_then(|id| execs.get(id)) {
            return Ok(Some(exec.attach()));
        }
        let (job, member) = (&file.spec.name, Member::new(container));
        let selector = format!("{job}/{}", container.unwrap_or(job));
        if !self.runs(&member) {
            let error = ApiError::new(ErrorKind::Conflict, format!("{} is not running", self.label(&member)));
            return Err(error.hint(format!("start it first: migd start {selector}")));
        }
        let place = format!("in job {} on node {}", if container.is_some() { &selector } else { job }, file.node.name);
        let internal = |error: io::Error| ApiError::internal(format!("can't start a command {place}: {error}"));
        let definition = JobDefinition::read(&self.shared.paths).map_err(internal)?;
        let own = definition.as_ref().and_then(|job| spec_of(&file.spec, job, container));
        let own = own.unwrap_or_else(|| file.spec.clone());
        let spec = JobSpec { user: user.or(own.user), ..own };
        let (mut env, cwd) = match definition.as_ref().and_then(|job| job.of_container(container)) {
            Some(own) => (own.request.env.clone(), own.request.cwd.clone()),
            None => (vec![("PATH".to_owned(), DEFAULT_PATH.to_owned())], spec.cwd.clone()),
        };
        if let Some(baseline) = spec.cpu_baseline {
            baseline.add_to(&mut env);
        }
        env.extend(command.env.iter().cloned());
        let spawn = |stdio, terminal| {
            let launch = Launch {
                argv: command.argv.iter().map(Into::into).collect(),
                env: env.iter().map(|(name, value)| (name.into(), value.into())).collect(),
                cwd: command.cwd.as_ref().map_or_else(|| cwd.clone().into(), |own| Path::new(&cwd).join(own)),
                stdio,
            };
            self.sandbox
                .container(container)
                .spawn_auxiliary(launch, job::identity(&spec), terminal)
                .map_err(|error| refusal(error, &place))
        };
        let null = || ends::null().map_err(internal);
        if command.detach {
            return spawn([null()?, null()?, null()?], false).map(|_| None);
        }
        let Some(key) = self.stdio.free_key(id.is_some()) else {
            let message = format!("{COMMANDS_MAX} commands are already running {place}");
            return Err(ApiError::new(ErrorKind::Conflict, message).hint("end some of them, or use migd exec -d"));
        };
        let (ends, mut stdio) = Ends::create(&self.sandbox, spec.user.as_ref(), command.terminal).map_err(internal)?;
        if !command.input && command.terminal.is_none() {
            stdio[0] = null()?;
        }
        let process = spawn(stdio, command.terminal.is_some())?;
        let label = Label { id, key, uid: spec.user.map(|user| user.uid) };
        let exec = Exec::new(label, process, ends, command.input).and_then(|exec| execs.insert(exec));
        Ok(Some(exec.map_err(internal)?.attach()))
    }
}

/// Explains why a command didn't start.
fn refusal(error: checkpoint::Error, place: &str) -> ApiError {
    let checkpoint::Error::Program { program, obstacle } = error else {
        let kind = if matches!(error, checkpoint::Error::Gone) { ErrorKind::Conflict } else { ErrorKind::Internal };
        return ApiError::new(kind, format!("can't start a command {place}: {error}"));
    };
    let failure = |kind| ApiError::new(kind, format!("can't run {program} {place}: {obstacle}"));
    match &obstacle {
        LaunchFailure::Missing => failure(ErrorKind::NoSuchProgram),
        LaunchFailure::WorkingDirectory { .. } => failure(ErrorKind::Invalid).hint("choose another one: --workdir /"),
        LaunchFailure::Other(error) if error.kind() == io::ErrorKind::WouldBlock => {
            failure(ErrorKind::Conflict).hint("the job may have reached its --pids limit")
        }
        _ => failure(ErrorKind::NotExecutable),
    }
}
