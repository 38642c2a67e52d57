//! Tests of whole stacks in virtual time. They are one binary, so that their harness is compiled once.

#[path = "../harness/mod.rs"]
mod harness;

mod chaos;
mod cuts;
mod datagrams;
mod exchanges;
mod freeze_thaw;
mod golden;
mod pair;
mod path_mtu;
mod requirements;
mod simulator;
mod states;
mod takeover;
