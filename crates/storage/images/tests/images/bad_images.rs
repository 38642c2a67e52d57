//! A bad image gets a clear error and leaves nothing behind.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;

use images::{Digest, ErrorKind, Limits, Source, Store};
use serde_json::json;
use tar::EntryType;

use crate::builder::{Compression, Draft, Layer, blob_path};
use crate::fixture::{Fixture, transfer, with_tmpfs};
use crate::tree;

/// An image whose first layer is good.
fn over_base(layer: Layer, compression: Compression) -> Draft {
    Draft::compressed(&[Layer::new().file("base", ""), layer], compression)
}

fn sample(compression: Compression) -> Draft {
    over_base(Layer::new().file("file", "content".repeat(1000)), compression)
}

#[track_caller]
fn assert_invalid(fixture: &Fixture, draft: &Draft, phrase: &str) {
    assert_eq!(fixture.refuse(&fixture.layout(draft), phrase).kind(), ErrorKind::Invalid);
}

#[test]
fn a_source_with_a_damaged_blob() {
    let fixture = Fixture::new();
    let draft = sample(Compression::None);
    let (origin, blob) = (draft.write(&fixture.path("layout")), &draft.blobs[1].1);
    let mut changed = blob.clone();
    changed[2000] ^= 1;
    for damaged in [&changed[..], &blob[..2000]] {
        fs::write(blob_path(&fixture.path("layout"), blob), damaged).unwrap();
        assert_eq!(fixture.refuse(&origin, "wrong digest or size").kind(), ErrorKind::Invalid);
    }
    fs::remove_file(blob_path(&fixture.path("layout"), blob)).unwrap();
    fixture.refuse(&origin, "no such file");
}

#[test]
fn the_receiver_verifies_blobs_itself() {
    let (source, target) = (Fixture::new(), Fixture::new());
    let image = source.add(&sample(Compression::None), None);
    let (path, before) = (image.layers()[1].with_file_name("blob"), target.files());
    let blob = fs::read(&path).unwrap();
    let (mut changed, longer) = (blob.clone(), [&blob[..], b"x"].concat());
    changed[2000] ^= 1;
    for (damaged, phrase) in [(&changed[..], "wrong digest"), (&blob[..2000], "truncated"), (&longer, "longer")] {
        fs::write(&path, damaged).unwrap();
        let error = target.copy(Source::stored(&image)).unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(phrase), "{error}");
        assert_eq!(target.files(), before);
    }
}

#[test]
fn malformed_layers() {
    let fixture = Fixture::new();
    let mut draft = sample(Compression::Gzip);
    draft.config["rootfs"]["diff_ids"][1] = json!(Digest::of(b"other"));
    assert_invalid(&fixture, &draft, "wrong diff ID");
    for compression in [Compression::Gzip, Compression::Zstd] {
        let mut draft = sample(compression);
        draft.blobs[1].1.truncate(60);
        assert_invalid(&fixture, &draft, "corrupt or truncated");
    }
    let archive = sample(Compression::None).blobs.remove(1).1;
    assert_invalid(&fixture, &Draft::of_archives(&[archive[..2000].to_vec()], Compression::Gzip), "truncated");
    assert_invalid(&fixture, &Draft::of_archives(&[vec![b'x'; 2000]], Compression::Gzip), "invalid tar archive");
    assert_invalid(&fixture, &Draft::new(&[Layer::new().entry(EntryType::GNUSparse, "file", 0, b"")]), "sparse file");
    assert_invalid(&fixture, &over_base(Layer::new().file("base/file", ""), Compression::Gzip), "Not a directory");
}

#[test]
fn bad_configs() {
    let fixture = Fixture::new();
    for (key, value, phrase) in [
        ("architecture", json!("arm64"), "is for linux/arm64, and migd runs only linux/amd64"),
        ("os", json!("windows"), "is for windows/amd64"),
        ("comment", json!("x".repeat(Limits::CONFIG_BYTES)), "config is larger than the limit"),
        ("rootfs", json!({ "diff_ids": [] }), "manifest has 2 layers, and its config 0"),
        ("rootfs", json!({ "diff_ids": vec![Digest::of(b""); 128] }), "128 layers, and the limit is 127"),
        ("rootfs", json!({ "diff_ids": ["sha256:../.."] }), "invalid digest"),
    ] {
        let mut draft = sample(Compression::None);
        draft.config[key] = value;
        assert_invalid(&fixture, &draft, phrase);
    }
}

#[test]
fn layers_beyond_the_limits() {
    let limits = Limits { layer_bytes: 2 << 20, layer_entries: 3 };
    let fixture = Fixture::with_limits(limits);
    let large = Layer::new().file("large", vec![0; 3 << 20]);
    assert_invalid(&fixture, &over_base(large.clone(), Compression::None), "larger than the limit of 2097152 bytes");
    for (layer, phrase) in [
        (large, "larger than the limit of 2097152 bytes"),
        (Layer::new().file("a", "").file("b", "").file("c", "").file("d", ""), "limit of 3 entries"),
        (Layer::new().file("a/b/c/d", ""), "limit of 3 entries"),
        (Layer::new().pax("comment", vec![b'x'; 1 << 20]).file("a", ""), "extension headers exceed the limit"),
        (Layer::new().file(&"a/".repeat(256), ""), "255 components"),
    ] {
        assert_invalid(&fixture, &over_base(layer, Compression::Gzip), phrase);
    }
}

/// The layer is larger than the protocol's window, so the error must reach a sender that is still writing.
#[test]
fn a_full_disk_stops_the_sender_early() {
    let fixture = Fixture::new();
    let source = fixture.source(&over_base(Layer::new().file("large", vec![0; 32 << 20]), Compression::None), None);
    let disk = fixture.path("disk");
    with_tmpfs(&disk, "size=2m", || {
        let store = Store::open(&disk).unwrap();
        let files = || tree::describe(&disk).into_keys().collect::<Vec<_>>();
        let (before, mut sent_bytes) = (files(), 0);
        let mut progress = |progress: &images::Progress| {
            sent_bytes = progress.sent_bytes;
            Ok(())
        };
        let error = transfer(source, &store, &mut progress).unwrap_err();
        assert!(error.to_string().contains("No space left on device") && error.hint().is_some(), "{error}");
        assert!(sent_bytes < 20 << 20);
        assert_eq!(files(), before);

        let small = fixture.source(&sample(Compression::None), Some("small"));
        drop(transfer(small, &store, &mut |_| Ok(())).unwrap());
        fs::write(disk.join("filler"), vec![0; 2 << 20]).unwrap_err();
        assert_eq!(store.remove("small", &|_| None).unwrap().images.len(), 1);
    });
}

#[test]
fn an_oversized_frame() {
    let fixture = Fixture::new();
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    ours.write_all(b"M\xff\xff\xff\xff").unwrap();
    assert!(fixture.store.receive(theirs).unwrap_err().to_string().contains("invalid frame"));
}
