//! The checks after a round. They use only everyday commands, unless a node was lost permanently.

use std::collections::HashSet;

use fastrand::Rng;
use tests::wait::eventually;

use super::cluster::{Cluster, NODES};
use super::commands::{self, Attempt, FAILOVER, RUNNING, Turn};
use super::history::{Fact, State};
use super::jobs::Job;
use super::remedies::{self, Obstacles};
use super::{copies, files, own_files, stream};

/// Leaves every job running.
pub fn after_round(cluster: &Cluster, jobs: &[Job], has_cut_power: bool, rng: &mut Rng) {
    eventually(|| cluster.check_whole());
    [stream::NAME, own_files::NAME].into_iter().for_each(|name| remove(cluster, name));
    for node in NODES {
        assert!(!cluster.daemon_log(node).contains("panicked"), "the daemon of node {node} has panicked");
    }
    for job in jobs.iter().filter(|job| job.is_ordinary()) {
        eventually(|| check_intent(cluster, job));
    }
    jobs.iter().for_each(|job| eventually(|| replace_lost_sockets(cluster, job)));
    remedies::follow_all(cluster, jobs, rng);
    for node in NODES {
        eventually(|| cluster.query(node, &format!("undrain {node}")));
        eventually(|| cluster.query(node, &format!("node unlend {node}")));
    }
    for job in jobs {
        if std::mem::take(&mut job.known().may_lack_first) {
            eventually(|| Turn::new(cluster, "A", job).migd("rm -f JOB", &[Fact::State(State::Removed)]));
        }
        let is_lost = job.known().is_lost;
        let clear = |said: &String| remedies::clear_divergence(&Turn::new(cluster, "A", job), said);
        if is_lost {
            recover(cluster, job, rng);
        } else {
            eventually(|| check_intent(cluster, job));
            eventually(|| bring_up(cluster, job).inspect_err(clear));
        }
        eventually(|| check_service(cluster, job));
        let has_lost_writes = has_cut_power || is_lost || !job.known().superseded.is_empty();
        eventually(|| files::check(job, has_lost_writes));
        job.known().is_store_restored = false;
        if !job.known().superseded.is_empty() {
            copies::visit_superseded(cluster, job);
        }
        // Remedies tend to switch it off.
        if rng.bool() {
            let _ = cluster.migd("A", &format!("update {FAILOVER} {}", job.name));
        }
        // No leftover keeps the job from a node.
        let node = NODES[rng.usize(..NODES.len())];
        eventually(|| match job.find(cluster, node)? {
            Some(row) if row["node"] == node => Ok(()),
            _ => cluster.migd(node, &format!("move {} {node}", job.name)).inspect_err(clear),
        });
        eventually(|| check_service(cluster, job));
        eventually(|| files::check(job, has_lost_writes));
        job.known().uploads.clear();
        revert_conversion(cluster, job, is_lost);
    }
    copies::discard_superseded(cluster);
    own_files::follow_a_remedy(cluster, rng);
    jobs.iter().for_each(|job| job.known().failed.clear());
    let writes: usize = jobs.iter().map(|job| job.known().acknowledged.len()).sum();
    cluster.log(&format!("the jobs have all {writes} acknowledged writes"));
}

/// Removes a job, which a restored store may list more than once.
fn remove(cluster: &Cluster, name: &str) {
    eventually(|| {
        let rows = cluster.list("A", "ps -a")?;
        let mut ids = rows.iter().filter(|row| row["name"] == name).filter_map(|row| row["id"].as_str());
        ids.try_for_each(|id| cluster.query("A", &format!("rm -f {id}")).map(drop))
    });
}

/// A job whose home node has failed keeps running without a network, until it is started again.
fn replace_lost_sockets(cluster: &Cluster, job: &Job) -> Result<(), String> {
    let home = job.find(cluster, "A")?.unwrap_or_default()["home"].take();
    if home["lost"].is_string() {
        return Turn::new(cluster, "A", job).migd("stop JOB", &[commands::DOWN]);
    }
    if home.is_null() || job.known().may_lack_first { Ok(()) } else { job.read(cluster).map(drop) }
}

