//! The content and metadata that reach the target, and the bytes sent for them.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::MetadataExt;

use volumes::{CopyState, ImageSpec, Location};

use super::snapshot::{assert_same, snapshot};
use super::support::{Link, Node, OWNER, Python, directory, isolated, migrate, pair, settle, sh};

/// Relies on timestamps alone; [`crate::transfer::tracking`] has the other case.
fn write_through_a_mapping(a: &Node, b: &Node) {
    a.sh("head -c 65536 /dev/urandom > mapped");
    migrate(a, b);
    migrate(b, a);
    let mut job = Python::in_directory(&a.data());
    job.run("memory = mmap.mmap(os.open('mapped', os.O_RDWR), 0); memory[:3] = b'one'");
    settle();
    let mut link = Link::planned(a, b);
    link.transfer.disable_tracking();
    link.transfer.round().unwrap();
    job.run("memory[:3] = b'two'");
    link.transfer.last_round().unwrap();
    assert_eq!(&fs::read(b.data().join("mapped")).unwrap()[..3], b"two");
    link.abort();
    // The page is already dirty, so this write doesn't update the timestamps.
    job.run("memory[:3] = b'six'");
    migrate(a, b);
}

#[test]
fn a_write_through_a_mapping_arrives() {
    isolated(|| write_through_a_mapping(&Node::on_ext4("a"), &Node::on_ext4("b")));
}

#[test]
fn a_write_through_a_mapping_on_tmpfs_arrives() {
    isolated(|| write_through_a_mapping(&Node::on_tmpfs("a"), &Node::on_tmpfs("b")));
}

#[test]
fn other_content_with_equal_size_and_mtime_arrives() {
    isolated(|| {
        let write = |text: &str| format!("echo {text} > file; touch -d @1000 file");
        let (a, b) = pair(&write("one"));
        migrate(&a, &b);
        b.sh(&write("two"));
        let mut link = Link::planned(&b, &a);
        link.transfer.round().unwrap();
        assert_eq!(a.sh("cat file"), "two\n");
        b.sh(&write("six"));
        link.finish(&b, &a);
    });
}

