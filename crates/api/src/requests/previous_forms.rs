//! Converts between the current requests and those of earlier releases. A client sends the oldest form that expresses
//! its request, so that older daemons serve what they can.

use crate::{
    DaemonRequest, DrainRequest, JobDefinition, MigrationOptions, NetworkRules, PlacementRequest, RestoreRequest,
    StorageRequest, StorageSnapshot,
};

impl DaemonRequest {
    /// The current form of a received request.
    #[must_use]
    pub fn into_current(self) -> Self {
        let run = |definition| Self::RunDefined(Box::new(definition));
        match self {
            Self::Run(request) | Self::RunRestricted(request) => run(JobDefinition::new(request)),
            Self::RunWithStorage(request, storage) => {
                run(JobDefinition::with(*request, storage, NetworkRules::default()))
            }
            Self::RunWithNetwork(request, storage, rules) => run(JobDefinition::with(*request, storage, rules)),
            Self::Placement(PlacementRequest::Run(definition)) => Self::RunDefined(definition),
            Self::Move { job, node, sockets } => {
                Self::Migrate { job, node, options: MigrationOptions::with_sockets(sockets) }
            }
            Self::MoveWithFiles { job, node, volumes } => {
                Self::Migrate { job, node, options: MigrationOptions::shipping(volumes) }
            }
            Self::Drain(request) => Self::DrainWithOptions(request, MigrationOptions::default()),
            Self::Restore(request) => {
                Self::RestoreWithStorage { request, snapshot: StorageSnapshot::default(), allow_stale_ms: None }
            }
            current => current,
        }
    }

    /// The oldest request that starts a job with all of this definition, so that older daemons run what they can.
    pub fn run(definition: JobDefinition) -> DaemonRequest {
        if !definition.constraints.is_empty() {
            return DaemonRequest::Placement(PlacementRequest::Run(Box::new(definition)));
        }
        if definition.service_option().is_some() || definition.tcp.is_some() || definition.first_reader.is_some() {
            return DaemonRequest::RunDefined(Box::new(definition));
        }
        let JobDefinition { request, storage, network, .. } = definition;
        match request.is_restricted() {
            _ if !network.is_empty() => DaemonRequest::RunWithNetwork(Box::new(request), storage, network),
            _ if storage != StorageRequest::default() => DaemonRequest::RunWithStorage(Box::new(request), storage),
            true => DaemonRequest::RunRestricted(request),
            false => DaemonRequest::Run(request),
        }
    }

    pub(crate) fn migrate(job: String, node: String, options: MigrationOptions) -> Self {
        if options == MigrationOptions::with_sockets(options.sockets) {
            Self::Move { job, node, sockets: options.sockets }
        } else if options == MigrationOptions::shipping(options.volumes.clone()) {
            Self::MoveWithFiles { job, node, volumes: options.volumes }
        } else {
            Self::Migrate { job, node, options }
        }
    }

    pub(crate) fn drain(request: DrainRequest, options: MigrationOptions) -> Self {
        if options == MigrationOptions::default() {
            Self::Drain(request)
        } else {
            Self::DrainWithOptions(request, options)
        }
    }

    pub(crate) fn restore(
        request: Box<RestoreRequest>,
        snapshot: StorageSnapshot,
        allow_stale_ms: Option<u64>,
    ) -> Self {
        match snapshot == StorageSnapshot::default() {
            true => Self::Restore(request),
            false => Self::RestoreWithStorage { request, snapshot, allow_stale_ms },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Initiator, SocketPlacement};

    #[test]
    fn the_oldest_form_of_a_migration_loses_no_option() {
        let evicted =
            MigrationOptions { initiator: Initiator::Eviction { reason: "busy".into() }, ..Default::default() };
        for options in [
            MigrationOptions::with_sockets(SocketPlacement::Home),
            MigrationOptions::shipping(vec!["/srv".into()]),
            evicted,
        ] {
            let sent = DaemonRequest::migrate("web".into(), "B".into(), options.clone());
            assert_eq!(sent.into_current(), DaemonRequest::Migrate { job: "web".into(), node: "B".into(), options });
        }
    }
}
