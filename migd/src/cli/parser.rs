//! Builds the complete definition of the command line, and parses a command line with it.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, CommandFactory, FromArgMatches};

use super::arguments::Arguments;
use super::help::{examples, overview};
use super::run::docker_options;
use super::shared::target;

/// The definition of all commands, with their help.
pub fn definition() -> clap::Command {
    // A command that declares an option with this ID receives the value there, wherever the option is given.
    let json = Arg::new("json")
        .long("json")
        .global(true)
        .action(ArgAction::SetTrue)
        .help("Print the result and any error as JSON")
        .help_heading("Global options");
    overview::add(examples::add(Arguments::command().arg(json)))
}

/// Parses a command line that begins with the program's name.
///
/// # Errors
/// A usage error, or the help that was requested.
pub fn parse(mut line: Vec<OsString>) -> Result<(Arguments, ArgMatches), clap::Error> {
    let mut command = definition();
    let mut is_run = false;
    if let Some(at) = command_at(&line) {
        match command.find_subcommand(&line[at]).map(clap::Command::get_name) {
            Some("move") => expand_short_volume(&mut line[at..]),
            Some("kill") => expand_signal(&mut line[at..]),
            Some("run") => {
                is_run = true;
                expand_short_hostname(&mut line, &command);
                join_restart_policy(&mut line, &command);
            }
            _ => {}
        }
    }
    if let Some(lab) = target::current_lab() {
        let lab: &str = lab.leak();
        command = command.mut_subcommand("lab", |command| command.mut_arg("lab", |option| option.default_value(lab)));
    }
    let matches = match command.try_get_matches_from_mut(&line) {
        // clap shows the help only if there is no option either. Its error would list the hidden commands.
        Err(error) if error.kind() == ErrorKind::MissingSubcommand => {
            let help = command.try_get_matches_from(line.into_iter().chain(["--help".into()])).err().unwrap_or(error);
            let message = format!("a command is required\n\n{help}");
            return Err(clap::Error::raw(ErrorKind::MissingSubcommand, message));
        }
        Err(error) if is_run => return Err(docker_options::explain(error)),
        matches => matches?,
    };
    Ok((Arguments::from_arg_matches(&matches)?, matches))
}

