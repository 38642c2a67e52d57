//! The connections of a migration besides the one between its two shims.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`forward`] | from the client's node to the node that runs the job |
//! | [`channels`] | additional ones between the shims |
//! | [`relay`] | from the job to the sockets on its home node |

pub mod channels;
pub(crate) mod forward;
pub mod relay;
