//! The text of `migd help`: the commands, grouped by subject.

use std::fmt::Write;

use clap::Command;

/// The headings and their commands. Every command that is not hidden is in one group.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run jobs", &["run", "start", "stop", "restart", "refresh", "upgrade", "update", "wait", "kill", "rm"]),
    ("Examine jobs", &["ps", "inspect", "logs", "exec", "cp", "fetch", "attach", "port-forward", "pcap"]),
    ("Migrate jobs", &["move", "drain", "undrain", "balance", "checkpoint", "restore"]),
    ("Monitor", &["top", "stats", "history", "events"]),
    ("Manage the cluster", &["status", "nodes", "node", "image", "volume", "addr", "cluster", "doctor", "daemon"]),
    ("Try migd on one machine", &["lab", "demo", "bench"]),
    ("Help", &["help", "version", "completion"]),
];

/// The description of the `help` command, which clap adds last.
const HELP_ABOUT: &str = "Show the help of a command";

/// Replaces the list of commands in the help of `root`.
pub fn add(root: Command) -> Command {
    let styles = root.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(text, "\n{header}{heading}:{header:#}");
        for &name in *names {
            let about =
                if name == "help" { Some(HELP_ABOUT.to_owned()) } else { root.find_subcommand(name).map(about) };
            if let Some(about) = about {
                let _ = writeln!(text, "  {literal}{name:<width$}{literal:#}  {about}");
            }
        }
    }
    let _ = write!(text, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(text)
}

fn about(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    match command.get_visible_aliases().collect::<Vec<_>>().join(", ") {
        aliases if aliases.is_empty() => about,
        aliases => format!("{about} (also: {aliases})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let mut root = crate::cli::definition();
        root.build();
        let mut commands: Vec<_> =
            root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped);
    }
}
