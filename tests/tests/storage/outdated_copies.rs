//! No copy goes stale silently: that of a read-only mount follows its origin, and a directory that has left is retired.

use tests::cli::{assert_says, migd, output};
use tests::python::Python;
use tests::wait::wait_or_explain;
use tests::{Fixture, cases};

const REFUSED: i32 = 3;

fn in_job(fixture: &Fixture, script: &str) -> String {
    fixture.migd_output("A", &["exec", "job", "sh", "-ec", script])
}

fn await_origin(fixture: &Fixture) {
    let list = |top| format!("cd {top}; find . -printf '%p %y %m %l\\n' | sort; find . -type f | sort | xargs cat");
    let (expected, seen) = (fixture.sh("A", &list("/srv/keys")), || {
        tests::fixture::text(&fixture.try_migd("A", &["exec", "job", "sh", "-c", &list("/mnt")]).stdout)
    });
    wait_or_explain(|| format!("the job has\n{}instead of\n{expected}", seen()), || seen() == expected);
}

fn a_read_only_directory_follows_its_origin(fixture: &Fixture) {
    fixture.sh(
        "A",
        "mkdir /srv/keys; cd /srv/keys; mkdir -p same gone/deep kind; echo 1 | tee same/x gone/deep/x a b kind/x",
    );
    let mut job = Python::start(fixture, "A", "job", &["-v", "/srv/keys:/mnt:ro"]);
    job.run("os.chdir('/mnt')");
    migd(fixture, "move job B", 0);
    let unchanged = in_job(fixture, "stat -c '%i %z' /mnt/same/x");
    fixture.sh(
        "A",
        "cd /srv/keys; rm -r gone kind b; ln -s /etc kind; echo 22 >a; mkdir new; echo 3 >new/x; chmod 700 same",
    );
    await_origin(fixture);
    assert_eq!(in_job(fixture, "stat -c '%i %z' /mnt/same/x"), unchanged);
    fixture.sh("A", "cd /srv/keys; cp -p a /tmp/a; echo 44 >a; touch -r /tmp/a a");
    await_origin(fixture);
    // The job returns to the origin's node before it has this change.
    fixture.sh("A", "echo 5 >/srv/keys/a");
    migd(fixture, "move job A", 0);
    fixture.sh("A", "rm -r /srv/keys/*");
    await_origin(fixture);
    assert_eq!(job.run("os.listdir()"), "[]");
}

fn a_copy_outlasts_the_disk_of_its_origin(fixture: &Fixture) {
    // The mount point is as old as the disk's content.
    fixture.sh(
        "A",
        "cd /srv; mkdir disk; time=$(stat -c %y disk); mount -t tmpfs disk disk; echo 1 >disk/file; touch -d \"$time\" disk",
    );
    migd(fixture, "run -d --name job --stop-timeout 0 -w / -v /srv/disk:/mnt:ro sleep 1000", 0);
    migd(fixture, "move job B", 0);
    fixture.sh("A", "umount -l /srv/disk");
    fixture.wait_until("the daemon notices it", || fixture.state_logs().contains("mount point of a missing disk"));
    assert_eq!(in_job(fixture, "cat /mnt/file"), "1\n");
}

fn a_directory_that_has_left_is_retired_until_it_returns(fixture: &Fixture) {
    migd(fixture, "run -d --name job --stop-timeout 0 -w / -v /srv/shop sleep 1000", 0);
    in_job(fixture, "echo 1 >/srv/shop/orders");
    let inode = fixture.sh("A", "stat -c %i /srv/shop/orders");
    migd(fixture, "move job B", 0);
    let retired = fixture.await_retirement("A", "/srv/shop");
    assert_eq!(fixture.sh("A", &format!("test ! -e /srv/shop; cat {retired}/orders")), "1\n");
    assert_says(&output(fixture, "volume inspect --json /srv/shop"), &["\"stale\"", &retired]);
    // Neither name lets a job use it.
    assert_says(&migd(fixture, "run --rm cat /srv/shop/orders", 125), &["/srv/shop on node A is a stale copy"]);
    assert_says(&migd(fixture, &format!("run --rm -v {retired} true"), 125), &["in use by job job"]);

    // A service of the node has made its directory again.
    fixture.sh("A", "mkdir /srv/shop");
    in_job(fixture, "echo 2 >>/srv/shop/orders");
    migd(fixture, "move job A", 0);
    assert_eq!(fixture.sh("A", &format!("test ! -e {retired}; cat /srv/shop/orders")), "1\n2\n");
    assert_eq!(fixture.sh("A", "stat -c %i /srv/shop/orders"), inode);

    fixture.sh("B", &format!("echo by hand >{}/notes", fixture.await_retirement("B", "/srv/shop")));
    let refusal = migd(fixture, "move job B", REFUSED);
    let remedy = refusal.split_once("run on node B: ").and_then(|(_, rest)| rest.split(';').next()).expect(&refusal);
    fixture.sh("B", &format!("echo earlier >/srv/shop.notes.old; {remedy}"));
    assert_eq!(fixture.sh("B", "cat /srv/shop/orders /srv/shop.notes.old* | sort"), "1\n2\nby hand\nearlier\n");
    migd(fixture, "move job B", 0);
}

#[test]
fn no_copy_passes_for_the_current_data() {
    cases!(&Fixture::new();
        a_read_only_directory_follows_its_origin,
        a_copy_outlasts_the_disk_of_its_origin,
        a_directory_that_has_left_is_retired_until_it_returns,
    );
}
