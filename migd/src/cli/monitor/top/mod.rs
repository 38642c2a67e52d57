//! `migd top`: the load of nodes and jobs in the terminal. `state` interprets keys, and `screen` draws.
//!
//! A key that moves a job or drains a node runs the same `migd` command that an operator would type.

mod screen;
mod state;

use std::io::IsTerminal;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use api::{ApiError, Client, ErrorKind, HistoryQuery, MigrationHistory, request};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::state::{Action, Figures, Message, State};
use crate::cli::Target;
use crate::cli::shared::{duration, output};

pub const TOP_HELP: &str = "\
Keys:
  Up, Down, PgUp, PgDn, Home, End   Select a job or node
  Tab                               Switch between jobs and nodes
  m                                 Move the selected job
  d, u                              Drain or undrain the selected node, or that of the selected job
  s                                 Sort the jobs by the next column
  q                                 Quit

`migd help stats` explains the columns.";

/// Load is measured once per second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long the daemon may take to respond before the figures are marked as outdated.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a migration stays on the screen, in milliseconds.
const RECENT_MS: u64 = 10 * 60_000;

/// Arguments of `migd top`.
#[derive(Debug, clap::Args)]
pub struct TopArgs {
    /// Time between updates, at least 1s
    #[arg(short = 'd', long, value_name = "DURATION", default_value = "1s", value_parser = duration::parse)]
    delay: Duration,
}

/// `migd top`.
pub async fn top(target: &Target, args: TopArgs) -> anyhow::Result<ExitCode> {
    if output::is_json() || !std::io::stdout().is_terminal() || !std::io::stdin().is_terminal() {
        let error = ApiError::new(ErrorKind::Invalid, "`migd top` needs a terminal");
        return Err(error.hint("for scripts: migd stats --json").into());
    }
    let client = target.client()?;
    let state = State::new(fetch(&client).await?);
    let mut commands = JoinSet::new();
    let mut terminal = ratatui::try_init()?;
    let result = interact(&mut terminal, state, &client, args.delay.max(INTERVAL_MIN), &mut commands).await;
    drop(terminal);
    ratatui::restore();
    // A drain would stop with its client.
    if !commands.is_empty() {
        output::inform("waiting for the migrations that were started; Ctrl-C stops waiting");
        commands.join_all().await.iter().for_each(|message| output::inform(&message.text));
    }
    result.map(|()| ExitCode::SUCCESS)
}

async fn interact(
    terminal: &mut DefaultTerminal,
    mut state: State,
    client: &Client,
    delay: Duration,
    commands: &mut JoinSet<Message>,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let (sender, mut input) = mpsc::channel(1);
    std::thread::spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {});
    let next = || async {
        tokio::time::sleep(delay).await;
        fetch(client).await
    };
    let mut update = std::pin::pin!(next());
    loop {
        terminal.draw(|frame| screen::draw(frame, &mut state))?;
        tokio::select! {
            figures = &mut update => {
                state.update(figures.map_err(|error| format!("{error:#}")));
                update.set(next());
            }
            Some(message) = commands.join_next() => state.message = Some(message?),
            event = input.recv() => match event {
                Some(Event::Key(key)) => match state.press(key) {
                    Some(Action::Quit) => return Ok(()),
                    Some(Action::Run(arguments)) => drop(commands.spawn(run(client.path().into(), arguments))),
                    None => {}
                },
                Some(_) => {}
                None => return Ok(()),
            },
            _ = terminate.recv() => return Ok(()),
        }
    }
}

async fn fetch(client: &Client) -> anyhow::Result<Figures> {
    let recent = HistoryQuery {
        since_ms: Some(api::unix_ms().saturating_sub(RECENT_MS)),
        last: Some(screen::MIGRATIONS_MAX),
        ..Default::default()
    };
    let (stats, recent) = (request::Stats::new(), request::History::new(recent));
    let both = async { tokio::try_join!(client.call(&stats), client.call(&recent)) };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, both).await;
    let (stats, history): (_, MigrationHistory) =
        response.map_err(|_| anyhow::anyhow!("the daemon doesn't respond"))??;
    Ok((stats, history.migrations))
}

/// Runs a `migd` command, and summarizes its output.
async fn run(socket: std::path::PathBuf, arguments: Vec<String>) -> Message {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    let output = match command.arg("--socket").arg(socket).args(&arguments).stdin(Stdio::null()).output().await {
        Ok(output) => output,
        Err(error) => return Message::error(format!("can't run migd {}: {error}", arguments[0])),
    };
    let one_line = |bytes| String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ");
    let result = String::from_utf8_lossy(&output.stdout);
    match output.status.success() {
        // A drain ends with its summary, and a migration begins with it.
        true if arguments[0] == "move" => Message::note(result.lines().next().unwrap_or_default()),
        true => Message::note(result.lines().last().map_or_else(|| one_line(&output.stderr), str::to_owned)),
        false => Message::error(format!("{} {}", one_line(&output.stderr), one_line(&output.stdout))),
    }
}