/// Returns the index of the subcommand, even if the rest of the command line is invalid.
pub fn command_at(line: &[OsString]) -> Option<usize> {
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

/// For `migd run`, `-h` means `--help`, and `--hostname` as in Docker if a name follows.
fn expand_short_hostname(line: &mut [OsString], command: &clap::Command) {
    let is_short = |pair: &[OsString]| pair[0] == "-h" && !pair[1].as_encoded_bytes().starts_with(b"-");
    let Some(at) = line.windows(2).position(is_short) else { return };
    // Otherwise the words are arguments of the program. Asking for the help also skips the check of required options.
    let asks_for_help = |words: &[OsString]| {
        command.clone().try_get_matches_from(words).is_err_and(|error| error.kind() == ErrorKind::DisplayHelp)
    };
    let mut joined = line[..=at].to_vec();
    join_restart_policy(&mut joined, command);
    if asks_for_help(&joined) {
        line[at] = "--hostname".into();
    }
}

/// `migd run` takes `--restart POLICY` as Docker does, although after a bare `--restart` any other word is the program.
fn join_restart_policy(line: &mut Vec<OsString>, command: &clap::Command) {
    let Some(at) = line.iter().position(|word| word == "--restart").filter(|at| at + 2 < line.len()) else { return };
    let Some(policy) = line[at + 1].to_str() else { return };
    // An invalid count gets the error for that.
    if policy.parse::<api::RestartPolicy>().is_err() && !policy.starts_with("on-failure:") {
        return;
    }
    let matches = command.clone().try_get_matches_from(&line[..at + 2]);
    let program = matches.ok().and_then(|matches| Some(matches.subcommand()?.1.get_raw("argv")?.len()));
    // Otherwise the words are arguments of the program.
    if program == Some(1) {
        line[at] = format!("--restart={policy}").into();
        line.remove(at + 1);
    }
}

/// `migd kill` takes `-9` and `-HUP`, as kill(1) does.
fn expand_signal(line: &mut [OsString]) {
    for word in line.iter_mut().take_while(|word| *word != "--") {
        let Some(signal) = word.to_str().and_then(|word| word.strip_prefix('-')) else { continue };
        // An unknown signal gets the error for that, and not one for an unknown option.
        let is_signal = signal.starts_with(|first: char| first.is_ascii_uppercase() || first.is_ascii_digit());
        if is_signal || api::parse_signal(signal).is_ok() {
            *word = format!("--signal={signal}").into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Command;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn the_definition_is_consistent() {
        definition().debug_assert();
    }

    #[test]
    fn subcommand_is_found_in_invalid_command_lines() {
        let command = |line: &str| {
            let line = words(line);
            command_at(&line).and_then(|at| line[at].clone().into_string().ok())
        };
        for line in ["migd run", "migd --node A run --bad", "migd --socket=/x run -e"] {
            assert_eq!(command(line).as_deref(), Some("run"), "{line}");
        }
        assert_eq!(command("migd ps run").as_deref(), Some("ps"));
        assert_eq!(command("migd --node run ps").as_deref(), Some("ps"));
        assert_eq!(command("migd --node"), None);
    }

    #[test]
    fn a_restart_policy_is_told_from_the_program() {
        for (options, policy, program) in [
            ("nginx", "no", "nginx"),
            ("--restart nginx", "on-node-loss", "nginx"),
            ("--restart -- always on", "on-node-loss", "always on"),
            ("--restart=on-failure:3 nginx", "on-failure:3", "nginx"),
            ("--restart always -d nginx", "always", "nginx"),
            ("docker run --restart always x", "no", "docker run --restart always x"),
        ] {
            let Command::Run(args) = parse(words(&format!("migd run {options}"))).unwrap().0.command else {
                panic!("a run")
            };
            let request = serde_json::from_str(r#"{"argv": [], "env": [], "cwd": "/"}"#).unwrap();
            let mut definition = api::JobDefinition::new(request);
            args.lifecycle.apply(&mut definition, false, false);
            assert_eq!((&*definition.restart_policy().to_string(), &*args.argv.join(" ")), (policy, program));
            assert_eq!(args.restart, policy != "no");
        }
    }

    #[test]
    fn a_host_name_is_told_from_the_help() {
        let given = |options: &str, id: &str| {
            let (_, matches) = parse(words(&format!("migd run --image x {options}"))).unwrap();
            let values = matches.subcommand().unwrap().1.get_raw(id).into_iter().flatten();
            Vec::from_iter(values.map(|value| value.to_str().unwrap())).join(" ")
        };
        assert_eq!(given("-h db df -h /", "hostname"), "db");
        assert_eq!(given("--restart always -h db", "hostname"), "db");
        assert_eq!(given("df -h /", "argv"), "df -h /");
        for line in ["migd run -h", "migd run -h -d"] {
            assert_eq!(parse(words(line)).unwrap_err().kind(), ErrorKind::DisplayHelp);
        }
    }

    #[test]
    fn the_process_limit_has_dockers_name_too() {
        let Command::Run(args) = parse(words("migd run --pids-limit 7 sh")).unwrap().0.command else { panic!("a run") };
        assert_eq!(args.pids, Some(7));
    }

    #[test]
    fn kill_takes_a_signal_as_an_option() {
        for (options, signal) in [("-9", 9), ("-HUP", 1), ("-SIGUSR1", 10), ("-stop", 19), ("-s9", 9), ("-sHUP", 1)] {
            let Command::Kill(args) = parse(words(&format!("migd kill {options} web"))).unwrap().0.command else {
                panic!("a kill")
            };
            assert_eq!((args.signal, args.jobs), (signal, vec!["web".to_owned()]), "{options}");
        }
        for options in ["-99", "-NOPE"] {
            let error = parse(words(&format!("migd kill {options} web"))).unwrap_err();
            assert!(error.to_string().contains("unknown signal"), "{error}");
        }
    }
}
