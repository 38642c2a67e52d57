//! Chooses a job's TCP engine on the target of a migration.
//!
//! Both engines write and read the same image, so a switch changes only the definition that the target is offered. The
//! source's definition stays as it is, and so an abort has nothing to undo.

use std::time::Duration;

use api::{JobDefinition, MigrationCheck, MigrationOptions, Obstacle, SocketPlacement, Survey, TcpEngine};
use cluster_addr::{JobId, JobRecord};
use daemon_node::node::registry::LocalJob;
use daemon_node::obstacles::Participants;
use daemon_node::store::handle::Store;
use daemon_node::store::stored_definition::StoredDefinition;

/// How long the target may take to enter a switch in the store.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The definition that a job has after its migration.
pub fn on_target(job: &LocalJob, options: &MigrationOptions) -> Option<JobDefinition> {
    let mut definition = job.definition()?;
    definition.tcp = options.tcp.or(definition.tcp);
    Some(definition)
}

/// Waits until the loss of the target can't undo a switch, and returns a warning if that takes too long.
///
/// The commit changes only the job's owner. The target stores the definition a moment after the job has resumed.
pub async fn await_record(store: &Store, job: &JobId, target: &str, engine: TcpEngine) -> Option<String> {
    let is_settled =
        |stored: Option<StoredDefinition>| stored.is_none_or(|it| !it.is_whole || it.definition.tcp_engine() == engine);
    let recorded = async {
        while !StoredDefinition::read(store, job).await.is_ok_and(is_settled) {
            tokio::time::sleep(RECORD_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(RECORD_TIMEOUT, recorded).await.err().map(|_| {
        format!(
            "the cluster store lacks the switch to --tcp {engine} so far, and the loss of node {target} would undo it; \
             check the store with `migd doctor`"
        )
    })
}

/// Adds the obstacles and the warning that only a switch of engines has.
pub fn check_switch(job: &LocalJob, options: &MigrationOptions, survey: &Survey, report: &mut MigrationCheck) {
    let Some(engine) = options.tcp.filter(|engine| *engine != job.tcp_engine()) else { return };
    let remedy = format!("keep its engine: migd move {} {}", report.job, report.to);
    report.obstacles.extend(survey.switch_obstacles.iter().map(|it| it.clone().remedy(remedy.clone())));
    report.notes.extend((engine == TcpEngine::User).then(|| {
        "with --tcp user, a send that names the peer's address fails with EISCONN; a program that does so, such as \
         Apache Traffic Server, needs --tcp kernel"
            .to_owned()
    }));
}

/// The obstacle that the job's engine on either node causes. The target checks its own kernel.
pub fn obstacle(
    job: &LocalJob,
    record: &JobRecord,
    options: &MigrationOptions,
    participants: &Participants,
) -> Option<Obstacle> {
    let Participants { job: name, target, .. } = participants;
    let is_kernel_on_target = options.tcp.unwrap_or(job.tcp_engine()) == TcpEngine::Kernel;
    if options.sockets == SocketPlacement::Home && (is_kernel_on_target || job.tcp_engine() == TcpEngine::Kernel) {
        let message = "--sockets home needs the user-space TCP engine both before and after the migration";
        let switch = options.tcp.map(|engine| format!(" --tcp {engine}")).unwrap_or_default();
        let remedy = format!("migrate the sockets too: migd move {name} {target}{switch}");
        return Some(Obstacle::new("home_sockets", message).remedy(remedy));
    }
    if !is_kernel_on_target {
        return None;
    }
    if let Some(home) = &record.home {
        let message = format!("the job's sockets are on its home node {home}, so it can't switch to --tcp kernel");
        let remedy =
            format!("reunite it with its sockets, and switch in its next migration: migd move {name} {target}");
        return Some(Obstacle::new("home_sockets", message).remedy(remedy));
    }
    if job.definition().is_none() {
        let message =
            "the job comes from an older release of migd, and has no definition that could record --tcp kernel";
        return Some(Obstacle::new("no_definition", message).remedy(participants.use_user_tcp()));
    }
    None
}
