//! Chooses a job's TCP engine on the target of a migration.
//!
//! Both engines write and read the same image, so a switch changes only the definition that the target is offered. The
//! source's definition stays as it is, and so an abort has nothing to undo.

use api::{JobDefinition, MigrationOptions};

use crate::node::registry::LocalJob;

/// The definition that a job has after its migration.
pub fn on_target(job: &LocalJob, options: &MigrationOptions) -> Option<JobDefinition> {
    let mut definition = job.definition()?;
    definition.tcp = options.tcp.or(definition.tcp);
    Some(definition)
}
