//! A cluster of an earlier release with jobs in every state is upgraded node by node, under an open connection.

use lab::Disks;
use tests::counter::Counter;
use tests::python::expect;
use tests::wait::wait_until;

use super::mixed::{FOURTH, Mixed, Release, THIRD};

const JOBS: [&str; 7] = ["running", "stopped", "exited", "moved", "started-on", "restarting", "checkpointed"];
/// Fails at once while its volume has the file `fail`.
const PROGRAM: &str = "[ ! -e /mnt/fail ] && exec sleep 1000";

#[track_caller]
fn migd(lab: &Mixed, line: &str, more: &[&str]) -> String {
    expect(&lab.fixture, "A", &[&line.split(' ').collect::<Vec<_>>(), more].concat(), 0)
}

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

fn upgrade_with_jobs(release: Release) {
    let mut lab = Mixed::new(release, 3, Disks::Separate);
    let mut counter = Counter::new(&lab.fixture, lab.fixture.serve_redis());
    let (root, file) = (lab.fixture.path("root"), lab.fixture.path("job"));
    lab.fixture.sh("A", &format!("mkdir -p {root}/bin; cp /bin/busybox {root}/bin; for p in sh cat sleep; do ln -s busybox {root}/bin/$p; done"));
    for (index, job) in JOBS.into_iter().enumerate() {
        let storage = match index % 3 {
            0 => format!("-v {job}:/mnt"),
            1 => format!("--rootfs {root}"),
            _ => format!("-v /srv/{job}:/mnt"),
        };
        migd(
            &lab,
            &format!("run -d --node B --name {job} --restart=unless-stopped --stop-timeout 0 -w / {storage} -- sh -c"),
            &[PROGRAM],
        );
        migd(&lab, &format!("exec {job} sh -c"), &[&format!("busybox mkdir -p /mnt; echo {job} >/mnt/data")]);
    }
    for line in [
        "stop stopped started-on restarting",
        "kill -s KILL exited",
        "move moved C",
        "stop moved",
        "start started-on --on A",
    ] {
        migd(&lab, line, &[]);
    }
    lab.fixture.sh("B", "touch /srv/restarting/fail");
    migd(&lab, "start restarting", &[]);
    migd(&lab, "checkpoint checkpointed -o", &[&file]);

    for node in ["B", "A", "C"] {
        lab.upgrade(&[node]);
        counter.steps(50);
    }
    lab.fixture.sh("B", "rm /srv/restarting/fail");
    migd(&lab, "restore", &[&file]);
    for job in JOBS {
        let find = || {
            serde_json::from_str::<api::JobView>(&lab.fixture.migd_output("A", &["inspect", "--json", job]))
                .expect("JSON")
        };
        let address = find().address;
        migd(&lab, "start", &[job]);
        wait_until("the job's start", || find().pid.is_some());
        migd(&lab, "move", &[job, if find().node == "C" { "A" } else { "C" }]);
        migd(&lab, "stop", &[job]);
        migd(&lab, "start --on B", &[job]);
        assert_eq!((migd(&lab, "exec", &[job, "cat", "/mnt/data"]).trim(), find().address), (job, address));
        counter.steps(10);
    }
    migd(&lab, "addr check", &[]);
}
