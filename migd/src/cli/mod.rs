//! The command line.
//!
//! Standard output carries only the result of a command; migd's own messages go to standard error.
//!
//! `arguments` lists the commands, and [`main`] dispatches each to its module, which also defines its options. `parser`
//! adds the help text. The directories are the groups of `migd help`, and `shared` has what they have in common.

mod arguments;
mod examine;
mod help;
mod manage;
mod migrate;
mod monitor;
mod parser;
mod run;
mod shared;

use std::ffi::{OsStr, OsString};
use std::pin::Pin;
use std::process::ExitCode;

pub(crate) use arguments::Arguments;
pub use arguments::{Command, Target};
use daemon::configuration;
use help::completion;
pub use parser::{definition, parse};
use shared::{failure, output};

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // `migd init` is PID 1 of a job. It is dispatched first because it must stay small and single-threaded.
    match std::env::args_os().nth(1).as_deref().and_then(OsStr::to_str) {
        Some("init") => return checkpoint::init::main(),
        Some(node_net::gateway::KEEPER_COMMAND) => return node_net::gateway::keeper_main(),
        Some(daemon::relay::COMMAND) => return daemon::relay::main(),
        Some(daemon::guard::COMMAND) => return daemon::guard::main(),
        Some(file_record::watcher::COMMAND) => return file_record::watcher::main(),
        _ => {}
    }
    completion::serve(definition);
    let mut line: Vec<OsString> = std::env::args_os().collect();
    // This holds only if the command line is invalid.
    output::set_json(line.iter().take_while(|word| *word != "--").any(|word| word == "--json"));
    let command = parser::command_at(&line);
    let is = |name: &str| command.is_some_and(|at| line[at] == name);
    let is_run = is("run") || is("exec") || is("attach");
    if let Some(at) = command.filter(|_| is("daemon")) {
        let on_wait = |reason: &anyhow::Error| output::inform(&format!("waiting for the network: {reason:#}"));
        line = match configuration::expand_when_online(line, at, on_wait) {
            Ok(line) => line,
            Err(error) => {
                failure::show(&error);
                return failure::status(&error, failure::CONFIGURATION);
            }
        };
    }
    let (arguments, matches) = match parse(line) {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() => {
            failure::show_usage(&error);
            // `migd run` exits with the job's status, so its own errors need a status that stands out.
            return ExitCode::from(if is_run { failure::RUN } else { failure::USAGE });
        }
        Err(help) => help.exit(),
    };
    output::set_json(matches.get_flag("json"));
    let failed = match arguments.command {
        Command::Run(_) | Command::Exec(_) | Command::Attach(_) => failure::RUN,
        _ => failure::GENERAL,
    };
    match dispatch(arguments) {
        Ok(code) => code,
        Err(error) => {
            failure::show(&error);
            failure::status(&error, failed)
        }
    }
}

fn dispatch(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let Arguments { command, target } = arguments;
    match command {
        Command::Daemon(args) => daemon::run(args),
        Command::Shim(args) => {
            // Signals to the daemon's terminal or session must not reach the job.
            nix::unistd::setsid()?;
            shim::main(args)
        }
        Command::Lab(args) => lab::main(args),
        Command::Demo(args) => lab::demo::main(args),
        Command::Bench(args) => bench::main(args),
        Command::Run(args) => block_on(run::foreground::run(&target, args)),
        Command::Logs(args) => block_on(examine::logs::logs(&target, args)),
        Command::History(args) => block_on(monitor::history::history(&target, args)),
        Command::Events(args) => block_on(monitor::events::events(&target, args)),
        Command::Ps(args) => block_on(examine::listing::ps(&target, args)),
        Command::Stats(args) => block_on(monitor::stats::stats(&target, args)),
        Command::Top(args) => block_on(monitor::top::top(&target, args)),
        Command::Status(args) => block_on(manage::status::status(&target, args)),
        Command::Version => block_on(manage::status::version(&target)),
        Command::Completion(args) => completion::print_script(&args),
        Command::Manual(args) => completion::write_manual(definition(), &args),
        Command::Nodes(args) => block_on(examine::listing::nodes(&target, args)),
        Command::Attach(args) => block_on(run::foreground::attach(&target, args)),
        Command::Upgrade(args) => block_on(run::upgrade::upgrade(&target, args)),
        Command::Refresh(args) => block_on(run::refresh::refresh(&target, args)),
        Command::Restart(args) => block_on(run::upgrade::restart(&target, args)),
        Command::Exec(args) => block_on(examine::exec::exec(&target, args)),
        Command::Cp(args) => block_on(examine::cp::cp(&target, args)),
        Command::Fetch(args) => block_on(examine::fetch::fetch(&target, args)),
        Command::PortForward(args) => block_on(examine::port_forward::forward(&target, args)),
        Command::Pcap(args) => block_on(examine::pcap::capture(&target, args)),
        Command::Inspect(args) => block_on(examine::inspect::inspect(&target, args)),
        Command::Stop(args) => block_on(run::lifecycle::stop(&target, args)),
        Command::Start(args) => block_on(run::lifecycle::start(&target, args)),
        Command::Update(args) => block_on(run::lifecycle::update(&target, args)),
        Command::Wait(args) => block_on(run::wait::wait(&target, args)),
        Command::Kill(args) => block_on(run::kill::kill(&target, args)),
        Command::Rm(args) => block_on(run::kill::rm(&target, args)),
        Command::Node(args) => block_on(manage::node::node(&target, args)),
        Command::Volume(args) => block_on(manage::volumes::volume(&target, args)),
        Command::Image(args) => block_on(manage::images::image(&target, args)),
        Command::Addr(args) => block_on(manage::addr::addr(&target, args)),
        Command::Cluster(args) => block_on(manage::cluster::cluster(&target, args)),
        Command::Move(args) => block_on(migrate::move_job::move_job(&target, args)),
        Command::Checkpoint(args) => block_on(migrate::checkpoints::checkpoint(&target, args)),
        Command::Restore(args) => block_on(migrate::checkpoints::restore(&target, args)),
        Command::Balance(args) => block_on(migrate::balance::balance(&target, args)),
        Command::Drain(args) => block_on(migrate::drain::drain(&target, args)),
        Command::Doctor(args) => block_on(manage::doctor::doctor(&target, args)),
        Command::Undrain(args) => block_on(migrate::undrain::undrain(&target, args)),
    }
}

fn block_on(future: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // As a trait object, so that the scheduler is compiled once for all commands.
    let future: Pin<Box<dyn Future<Output = _>>> = Box::pin(future);
    runtime.block_on(future)
}
