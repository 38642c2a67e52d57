//! A job's definition in the store. It has the job's secrets only if the job has a restart policy.

use api::{ApiError, HIDDEN_VALUE, JobDefinition, Probe};
use cluster_addr::JobId;
use cluster_addr::store::{ClusterStore, VALUE_MAX};
use serde::{Deserialize, Serialize};

use super::handle::Store;
use super::manifests::definition_key;
use super::restart_record;
use crate::task::boxed;
use crate::truncate;

/// The value of `definition/ID`.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredDefinition {
    pub definition: JobDefinition,
    /// Whether nothing is hidden, so that the job can be started from it.
    pub is_whole: bool,
}

impl StoredDefinition {
    /// Encodes a definition; `None` if it is too large for the store.
    pub fn encode(definition: &JobDefinition) -> Option<Vec<u8>> {
        let mut stored = definition.clone();
        if !definition.request.restart {
            hide_secrets(&mut stored);
        }
        // A container's command, environment and health check are derived again from its options.
        let is_whole = match definition.storage.has_images() {
            true => options(&stored).eq(options(definition)),
            false => stored == *definition,
        };
        let bytes = host::json::to_vec(&StoredDefinition { definition: stored, is_whole }).ok()?;
        (bytes.len() <= VALUE_MAX).then_some(bytes)
    }

    /// Reads a job's definition. Its restart record comes first, because a store of an earlier release may
    /// have only that one up to date.
    ///
    /// # Errors
    /// If the store is unreachable, or the record is unreadable.
    #[boxed]
    pub async fn read(store: &Store, id: &JobId) -> Result<Option<StoredDefinition>, ApiError> {
        let unreadable = |error| ApiError::internal(format!("can't read the definition of job {id}: {error}"));
        if let Some(record) = store.cluster()?.restart_of(id).await.map_err(|error| store.report_error(error))? {
            let definition = restart_record::decode(&record).map_err(unreadable)?;
            return Ok(Some(StoredDefinition { definition, is_whole: true }));
        }
        let found = store.client().get(&definition_key(id)).await.map_err(|error| store.report_error(error.into()))?;
        found.map(|found| api::frame::decode(&found.value).map_err(unreadable)).transpose()
    }
}

/// The user's settings of each container.
fn options(job: &JobDefinition) -> impl Iterator<Item = &Option<Box<api::ContainerOptions>>> {
    std::iter::once(job).chain(job.added.iter().map(|added| &added.definition)).map(|own| &own.container)
}

/// Hides all text of the user's that the job's claim doesn't show anyway.
fn hide_secrets(definition: &mut JobDefinition) {
    let hide = |argv: &mut Vec<String>, env: &mut [(String, String)], probe: Option<&mut Probe>| {
        *argv = truncate::command(argv, truncate::COMMAND_BYTES);
        env.iter_mut().for_each(|(_, value)| *value = HIDDEN_VALUE.to_owned());
        if let Some(probe) = probe.filter(|probe| !matches!(probe, Probe::Tcp(_))) {
            *probe = Probe::Command(HIDDEN_VALUE.to_owned());
        }
    };
    definition.added.iter_mut().for_each(|added| hide_secrets(&mut added.definition));
    let request = &mut definition.request;
    hide(&mut request.argv, &mut request.env, definition.health.as_mut().map(|health| &mut health.probe));
    if let Some(options) = &mut definition.container {
        hide(&mut options.command, &mut options.env, options.health.probe.as_mut());
        options.files.iter_mut().for_each(|file| file.content.clear());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_stored_only_with_a_restart_policy() {
        let request = serde_json::from_str(r#"{"argv": ["db"], "env": [["KEY", "secret"]], "cwd": "/"}"#).unwrap();
        let mut definition = JobDefinition::new(request);
        definition.health = Some(api::HealthCheck::new(Probe::Command("ping -a secret".into())));
        for (policy, count) in [("no", 0), ("always", 2)] {
            definition.set_restart_policy(policy.parse().unwrap());
            let text = String::from_utf8(StoredDefinition::encode(&definition).unwrap()).unwrap();
            assert_eq!(text.matches("secret").count(), count, "{text}");
            assert_eq!(serde_json::from_str::<StoredDefinition>(&text).unwrap().is_whole, count > 0);
        }
    }
}
