//! The store's record of how to restart a job whose node is lost: its definition.
//!
//! The record has the oldest of seven forms that holds all of the definition. An earlier release fails to read a later
//! form, and so doesn't start the job without its volumes, its access rules, its restart policy, its constraints,
//! its TCP engine, its standby copy or its settings.

use std::io;

use api::{ApiError, ErrorKind, JobDefinition, JobStorage, NetworkRules, RunRequest, StorageRequest, TcpEngine};
use cluster_addr::store::VALUE_MAX;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Record {
    Settings {
        settings: JobDefinition,
    },
    Standby {
        standby: JobDefinition,
    },
    KernelTcp {
        kernel_tcp: JobDefinition,
    },
    Constrained {
        constrained: JobDefinition,
    },
    Whole {
        definition: JobDefinition,
    },
    WithStorage {
        request: RunRequest,
        storage: StorageRequest,
        #[serde(default)]
        network: NetworkRules,
    },
    Bare(RunRequest),
}

/// The record of a job; `None` if it is not restarted on another node.
///
/// # Errors
/// If the record is too large for the store.
pub fn encode(definition: &JobDefinition) -> Result<Option<Vec<u8>>, ApiError> {
    if !definition.request.restart {
        return Ok(None);
    }
    let JobDefinition { request, storage, network, .. } = definition.clone();
    let record = match definition.service_option() {
        _ if definition.docker_option().is_some() => Record::Settings { settings: definition.clone() },
        _ if definition.needs_standby_support() => Record::Standby { standby: definition.clone() },
        _ if definition.tcp_engine() == TcpEngine::Kernel => Record::KernelTcp { kernel_tcp: definition.clone() },
        _ if !definition.constraints.is_empty() => Record::Constrained { constrained: definition.clone() },
        Some(_) => Record::Whole { definition: definition.clone() },
        None if storage == StorageRequest::default() && network.is_empty() => Record::Bare(request),
        None => Record::WithStorage { request, storage, network },
    };
    let bytes = host::json::to_vec(&record).map_err(ApiError::internal)?;
    if bytes.len() > VALUE_MAX {
        let (bytes, most) = (bytes.len() >> 10, VALUE_MAX >> 10);
        let message = format!(
            "the arguments and environment of a job with --restart are limited to {most} KB, but have {bytes} KB"
        );
        return Err(
            ApiError::new(ErrorKind::Invalid, message).hint("pass fewer variables: env -i PATH=$PATH migd run ...")
        );
    }
    Ok(Some(bytes))
}

/// Reads any form.
///
/// # Errors
/// If it is none of them.
pub fn decode(bytes: &[u8]) -> io::Result<JobDefinition> {
    Ok(match serde_json::from_slice(bytes)? {
        Record::Settings { settings: definition }
        | Record::Standby { standby: definition }
        | Record::KernelTcp { kernel_tcp: definition }
        | Record::Constrained { constrained: definition }
        | Record::Whole { definition } => definition,
        Record::WithStorage { request, storage, network } => JobDefinition::with(request, storage, network),
        Record::Bare(request) => JobDefinition::new(request),
    })
}

/// A record with the storage that its job has now. An unreadable record stays as it is.
pub fn with_storage(record: &[u8], storage: &JobStorage) -> Vec<u8> {
    let changed = decode(record).ok().and_then(|mut definition| {
        definition.set_storage(storage);
        encode(&definition).ok()?
    });
    changed.unwrap_or_else(|| record.to_vec())
}

#[cfg(test)]
mod tests {
    use api::RestartPolicy;

    use super::*;

    #[test]
    fn an_earlier_release_reads_only_the_records_that_it_can_honour() {
        let request = serde_json::from_str(r#"{"argv": ["true"], "env": [["A", "b"]], "cwd": "/"}"#).unwrap();
        let mut definition = JobDefinition::new(request);
        assert_eq!(encode(&definition), Ok(None));
        for (policy, ship, pin, key) in [
            (RestartPolicy::OnNodeLoss, false, false, "argv"),
            (RestartPolicy::OnNodeLoss, true, false, "request"),
            (RestartPolicy::Always, false, false, "definition"),
            (RestartPolicy::Always, false, true, "constrained"),
            (RestartPolicy::Always, false, true, "kernel_tcp"),
        ] {
            definition.constraints.pin = pin;
            definition.tcp = (key == "kernel_tcp").then_some(TcpEngine::Kernel);
            definition.set_restart_policy(policy);
            definition.storage.ship = ship;
            let bytes = encode(&definition).unwrap().unwrap();
            assert!(serde_json::from_slice::<serde_json::Value>(&bytes).unwrap().get(key).is_some(), "{key}");
            assert_eq!(decode(&bytes).unwrap(), definition);
        }
    }
}
