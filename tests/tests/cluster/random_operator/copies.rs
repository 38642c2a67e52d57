//! Starts on stale copies, and the data that they leave behind.

use std::collections::HashSet;

use fastrand::Rng;
use tests::wait::eventually;

use super::cluster::{Cluster, NODES};
use super::commands::{Attempt, RUNNING, Turn};
use super::jobs::{Job, unique_number};
use super::remedies::{self, Obstacles};

/// Gives up the writes that are newer than the data on which an event says that the job has started. A former
/// instance that went on acknowledging writes would still be noticed.
pub fn excuse_stale_starts(cluster: &Cluster, job: &Job) -> Result<(), String> {
    let events = cluster.events()?;
    let known = &mut *job.known();
    for event in events.iter().filter(|event| event.job.as_deref().is_some_and(|name| name.starts_with(job.name))) {
        let is_of_data = event.attributes.get("volume").is_none_or(|volume| !volume.starts_with("layer-"));
        if !is_of_data || !known.seen_events.insert((event.time_ms, event.action.clone())) {
            continue;
        }
        if event.action == "failover" {
            known.history.allow_overridden();
        } else if event.action == "stale_start" {
            let age_ms: u64 = event.attributes["data_age_ms"].parse().expect("a number");
            cluster.log(&format!("job {} has started on data that was {age_ms} ms old", job.name));
            let lost =
                known.acknowledged.extract_if(.., |(_, at_ms)| (event.time_ms - age_ms..event.time_ms).contains(at_ms));
            let lost = lost.map(|(number, _)| number).collect();
            known.superseded.push(lost);
        }
    }
    Ok(())
}

/// Serves the volumes of the jobs that are down with the node `lost`: by their own starts, or by rescue jobs.
pub fn rescue(cluster: &Cluster, jobs: &[Job], lost: &str, rng: &mut Rng) {
    for job in jobs.iter().filter(|job| job.is_ordinary()) {
        let via = NODES.into_iter().rfind(|node| *node != lost).expect("there are three nodes");
        let row = eventually(|| job.find(cluster, via)).unwrap_or_default();
        if row["node"] != lost {
            continue;
        }
        let turn = Turn::new(cluster, via, job);
        if rng.bool() {
            let attempt = Attempt::of(&turn, "start JOB --allow-stale 1s", &[RUNNING]);
            remedies::follow(cluster, job, &attempt, Obstacles::LostNode, rng);
            continue;
        }
        // While the job has its claim, a directory would become another volume.
        if row["state"] != "exited" {
            continue;
        }
        let number = unique_number();
        let line = |options: &str| {
            format!("run --rm --name JOB-rescue -v VOLUME:/mnt {options} -- {}", job.appending_program(number))
        };
        let Some(options) = turn.migd(&line(""), &[]).err().and_then(|said| remedies::options(&said)) else { continue };
        // An operator has changed that copy.
        if options.contains(remedies::ANY_AGE) {
            continue;
        }
        let rescued = turn.migd(&line(&options), &[]);
        // An automatic failover may have given the volume to the job itself since the refusal.
        if rescued.as_ref().is_err_and(|said| said.contains(&format!("is in use by job {} on node", job.name))) {
            eventually(|| match job.find(cluster, via)? {
                Some(row) if row["node"] != lost => Ok(()),
                row => Err(format!("job {} keeps its volume, but hasn't failed over: {row:?}", job.name)),
            });
            continue;
        }
        rescued.expect("the options that migd recommends start the job");
        let mut known = job.known();
        known.acknowledged.push((number, api::unix_ms()));
        // Its node doesn't restart it on another job's data.
        known.history.allow(super::commands::DOWN);
    }
}

/// Returns a job that runs to the copies that its last failover has left, and back. Those have the writes that it has lost.
pub fn visit_superseded(cluster: &Cluster, job: &Job) {
    let (turn, lost) = (Turn::new(cluster, "A", job), std::mem::take(&mut job.known().superseded));
    let read = || eventually(|| job.find(cluster, "A").and_then(|_| job.read(cluster))).1;
    let before = read();
    // The balancer may be moving the job, and the remedy is to wait for that.
    let is_postponed = |said: &String| said.contains("can't be stopped while it is migrating");
    let reverted = eventually(|| match cluster.said("A", &format!("volume revert {}", job.name)) {
        said if is_postponed(&said) => Err(said),
        said => Ok(said),
    });
    let Some(replaced) = reverted.split("keeps the replaced data as ").nth(1).and_then(|it| it.split('"').next())
    else {
        let has_no_choice = ["has a superseded copy", "several runs"].iter().any(|words| reverted.contains(words));
        assert!(has_no_choice, "job {} isn't reverted: {reverted}", job.name);
        return;
    };
    cluster.log(&format!("job {} was reverted, and has left {replaced}", job.name));
    if let [lost] = &lost[..] {
        let both = HashSet::<u64>::from_iter(read().into_iter().chain(before));
        assert!(lost.iter().all(|number| both.contains(number)), "no copy of job {} has all of {lost:?}", job.name);
    }
    let returned = eventually(|| match turn.migd(&format!("volume revert JOB {replaced}"), &[RUNNING]) {
        Err(said) if is_postponed(&said) => Err(said),
        result => Ok(result),
    });
    returned.expect("the job returns to its data");
}

/// Deletes the superseded copies, which migd never does.
pub fn discard_superseded(cluster: &Cluster) {
    for volume in eventually(|| cluster.list("A", "volume ls")) {
        if let Some(name) = volume["name"].as_str().filter(|name| name.starts_with("superseded-")) {
            eventually(|| cluster.migd("A", &format!("volume rm {name}")));
        }
    }
    for node in NODES {
        let paths = "/srv/ledgers/*.superseded-* /srv/ledgers/*.old*";
        cluster.sh(node, &format!("{}; rm -rf {paths}", unprotect(paths))).expect("the node is up");
    }
}

/// A command that lets these directories be removed, if they exist.
pub fn unprotect(paths: &str) -> String {
    format!("chattr -R -ia {paths} 2>/dev/null || true")
}
