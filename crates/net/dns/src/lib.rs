//! DNS for jobs: the zone of their names, and forwarding to the node's name servers.
//!
//! ```text
//! daemon  ->  zone file  ->  Resolver, in each shim  ->  the name servers in the node's resolv.conf
//!                        ->  Server, in the daemon, for the network
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `zone` | the jobs' names, and the responses about them; no I/O |
//! | `zone_file` | passes the zone from the daemon to its readers |
//! | `resolver` | a job's resolver: the zone first, then the node's name servers |
//! | `server` | serves only the zone |
//! | `resolv_conf` | parses the node's `resolv.conf` |
//! | `message` | inspects and frames messages |
//!
//! Nothing is cached: the node's name servers do that, and a migration has no cache to transfer or invalidate.

mod message;
mod resolv_conf;
mod resolver;
mod server;
#[cfg(test)]
mod tests;
mod zone;
mod zone_file;

pub use message::{Transport, is_response_to};
pub use resolv_conf::{RESOLV_CONF, ResolvConf};
pub use resolver::{Resolver, probe};
pub use server::Server;
pub use zone::{Audience, DOMAIN, Disposition, Host, Zone};
pub use zone_file::ZoneFile;
