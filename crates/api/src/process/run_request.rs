//! The command, environment, user and limits of a job that is to start.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::process::isolation::{Isolation, names_only};

/// A job to start.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRequest {
    /// The job's name; by default derived from the program's name.
    pub name: Option<String>,
    /// Program and arguments.
    pub argv: Vec<String>,
    /// The whole environment.
    pub env: Vec<(String, String)>,
    /// Absolute working directory.
    pub cwd: String,
    /// The node to start it on; defaults to the node that receives the request.
    pub node: Option<String>,
    /// The name of a reservation, or a cluster address; by default any free address.
    #[serde(default)]
    pub address: Option<String>,
    /// The user to run as: `USER[:GROUP]`, as names or IDs on the job's node. Defaults to root.
    #[serde(default)]
    pub user: Option<String>,
    /// The job's privileges and resource limits.
    #[serde(default)]
    pub isolation: Isolation,
    /// Whether to restart the job on another node if its node is lost. If so, this whole request is saved in the
    /// cluster store.
    #[serde(default)]
    pub restart: bool,
    /// The ID of the lost job that this job replaces.
    #[serde(default)]
    pub in_place_of: Option<String>,
}

impl fmt::Debug for RunRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RunRequest { name, argv, env, cwd, node, address, user, isolation, restart, in_place_of } = self;
        f.debug_struct("RunRequest")
            .field("name", name)
            .field("argv", argv)
            .field("env", &names_only::hide(env))
            .field("cwd", cwd)
            .field("node", node)
            .field("address", address)
            .field("user", user)
            .field("isolation", isolation)
            .field("restart", restart)
            .field("in_place_of", in_place_of)
            .finish()
    }
}
