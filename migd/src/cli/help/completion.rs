//! `migd completion` and `migd manual`: shell completion and man pages, generated from the commands' definitions.
//!
//! A completion script only calls migd again, with [`VARIABLE`] set and the words typed so far as arguments.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Arg, Command, ValueHint};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};
use nix::sys::signal::Signal;

use crate::cli::Target;
use api::{JobListing, NodeList, Request, VolumeList, VolumeRequest, request};

/// The environment variable that names the shell during completion.
const VARIABLE: &str = "MIGD_COMPLETE";
/// How long the Tab key may wait for the daemon.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Completes the current word too, when zsh loads the script from `fpath` at the first Tab.
const ZSH_AUTOLOAD: &str = "\nif [[ $funcstack[1] == _migd ]]; then _clap_dynamic_completer_migd \"$@\"; fi\n";

/// Arguments of `migd completion`.
#[derive(Debug, clap::Args)]
pub struct CompletionArgs {
    /// The shell
    #[arg(value_name = "SHELL", value_parser = ["bash", "zsh", "fish"])]
    shell: String,
}

/// Arguments of `migd manual`.
#[derive(Debug, clap::Args)]
pub struct ManualArgs {
    /// Directory for the pages of section 1
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// `migd completion`.
pub fn print_script(args: &CompletionArgs) -> anyhow::Result<ExitCode> {
    let (shells, mut script) = (Shells::builtins(), Vec::new());
    let shell = shells.completer(&args.shell).context("unknown shell")?;
    shell.write_registration(VARIABLE, "migd", "migd", "migd", &mut script)?;
    host::stdout::print_raw(&(String::from_utf8(script)? + if args.shell == "zsh" { ZSH_AUTOLOAD } else { "" }))?;
    Ok(ExitCode::SUCCESS)
}

/// `migd manual`.
pub fn write_manual(definition: Command, args: &ManualArgs) -> anyhow::Result<ExitCode> {
    let (directory, mut root) = (&args.directory, definition.disable_help_subcommand(true));
    root.build();
    std::fs::create_dir_all(directory)
        .and_then(|()| write_pages(&root, directory))
        .with_context(|| format!("can't write the man pages to {}", directory.display()))?;
    Ok(ExitCode::SUCCESS)
}

fn write_pages(command: &Command, directory: &Path) -> std::io::Result<()> {
    let page = clap_mangen::Man::new(command.clone()).source(concat!("migd ", env!("CARGO_PKG_VERSION")));
    let mut text = Vec::new();
    page.render(&mut text)?;
    std::fs::write(
        directory.join(page.get_filename()),
        String::from_utf8_lossy(&text).replace(".SH EXTRA", ".SH NOTES"),
    )?;
    command.get_subcommands().filter(|command| !command.is_hide_set()).try_for_each(|it| write_pages(it, directory))
}

/// If a completion script started this process, prints the candidates and exits.
pub fn serve(definition: fn() -> Command) {
    CompleteEnv::with_factory(|| with_candidates(definition())).var(VARIABLE).complete();
}

/// Gives each argument the candidates that the name of its value suggests.
fn with_candidates(command: Command) -> Command {
    let is_move = command.get_name() == "move";
    let add = |argument: Arg| {
        let name = argument.get_value_names().and_then(|names| names.first()).map_or("", |name| name.as_str());
        let names: fn() -> Vec<String> = match name {
            "NODE" | "JOB" if is_move && argument.is_positional() && argument.get_id() != "job" => {
                || [nodes(), jobs()].concat()
            }
            "JOB" => jobs,
            "NODE" => nodes,
            "VOLUME" => volumes,
            "SIGNAL" => || Signal::iterator().map(|signal| signal.as_str().trim_start_matches("SIG").into()).collect(),
            "PROGRAM" | "COMMAND" if argument.get_value_hint() == ValueHint::Unknown => {
                return argument.value_hint(ValueHint::CommandName);
            }
            _ => return argument,
        };
        argument.add(ArgValueCandidates::new(move || names().into_iter().map(CompletionCandidate::new).collect()))
    };
    command.mut_args(add).mut_subcommands(with_candidates)
}

fn jobs() -> Vec<String> {
    let list: JobListing = request(&request::Jobs::new(true)).unwrap_or_default();
    let names: std::collections::BTreeSet<_> = list.jobs.into_iter().map(|job| job.name).collect();
    names.into_iter().collect()
}

fn nodes() -> Vec<String> {
    let list: NodeList = request(&request::Nodes::new()).unwrap_or_default();
    list.nodes.into_iter().map(|node| node.name).collect()
}

fn volumes() -> Vec<String> {
    let list: VolumeList = request(&request::Volumes::new(VolumeRequest::List { volume: None })).unwrap_or_default();
    list.volumes.into_iter().map(|volume| volume.name).collect()
}

/// Sends a request to the daemon that the words typed so far select. An error message would garble the prompt.
fn request<Q: Request>(request: &Q) -> Option<Q::Response> {
    let target = Target { socket: typed("--socket").map(PathBuf::from), node: typed("--node") };
    let (client, _) = target.client_for_run();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, client.call(request)).await.ok()?.ok() })
}

/// The value of an option in the words typed so far. bash makes `=` a word of its own.
fn typed(option: &str) -> Option<String> {
    let words: Vec<_> = std::env::args_os().map(OsString::into_string).filter_map(Result::ok).collect();
    let mut words = words.iter().flat_map(|word| word.splitn(2, '=')).filter(|word| !word.is_empty());
    words.find(|word| *word == option)?;
    words.next().map(str::to_owned)
}
