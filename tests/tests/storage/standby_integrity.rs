//! Neither `migd cp`, other programs, file flags nor a full volume spoil a standby copy, or the job that gets it.

use std::io::Write;
use std::process::{Child, Stdio};

use tests::Fixture;
use tests::cli::{assert_says, migd, retry, words};
use tests::fixture::text;
use tests::python::Python;
use tests::wait::wait_until;

use super::standby::{await_refresh, status};

const STANDBY: &str = "--standby auto --standby-interval 1s";

fn in_job(fixture: &Fixture, script: &str) -> String {
    fixture.migd_output("A", &["exec", "job", "--", "sh", "-ec", script])
}

/// Begins to replace `/media/table` through a node, and stalls halfway.
fn stalled_copy(fixture: &Fixture, via: &str) -> Child {
    let directory = fixture.path("upload");
    fixture.sh(
        "A",
        &format!("mkdir -p {directory}; cd {directory}; yes new | head -c 1M >table; tar -cf ../in.tar table"),
    );
    let mut copy = fixture.migd(via, &["cp", "-", "job:/media"]);
    let mut copy = copy.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    copy.stdin.as_mut().unwrap().write_all(&std::fs::read(fixture.path("in.tar")).unwrap()[..600_000]).unwrap();
    wait_until("the copy has begun", || in_job(fixture, "ls -A /media").contains(".migd-"));
    copy
}

#[test]
fn a_slow_copy_into_a_job_fails_whole_and_leaves_no_file() {
    let mut fixture = Fixture::new();
    migd(&fixture, &format!("run -d --name job --stop-timeout 0 -v /srv/data:/media {STANDBY} sleep infinity"), 0);
    in_job(&fixture, "echo old >/media/table");
    for (via, target) in [("A", "B"), ("A", "A")] {
        let mut copy = stalled_copy(&fixture, via);
        await_refresh(&fixture, target);
        assert_eq!(fixture.sh(target, "ls -A /srv/data"), "table\n");
        migd(&fixture, &format!("move job {target}"), 0);
        let _input = copy.stdin.take();
        let failed = copy.wait_with_output().unwrap();
        assert!(!failed.status.success());
        assert_says(&text(&failed.stderr), &["has interrupted the copy", "nothing was changed"]);
        for node in ["A", "B"] {
            assert_eq!(fixture.sh(node, "cd /srv/data*; ls -A; cat table"), "table\nold\n");
        }
    }

    let copy = stalled_copy(&fixture, "A");
    migd(&fixture, "volume prune", 0);
    fixture.lab.kill_daemon("A").unwrap();
    assert!(!copy.wait_with_output().unwrap().status.success());
    fixture.lab.restart_daemon("A").unwrap();
    wait_until("the temporary file is gone", || retry(&fixture, "A", "exec job ls -A /media") == "table\n");
}

#[test]
fn a_changed_standby_copy_is_repaired_or_not_used() {
    let mut fixture = Fixture::with_nodes(3);
    let options = "--standby C --standby-interval 1h --restart always";
    fixture.sh("B", "mkdir -p /srv/data/base; echo rows >/srv/data/base/table; echo keys >/srv/data/index");
    migd(&fixture, &format!("run -d --name job --node B --stop-timeout 0 -v /srv/data {options} sleep infinity"), 0);
    wait_until("there is a copy", || status(&fixture).since_ms.is_some());

    // No refresh is due for an hour.
    fixture.sh("C", "rm /srv/data/base/table; echo notes >/srv/data/index");
    wait_until("the copy is repaired", || migd(&fixture, "events", 0).contains("status=repaired"));
    assert_says(&migd(&fixture, "events", 0), &["status=failed", "was changed by another program"]);
    let volumes = fixture.lab.control("C").with_file_name("volumes");
    assert_eq!(fixture.sh("C", &format!("cat {}/*.rescued/*/index", volumes.display())), "notes\n");
    fixture.sh("C", "rm /srv/data/index");
    migd(&fixture, "move job C", 0);
    assert_eq!(in_job(&fixture, "cat /srv/data/base/table /srv/data/index"), "rows\nkeys\n");

    migd(&fixture, "update --standby B --standby-interval 1s job", 0);
    await_refresh(&fixture, "B");
    fixture.lab.kill_daemon("B").unwrap();
    fixture.sh("B", "rm /srv/data/base/table");
    fixture.lab.cut_power("C").unwrap();
    fixture.lab.restart_daemon("B").unwrap();
    retry(&fixture, "A", "node forget C");
    assert_says(&migd(&fixture, "volume ls", 0), &["B (partial, changed by another program)"]);
    let refusal = migd(&fixture, "run --rm --node B -v /srv/data --allow-stale 1h ls /srv/data", 125);
    assert_says(&refusal, &["was changed by another program", "--allow-stale any"]);
    assert_says(&migd(&fixture, "run --rm --node B -v /srv/data --allow-stale any cat /srv/data/index", 0), &["keys"]);
}

#[test]
fn file_flags_and_a_full_volume_migrate_with_a_standby_copy() {
    let fixture = Fixture::new();
    migd(&fixture, "volume create data --size 32m", 0);
    let options = format!("-v data:/media -v /srv/data {STANDBY}");
    let mut job = Python::start(&fixture, "A", "job", &words(&options, &[]));
    job.run("audit = os.open('/media/audit', os.O_WRONLY | os.O_CREAT)");
    in_job(&fixture, "cd /srv/data; echo key >key; chattr +id key; chattr +aA /media/audit .");
    let flags = || in_job(&fixture, "lsattr -d /media/audit /srv/data /srv/data/key");
    let before = flags();
    for target in ["B", "A", "B"] {
        await_refresh(&fixture, target);
        in_job(&fixture, "rm -f /media/dump; sync -f /media; echo line >>/media/audit; sync /media/audit");
        in_job(&fixture, "dd if=/dev/urandom of=/media/dump bs=4k || sync /media/dump");
        if target == "A" {
            assert_eq!(await_refresh(&fixture, target).error, None);
        }
        migd(&fixture, &format!("move job {target}"), 0);
        assert_eq!(flags(), before);
    }
    assert_eq!(in_job(&fixture, "cat /media/audit"), "line\n".repeat(3));
    job.kill(&fixture);
    retry(&fixture, "A", "volume rm --force data /srv/data");
    fixture.sh("A", "rm -rf /srv/data");
}

#[test]
fn a_job_that_keeps_renaming_a_large_directory_gets_refreshes() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &words(&format!("-v data:/media {STANDBY}"), &[]));
    job.run("import itertools, threading, time; os.chdir('/media'); os.mkdir('release-0')");
    job.run("for number in range(5000): os.mknod(f'release-0/{number}')");
    job.run(
        "def deploy():\n for n in itertools.count(): os.rename(f'release-{n}', f'release-{n + 1}'); time.sleep(0.02)",
    );
    job.run("threading.Thread(target=deploy).start()");
    for target in ["B", "A"] {
        await_refresh(&fixture, target);
        wait_until("a refresh sends only the renames", || await_refresh(&fixture, target).sent_bytes < 10_000);
        migd(&fixture, &format!("move job {target}"), 0);
    }
    assert_eq!(job.run("len(os.listdir('.'))"), "1");
}
