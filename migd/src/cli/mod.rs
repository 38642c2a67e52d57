//! The command line.
//!
//! Standard output carries only the result of a command; migd's own messages go to standard error.
//!
//! `arguments` and `help` define the top-level commands, and [`main`] dispatches each to its module. `duration`,
//! `failure`, `limits`, `output`, `storage`, `streams`, `table` and `target` are shared by the commands.

mod addr;
mod arguments;
mod checkpoints;
mod cluster;
mod doctor;
mod drain;
mod duration;
mod env_file;
mod failure;
mod foreground;
mod help;
mod inspect;
mod jobs;
mod limits;
mod listing;
mod logs;
mod migrate;
mod node;
mod output;
mod pcap;
mod port_forward;
mod sockets;
mod storage;
mod streams;
mod table;
mod target;
mod volumes;

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches};

pub use arguments::{Arguments, Command, Target};
use daemon::configuration;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // `migd init` is PID 1 of a job. It is dispatched first because it must stay small and single-threaded.
    if std::env::args_os().nth(1).as_deref() == Some(OsStr::new("init")) {
        return checkpoint::init::main();
    }
    if std::env::args_os().nth(1).as_deref() == Some(OsStr::new(node_net::gateway::KEEPER_COMMAND)) {
        return node_net::gateway::keeper_main();
    }
    let mut line: Vec<OsString> = std::env::args_os().collect();
    let command = command_at(&line);
    let is = |name: &str| command.is_some_and(|at| line[at] == name);
    let (is_run, is_move) = (is("run"), is("move"));
    if let Some(at) = command.filter(|_| is("daemon")) {
        let on_wait = |reason: &anyhow::Error| eprintln!("migd: waiting for the network: {reason:#}");
        line = match configuration::expand_when_online(line, at, on_wait) {
            Ok(line) => line,
            Err(error) => {
                failure::show(&error);
                return failure::status(&error, failure::CONFIGURATION);
            }
        };
    }
    if is_move {
        expand_short_volume(&mut line);
    }
    let parsed = Arguments::command().try_get_matches_from(line);
    let (arguments, matches) = match parsed.and_then(|matches| Ok((Arguments::from_arg_matches(&matches)?, matches))) {
        Ok(parsed) => parsed,
        // `migd run` exits with the job's status, so its own errors need a status that stands out.
        Err(error) if error.use_stderr() && is_run => {
            // If standard error is closed, nothing else can show the message.
            let _ = error.print();
            return ExitCode::from(failure::RUN);
        }
        Err(error) => error.exit(),
    };
    let failed = match arguments.command {
        Command::Run(_) => failure::RUN,
        _ => failure::GENERAL,
    };
    match dispatch(arguments, &matches) {
        Ok(code) => code,
        Err(error) => {
            failure::show(&error);
            failure::status(&error, failed)
        }
    }
}

/// Returns the index of the subcommand, even if the rest of the command line is invalid.
fn command_at(line: &[OsString]) -> Option<usize> {
    let mut at = 1;
    loop {
        match line.get(at)?.to_str() {
            // These options have a value.
            Some("--socket" | "--node") => at += 2,
            Some(option) if option.starts_with('-') => at += 1,
            _ => return Some(at),
        }
    }
}

/// For `migd move`, `-v` means `--verbose`, and `--volume` as for `migd run` if a path follows. The names of jobs and
/// nodes contain no slash.
fn expand_short_volume(line: &mut [OsString]) {
    for at in 1..line.len() {
        let next = line[at].as_encoded_bytes();
        if line[at - 1] == "-v" && next.contains(&b'/') && !next.starts_with(b"-") {
            line[at - 1] = "--volume".into();
        }
    }
}

fn dispatch(arguments: Arguments, matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    let Arguments { command, target } = arguments;
    match command {
        Command::Daemon(args) => {
            let matches = matches.subcommand_matches("daemon").unwrap_or(matches);
            let limits = daemon::LimitArgs::from_arg_matches(matches)?.to_limits();
            daemon::main_with_options(args, daemon::NetworkArgs::from_arg_matches(matches)?, limits)
        }
        Command::Shim(args) => {
            // Signals to the daemon's terminal or session must not reach the job.
            nix::unistd::setsid()?;
            shim::main(args)
        }
        Command::Lab(args) => lab::main(args),
        Command::Demo(args) => lab::demo::main(args),
        Command::Bench(args) => lab::bench::main(args),
        Command::Run(args) => block_on(foreground::run(&target, args)),
        Command::Logs(args) => block_on(logs::logs(&target, args)),
        Command::Ps(args) => block_on(listing::ps(&target, args)),
        Command::Nodes(args) => block_on(listing::nodes(&target, args)),
        Command::PortForward(args) => block_on(port_forward::forward(&target, args)),
        Command::Pcap(args) => block_on(pcap::capture(&target, args)),
        Command::Inspect(args) => block_on(inspect::inspect(&target, args)),
        Command::Kill(args) => block_on(jobs::kill(&target, args)),
        Command::Rm(args) => block_on(jobs::rm(&target, args)),
        Command::Node(args) => block_on(node::node(&target, args)),
        Command::Volume(args) => block_on(volumes::volume(&target, args)),
        Command::Addr(args) => block_on(addr::addr(&target, args)),
        Command::Cluster(args) => block_on(cluster::cluster(&target, args)),
        Command::Move(args) => block_on(migrate::move_job(&target, args)),
        Command::Checkpoint(args) => block_on(checkpoints::checkpoint(&target, args)),
        Command::Restore(args) => block_on(checkpoints::restore(&target, args)),
        Command::Drain(args) => block_on(drain::drain(&target, args)),
        Command::Doctor(args) => block_on(doctor::doctor(&target, args)),
        Command::Undrain(args) => block_on(drain::undrain(&target, args)),
    }
}

fn block_on(future: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(future)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subcommand_is_found_in_invalid_command_lines() {
        let command = |line: &str| {
            let line: Vec<_> = line.split(' ').map(OsString::from).collect();
            command_at(&line).and_then(|at| line[at].clone().into_string().ok())
        };
        for line in ["migd run", "migd --node A run --bad", "migd --socket=/x run -e"] {
            assert_eq!(command(line).as_deref(), Some("run"), "{line}");
        }
        assert_eq!(command("migd ps run").as_deref(), Some("ps"));
        assert_eq!(command("migd --node run ps").as_deref(), Some("ps"));
        assert_eq!(command("migd --node"), None);
    }
}
