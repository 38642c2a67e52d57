//! Commands that monitor the cluster: `top`, `stats`, `history` and `events`.

pub mod events;
pub mod history;
pub mod stats;
pub mod top;
