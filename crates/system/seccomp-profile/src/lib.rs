//! Seccomp profiles: `linux.seccomp` of the OCI runtime specification, with the conditions that Docker and podman add.
//!
//! | module | content |
//! | --- | --- |
//! | `profile` | the JSON format |
//! | `builtin` | the profile that migd offers |
//! | `compile` | its translation to classic BPF, with the semantics of runc |
//!
//! libseccomp isn't used, because its result depends on the version that each node has installed. Only x86-64 system
//! calls are compiled; the others kill the process.

mod builtin;
mod compile;
mod profile;
#[cfg(test)]
mod tests;

pub use profile::{Error, Profile};
