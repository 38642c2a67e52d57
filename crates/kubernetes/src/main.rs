//! The binary of all programs. containerd runs the shim and the CNI plug-in through links with their names.

use std::path::Path;
use std::process::ExitCode;

use clap::Parser;
use migd_kubernetes::{agent, controller, paths, runtime, self_test};

/// Live migration of Kubernetes pods
#[derive(Parser)]
#[command(version)]
enum Command {
    /// Prepare this node, and keep its daemon informed
    Agent(agent::Options),
    /// Succeed if the agent in this container has prepared its node
    Prepared,
    /// Remove migd from all nodes, unless pods use it
    Uninstall,
    /// Serve the webhooks, and migrate pods
    Controller(controller::Options),
    /// Wait to be evicted, which tells the controller that this node is being drained
    Guard,
    /// Check the installation, for `helm test`
    Test,
    /// Serve the requests of `test`
    TestSubject { peers: Vec<String> },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let program = std::env::args_os().next().unwrap_or_default();
    match Path::new(&program).file_name().and_then(|name| name.to_str()) {
        Some(paths::SHIM_PROGRAM) => return runtime::shim().await,
        // The shim starts its server by the binary's real path.
        _ if std::env::args_os().nth(1).is_some_and(|first| first == "-namespace") => return runtime::shim().await,
        Some(paths::CNI_PROGRAM) => return runtime::cni().await,
        _ => tracing_subscriber::fmt().with_writer(host::text::LogWriter::stderr).with_ansi(false).init(),
    }
    let result = match Command::parse() {
        Command::Agent(options) => agent::run(options).await,
        Command::Prepared => agent::probe(),
        Command::Uninstall => agent::uninstall().await,
        Command::Controller(options) => controller::run(options).await,
        Command::Test => self_test::run().await,
        Command::TestSubject { peers } => self_test::serve(peers).await,
        Command::Guard => std::future::pending().await,
    };
    result.inspect_err(|error| tracing::error!("{error:#}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
