//! Release 0.4.0 and this one keep each other's standby copies, and exchange a job with binds and several containers.

use lab::Disks;
use tests::python::expect;
use tests::wait::wait_until;

use super::mixed::{FOURTH, Mixed};

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_job_and_its_standby_copy_swap_releases() {
    let mut lab = Mixed::new(FOURTH, 2, Disks::Separate);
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
