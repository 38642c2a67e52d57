//! Converts the plain-text refusals of earlier releases into typed obstacles. No other code depends on a message's
//! wording.

use api::{MigrationOutcome, Obstacle};

/// (text in an earlier release's message, remedy). The first match wins.
const REMEDIES: &[(&str, &str)] = &[
    (
        "its processor",
        "set the same cpu-baseline in /etc/migd/migd.toml on all nodes, restart migd on them, then restart \
         the job",
    ),
    ("io_uring", "start the program with io_uring switched off"),
    ("unix socket", "run both programs in one job: migd run -- sh -c 'ONE & OTHER'"),
    ("end is outside the job", "run both programs in one job: migd run -- sh -c 'ONE | OTHER'"),
    ("controlling terminal", "start it without a terminal: migd run -d -- PROGRAM"),
    ("terminal", "start it without a terminal: migd run -d -- PROGRAM"),
    ("traces it", "detach the debugger or strace, or kill it"),
    ("is deleted", "restart the program, so that it uses the file that is there now"),
    ("not there any more", "restart the program, so that it opens the file that is there now"),
    ("another file by now", "restart the program, so that it opens the file that is there now"),
    ("in a file without a name", "restart the program; docs/reference/limits.md says how large such files may be"),
    ("namespace", "switch off the program's own sandbox in its settings"),
    ("lease", "make the program release its lease, or restart it"),
    ("ipcrm removes it", "remove the segment from within the job: ipcrm -m ID"),
    ("pidfd", "restart the program that watches the other process"),
    ("does not answer", "start `migd daemon` on that node; its jobs keep running without it"),
];

/// The obstacle that a sentence describes, in a migration to `target`.
pub fn obstacle(reason: &str, target: &str) -> Obstacle {
    let (message, remedy) = match reason.split_once("; remedy: ") {
        Some((message, remedy)) => (message, Some(remedy)),
        None => (reason, REMEDIES.iter().find(|(words, _)| reason.contains(words)).map(|(_, remedy)| *remedy)),
    };
    let is_transient = ["try again", "timed out"].iter().any(|words| reason.contains(words));
    let message = message.trim_end_matches("; try again");
    let obstacle = Obstacle::new("untyped", message).remedy(remedy.map(str::to_owned)).transient(is_transient);
    // Shims use this prefix for obstacles that apply to every target.
    if reason.starts_with("process ") { obstacle } else { obstacle.at(target) }
}

/// Adds the obstacles to an outcome that has none.
pub fn complete(outcome: &mut MigrationOutcome, target: &str) {
    match outcome {
        MigrationOutcome::Refused { reasons, obstacles } if obstacles.is_empty() => {
            obstacles.extend(reasons.iter().map(|reason| obstacle(reason, target)));
        }
        MigrationOutcome::Aborted { reason, obstacles, .. } if obstacles.is_empty() => {
            obstacles.push(obstacle(reason, target))
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_messages_get_remedies_and_flags() {
        for (reason, words) in [
            ("process 3: fd 7: unix socket connected to /run/db.sock outside the job", "one job"),
            ("process 3: fd 1: pipe:[7] whose reading end is outside the job", "one job"),
            ("process 3: fd 0: terminal /dev/pts/3; run the program without one", "migd run -d"),
            ("process 3: process: process 77 traces it (a debugger or strace)", "detach"),
            ("process 3: program: /usr/bin/x (deleted) is deleted", "restart"),
            ("node b refused: its processor lacks avx512f", "cpu-baseline"),
            ("there are no wheels: nothing rolls; remedy: buy wheels", "buy wheels"),
        ] {
            let found = obstacle(reason, "b");
            assert!(
                found.remedy.as_ref().is_some_and(|remedy| remedy.contains(words)) && !found.transient,
                "{found:?}"
            );
            assert_eq!(found.target.is_none(), reason.starts_with("process"));
        }
        assert_eq!(obstacle("process 3: fd 9: KVM virtual machine", "b").remedy, None);
        assert!(obstacle("terminal 3, which nobody has opened yet; try again", "b").transient);
    }
}
