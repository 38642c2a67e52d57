//! The previous release and this one keep each other's standby copies, and exchange a job with binds and several
//! containers. Copies of all kinds survive an upgrade.

use api::{JobState, JobView, unix_ms};
use lab::Disks;
use tests::cli::{assert_says, expect, retry};
use tests::wait::wait_until;

use super::mixed::{FIFTH, FOURTH, Mixed, Release};

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_job_and_its_standby_copy_swap_releases() {
    let mut lab = Mixed::new(FIFTH, 2, Disks::Separate);
    lab.upgrade(&["B"]);
    let (fixture, root) = (&lab.fixture, lab.fixture.path("root"));
    let migd = |line: &str| expect(fixture, "A", &Vec::from_iter(line.split(' ')), 0);
    fixture.sh("A", &format!("mkdir {root} /srv/site; cp /bin/busybox {root}; echo text > /srv/site/page"));
    for options in ["--name web --standby auto --standby-interval 1s", "--job web --name second -v /srv/site:/site:ro"]
    {
        migd(&format!("run -d {options} -v /srv/data:/data --rootfs {root} /busybox sleep 1000"));
    }
    for standby in ["B", "A"] {
        migd(&format!("exec web/second /busybox touch /data/{standby}"));
        wait_until("the copy is refreshed", || fixture.file_on(standby, format!("/srv/data/{standby}")).exists());
        migd(&format!("move web {standby}"));
        assert_eq!(migd("exec web/second /busybox cat /site/page"), "text\n");
    }
    assert_eq!(migd("exec web /busybox ls /data"), "A\nB\n");
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_job_fails_over_after_its_copies_were_upgraded() {
    fail_over_after_upgrade(FIFTH, |lab, node| lab.upgrade(&[node]));
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_job_fails_over_to_the_copies_that_the_fourth_release_has_stored() {
    fail_over_after_upgrade(FOURTH, |lab, node| {
        if node == "D" {
            lab.migd("stop db", &[]);
            lab.upgrade_at_once();
            retry(&lab.fixture, "A", "start db");
        }
    });
}

/// `upgrade` is called for each node, and first for node D.
fn fail_over_after_upgrade(release: Release, upgrade: impl Fn(&mut Mixed, &str)) {
    let mut lab = Mixed::new(release, 4, Disks::Separate);
    let migd = |lab: &Mixed, line: &str| lab.migd(line, &[]);
    let write = |lab: &Mixed, name: &str| {
        migd(lab, &format!("exec db touch /srv/managed/{name} /srv/files/{name}"));
        migd(lab, "exec db sync -f /srv/managed /srv/files");
    };
    let await_job = |lab: &Mixed, node: &str, standby: &str| {
        let since_ms = Some(unix_ms());
        wait_until(&format!("job db is protected on node {node} by node {standby}"), || {
            let jobs: Vec<JobView> =
                serde_json::from_slice(&lab.try_migd("A", &["ps", "--json"]).stdout).unwrap_or_default();
            jobs.iter().any(|job| {
                let copy = job.standby.as_ref().filter(|it| it.node.as_deref() == Some(standby));
                (job.state, job.node.as_str()) == (JobState::Running, node)
                    && job.witness.is_some()
                    && copy.is_some_and(|copy| copy.since_ms > since_ms)
            })
        });
    };
    let files =
        |lab: &Mixed| ["/srv/managed", "/srv/files"].map(|it| migd(lab, &format!("exec db ls -I lost+found {it}")));
    let protected = "--standby C --standby-interval 1s --allow-stale 1h --failover auto";

    // Node A gets stale copies, B superseded ones, C the current ones and D the standby copies.
    migd(&lab, "run -d --name db -w / -v data:/srv/managed -v /srv/files --restart=always sleep infinity");
    migd(&lab, "move db B");
    migd(&lab, &format!("update {protected} db"));
    write(&lab, "1");
    await_job(&lab, "B", "C");
    lab.fixture.lab.cut_power("B").unwrap();
    wait_until("the job fails over", || migd(&lab, "events --since 1h --filter event=failover").contains("db"));
    migd(&lab, "update --standby D db");
    lab.fixture.reboot("B");
    wait_until("node B has set its copies aside", || migd(&lab, "events --since 1h").matches("set_aside").count() == 2);
    write(&lab, "2");
    await_job(&lab, "C", "D");

    for node in ["D", "A", "C", "B"] {
        upgrade(&mut lab, node);
        write(&lab, node);
        await_job(&lab, "C", "D");
    }
    assert_says(&migd(&lab, "volume ls"), &["A (stale", "D (standby", "superseded-data"]);
    lab.fixture.lab.cut_power("C").unwrap();
    await_job(&lab, "D", "A");
    assert_eq!(files(&lab), ["1\n2\nA\nB\nC\nD\n"; 2]);
    migd(&lab, "volume revert db");
    assert_eq!((lab.job("db").node.as_str(), files(&lab)), ("B", ["1\n"; 2].map(str::to_owned)));
}
