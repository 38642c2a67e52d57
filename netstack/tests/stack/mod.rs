//! Tests of whole stacks in virtual time.

mod buffers;
mod chaos;
mod cuts;
mod datagrams;
mod exchanges;
mod freeze_thaw;
mod golden;
mod options;
mod pair;
mod path_mtu;
mod requirements;
mod simulator;
mod states;
mod takeover;
