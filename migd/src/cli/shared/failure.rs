//! Error messages and exit statuses.

use std::process::ExitCode;

use api::{ApiError, ClientError, ErrorKind};
use daemon::configuration::{InvalidSetting, NetworkNotReady};
use host::lab_paths::lab_root_of;
use serde::Serialize;

use super::output;

/// Exit status of a failed command.
pub const GENERAL: u8 = 1;
/// Exit status after a usage error.
pub const USAGE: u8 = 2;
/// Exit status of `migd run` when migd itself failed, as in env(1) and timeout(1).
pub const RUN: u8 = 125;
/// Exit status of `migd run` when the program can't be executed.
const NOT_EXECUTABLE: u8 = 126;
/// Exit status of `migd run` when there is no such program.
const NO_SUCH_PROGRAM: u8 = 127;
/// Exit status of a daemon with an invalid configuration (`EX_CONFIG` in sysexits(3)). A restart would not help.
pub const CONFIGURATION: u8 = 78;
/// Exit status of a daemon whose address or uplink doesn't exist yet (`EX_TEMPFAIL`). The service is restarted.
const NO_NETWORK: u8 = 75;
/// Exit status when an operation was refused before anything changed.
pub const REFUSED: u8 = 3;
/// Exit status when a migration, checkpoint or restore was aborted.
pub const ABORTED: u8 = 4;
/// Exit status of `migd doctor` when it found problems.
pub const FAULTY: u8 = 3;
/// Exit status of a drain that left jobs on the node.
pub const REMAINING: u8 = 4;
/// Exit status after a timeout, as in timeout(1).
pub const TIMED_OUT: u8 = 124;

/// Exit status after Ctrl-C, as in shells.
pub const INTERRUPTED: u8 = 130;

/// Prints an error and its hint.
pub fn show(error: &anyhow::Error) {
    let kind = match api_error(error) {
        Some(error) => error.kind,
        None if error.is::<ClientError>() => ErrorKind::Unavailable,
        None => ErrorKind::Internal,
    };
    let message = format!("{error:#}");
    // A daemon's message is one line, so a line break in it is part of a name.
    let is_one_line = api_error(error).is_some() && !output::is_json();
    print(kind, &if is_one_line { output::sanitize(&message) } else { message }, hint(error).as_deref());
}

/// Prints a failure that has an exit status of its own, and returns that status. The message may have several lines.
pub fn report(status: u8, message: &str, hint: Option<&str>) -> ExitCode {
    let kind = match status {
        REFUSED => "refused",
        ABORTED => "aborted",
        TIMED_OUT => "timed_out",
        INTERRUPTED => "interrupted",
        _ => "internal",
    };
    print(kind, message, hint);
    ExitCode::from(status)
}

/// Prints a usage error.
pub fn show_usage(error: &clap::Error) {
    if !output::is_json() {
        // If standard error is closed, nothing else can show the message.
        let _ = error.print();
        return;
    }
    let text = error.to_string();
    let (message, hint) = text.split_once("\n\n").unwrap_or((&text, ""));
    print("usage", message.trim_start_matches("error: ").trim(), Some(hint.trim()));
}

fn print(kind: impl Serialize, message: &str, hint: Option<&str>) {
    // No further line may pass for a message or a hint of its own.
    let part = |text: &str| format!("migd: {}", text.replace("\nmigd:", "\n migd:"));
    let text = Vec::from_iter([message].into_iter().chain(hint).map(part)).join("\n");
    output::message(&serde_json::json!({ "error": { "kind": kind, "message": message, "hint": hint } }), &text);
}

/// The exit status for an error; `failed` unless the error has a status of its own.
pub fn status(error: &anyhow::Error, failed: u8) -> ExitCode {
    let code = match api_error(error).map(|error| error.kind) {
        Some(ErrorKind::NoSuchProgram) => NO_SUCH_PROGRAM,
        Some(ErrorKind::NotExecutable) => NOT_EXECUTABLE,
        _ if error.is::<InvalidSetting>() => CONFIGURATION,
        _ if failed == CONFIGURATION && error.is::<NetworkNotReady>() => NO_NETWORK,
        _ => failed,
    };
    ExitCode::from(code)
}

/// The daemon's error in an error, if there is one.
pub fn api_error(error: &anyhow::Error) -> Option<&ApiError> {
    match error.downcast_ref::<ClientError>() {
        Some(ClientError::Api(error)) => Some(error),
        _ => error.downcast_ref::<ApiError>(),
    }
}

/// Returns the suggested remedy for an error, if there is one.
pub fn hint(error: &anyhow::Error) -> Option<String> {
    if let Some(ClientError::NotRunning { path, source }) = error.downcast_ref::<ClientError>() {
        return Some(match source.kind() {
            std::io::ErrorKind::PermissionDenied => {
                "run the command with sudo; members of the group migd may list, inspect and read logs without it".into()
            }
            _ if path.parent().and_then(lab_root_of).is_some() => {
                "is the lab up? `migd lab status` shows its state, `migd lab up` starts it. To use this machine's \
                 daemon, unset MIGD_NODE"
                    .into()
            }
            _ if std::path::Path::new(host::paths::LAB_STATE).join("A").is_dir() && !path.exists() => {
                "to use the lab that is up, pass --node A or run: export MIGD_NODE=A".into()
            }
            _ => {
                "is the daemon running? Check with `systemctl status migd`. To set up a node, run `migd cluster init` \
                  or `migd cluster join HOST`. To use another daemon, pass --socket PATH or, in a lab, --node NAME"
                    .into()
            }
        });
    }
    api_error(error)?.hint.clone()
}
