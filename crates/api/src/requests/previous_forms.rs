//! The forms in which clients of release 0.5 send a request that has few options.

use std::io;

use serde::Deserialize;

use super::request::DaemonRequest;
use crate::wire::frame;
use crate::{
    DrainRequest, JobDefinition, MigrationOptions, NetworkRules, RestoreRequest, RunRequest, SocketPlacement,
    StorageRequest, StorageSnapshot,
};

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Form {
    #[serde(alias = "run_restricted")]
    Run(RunRequest),
    RunWithStorage(RunRequest, StorageRequest),
    RunWithNetwork(RunRequest, StorageRequest, NetworkRules),
    #[serde(rename = "placement/run")]
    RunWithConstraints(Box<JobDefinition>),
    Move {
        job: String,
        node: String,
        sockets: SocketPlacement,
    },
    MoveWithFiles {
        job: String,
        node: String,
        volumes: Vec<String>,
    },
    Drain(DrainRequest),
    Restore(Box<RestoreRequest>),
}

pub(super) const NAMES: &[&str] = &[
    "run",
    "run_restricted",
    "run_with_storage",
    "run_with_network",
    "placement/run",
    "move",
    "move_with_files",
    "drain",
    "restore",
];

/// Decodes a request that has one of the [`NAMES`].
pub(super) fn decode(json: &[u8]) -> io::Result<DaemonRequest> {
    let run = |request, storage, network| {
        DaemonRequest::Run(Box::new(JobDefinition { storage, network, ..JobDefinition::new(request) }))
    };
    Ok(match frame::decode(json)? {
        Form::Run(request) => run(request, StorageRequest::default(), NetworkRules::default()),
        Form::RunWithStorage(request, storage) => run(request, storage, NetworkRules::default()),
        Form::RunWithNetwork(request, storage, network) => run(request, storage, network),
        Form::RunWithConstraints(definition) => DaemonRequest::Run(definition),
        Form::Move { job, node, sockets } => {
            DaemonRequest::Migrate { job, node, options: MigrationOptions { sockets, ..Default::default() } }
        }
        Form::MoveWithFiles { job, node, volumes } => {
            let options = MigrationOptions { ship: true, volumes, ..Default::default() };
            DaemonRequest::Migrate { job, node, options }
        }
        Form::Drain(request) => DaemonRequest::Drain(request, MigrationOptions::default()),
        Form::Restore(request) => {
            DaemonRequest::Restore { request, snapshot: StorageSnapshot::default(), allow_stale_ms: None }
        }
    })
}
