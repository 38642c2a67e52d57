//! No entry of a layer reaches a canary directory outside the image's root.

use std::fs;
use std::path::Path;

use images::ErrorKind;
use tar::EntryType;

use crate::builder::{Draft, Layer};
use crate::fixture::Fixture;
use crate::tree;

#[test]
fn entries_stay_inside_the_root() {
    let fixture = Fixture::new();
    let canary = fixture.path("canary");
    fs::create_dir(&canary).unwrap();
    fs::write(canary.join("file"), "canary").unwrap();
    let before = tree::describe(&canary);
    let absolute = canary.to_str().unwrap();
    let relative = format!("{}{absolute}", "../".repeat(20));
    let links = || {
        let file = format!("{absolute}/file");
        Layer::new().symlink("absolute", absolute).symlink("relative", &relative).symlink("file", &file)
    };
    let writes = |mut layer: Layer| {
        for parent in ["absolute", "relative", absolute, &relative] {
            layer = layer.file(&format!("{parent}/.wh.file"), "").file(&format!("{parent}/.wh..wh..opq"), "");
        }
        for parent in ["absolute", "relative", absolute, &relative] {
            layer = layer.file(&format!("{parent}/file"), "changed").directory(&format!("{parent}/new"));
        }
        layer = layer.link("link-to-link", "file").owner(7, 7).xattr("trusted.a", "b").symlink("owned", absolute);
        layer.file("file", "changed").owner(7, 7).entry(EntryType::Directory, "absolute", 0o700, b"")
    };

    // The first layer is unpacked directly, and the others through an overlay.
    for layers in [vec![writes(links())], vec![links(), writes(Layer::new())]] {
        let tree = tree::of_image(&fixture.add(&Draft::new(&layers), None));
        assert!(tree.contains_key(&Path::new(&absolute[1..]).join("new")));
        assert!(tree[Path::new("link-to-link")].target.is_some());
    }
    for target in ["absolute/file", "relative/file", &format!("{absolute}/file"), &format!("{relative}/file"), ".."] {
        let draft = Draft::new(&[links().link("stolen", target)]);
        assert_eq!(fixture.refuse(&fixture.layout(&draft), "hard link's target").kind(), ErrorKind::Invalid);
    }
    for (layer, phrase) in [
        (Layer::new().file(".wh...", ""), "invalid whiteout"),
        (Layer::new().symlink(".", absolute), "the root must be a directory"),
        (Layer::new().symlink("loop", "loop").file("loop/file", ""), "symbolic links"),
    ] {
        assert_eq!(fixture.refuse(&fixture.layout(&Draft::new(&[layer])), phrase).kind(), ErrorKind::Invalid);
    }
    tree::assert_equal(&tree::describe(&canary), &before);
}

#[test]
fn attributes_of_overlayfs_are_dropped() {
    let fixture = Fixture::new();
    let base =
        Layer::new().xattr("trusted.overlay.redirect", "/other").directory("directory").file("directory/kept", "");
    let top = Layer::new().xattr("trusted.overlay.opaque", "y").directory("directory");
    let image = fixture.add(&Draft::new(&[base, top]), None);
    assert!(tree::describe(&image.layers()[0])[Path::new("directory")].xattrs.is_empty());
    assert!(tree::of_image(&image).contains_key(Path::new("directory/kept")));
}
