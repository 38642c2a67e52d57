//! The agent.

/// Its options.
#[derive(Debug, clap::Args)]
pub struct Options {}

/// Runs it.
///
/// # Errors
/// If it can't start.
pub async fn run(_options: Options) -> anyhow::Result<()> {
    anyhow::bail!("the agent is not part of this build")
}
