//! Jobs.

pub mod attach;
pub mod capture;
pub mod failover;
pub mod launch;
pub mod locate;
pub mod query;
pub mod reassigned_addresses;
pub mod registry;
pub mod restart_record;
pub mod signals;
pub mod supervise;
pub mod truncate;
pub mod upgrade_shim;
pub mod users;
