//! The store's record of how to restart a job whose node is lost: its whole definition, secrets included.

use api::{ApiError, ErrorKind, JobDefinition, JobStorage};
use cluster_addr::store::VALUE_MAX;
use serde::Serialize;

pub use crate::stored::decode_restart_record as decode;

#[derive(Serialize)]
struct Record<'a> {
    #[serde(rename = "settings")]
    definition: &'a JobDefinition,
}

/// The record of a job; `None` if it is not restarted on another node.
///
/// # Errors
/// If the record is too large for the store.
pub fn encode(definition: &JobDefinition) -> Result<Option<Vec<u8>>, ApiError> {
    if !definition.request.restart {
        return Ok(None);
    }
    let bytes = host::json::to_vec(&Record { definition }).map_err(ApiError::internal)?;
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
    fn only_a_job_with_a_restart_policy_has_a_record() {
        let request = serde_json::from_str(r#"{"argv": ["true"], "env": [["A", "b"]], "cwd": "/"}"#).unwrap();
        let mut definition = JobDefinition::new(request);
        assert_eq!(encode(&definition), Ok(None));
        definition.set_restart_policy(RestartPolicy::Always);
        definition.constraints.pin = true;
        assert_eq!(decode(&encode(&definition).unwrap().unwrap()).unwrap(), definition);
    }
}
