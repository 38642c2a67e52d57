//! Post-copy: after the commit, the target fetches the pages that the pause left on the source.
//!
//! ```text
//!             source                             target
//!   job runs    | --- notice: stale pages -------> | frees them, and opens two connections
//!   paused      | --- notice: missing pages -----> | registers them with its pager
//!   committed   | <-- request, on a fault -------- | the job runs
//!               | <-- requests, in the background  |
//!               | <-- complete ------------------- |
//!               | discards its copy                |
//! ```
//!
//! Notices use the migration's connection. Faults and background requests have a connection each ([`wire`]), so that a
//! fault never waits behind bulk data. The target ([`fetch`]) keeps all state, and the source ([`serve`]) only responds
//! to requests. After a broken connection the target therefore reconnects and repeats its open requests.
//!
//! Neither side gives up because of a timeout. The target kills the job only if the source's shim is certainly gone,
//! and the source discards its copy only if the target needs no more pages or no longer owns the job.

mod fetch;
mod serve;
mod window;
mod wire;

pub(crate) use fetch::Paging;
pub(crate) use serve::PageServer;
