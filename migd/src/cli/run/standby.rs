//! The options of `migd run` and `migd update` for a standby copy and failover.

use api::{Failover, StandbyChoice, StandbyUpdate};

use crate::cli::shared::duration;

const HEADING: &str = "Standby copy";

/// The options.
#[derive(Debug, clap::Args)]
pub struct StandbyArgs {
    /// Keep a copy of the job's volumes and image on this node, or with `auto` on any other; `none` ends that
    #[arg(long, value_name = "NODE|auto", help_heading = HEADING)]
    standby: Option<StandbyChoice>,
    /// Time between two refreshes of the standby copy, at least 1s [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms, help_heading = HEADING)]
    standby_interval: Option<u64>,
    /// With `auto`, restart the job on another node when its node is down, within --allow-stale [default: manual]
    #[arg(long, value_name = "auto|manual", help_heading = HEADING)]
    failover: Option<Failover>,
}

impl StandbyArgs {
    /// The IDs of the options.
    pub const IDS: [&str; 3] = ["standby", "standby_interval", "failover"];

    /// The changes for the daemon.
    pub fn to_update(&self) -> StandbyUpdate {
        StandbyUpdate {
            node: self.standby.clone(),
            interval_ms: self.standby_interval,
            failover: self.failover,
            ..StandbyUpdate::default()
        }
    }
}
