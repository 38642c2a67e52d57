//! The load of this node and its jobs, and what it knows of the other nodes' load.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`state`] | the latest measurement |

pub mod state;
