//! Paths of earlier releases, in which the other crates were modules of this one.

#![allow(deprecated)]

pub use daemon::doctor;
pub use lab::{bench, demo};
pub use {api, daemon, lab, shim};

/// The former name of [`netplane`].
#[deprecated(note = "use the crates `netplane` and `node_net`")]
pub mod net {
    pub use netplane::*;
    pub use netplane::{
        HomeConnection as Guest, PeerNode as Visitor, Precopied as Told, RemoteStackImage as AwayImage,
    };
    pub use node_net::{bypass, links, node_settings, tunnel};
}
