//! A job sees the same files as `umoci unpack` creates from its image, on the node that pulled it and after a migration.

use std::collections::BTreeSet;
use std::process::Command;

use super::site::{Site, source};

const JOB: &str = "tree";

/// Prints a line for each attribute of each file, except the files that a container engine provides. A hard link is
/// listed with the first name of its inode, whose number gets a prefix because awk would round it to 53 bits.
const LIST: &str = r#"
    cd /
    each() {
        find . \( -path ./proc -o -path ./sys -o -path ./dev -o -path ./etc/hosts -o -path ./etc/hostname \
            -o -path ./etc/resolv.conf \) -prune -o "$@"
    }
    each -type d -printf '%p: directory, mode %m, owner %U:%G\n'
    each ! -type d -printf '%p: type %y, mode %m, owner %U:%G, %s bytes, %n links, target %l\n'
    each -type f -printf '%p: modified %Ts\n'
    each -type f -exec md5sum {} +
    each -type f -links +1 -printf 'i%i %p\n' | sort | awk '$1 != inode { inode = $1; first = $2 } { print $2 ": is " first }'
    each -exec getfattr --no-dereference --dump --match - --encoding hex {} + |
        awk '/^# file: / { file = $3 } /=/ { print file ": " $0 }'
"#;

/// Changes files of the image in the ways that an overlay records differently.
const CHANGE: &str = "
    cd /opt/samples
    echo more >> attributes; chmod 600 capable; chown 56:78 sparse; setfattr -n user.added -v value empty
    rm fifo /etc/issue; rm -r replaced; mkdir replaced; mv private renamed; mv setuid sticky
    echo new > new; ln new new-link; ln -s new new-symlink
";

#[test]
#[ignore = "slow: needs images and umoci"]
fn gzip_layers_unpack_as_with_umoci() {
    equals_umoci("redis");
}

#[test]
#[ignore = "slow: needs images and umoci"]
fn zstd_layers_unpack_as_with_umoci() {
    equals_umoci("nginx");
}

#[test]
#[ignore = "slow: needs images and umoci"]
fn changes_to_the_files_of_the_image_migrate() {
    let site = start("redis");
    let original = list(&site);
    site.exec(JOB, &["sh", "-ec", CHANGE]);
    let changed = list(&site);
    assert_ne!(changed, original);
    for node in ["B", "A"] {
        site.move_job(JOB, node);
        assert_same(&list(&site), &changed, node);
    }
}

fn equals_umoci(tag: &str) {
    let site = start(tag);
    // umoci 0.4 can't read zstd.
    let unpack =
        "cd /srv; skopeo copy -q --dest-compress-format gzip $0 oci:gzip:it; umoci unpack --image gzip:it bundle";
    site.succeed("A", Command::new("sh").args(["-ec", unpack, &source(tag)]));
    let mut chroot = Command::new("chroot");
    chroot.args(["/srv/bundle/rootfs", "sh", "-ec", LIST]).env("LC_ALL", "C");
    let expected = site.succeed("A", &mut chroot);
    for sample in ["capable: security.capability=", "hard-link: is ./opt/samples/linked", "replaced/new:"] {
        assert!(expected.contains(sample), "the image lacks {sample:?}");
    }
    assert!(!expected.contains("replaced/old") && !expected.contains("samples/removed"));

    assert_same(&list(&site), &expected, "A");
    for node in ["B", "A"] {
        site.move_job(JOB, node);
        assert_same(&list(&site), &expected, node);
    }
}

/// Starts a job that runs as root and changes no file.
fn start(tag: &str) -> Site {
    let mut site = Site::with_images(&[tag]);
    let image = site.registry.name(tag);
    site.migd("A", &["run", "-d", "--name", JOB, "-u", "root", "--image", &image, "--", "sleep", "infinity"]);
    site.registry.stop();
    site
}

fn list(site: &Site) -> String {
    site.exec(JOB, &["sh", "-ec", LIST])
}

fn assert_same(found: &str, expected: &str, node: &str) {
    let [found, expected] = [found, expected].map(|list| list.lines().collect::<BTreeSet<_>>());
    let unexpected: Vec<_> = found.difference(&expected).take(30).collect();
    let missing: Vec<_> = expected.difference(&found).take(30).collect();
    assert!(found == expected, "on node {node}, unexpected: {unexpected:#?}\nmissing: {missing:#?}");
}