/// The job's state, if it is at rest and has as many processes as it should.
fn state_of(cluster: &Cluster, job: &Job) -> Result<State, String> {
    let row = job.find(cluster, "A")?.unwrap_or_default();
    let sides = job.instances(".side");
    if sides != usize::from(row["containers"][1]["state"] == "running") {
        return Err(format!("the added container of job {} has {sides} instances: {row}", job.name));
    }
    match (row["state"].as_str(), job.instances("")) {
        (None, 0) => Ok(State::Removed),
        (Some("running"), 1) if row["stopped"] != true => Ok(State::Running),
        (Some("exited"), 0) if row["restart_at_ms"].is_null() => Ok(State::Down),
        (Some("in_file"), 0) => Ok(State::InFile),
        (_, instances) => Err(format!("job {} has {instances} instances: {row}", job.name)),
    }
}

fn check_intent(cluster: &Cluster, job: &Job) -> Result<(), String> {
    copies::excuse_stale_starts(cluster, job)?;
    if state_of(cluster, job)? == State::Removed && may_be_only_in_file(job) {
        Turn::new(cluster, "A", job).migd("restore FILE", &[RUNNING])?;
    }
    conclude(job, &[Fact::State(state_of(cluster, job)?)])?;
    if job.find(cluster, "A")?.is_some_and(|row| row["exit"] == "lost") {
        // Its policy may yet restart it.
        job.known().history.allow(RUNNING);
    }
    Ok(())
}

/// No node holds a checkpointed job, so none can register it in a restored store.
fn may_be_only_in_file(job: &Job) -> bool {
    let known = job.known();
    let allows = |state| known.history.allows(Fact::State(state));
    known.is_store_restored && allows(State::InFile) && !allows(State::Removed)
}

fn bring_up(cluster: &Cluster, job: &Job) -> Result<(), String> {
    match state_of(cluster, job)? {
        State::Running => Ok(()),
        State::Down => Turn::new(cluster, "A", job).migd("start JOB", &[RUNNING]),
        State::InFile => Turn::new(cluster, "A", job).migd("restore FILE", &[RUNNING]),
        State::Removed => commands::run(cluster, "A", job),
    }
}

/// Starts a job whose data was lost with a node. Its latest changes may have been only there too.
fn recover(cluster: &Cluster, job: &Job, rng: &mut Rng) {
    let turn = Turn::new(cluster, "A", job);
    // The node may also have had the only copy of the image, which this stores again.
    let _ = turn.migd("run --rm IMAGE -- /nonexistent", &[]);
    NODES.iter().for_each(|node| cluster.create_origins(node));
    remedies::follow(cluster, job, &Attempt::of(&turn, "start JOB", &[RUNNING]), Obstacles::LostNode, rng);
    eventually(|| match state_of(cluster, job) {
        Ok(State::InFile | State::Removed) => {
            turn.migd("rm -f JOB", &[])?;
            // An earlier attempt may have removed it.
            let _ = turn.migd("volume rm --force VOLUME", &[]);
            commands::run(cluster, "A", job)
        }
        _ => turn.migd("start JOB --allow-stale 24h --empty-volumes", &[RUNNING]).inspect_err(|said| {
            remedies::clear_divergence(&turn, said);
        }),
    });
    eventually(|| discard_replaced_volumes(cluster, job));
    let (facts, numbers) = eventually(|| observe(cluster, job));
    eventually(|| copies::excuse_stale_starts(cluster, job));
    let mut known = job.known();
    facts.into_iter().for_each(|fact| known.history.allow(fact));
    known.reset_writes(numbers);
    known.superseded.clear();
    known.is_lost = false;
}

