//! Finds the best node to which a running job can migrate. A node that has room may still lack the job's files or CPU
//! features, so each is checked by a dry run.

use std::sync::Arc;

use api::{ApiError, ErrorKind, JobInspection, MigrationOptions, Obstacle};
use balance::placement::{Demand, Violation};
use daemon_cluster::placement::search::{Choice, Planned, Search};
use daemon_jobs::commands::query::CPU_DEMAND;
use daemon_node::node::locate::Located;
use daemon_node::obstacles;
use daemon_node::peer::protocol::placement::Applicant;

use crate::migration::context::MigrationContext;
use crate::migration::preflight;

/// A running job as its node describes it.
pub fn applicant(inspection: &JobInspection) -> Applicant {
    let detail = inspection.detail.as_ref().unwrap_or(&serde_json::Value::Null);
    let cpu = serde_json::from_value(detail[CPU_DEMAND].clone()).unwrap_or_default();
    Applicant {
        name: inspection.job.name.clone(),
        constraints: inspection.job.constraints.clone(),
        demand: Demand::new(
            cpu,
            ["memory_bytes", "socket_memory_bytes"].iter().filter_map(|key| detail[key].as_u64()).sum(),
        ),
        tcp: inspection.job.tcp.unwrap_or_default(),
        standby: inspection.job.standby.as_ref().and_then(|standby| standby.node.clone()),
    }
}

/// The search for a target of one job.
pub struct Targets<'a> {
    node: &'a Arc<MigrationContext>,
    job: &'a Located,
    options: &'a MigrationOptions,
    search: Search,
    obstacles: Vec<Obstacle>,
}

impl<'a> Targets<'a> {
    /// A search among the other nodes, except `excluded`.
    ///
    /// # Errors
    /// If the job is pinned.
    pub async fn new(
        node: &'a Arc<MigrationContext>,
        job: &'a Located,
        applicant: Applicant,
        options: &'a MigrationOptions,
        excluded: Option<&str>,
    ) -> Result<Targets<'a>, Vec<Obstacle>> {
        if applicant.constraints.pin {
            return Err(vec![obstacles::of_violation(&job.name, &job.node, &Violation::Pinned, true)]);
        }
        // The dry run checks the engine, which the migration may switch.
        let applicant = Applicant { tcp: api::TcpEngine::User, ..applicant };
        let search =
            Search::new(&node.placement, applicant, true, |name| name != job.node && Some(name) != excluded).await;
        Ok(Targets { node, job, options, search, obstacles: Vec::new() })
    }

    /// The best target, with a reservation.
    ///
    /// # Errors
    /// The obstacles; none if no other node is up and takes jobs.
    pub async fn reserve(mut self) -> Result<Choice, Vec<Obstacle>> {
        while let Some(choice) = self.search.reserve_next().await {
            if self.accepts(&choice.name).await? {
                return Ok(choice);
            }
        }
        Err(self.into_obstacles())
    }

    /// The best target if the `planned` jobs were on their nodes.
    ///
    /// # Errors
    /// As [`Targets::reserve`].
    pub async fn plan(mut self, planned: &Planned) -> Result<String, Vec<Obstacle>> {
        while let Some(target) = self.search.plan_next(planned).await {
            if self.accepts(&target).await? {
                return Ok(target);
            }
        }
        Err(self.into_obstacles())
    }

    /// Whether the job can migrate to `target`. The error has the obstacles that apply to every target.
    async fn accepts(&mut self, target: &str) -> Result<bool, Vec<Obstacle>> {
        let mut found = match preflight::dry_run(self.node, self.job, target, self.options).await {
            Ok(report) => report.obstacles,
            // The job is migrating or ending at this moment.
            Err(ApiError { kind: ErrorKind::Conflict | ErrorKind::NotFound, .. }) => Vec::new(),
            Err(error) => vec![obstacles::of_error(&error).at(target)],
        };
        found.retain(|obstacle| !preflight::is_momentary(obstacle));
        if found.iter().any(|obstacle| obstacle.target.is_none()) {
            return Err(found);
        }
        let is_accepted = found.is_empty();
        self.obstacles.append(&mut found);
        Ok(is_accepted)
    }

    fn into_obstacles(mut self) -> Vec<Obstacle> {
        self.obstacles.extend(self.search.into_obstacles());
        self.obstacles
    }
}
