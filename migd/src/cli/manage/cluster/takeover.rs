//! `migd cluster takeover`.

use std::process::ExitCode;

use crate::cli::Target;
use crate::cli::manage::node;
use crate::cli::shared::duration::age;
use crate::cli::shared::output;
use crate::cli::shared::target::node_name;
use api::{StoreTakeover, request};

/// Arguments of `migd cluster takeover`.
#[derive(Debug, clap::Args)]
pub struct TakeoverArgs {
    /// Confirm that this node, which served the store, is permanently gone, and remove it as `migd node forget` does
    #[arg(long, value_name = "NODE")]
    forget: Option<String>,
}

/// `migd cluster takeover`.
pub async fn takeover(target: &Target, args: TakeoverArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let lost = args.forget.map(|name| node_name(&client, name));
    let report = client.call(&request::TakeOverStore::new(lost.clone())).await?;
    let StoreTakeover { node, former, backup_age_ms, .. } = &report;
    let text =
        format!("node {node} serves the cluster store now, from a backup that was {} old\n", age(*backup_age_ms));
    output::result(&report, &text)?;
    if lost.is_some() {
        return node::forget(&client, former.clone(), false, output::is_json()).await;
    }
    output::note(&format!(
        "until node {former} returns, its jobs are not restarted and no volume can be created or removed; if it is \
         permanently gone: migd node forget {former}"
    ));
    Ok(ExitCode::SUCCESS)
}
