//! The daemon's log on standard error.
//!
//! Operators search the log by target, so a target is `daemon::SUBSYSTEM::…` whichever crate holds the subsystem.

use std::fmt;

use host::text::LogWriter;
use tracing::Event;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::Registry;
use tracing_subscriber::fmt::format::{DefaultFields, Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent};

/// Prefixes of module paths, each with its name in the log. The first match applies.
const TARGETS: [(&str, &str); 6] = [
    ("daemon_cluster", "daemon"),
    ("daemon_jobs::failover::standby", "daemon::standby"),
    ("daemon_jobs", "daemon::jobs"),
    ("daemon_migration", "daemon"),
    ("daemon_node", "daemon"),
    ("daemon_storage", "daemon::storage"),
];

/// Starts logging for the whole process.
pub fn init(level: LevelFilter) {
    let log = tracing_subscriber::fmt().with_writer(LogWriter::stderr).with_max_level(level).with_ansi(false);
    // Reporting a failed log write, for example on a full disk, would panic.
    let log = log.log_internal_errors(false);
    let format = Format::default().with_ansi(false);
    if logs_to_journal() {
        log.event_format(SubsystemTargets(format.without_time())).init()
    } else {
        log.event_format(SubsystemTargets(format)).init()
    }
}

/// Whether standard error is the journal, which timestamps each line itself (see JOURNAL_STREAM in systemd.exec(5)).
fn logs_to_journal() -> bool {
    let error = rustix::fs::fstat(std::io::stderr());
    error.is_ok_and(|file| {
        std::env::var("JOURNAL_STREAM").is_ok_and(|it| it == format!("{}:{}", file.st_dev, file.st_ino))
    })
}

/// Applies [`TARGETS`] to the lines of another format.
struct SubsystemTargets<F>(F);

impl<F: FormatEvent<Registry, DefaultFields>> FormatEvent<Registry, DefaultFields> for SubsystemTargets<F> {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, DefaultFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let target = event.metadata().target();
        let Some((prefix, name)) = TARGETS.iter().find(|(prefix, _)| target.starts_with(prefix)) else {
            return self.0.format_event(context, writer, event);
        };
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        writer.write_str(&line.replacen(target, &target.replacen(prefix, name, 1), 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_names_the_subsystem_instead_of_its_crate() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let format = SubsystemTargets(Format::default().without_time().with_level(false));
        let log = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).with_ansi(false).event_format(format);
        tracing::subscriber::with_default(log.finish(), || {
            tracing::info!(target: "daemon_jobs::run::launch", "daemon_jobs::run::launch");
            tracing::info!(target: "daemon_jobs::failover::standby", "b");
            tracing::info!(target: "volumes", "c");
        });
        let expected = "daemon::jobs::run::launch: daemon_jobs::run::launch\ndaemon::standby: b\nvolumes: c\n";
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), expected);
    }
}
