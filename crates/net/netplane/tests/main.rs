//! The integration tests of `netplane`.

mod differential;
mod net_plane;
