//! A consistent copy stays usable, however little room its file system has and wherever its replacement breaks off.

use std::sync::mpsc;
use std::time::Duration;

use volumes::CopyState;
use volumes::transfer::Backlog;

use super::links::{change, content, image, open, refresh, standby, state};
use super::snapshot::assert_same;
use super::support::{Link, Node, OWNER, directory, isolated, sh};

/// Each of these frees 15 MB of the volume and fills as much, which an image of 32 MB can't hold at once.
const RELOADS: [&str; 6] = [
    ": >z; head -c 15M /dev/urandom >a",
    "fallocate -p -l 15M a; head -c 15M /dev/urandom >z",
    "mv z y; truncate -s 5000 y; head -c 15M /dev/urandom >a",
    "rm a; fallocate -l 15M y",
    "fallocate -p -l 15M y; touch z; fallocate -n -l 15M z",
    "truncate -s 0 z; head -c 15M /dev/urandom >b",
];

fn migrate(from: &Node, to: &Node) {
    let mut link = Link::new(from, to);
    assert_eq!(link.transfer.plan_tree(&[OWNER], &image(), &image()).unwrap(), None);
    link.transfer.last_round().unwrap();
    link.commit();
    assert_same(&content(from, &image()), &content(to, &image()), "after a migration");
}

#[test]
fn space_is_freed_before_it_is_used() {
    isolated(|| {
        let [a, b, c] = ["a", "b", "c"].map(Node::on_tmpfs);
        let tree = open(&a, &image());
        change(&tree, "head -c 15M /dev/urandom >z");
        migrate(&a, &c);
        let (mut transfer, _target) = standby(&a, &b, &image());
        refresh(&mut transfer).unwrap();
        for script in RELOADS {
            change(&tree, script);
            refresh(&mut transfer).unwrap_or_else(|error| panic!("{script}: {error}"));
            assert_same(&content(&a, &image()), &content(&b, &image()), script);
            migrate(&a, &c);
        }
    });
}

#[test]
fn a_refresh_that_does_not_fit_changes_nothing() {
    isolated(|| {
        sh("mkfs.ext4 -q -b 4096 -N 64 b.disk 16M");
        let (a, b) = (Node::on_ext4("a"), Node::on_disk("b"));
        a.sh("head -c 6M /dev/urandom >table");
        sh("mkdir b/srv");
        let cases = [
            ("head -c 6M /dev/urandom >more", "MB"),
            ("fallocate -l 20M more", "MB"),
            ("mkdir more; cd more; touch $(seq 100)", "inodes"),
        ];
        for (script, lack) in cases {
            let (mut transfer, target) = standby(&a, &b, &directory());
            // Overwriting needs no room.
            a.sh("rm -rf more; head -c 6M /dev/urandom | dd of=table conv=notrunc");
            refresh(&mut transfer).unwrap();
            let point = a.snapshot();
            a.sh(&format!("echo changed | dd of=table conv=notrunc; {script}"));
            let error = refresh(&mut transfer).unwrap_err().to_string();
            assert!(error.contains("the copy stays as it is") && error.contains(lack), "{script}: {error}");
            drop(transfer);
            target.join().unwrap();
            assert_eq!(state(&b, &directory()), CopyState::Stale);
            assert_same(&point, &b.snapshot(), script);
            a.sh("rm -r more");
        }
    });
}

#[test]
fn an_interrupted_fetch_leaves_the_old_copy_usable() {
    isolated(|| {
        let [a, b] = ["a", "b"].map(Node::on_tmpfs);
        let tree = open(&a, &image());
        change(&tree, "head -c 1M /dev/urandom >table; echo >old");
        migrate(&a, &b);
        let before = content(&b, &image());
        change(&tree, "head -c 1M /dev/urandom >table; rm old; echo >new");
        for bytes in [3_000, 500_000, usize::MAX] {
            let mut link = Link::breaking_after(bytes, &a, &b);
            link.transfer.set_idle();
            let planned = link.transfer.plan_tree(&[OWNER], &image(), &image());
            if planned.and_then(|_| link.transfer.last_round()).is_ok() {
                link.commit();
                break;
            }
            link.abort();
            assert_ne!(state(&b, &image()), CopyState::Partial);
            assert_same(&before, &content(&b, &image()), "after an interruption");
        }
        assert_eq!(state(&b, &image()), CopyState::Complete);
        assert_same(&content(&a, &image()), &content(&b, &image()), "after the fetch");
        let born = |node| open(node, &image()).status(b"new").unwrap().unwrap().born;
        assert_eq!(born(&a), born(&b));
    });
}

#[test]
fn a_pause_never_waits_for_the_link_and_the_journal_is_bounded() {
    isolated(|| {
        let [a, b] = ["a", "b"].map(Node::on_tmpfs);
        a.sh("echo >table");
        let (mut transfer, _target) = standby(&a, &b, &directory());
        refresh(&mut transfer).unwrap();
        let point = b.snapshot();
        for fill in ["a", "b", "c", "d", "e"] {
            // This is more than a capture keeps in memory.
            a.sh(&format!("yes {fill} | head -c 34M >table"));
            let (end_pause, pause_ended) = mpsc::channel();
            transfer.limit_capture(Duration::from_secs(1000), move || end_pause.send(()).unwrap());
            transfer.capture().unwrap();
            pause_ended.try_recv().unwrap();
        }
        transfer.approach_point().unwrap();
        assert_eq!(transfer.approach_point().unwrap(), Backlog::Excessive);
        assert_same(&point, &b.snapshot(), "without a commit");
        // An abandoned capture has left nothing out.
        transfer.capture().unwrap();
        transfer.commit_point().unwrap();
        assert_same(&a.snapshot(), &b.snapshot(), "after a commit");
    });
}

#[test]
fn a_full_image_is_refreshed_and_migrates() {
    isolated(|| {
        let [a, b] = ["a", "b"].map(Node::on_tmpfs);
        let tree = open(&a, &image());
        let (mut transfer, _target) = standby(&a, &b, &image());
        // The copy gets these files in another order than the source, and so has more extents.
        change(&tree, "for n in $(seq 40); do head -c 40k /dev/urandom >$n; done".replace(';', "\n").as_str());
        refresh(&mut transfer).unwrap();
        let fill = "dd if=/dev/urandom of=dump bs=4k oflag=append conv=notrunc || true";
        change(&tree, &format!("rm $(seq 1 2 40); {fill}; {fill}"));
        refresh(&mut transfer).unwrap();
        assert_same(&content(&a, &image()), &content(&b, &image()), "after a refresh");
        change(&tree, &format!("rm dump $(seq 2 4 40); {fill}; {fill}"));
        transfer.set_migrating(true).unwrap();
        transfer.last_round().unwrap();
        assert_same(&content(&a, &image()), &content(&b, &image()), "after a migration");
    });
}

#[test]
fn a_migration_needs_no_margin_on_the_standbys_disk() {
    isolated(|| {
        let [a, b] = ["a", "b"].map(Node::on_ext4);
        a.sh("echo >table");
        sh("mkdir b/srv");
        let (mut transfer, _target) = standby(&a, &b, &directory());
        refresh(&mut transfer).unwrap();
        sh("fallocate -l $(($(df -B1 --output=avail b | tail -1) - 1100000)) b/other");
        a.sh("head -c 1M /dev/urandom >table");
        transfer.set_migrating(true).unwrap();
        transfer.last_round().unwrap();
        assert_same(&a.snapshot(), &b.snapshot(), "after the migration");
    });
}
