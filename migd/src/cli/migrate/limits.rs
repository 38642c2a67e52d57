//! The options of `migd move` and `migd drain` that limit migrations.

use api::RequestedLimits;
use daemon::LimitArgs;

const HEADING: &str = "Migration limits";

/// The limits, and the options that override the switches in a node's configuration.
#[derive(Debug, clap::Args)]
pub struct LimitOverrides {
    #[command(flatten)]
    limits: LimitArgs,
    /// Allow throttling even if the source node's configuration sets no-throttle
    #[arg(long, conflicts_with = "no_throttle", help_heading = HEADING)]
    throttle: bool,
    /// Don't use post-copy even if the source node's configuration sets post-copy
    #[arg(long, conflicts_with = "post_copy", help_heading = HEADING)]
    no_post_copy: bool,
}

impl LimitOverrides {
    /// The limits that these options set.
    pub fn to_limits(&self) -> RequestedLimits {
        let mut limits = self.limits.to_limits();
        limits.throttle = limits.throttle.or(self.throttle.then_some(true));
        limits.post_copy = limits.post_copy.or(self.no_post_copy.then_some(false));
        limits
    }
}
