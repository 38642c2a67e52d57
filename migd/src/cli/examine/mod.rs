//! Commands that examine jobs: `ps`, `inspect`, `logs`, `exec`, `cp`, `fetch`, `attach`, `port-forward` and `pcap`.

pub mod attach;
pub mod cp;
pub mod exec;
pub mod fetch;
mod filter;
pub mod inspect;
pub mod listing;
pub mod logs;
pub mod pcap;
pub mod port_forward;
mod run_command;
mod sockets;
