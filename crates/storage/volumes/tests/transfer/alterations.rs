//! Changes that other programs make to a copy are noticed before it is used, and repaired.

use std::fs;

use volumes::Location;

use super::links::{change, content, image, open, refresh, standby};
use super::snapshot::assert_same;
use super::support::{Link, Node, OWNER, directory, isolated, pair, sh};

const FILES: &str = "mkdir -p d/e; echo one >top; echo two >d/inner; echo three >d/e/deep";
/// Each change, and the file that only the copy has afterwards.
const CHANGES: [(&str, Option<&str>); 12] = [
    ("rm top", None),
    ("rm d/e/deep", None),
    ("rm -r d", None),
    ("mv top d/moved", None),
    ("mv d other", None),
    ("chmod 777 d/inner", None),
    ("chmod 777 .", None),
    ("chattr +i d/inner", None),
    ("mkdir d/new", None),
    ("echo own >d/new", Some("d/new")),
    ("time=$(stat -c %y top); echo own >top; touch -d \"$time\" top", Some("top")),
    ("python3 -Sc 'import mmap, os\nmmap.mmap(os.open(\"top\", 2), 0)[:3] = b\"own\"'", Some("top")),
];

fn alter(node: &Node, location: &Location, script: &str) {
    let copy = open(node, location);
    sh(&format!("cd {}; {script}", copy.proc_path().display()));
}

/// Makes each change while the link is open, and while it is closed.
fn notice_and_repair(a: &Node, b: &Node, location: &Location) {
    a.sh("true");
    change(&open(a, location), FILES);
    let is_altered = || open(b, location).is_altered(OWNER).unwrap();
    let rounds = CHANGES.into_iter().flat_map(|case| [(case, true), (case, false)]);
    let mut own = None;
    for ((script, next_own), is_open) in rounds.chain([(("", None), false)]) {
        let (mut transfer, target) = standby(a, b, location);
        refresh(&mut transfer).unwrap_or_else(|error| panic!("before {script}: {error}"));
        assert_same(&content(a, location), &content(b, location), &format!("before {script}"));
        assert!(!is_altered(), "before {script}");
        let saved = Vec::from_iter(transfer.take_rescued().iter().map(|it| fs::read(it.join(own.unwrap())).unwrap()));
        assert_eq!(saved, Vec::from_iter(own.map(|_| b"own\n".to_vec())), "before {script}");
        own = next_own;
        if is_open {
            alter(b, location, script);
            let error = refresh(&mut transfer).and_then(|_| transfer.last_round()).expect_err(script);
            assert!(error.is_transient() && error.to_string().contains("another program"), "{script}: {error}");
        }
        drop(transfer);
        target.join().unwrap();
        if !is_open && !script.is_empty() {
            alter(b, location, script);
        }
        assert_eq!(is_altered(), !script.is_empty(), "{script}");
    }
}

#[test]
fn changes_to_the_standby_of_a_directory_are_repaired() {
    isolated(|| notice_and_repair(&Node::on_ext4("a"), &Node::on_ext4("b"), &directory()));
}

#[test]
fn changes_to_the_standby_of_an_image_are_repaired() {
    isolated(|| notice_and_repair(&Node::on_tmpfs("a"), &Node::on_tmpfs("b"), &image()));
}

#[test]
fn changes_to_a_standby_without_events_are_repaired() {
    isolated(|| notice_and_repair(&Node::on_ext4("a"), &Node::on_tmpfs("b"), &directory()));
}

#[test]
fn a_standby_that_has_left_its_path_takes_no_point() {
    isolated(|| {
        let (a, b) = pair(FILES);
        let (mut transfer, _target) = standby(&a, &b, &directory());
        refresh(&mut transfer).unwrap();
        sh("mv b/srv b/elsewhere");
        refresh(&mut transfer).unwrap_err();
    });
}

#[test]
fn a_migration_fails_if_its_target_loses_a_file() {
    isolated(|| {
        let (a, b) = pair(FILES);
        for script in ["rm d/inner", "echo >top", "mv d other"] {
            let mut link = Link::planned(&a, &b);
            link.transfer.round().unwrap();
            // A shim does this.
            b.sh("touch d/ghost; rm d/ghost; chown root d");
            link.transfer.round().unwrap();
            b.sh(script);
            assert!(link.transfer.last_round().expect_err(script).is_transient());
            link.abort();
        }
    });
}