#[test]
fn allocated_space_stays_allocated_and_holes_stay_holes() {
    isolated(|| {
        let (a, b) = pair(
            "fallocate -l 1M reserved; touch beyond; fallocate -n -l 1M beyond; head -c 1M /dev/zero > zeros
             truncate -s 8M sparse; echo end >> sparse; truncate -s 16K filled; echo x 1<> filled",
        );
        migrate(&a, &b);
        let kilobytes = |node: &Node, name| node.data().join(name).metadata().unwrap().blocks() / 2;
        assert_eq!(["reserved", "beyond", "zeros", "sparse"].map(|name| kilobytes(&b, name)), [1024, 1024, 1024, 4]);
        // These commands change the allocation but not the content.
        b.sh("fallocate -p -l 512K reserved; truncate -s 0 beyond; fallocate -p -o 4K -l 4K zeros
              dd if=/dev/zero of=filled bs=4K seek=1 count=1 conv=notrunc");
        migrate(&b, &a);
        assert_eq!(["reserved", "beyond", "zeros", "filled"].map(|name| kilobytes(&a, name)), [512, 0, 1020, 8]);
    });
}

#[test]
fn space_that_is_preallocated_on_tmpfs_stays_allocated() {
    isolated(|| {
        let (a, b) = (Node::on_tmpfs("a"), Node::on_tmpfs("b"));
        a.sh("fallocate -l 1M reserved");
        migrate(&a, &b);
        assert_eq!(b.data().join("reserved").metadata().unwrap().blocks(), 2048);
    });
}

#[test]
fn a_renamed_or_linked_file_is_not_sent_again() {
    isolated(|| {
        let (a, b) = pair("mkdir d; for name in one two d/inner; do head -c 1M /dev/urandom > $name; done");
        settle();
        let mut link = Link::planned(&a, &b);
        link.transfer.round().unwrap();
        a.sh("mv d e");
        assert_eq!(link.transfer.round().unwrap().read_bytes, 0, "a renamed directory's files are unchanged");
        a.sh("mv one x; mv two one; mv x two; ln one e/link; echo more >> one");
        assert!(link.finish(&a, &b).sent_bytes < 50_000);
        b.sh("mv two e/renamed; ln e/inner another");
        assert!(migrate(&b, &a).sent_bytes < 50_000);
    });
}

#[test]
fn subdirectories_of_swapped_directories_keep_their_metadata() {
    isolated(|| {
        let (a, b) = pair("mkdir -p one/inner two/inner; chmod 700 one/inner");
        settle();
        let mut link = Link::planned(&a, &b);
        link.transfer.round().unwrap();
        a.sh("mv one x; mv two one; mv x two");
        link.finish(&a, &b);
    });
}

#[test]
fn a_rename_takes_no_inode_of_a_full_image() {
    isolated(|| {
        let (a, b) = (Node::on_tmpfs("a"), Node::on_tmpfs("b"));
        let image = Location::Image(ImageSpec::new(OWNER.to_owned(), 16 << 20, 0));
        let ours = a.storage.open_or_create(&image).unwrap();
        let root = ours.proc_path();
        fs::write(root.join("old"), "text").unwrap();
        let mut link = Link::new(&a, &b);
        assert_eq!(link.transfer.plan_tree(&[OWNER], &image, &image).unwrap(), None);
        link.transfer.round().unwrap();
        fs::rename(root.join("old"), root.join("new")).unwrap();
        assert!((0..2000).any(|number| fs::write(root.join(number.to_string()), "").is_err()));
        link.transfer.last_round().unwrap();
        link.commit();
        let theirs = b.storage.open(&image).unwrap().unwrap();
        assert_same(&snapshot(&root, true), &snapshot(&theirs.proc_path(), true), "in the image");
    });
}

#[test]
fn short_and_long_extended_attributes_arrive() {
    isolated(|| {
        let (a, b) = pair("touch file");
        for (path, length) in [(a.data(), 3), (a.data().join("file"), 1000)] {
            rustix::fs::setxattr(path, "user.a", &vec![7; length], rustix::fs::XattrFlags::empty()).unwrap();
        }
        migrate(&a, &b);
    });
}

#[test]
fn parents_get_the_owner_and_mode_of_the_source() {
    isolated(|| {
        let (a, b) = pair("chown 12:34 ..; chmod 2751 ..; chown 56:78 .; chmod 710 .");
        migrate(&a, &b);
        assert_eq!(b.sh("stat -c '%u:%g %a' .. ."), "12:34 2751\n56:78 710\n");
    });
}

#[test]
fn a_copy_that_runs_out_of_space_leaves_nothing() {
    isolated(|| {
        sh("mkdir b; mount -t tmpfs -o size=1M small b");
        let (a, b) = (Node::on_tmpfs("a"), Node::on_tmpfs("b"));
        a.sh("mkdir d; echo text > d/small");
        let fail = || {
            let mut link = Link::planned(&a, &b);
            assert_eq!(link.transfer.shortages(), []);
            a.sh("head -c 2M /dev/urandom > d/large");
            let error = link.transfer.round().unwrap_err();
            assert!(error.to_string().contains("d/large: No space left") && !error.is_transient(), "{error}");
            link.abort();
        };
        fail();
        assert_eq!(sh("ls -A b"), "");
        let mut link = Link::planned(&a, &b);
        assert_eq!(link.transfer.shortages().len(), 1);
        a.sh("rm d/large");
        link.transfer.round().unwrap();
        link.finish(&a, &b);
        migrate(&b, &a);
        fail();
        assert_eq!(b.sh("find . -type f"), "./d/small\n");
        let mark = b.storage.open(&directory()).unwrap().unwrap().mark().unwrap().unwrap();
        assert_eq!(mark.state, CopyState::Partial);
    });
}

#[test]
fn mounts_within_the_tree_may_differ() {
    isolated(|| {
        let (a, b) = pair(
            "mkdir ours theirs; mount -t tmpfs inner ours; echo one > ours/file; echo two > theirs/file
             truncate -s 1M sparse; echo end >> sparse",
        );
        b.sh("mkdir theirs; mount -t tmpfs inner theirs");
        let mut link = Link::planned(&a, &b);
        link.transfer.round().unwrap();
        a.sh("mv theirs/file out; mv sparse theirs/in");
        link.finish(&a, &b);
        b.sh("mv out ours/in; echo more >> ours/file");
        migrate(&b, &a);
    });
}

#[test]
fn a_mount_that_both_nodes_share_is_left_alone() {
    isolated(|| {
        let (a, b) = pair("mkdir shared; mount -t tmpfs inner shared; echo text > shared/file");
        b.sh(&format!("mkdir shared; mount --bind {}/shared shared", a.data().display()));
        let identity = || a.sh("stat -c '%i %z' shared/file; ls -A shared");
        let before = identity();
        let mut link = Link::planned(&a, &b);
        link.transfer.round().unwrap();
        link.abort();
        assert_eq!(migrate(&a, &b).files, 0);
        assert_eq!(identity(), before);
    });
}

#[test]
fn a_cancelled_copy_leaves_nothing() {
    isolated(|| {
        let (a, b) = pair("head -c 1M /dev/urandom > file");
        let mut link = Link::planned(&a, &b);
        assert_eq!(link.transfer.estimated_bytes(), 1 << 20);
        let mut allowed: u64 = 100_000;
        link.transfer.set_pacer(move |bytes| {
            allowed = allowed.checked_sub(bytes).ok_or(std::io::ErrorKind::TimedOut)?;
            Ok(())
        });
        assert_matches!(link.transfer.round(), Err(volumes::StorageError::Cancelled(_)));
        link.abort();
        assert!(!b.root.join("srv").exists());
    });
}