/// `--empty-volumes` keeps a lost volume while a node has a part of it, which only a request may delete.
fn discard_replaced_volumes(cluster: &Cluster, job: &Job) -> Result<(), String> {
    let mut volumes = cluster.list("A", "volume ls")?;
    volumes.retain(|volume| volume["name"] == job.volume);
    if volumes.len() < 2 {
        return Ok(());
    }
    let mut ids = volumes.iter().filter(|volume| volume["job"] != job.name).filter_map(|volume| volume["id"].as_str());
    ids.try_for_each(|id| cluster.migd("A", &format!("volume rm --force {id}")))
}

/// Returns a job to its directory, which lacks the writes since the conversion, so that later rounds have directories too.
fn revert_conversion(cluster: &Cluster, job: &Job, is_lost: bool) {
    let Some(volume) = job.known().converted.take() else { return };
    let turn = Turn::new(cluster, "A", job);
    eventually(|| turn.migd("rm -f JOB", &[]));
    // A failed conversion may have left none.
    let _ = cluster.migd("A", &format!("volume rm --force {volume}"));
    eventually(|| {
        commands::run(cluster, "A", job).inspect_err(|said| {
            remedies::clear_divergence(&turn, said);
            if is_lost {
                let _ = turn.migd("volume rm --force VOLUME", &[]);
            }
        })
    });
    let (_, numbers) = eventually(|| observe(cluster, job));
    job.known().reset_writes(numbers);
}

/// Checks the definition and the data of a job that runs.
fn check_service(cluster: &Cluster, job: &Job) -> Result<(), String> {
    let (facts, numbers) = observe(cluster, job)?;
    let stored = HashSet::<_>::from_iter(&numbers);
    assert_eq!(stored.len(), numbers.len(), "job {} has repeated a write", job.name);
    copies::excuse_stale_starts(cluster, job)?;
    let missing = Vec::from_iter(job.known().acknowledged.iter().copied().filter(|(it, _)| !stored.contains(it)));
    // The event of a failover comes a moment after the start.
    if !missing.is_empty() {
        return Err(format!("job {} has lost the acknowledged writes {missing:?}", job.name));
    }
    conclude(job, &facts)?;
    cluster.query("A", &format!("cp {}:/srv/view/file {}.seen", job.name, job.file))?;
    job.write(cluster)?;
    let Some(side) = job.find(cluster, "A")?.and_then(|row| row.pointer("/containers/1").cloned()) else {
        return Ok(());
    };
    if side["state"] != "running" {
        cluster.migd("A", &format!("start {}/side", job.name))?;
    }
    let written = job.known().acknowledged.last().map(|(number, _)| *number);
    match job.read_side(cluster)?.into_iter().any(|number| Some(number) == written) {
        true => Ok(()),
        false => Err(format!("the containers of job {} don't share its volume", job.name)),
    }
}

fn observe(cluster: &Cluster, job: &Job) -> Result<([Fact; 6], Vec<u64>), String> {
    let (state, (version, mut numbers)) = (state_of(cluster, job)?, job.read(cluster)?);
    // A write that was never synced may read as zeros.
    numbers.retain(|number| *number != 0);
    let row = job.find(cluster, "A")?.unwrap_or_default();
    let limit = row["restart_policy"].as_str().and_then(|policy| policy.strip_prefix("on-failure:")?.parse().ok());
    let limit = limit.ok_or_else(|| format!("job {} has another policy: {row}", job.name))?;
    let engine = row["tcp"].as_str().unwrap_or_default().parse()?;
    let label = Fact::Label(row["labels"]["turn"].as_str().map_or(0, |value| value.parse().expect("a number")));
    let policy = Fact::HasPolicy(job.has_policy(cluster)?);
    Ok(([Fact::State(state), Fact::Version(version), Fact::Limit(limit), Fact::Engine(engine), label, policy], numbers))
}

fn conclude(job: &Job, facts: &[Fact]) -> Result<(), String> {
    job.known().history.conclude(facts).map_err(|error| format!("job {}: {error}", job.name))
}
