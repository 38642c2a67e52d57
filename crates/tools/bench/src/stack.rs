//! The stacks that are compared.

use serde::{Deserialize, Serialize};

/// The server's TCP implementation, and whether the server has migrated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Stack {
    /// A plain process on the node: the kernel's TCP.
    Kernel,
    /// A job before any migration.
    Migd,
    /// A job after a migration.
    MigdMoved,
    /// A job after a migration with `--sockets home`.
    HomeRouted,
    /// smoltcp's own TCP over a TUN device.
    Smoltcp,
    /// A plain process after a dump and restore by CRIU: the kernel's TCP on the other node.
    Criu,
    /// A plain process in a network namespace, behind the user-space relay pasta.
    Pasta,
    /// A job of another migd binary, before any migration.
    MigdOther,
    /// A plain process in a network namespace, behind a bridge and DNAT as in Docker.
    Bridge,
    /// A job with `--tcp kernel`, before any migration.
    MigdKernel,
}

impl Stack {
    /// The stacks in the order of the tables.
    pub(crate) const ALL: [Stack; 10] = [
        Stack::Kernel,
        Stack::Migd,
        Stack::MigdMoved,
        Stack::HomeRouted,
        Stack::Smoltcp,
        Stack::Criu,
        Stack::Pasta,
        Stack::MigdOther,
        Stack::Bridge,
        Stack::MigdKernel,
    ];

    /// Whether the server is migrated before it is measured.
    pub(crate) fn is_moved(self) -> bool {
        matches!(self, Stack::MigdMoved | Stack::HomeRouted | Stack::Criu)
    }

    /// The stack's name in JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Stack::Kernel => "kernel",
            Stack::Migd => "migd",
            Stack::MigdMoved => "migd-moved",
            Stack::HomeRouted => "home-routed",
            Stack::Criu => "criu",
            Stack::Smoltcp => "smoltcp",
            Stack::Pasta => "pasta",
            Stack::MigdOther => "migd-other",
            Stack::Bridge => "bridge",
            Stack::MigdKernel => "migd-kernel",
        }
    }
}
