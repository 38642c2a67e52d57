//! `migd node label`, and the options of `migd run` and `migd update` that constrain where a job runs.

use std::process::ExitCode;

use api::{Client, ConstraintUpdate, Label, Labels, NodeView, request};

use crate::cli::Target;
use crate::cli::shared::output;
use crate::cli::shared::target::node_name;

const HEADING: &str = "Placement";

/// The options of `migd run`, which `migd update` has too.
#[derive(Debug, clap::Args)]
pub struct ConstraintArgs {
    /// Run only on nodes with this label; a bare KEY matches any value (repeatable)
    #[arg(long, value_name = "KEY[=VALUE]", help_heading = HEADING)]
    require: Vec<Label>,
    /// Never share a node with the job of this name (repeatable)
    #[arg(long, value_name = "JOB", help_heading = HEADING)]
    anti_affinity: Vec<String>,
    /// Never migrate the job
    #[arg(long, help_heading = HEADING)]
    pin: bool,
}

impl ConstraintArgs {
    /// The constraints to add.
    pub fn to_update(&self) -> ConstraintUpdate {
        ConstraintUpdate {
            require: self.require.clone(),
            anti_affinity: self.anti_affinity.clone(),
            pin: self.pin.then_some(true),
            ..ConstraintUpdate::default()
        }
    }
}

/// The options of `migd update`.
#[derive(Debug, clap::Args)]
pub struct ConstraintChanges {
    #[command(flatten)]
    add: ConstraintArgs,
    /// Stop requiring this label (repeatable)
    #[arg(long, value_name = "KEY", help_heading = HEADING)]
    require_rm: Vec<Label>,
    /// Remove the anti-affinity to this job (repeatable)
    #[arg(long, value_name = "JOB", help_heading = HEADING)]
    anti_affinity_rm: Vec<String>,
    /// Allow migrations again
    #[arg(long, conflicts_with = "pin", help_heading = HEADING)]
    unpin: bool,
}

impl ConstraintChanges {
    /// The IDs of the options.
    pub const IDS: [&str; 6] = ["require", "anti_affinity", "pin", "require_rm", "anti_affinity_rm", "unpin"];

    /// The changes for the daemon.
    pub fn to_update(&self) -> ConstraintUpdate {
        let mut update = self.add.to_update();
        (update.require_rm, update.anti_affinity_rm) = (self.require_rm.clone(), self.anti_affinity_rm.clone());
        update.pin = update.pin.or(self.unpin.then_some(false));
        update
    }
}

/// Arguments of `migd node label`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the node's labels. Jobs select nodes by them with `migd run --require`. Removing a label \
doesn't move the jobs that require it.

Examples:
  migd node label b ssd zone=east
  migd node label b --rm ssd"
)]
pub struct LabelArgs {
    /// Node to label
    // The ID `node` is taken by the global option.
    #[arg(value_name = "NODE", id = "to_label")]
    to_label: String,
    /// Labels to set, each in place of one with the same key
    #[arg(value_name = "KEY[=VALUE]")]
    labels: Vec<Label>,
    /// Remove this label (repeatable)
    #[arg(long, value_name = "KEY")]
    rm: Vec<Label>,
}

/// `migd node label`.
pub async fn label(target: &Target, args: LabelArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let node = node_name(&client, args.to_label);
    let request = request::ChangeLabels::new(node.clone(), args.labels, args.rm);
    let labels = client.call(&request).await?;
    let text: String = labels.iter().map(|label| format!("{label}\n")).collect();
    output::result(&serde_json::json!({ "node": node, "labels": labels }), &text)?;
    Ok(ExitCode::SUCCESS)
}

/// A node in listings, with its labels.
#[derive(Debug, serde::Serialize)]
pub struct LabelledNode {
    #[serde(flatten)]
    pub view: NodeView,
    pub labels: Labels,
}

/// Adds the labels to a list of nodes.
pub async fn with_labels(client: &Client, nodes: Vec<NodeView>) -> Result<Vec<LabelledNode>, api::ClientError> {
    let mut all = client.call(&request::ListLabels::new()).await?;
    Ok(nodes
        .into_iter()
        .map(|view| LabelledNode { labels: all.remove(&view.name).unwrap_or_default(), view })
        .collect())
}
