//! Converts between the current requests and those of earlier releases.

use api::{JobDefinition, MigrationOptions, NetworkRules, ShimRequest, ShimStatus};
use serde_json::json;

use super::features::{Feature, Features};
use super::request::PeerRequest;

impl PeerRequest {
    /// The current form of a received request.
    pub fn into_current(self) -> Self {
        let run = |definition| Self::Run(Box::new(definition), None);
        match self {
            Self::RunPlain(request) => run(JobDefinition::new(request)),
            Self::RunWithStorage(request, storage) => {
                run(JobDefinition::with(*request, storage, NetworkRules::default()))
            }
            Self::RunWithNetwork(request, storage, rules) => run(JobDefinition::with(*request, storage, rules)),
            Self::Move { id, node, sockets } => {
                Self::Migrate { id, node, options: MigrationOptions::with_sockets(sockets) }
            }
            Self::MoveWithFiles { id, node, volumes } => {
                Self::Migrate { id, node, options: MigrationOptions::shipping(volumes) }
            }
            Self::Sockets { id } => Self::Ask { id, question: json!(ShimRequest::Sockets) },
            current => current,
        }
    }

    /// The form for a peer that doesn't know this one. The sender has refused the options that the peer lacks.
    pub(super) fn earlier_form(&self, peer: Features) -> Option<Self> {
        match self {
            Self::Run(definition, None) if !peer.has(Feature::Storage) => {
                Some(Self::RunPlain(definition.request.clone()))
            }
            Self::Migrate { id, node, options } if !peer.has(Feature::Storage) => Some(match options.are_basic() {
                true => Self::Move { id: id.clone(), node: node.clone(), sockets: options.sockets },
                false => Self::MoveWithFiles { id: id.clone(), node: node.clone(), volumes: options.volumes.clone() },
            }),
            Self::Ask { id, question } if !peer.has(Feature::Ask) && *question == json!(ShimRequest::Sockets) => {
                Some(Self::Sockets { id: id.clone() })
            }
            _ => None,
        }
    }
}

impl Features {
    /// A shim reports only its release.
    pub fn of_shim(status: &ShimStatus) -> Features {
        match status.release.as_deref() {
            None => Features::default(),
            Some(release) if release.starts_with("0.2.") => Features::up_to(Feature::Checkpoints),
            Some(release) if release.starts_with("0.3.") => Features::up_to(Feature::Images),
            Some(release) if release.starts_with("0.4.") => Features::up_to(Feature::Settings),
            Some(release) if release.starts_with("0.5.") => Features::up_to(Feature::SharedPids),
            Some(_) => Features::OWN,
        }
    }
}
