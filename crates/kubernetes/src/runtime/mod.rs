//! The runtime.
use std::process::ExitCode;
/// The shim.
pub async fn shim() -> ExitCode {
    ExitCode::FAILURE
}
/// The plug-in.
pub async fn cni() -> ExitCode {
    ExitCode::FAILURE
}
