//! The merged tree of an image equals the one that umoci unpacks.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::Path;

use images::Origin;
use tar::EntryType;

use crate::builder::{Compression, Draft, Layer};
use crate::fixture::{Fixture, sh};
use crate::tree::{self, Tree};

/// `cap_dac_override,cap_fowner=ep`, whose mask is a newline.
pub const CAPABILITY: [u8; 20] = [1, 0, 0, 2, b'\n', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// `user::rwx,user:7:r-x,group::r-x,mask::r-x,other::r-x`.
fn acl() -> Vec<u8> {
    let entries = [(1u16, 7u16, u32::MAX), (2, 5, 7), (4, 5, u32::MAX), (0x10, 5, u32::MAX), (0x20, 5, u32::MAX)];
    let entries =
        entries.map(|(tag, mode, id)| [&tag.to_le_bytes()[..], &mode.to_le_bytes(), &id.to_le_bytes()].concat());
    [2u32.to_le_bytes().to_vec(), entries.concat()].concat()
}

#[rustfmt::skip]
pub fn layers() -> [Layer; 3] {
    let long = "n".repeat(200);
    let base = Layer::new()
        .owner(3, 4).xattr("user.root", "r").entry(EntryType::Directory, "./", 0o751, b"")
        .directory("usr").directory("usr/bin").symlink("bin", "usr/bin").symlink("absolute", "/usr/../usr")
        .owner(5, 6).xattr("security.capability", CAPABILITY).entry(EntryType::Regular, "usr/bin/ping", 0o6755, b"ping")
        .pax("mtime", "1500000000.25").file("usr/bin/a", "a".repeat(600_000)).link("usr/bin/b", "usr/bin/a")
        .owner(3_000_000, 8).xattr("user.kept", "k").file("usr/bin/lower", "lower")
        .owner(9, 9).xattr("trusted.link", "t").symlink("usr/dangling", "nowhere")
        .directory("dev").entry(EntryType::Char, "dev/null", 0o666, b"").entry(EntryType::Fifo, "dev/fifo", 0o620, b"")
        .xattr("user.old", "o").entry(EntryType::Directory, "tmp", 0o1777, b"").file("tmp/kept", "kept")
        .xattr("system.posix_acl_default", acl()).directory("acl").file("acl/file", "").directory("acl/directory")
        .directory("opaque").file("opaque/old", "").directory("opaque/sub").file("opaque/sub/old", "")
        .directory("gone").directory("gone/deep").file("gone/deep/file", "").file("removed", "")
        .directory("becomes-file").file("becomes-file/child", "").file("becomes-directory", "")
        .directory("recreated").file("recreated/old", "").symlink("link-becomes-directory", "usr")
        .raw(EntryType::GNULongName, "long", 0, long.as_bytes()).raw(EntryType::Regular, "short", 0o600, b"long")
        .pax("mtime", "-1.5").file("before-1970", "").file("twice", "first").file("twice", "second");
    let middle = Layer::new()
        .file("bin/through-link", "1").file("absolute/through-link", "2").link("usr/bin/upper", "bin/lower")
        .directory("opaque/sub").file("opaque/sub/new", "").file("opaque/.wh..wh..opq", "").file("opaque/new", "")
        // umoci leaves the current time on a directory whose content an opaque whiteout has changed.
        .directory("opaque/sub")
        .file(".wh.gone", "").file(".wh.removed", "").file(".wh.never-existed", "").file("nowhere/.wh.file", "")
        .file("becomes-file", "file").directory("becomes-directory").directory("link-becomes-directory")
        .file(".wh.recreated", "").directory("recreated").file("recreated/new", "")
        .file("same-layer", "").file(".wh.same-layer", "")
        .owner(1, 1).xattr("user.new", "n").entry(EntryType::Directory, "tmp/", 0o2770, b"");
    let top = Layer::new().directory("gone").file("/removed", "again").file("usr/bin/.wh.through-link", "");
    [base, middle, top]
}

fn unpacked_by_umoci(fixture: &Fixture, draft: &Draft) -> Tree {
    draft.write(&fixture.path("reference"));
    sh(&fixture.path(""), "umoci unpack --image reference:latest bundle");
    tree::describe(&fixture.path("bundle/rootfs"))
}

#[test]
fn every_compression_gives_umocis_tree() {
    let expected = unpacked_by_umoci(&Fixture::new(), &Draft::new(&layers()));
    assert_eq!(expected[Path::new("usr/bin/ping")].xattrs["security.capability"], CAPABILITY);
    for compression in [Compression::Gzip, Compression::Zstd, Compression::None] {
        let fixture = Fixture::new();
        let image = fixture.add(&Draft::compressed(&layers(), compression), None);
        tree::assert_equal(&tree::of_image(&image), &expected);
    }
}

#[test]
fn implicit_parents_and_an_opaque_root_equal_umocis() {
    let fixture = Fixture::new();
    let draft = Draft::new(&[
        Layer::new().file("hidden/by/opaque", ""),
        Layer::new().file("a/b/c", "").file(".wh..wh..opq", "").symlink("dangling", "/x/../y/z"),
        Layer::new().owner(0, 9).entry(EntryType::Directory, "shared", 0o2775, b""),
        Layer::new().file("dangling/file", "").file("shared/implicit/file", "").file("a/d/e", ""),
    ]);
    let mut trees = [tree::of_image(&fixture.add(&draft, None)), unpacked_by_umoci(&fixture, &draft)];
    // umoci gives implicit directories the current time.
    for file in trees.iter_mut().flat_map(Tree::values_mut).filter(|file| file.content.is_none()) {
        file.mtime = (0, 0);
    }
    tree::assert_equal(&trees[0], &trees[1]);
}

#[test]
fn an_image_built_by_umoci_equals_its_bundle() {
    let fixture = Fixture::new();
    sh(
        &fixture.path(""),
        "umoci init --layout built; umoci new --image built:v1; umoci unpack --image built:v1 work
        mkdir -p work/rootfs/etc/old extra; echo 1 > work/rootfs/etc/old/a; echo 2 > work/rootfs/b; echo 3 > extra/c
        umoci repack --refresh-bundle --image built:v1 work
        rm work/rootfs/b; chown 7:8 work/rootfs/etc; umoci repack --image built:v1 work
        umoci insert --opaque --image built:v1 extra /etc; umoci unpack --image built:v1 bundle",
    );
    let image = fixture.import(&Origin::of_path(&fixture.path("built")).unwrap()).unwrap();
    assert_eq!(image.layers().len(), 3);
    tree::assert_equal(&tree::of_image(&image), &tree::describe(&fixture.path("bundle/rootfs")));
}

#[test]
fn an_image_without_layers_has_one_empty_read_only_directory() {
    let fixture = Fixture::new();
    let image = fixture.add(&Draft::new(&[]), None);
    assert_eq!((image.layers().len(), image.info().layers, tree::of_image(&image).len()), (1, 0, 1));
    let root = image.mount().unwrap();
    let error = fs::write(format!("/proc/self/fd/{}/file", root.as_raw_fd()), "").unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
}

#[test]
fn an_image_may_have_127_layers() {
    let fixture = Fixture::new();
    // Unmounting an overlay syncs its file system, which takes long while other tests write to it.
    crate::fixture::with_tmpfs(&fixture.path("memory"), "", || {
        let store = images::Store::open(&fixture.path("memory/store")).unwrap();
        let layers: Vec<_> = (0..127).map(|number| Layer::new().file(&number.to_string(), "")).collect();
        let source = fixture.source(&Draft::compressed(&layers, Compression::None), None);
        let (image, _) = crate::fixture::transfer(source, &store, &mut |_| Ok(())).unwrap();
        assert_eq!(tree::of_image(&image).len(), 128);
    });
}
