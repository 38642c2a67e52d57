//! A cluster of an earlier release with jobs in every state is upgraded under an open connection.

use lab::Disks;
use tests::cli::{expect, migd, retry, words};
use tests::counter::Counter;
use tests::wait::wait_until;

use super::mixed::{FIFTH, FOURTH, Mixed, Release, THIRD};

const JOBS: [&str; 7] = ["running", "stopped", "exited", "moved", "started-on", "restarting", "checkpointed"];
/// Fails at once while its volume has the file `fail`.
const PROGRAM: &str = "[ ! -e /mnt/fail ] && exec sleep 1000";

#[test]
#[ignore = "slow: needs earlier releases"]
fn every_job_of_the_third_release_starts_moves_and_has_its_data_afterwards() {
    upgrade_with_jobs(THIRD);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn every_job_of_the_fourth_release_starts_moves_and_has_its_data_afterwards() {
    upgrade_with_jobs(FOURTH);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn every_job_of_the_fifth_release_starts_moves_and_has_its_data_afterwards() {
    upgrade_with_jobs(FIFTH);
}

fn upgrade_with_jobs(release: Release) {
    let mut lab = Mixed::new(release, 3, Disks::Separate);
    let mut counter = Counter::new(&lab.fixture, lab.serve_redis("redis", ""));
    let (root, file) = (lab.fixture.path("root"), lab.fixture.path("job"));
    lab.fixture.sh("A", &format!("mkdir -p {root}/bin; cp /bin/busybox {root}/bin; for p in sh cat sleep; do ln -s busybox {root}/bin/$p; done"));
    for (index, job) in JOBS.into_iter().enumerate() {
        let storage = match index % 3 {
            0 => format!("-v {job}:/mnt"),
            1 => format!("--rootfs {root}"),
            _ => format!("-v /srv/{job}:/mnt"),
        };
        let options = format!("--node B --name {job} --restart=unless-stopped --stop-timeout 0 -w / {storage}");
        lab.migd(&format!("run -d {options} -- sh -c"), &[PROGRAM]);
        lab.migd(&format!("exec {job} sh -c"), &[&format!("busybox mkdir -p /mnt; echo {job} >/mnt/data")]);
    }
    for line in [
        "stop stopped started-on restarting",
        "kill -s KILL exited",
        "move moved C",
        "stop moved",
        "start started-on --on A",
    ] {
        lab.migd(line, &[]);
    }
    lab.fixture.sh("B", "touch /srv/restarting/fail");
    lab.migd("start restarting", &[]);
    lab.migd("checkpoint checkpointed -o", &[&file]);

    if release.version == FIFTH.version {
        for node in ["B", "A", "C"] {
            lab.upgrade(&[node]);
            counter.steps(50);
        }
    } else {
        lab.upgrade_at_once();
        counter.steps(50);
        // Its shim is too old to migrate it.
        retry(&lab.fixture, "A", "restart running");
    }
    lab.fixture.sh("B", "rm /srv/restarting/fail");
    expect(&lab.fixture, "A", &words("restore", &[&file]), 0);
    for job in JOBS {
        let find = || {
            serde_json::from_str::<api::JobView>(&lab.fixture.migd_output("A", &["inspect", "--json", job]))
                .expect("JSON")
        };
        let address = find().address;
        expect(&lab.fixture, "A", &words("start", &[job]), 0);
        wait_until("the job's start", || find().pid.is_some());
        expect(&lab.fixture, "A", &words("move", &[job, if find().node == "C" { "A" } else { "C" }]), 0);
        expect(&lab.fixture, "A", &words("stop", &[job]), 0);
        expect(&lab.fixture, "A", &words("start --on B", &[job]), 0);
        assert_eq!(
            (expect(&lab.fixture, "A", &words("exec", &[job, "cat", "/mnt/data"]), 0).trim(), find().address),
            (job, address)
        );
        counter.steps(10);
    }
    migd(&lab.fixture, "addr check", 0);
}
