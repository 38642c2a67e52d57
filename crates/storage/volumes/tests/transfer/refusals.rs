//! Data that a transfer must not modify.

use std::assert_matches;
use std::path::{Path, PathBuf};

use volumes::transfer::Conflict;
use volumes::{Baseline, Selection};

use super::snapshot::{assert_same, snapshot};
use super::support::{DATA, Link, Node, OWNER, Python, directory, isolated, migrate, pair, refusal, sh};

fn path(name: &str) -> PathBuf {
    Path::new(DATA).join(name)
}

/// Two nodes with clones of a disk on which `script` has filled the volume.
fn clones(script: &str) -> (Node, Node) {
    Node::on_ext4("original").sh(script);
    sh("umount original; cp original.disk a.disk; cp original.disk b.disk");
    (Node::on_disk("a"), Node::on_disk("b"))
}

#[test]
fn foreign_data_is_refused() {
    isolated(|| {
        let (a, b) = pair("echo one > file; touch -d @1000 file");
        b.sh("echo two > file; touch -d @1000 file");
        assert_eq!(refusal(&a, &b), Conflict::ForeignData(path("file")));
        b.sh("echo one > file; echo text > other");
        assert_eq!(refusal(&a, &b), Conflict::ForeignData(path("other")));
        b.sh("rm other");
        migrate(&a, &b);
    });
}

#[test]
fn a_copy_that_was_changed_by_hand_is_refused() {
    isolated(|| {
        let (a, b) = pair("echo one > file; touch -d @1000 file kept");
        migrate(&a, &b);
        a.sh("echo two > file; touch -d @1000 file");
        assert_eq!(refusal(&b, &a), Conflict::Changed(path("file")));
        a.sh("rm file");
        let mut link = Link::planned(&b, &a);
        link.transfer.round().unwrap();
        link.abort();
        a.sh("echo text > notes");
        assert_eq!(refusal(&b, &a), Conflict::Changed(path("notes")));
    });
}

#[test]
fn a_directory_in_use_is_refused() {
    isolated(|| {
        let (a, b) = clones("echo text > file");
        let mut user = Python::in_directory(&b.data());
        user.run("file = open('file')");
        assert_matches!(refusal(&a, &b), Conflict::InUse(file, Some(_)) if file == path("file"));
        user.run("file.close(); import socket; server = socket.socket(socket.AF_UNIX); server.bind('socket')");
        assert_eq!(refusal(&a, &b), Conflict::InUse(path("socket"), None));
        drop(user);
        migrate(&a, &b);
    });
}

#[test]
fn only_a_pristine_clone_is_replaced() {
    isolated(|| {
        let (a, b) = clones("echo one > changed; echo one > removed; echo one > kept");
        let items = a.storage.open(&directory()).unwrap().unwrap().scan(&Selection::all()).unwrap();
        a.storage.set_baseline(OWNER, &Baseline::of(&items)).unwrap();
        a.sh("echo two > changed; rm removed");
        b.sh("echo text > own");
        assert_eq!(refusal(&a, &b), Conflict::ForeignData(path("own")));
        b.sh("rm own");
        migrate(&a, &b);
    });
}

#[test]
fn a_mount_where_the_source_has_no_directory_is_refused() {
    isolated(|| {
        let (a, b) = pair("echo text > inner");
        b.sh("mkdir inner; mount -t tmpfs inner inner");
        assert_eq!(refusal(&a, &b), Conflict::MountPoint(path("inner")));
    });
}

#[test]
fn links_at_the_target_are_not_followed() {
    isolated(|| {
        let (a, b) = pair("mkdir d; echo new > d/file; echo new > file; echo old > linked");
        sh("mkdir b/srv b/outside; echo old > b/outside/file; ln -s ../outside b/srv/data");
        assert_eq!(refusal(&a, &b), Conflict::Diverted(DATA.into()));
        sh("rm b/srv/data");
        b.sh("ln -s ../../outside d; ln -s ../../outside/file file; ln ../../outside/file linked");
        let before = snapshot(&b.root.join("outside"), true);
        let mut link = Link::planned(&a, &b);
        a.sh("echo new > linked");
        link.transfer.round().unwrap();
        assert_same(&a.snapshot(), &b.snapshot(), "after a round");
        b.sh("rm -r d; ln -s ../../outside d");
        a.sh("echo newer > d/file");
        link.transfer.last_round().unwrap_err();
        link.abort();
        assert_same(&before, &snapshot(&b.root.join("outside"), true), "outside the volume");
    });
}

#[test]
fn the_probe_distinguishes_shared_from_cloned_storage() {
    isolated(|| {
        let (a, b) = clones("echo text > file");
        sh("mkdir c; mount --bind a c");
        for (target, is_shared) in [(b, false), (Node::on_tmpfs("c"), true)] {
            let (mut link, file) = (Link::new(&a, &target), path("file"));
            let (ours, theirs) = (a.storage.look_up(&file).unwrap(), link.transfer.look_up_one(&file).unwrap());
            assert_eq!(link.transfer.is_shared(&file, &ours, &theirs).unwrap(), is_shared);
            link.abort();
        }
        assert_eq!(sh("find a b -name '.migd*'"), "");
    });
}

#[test]
fn a_write_lease_is_not_broken() {
    isolated(|| {
        let (a, b) = pair("echo text > file");
        let mut link = Link::planned(&a, &b);
        let mut job = Python::in_directory(&a.data());
        job.run("file = os.open('file', os.O_RDWR); fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)");
        assert!(link.transfer.round().unwrap_err().to_string().contains("lease"));
        link.abort();
        let mut link = Link::new(&a, &b);
        link.transfer.plan_tree(&[OWNER], &directory(), &directory()).unwrap_err();
        link.transfer.is_equal(&path("file")).unwrap_err();
        link.abort();
        job.run("assert fcntl.fcntl(file, fcntl.F_GETLEASE) == fcntl.F_WRLCK");
    });
}
