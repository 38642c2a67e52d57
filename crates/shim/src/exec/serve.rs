//! Serves the requests and streams of [`api::exec`], on the control thread. Streams bypass the main thread, so they
//! keep working during pre-copy.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use api::exec::{ExecEvent, ExecInput, ExecReply, ExecRequest, ShimExec};
use api::{ApiError, Connection, ErrorKind, Reply, ShimState, User};
use tokio::net::UnixStream;
use tokio::sync::oneshot;

use crate::Shared;
use crate::commands::{Command, CommandSender, ExecStart};
use crate::stdio::exec::Client;

/// Interval between attempts to pass input to a paused job.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Handles a request about the job or its added `container`, and serves its stream until that ends.
pub async fn handle(
    shared: &Shared,
    commands: &CommandSender,
    mut connection: Connection,
    container: Option<String>,
    ShimExec { request, user, is_relayed }: ShimExec,
) -> io::Result<()> {
    let (ours, theirs) = UnixStream::pair()?;
    let opened = tokio::select! {
        opened = open(shared, commands, request, container, user) => opened,
        // The daemon sends nothing more; this notices when it disconnects.
        _ = connection.receive::<()>() => return Ok(()),
    };
    let (reply, client) = match opened {
        Ok((reply, Some(client))) => (reply, client),
        other => return connection.send(&Reply::from(other.map(|(reply, _)| reply))).await,
    };
    connection.send_with(&Reply::Ok(reply), &[theirs.as_fd()]).await?;
    drop((connection, theirs));
    stream(client, ours.into(), is_relayed).await
}

async fn open(
    shared: &Shared,
    commands: &CommandSender,
    request: ExecRequest,
    container: Option<String>,
    user: Option<User>,
) -> Result<(ExecReply, Option<Client>), ApiError> {
    let (name, node) = (&shared.file.spec.name, &shared.file.node.name);
    let absent = || ApiError::new(ErrorKind::Unavailable, format!("job {name} doesn't run on node {node}"));
    let moving = |to: &str| {
        ApiError::new(ErrorKind::Unavailable, format!("job {name} is migrating to node {to}"))
            .hint("try again after the migration")
    };
    let destination = match shared.status().state {
        ShimState::Running => None,
        ShimState::Moving { to } => Some(to),
        ShimState::Exited(_) => return Err(ApiError::new(ErrorKind::Conflict, format!("job {name} has exited"))),
        _ => return Err(absent()),
    };
    let stdio = shared.stdio.borrow().clone().filter(|stdio| !stdio.has_left()).ok_or_else(absent)?;
    let console = stdio.of(container.as_deref()).unwrap_or_else(|| Arc::clone(&stdio));
    let client = match request {
        ExecRequest::Start { id, command } => match (stdio.execs().get(id), destination) {
            (Some(exec), _) => Some(exec.attach()),
            (None, Some(to)) => return Err(moving(&to)),
            (None, None) => {
                let (reply, started) = oneshot::channel();
                commands.send(Command::Exec(Box::new(ExecStart {
                    id: Some(id),
                    command: *command,
                    container,
                    user,
                    reply,
                })));
                started.await.map_err(|_| absent())??
            }
        },
        ExecRequest::Resume { id } => match stdio.execs().get(id) {
            Some(exec) => Some(exec.attach()),
            None if stdio.has_left() => return Err(absent()),
            None => {
                let message = format!("the command in job {name} on node {node} was hung up, or the job was restarted");
                return Err(ApiError::new(ErrorKind::Conflict, message));
            }
        },
        ExecRequest::Console { window: Some(window) } if !console.resize(window) => {
            return Err(destination.map_or_else(absent, |to| moving(&to)));
        }
        ExecRequest::Console { .. } => None,
    };
    let reply = ExecReply {
        id: shared.file.spec.id.to_string(),
        name: name.clone(),
        node: node.clone(),
        terminal: console.terminal().is_some(),
        output_bytes: *console.output_offset().borrow(),
        input_bytes: *console.input_accepted().borrow(),
    };
    Ok((reply, client))
}

/// Exchanges events and input until the client disconnects or the job leaves.
async fn stream(mut client: Client, connection: Connection, is_relayed: bool) -> io::Result<()> {
    let (mut receiver, mut sender) = connection.split();
    // A message that waits for the end of the job's pause.
    let mut held: Option<ExecInput> = None;
    // After the last event, or a failed send, only the client's hang-up is of interest.
    let mut is_done = false;
    let ended = loop {
        if let Some(message) = held.take()
            && !client.handle_input(&message)?
            && !is_done
        {
            held = Some(message);
        }
        while !is_done && let Some(event) = client.poll_event() {
            is_done = sender.send(&event).await.is_err();
            is_done |= matches!(event, ExecEvent::Exited(_) | ExecEvent::Moved { .. });
        }
        tokio::select! {
            // Changes while the events were sent have been consumed, so a held message is also retried periodically.
            () = tokio::time::sleep(RETRY_DELAY), if held.is_some() => {}
            () = client.changed(), if !is_done => {}
            message = receiver.receive::<ExecInput>(), if held.is_none() => match message {
                Ok(Some(message)) => held = Some(message),
                other => break other.map(drop),
            },
        }
    };
    if !is_relayed {
        client.handle_input(&ExecInput::HangUp)?;
    }
    ended
}
