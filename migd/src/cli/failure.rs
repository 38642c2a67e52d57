//! Error messages and exit statuses.

use std::process::ExitCode;

use api::{ApiError, ClientError, ErrorKind};
use daemon::configuration::{InvalidSetting, NetworkNotReady};

/// Exit status of a failed command.
pub const GENERAL: u8 = 1;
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
    eprintln!("migd: {error:#}");
    if let Some(hint) = hint(error) {
        eprintln!("migd: {hint}");
    }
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

fn api_error(error: &anyhow::Error) -> Option<&ApiError> {
    match error.downcast_ref::<ClientError>() {
        Some(ClientError::Api(error)) => Some(error),
        _ => error.downcast_ref::<ApiError>(),
    }
}

/// Returns the suggested remedy for an error, if there is one.
pub fn hint(error: &anyhow::Error) -> Option<String> {
    if let Some(ClientError::NotRunning { path, source }) = error.downcast_ref::<ClientError>() {
        return Some(match source.kind() {
            std::io::ErrorKind::PermissionDenied => "only root may connect; run the command with sudo".into(),
            _ if path.starts_with(host::paths::LAB_STATE) => {
                "is the lab up? `migd lab status` shows its state, `migd lab up` starts it".into()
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
