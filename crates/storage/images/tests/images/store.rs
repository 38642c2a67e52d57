//! Transfers between stores, names, removal, interruptions and concurrency.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Barrier;
use std::{fs, thread};

use images::{Digest, ErrorKind, Image, Source};

use crate::builder::{Compression, Draft, Layer};
use crate::fixture::{Fixture, transfer, unused};
use crate::tree;

/// An image with a common base and its own top layer.
fn version(top: &str, compression: Compression) -> Draft {
    Draft::compressed(&[Layer::new().file("base", "base"), Layer::new().file("top", top)], compression)
}

fn add(fixture: &Fixture, top: &str, name: Option<&str>) -> Image {
    fixture.add(&version(top, Compression::Gzip), name)
}

#[test]
fn only_missing_layers_are_sent() {
    let (source, target) = (Fixture::new(), Fixture::new());
    let old = target.add(&version("1", Compression::Zstd), Some("app"));
    let draft = version("2", Compression::Gzip);
    drop(source.add(&draft, Some("app")));
    let image = source.add(&draft, Some("app:2"));

    let mut last = None;
    let mut progress = |progress: &images::Progress| {
        last = Some(progress.clone());
        Ok(())
    };
    let (copy, bytes) = transfer(Source::stored(&image), &target.store, &mut progress).unwrap();
    let (last, blob) = (last.unwrap(), &draft.blobs[1].1);
    assert_eq!((bytes, last.layer, last.layers, last.digest), (blob.len() as u64, 0, 1, Digest::of(blob)));
    assert_eq!((last.bytes, last.total_bytes, last.sent_bytes, last.missing_bytes), (bytes, Some(bytes), bytes, bytes));
    assert_eq!(copy.layers()[0], old.layers()[0]);
    tree::assert_equal(&tree::of_image(&copy), &tree::of_image(&image));
    assert_eq!(old.info().names, ["docker.io/library/app:latest"]);
    assert_eq!(copy.info().names, ["docker.io/library/app:2"]);
    assert_eq!(target.copy(Source::stored(&image)).unwrap().1, 0);

    // The copy's base is another blob than the original's.
    let third = Fixture::new();
    tree::assert_equal(&tree::of_image(&third.copy(Source::stored(&copy)).unwrap().0), &tree::of_image(&image));
}

#[test]
fn a_layer_larger_than_the_window_arrives() {
    let fixture = Fixture::new();
    let draft = Draft::compressed(&[Layer::new().file("large", vec![7; 17 << 20])], Compression::None);
    let image = fixture.add(&draft, None);
    assert_eq!(fs::metadata(image.layers()[0].join("large")).unwrap().len(), 17 << 20);
}

#[test]
fn removal_respects_names_leases_and_jobs() {
    let fixture = Fixture::new();
    let (store, kind) = (&fixture.store, |result: images::Result<_>| result.map(drop).unwrap_err().kind());
    drop(add(&fixture, "1", Some("a")));
    let (first, second) = (add(&fixture, "1", Some("b")), add(&fixture, "2", Some("c")));
    let (first_id, size_bytes, base) = (first.id().clone(), first.info().size_bytes, first.layers().remove(0));

    let removed = store.remove("a", &unused).unwrap();
    assert_eq!((removed.untagged, removed.images), (vec!["docker.io/library/a:latest".into()], vec![]));
    assert_eq!(kind(store.remove("a:latest", &unused)), ErrorKind::NotFound);
    assert_eq!(kind(store.remove("b:latest", &unused)), ErrorKind::InUse);
    drop(first);
    let error = store.remove("b", &|_| Some("web".into())).unwrap_err();
    assert!(error.kind() == ErrorKind::InUse && error.to_string().contains("job web"));
    // A job that starts during the check has held a lease.
    assert_eq!(kind(store.remove("b", &|id| store.get(id).unwrap().and(None))), ErrorKind::InUse);

    let removed = store.remove(first_id.short(), &unused).unwrap();
    assert_eq!(removed.images, [first_id]);
    assert!((1..size_bytes).contains(&removed.freed_bytes) && base.exists());
    drop(second);
    store.remove("c", &unused).unwrap();
    assert!(store.list().unwrap().is_empty() && !base.exists());
}

#[test]
fn pruning_skips_what_is_named_or_used() {
    let fixture = Fixture::new();
    let [unnamed, used, named] = ["1", "2", "3"].map(|top| add(&fixture, top, Some("app")).id().clone());
    let leased = add(&fixture, "4", None);
    let in_use = |id: &Digest| (*id == used).then(|| "web".to_owned());
    assert_eq!(fixture.store.prune(false, &in_use).unwrap().images, [unnamed]);
    assert_eq!(fixture.store.prune(true, &in_use).unwrap().images, [named]);
    drop(leased);
    assert_eq!(fixture.store.prune(true, &unused).unwrap().images.len(), 2);
    assert_eq!(fs::read_dir(fixture.path("store/layers")).unwrap().count(), 0);
}

#[test]
fn a_prefix_must_be_unique() {
    let fixture = Fixture::new();
    let drafts = (0..).map(|number| version(&format!("{number}"), Compression::None));
    let ids: Vec<_> = drafts
        .filter(|draft| draft.id().hex().starts_with('a'))
        .take(2)
        .map(|draft| fixture.add(&draft, None).id().clone())
        .collect();
    assert_eq!(fixture.store.find("a").unwrap_err().kind(), ErrorKind::Ambiguous);
    for reference in [ids[0].short(), ids[0].hex(), &ids[0].to_string()] {
        assert_eq!(*fixture.store.find(reference).unwrap().unwrap().id(), ids[0]);
    }
    assert!(["", "b", "sha256:", "No name"].iter().all(|reference| fixture.store.find(reference).unwrap().is_none()));
}

#[test]
fn opening_keeps_images_and_removes_leftovers() {
    let mut fixture = Fixture::new();
    drop(add(&fixture, "1", Some("app")));
    let (files, list) = (fixture.files(), fixture.store.list().unwrap());
    fs::create_dir_all(fixture.path("store/tmp/0/tree/half")).unwrap();
    fs::create_dir_all(fixture.path("store/layers").join(Digest::of(b"orphan").hex()).join("tree")).unwrap();
    fixture.reopen();
    assert_eq!((fixture.files(), fixture.store.list().unwrap()), (files, list));
}

/// A stream that breaks after a number of written bytes.
struct Breaking(UnixStream, usize);

impl Read for Breaking {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Breaking {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let length = self.0.write(&buffer[..buffer.len().min(self.1)])?;
        self.1 -= length;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn an_interrupted_transfer_leaves_nothing() {
    let (source, target) = (Fixture::new(), Fixture::new());
    let (image, before) = (source.add(&version("1", Compression::None), None), target.files());
    for bytes in [0, 100, 2000, 5000, 6500] {
        let (ours, theirs) = UnixStream::pair().unwrap();
        thread::scope(|scope| {
            scope.spawn(|| images::send(Source::stored(&image), Breaking(ours, bytes), &mut |_| Ok(())).unwrap_err());
            assert!(target.store.receive(theirs).unwrap_err().to_string().contains("interrupted"));
        });
        assert_eq!(target.files(), before);
    }
    let mut cancel = |progress: &images::Progress| match progress.layer {
        0 => Ok(()),
        _ => Err(io::Error::other("cancelled")),
    };
    assert_eq!(transfer(Source::stored(&image), &target.store, &mut cancel).unwrap_err().to_string(), "cancelled");
    assert_eq!(target.files(), before);
}

#[test]
fn a_transfer_keeps_the_layers_of_a_removed_image() {
    let (source, target) = (Fixture::new(), Fixture::new());
    let image = add(&source, "2", None);
    drop(add(&target, "1", None));
    let mut prune = |_: &images::Progress| target.store.prune(true, &unused).map(drop).map_err(io::Error::other);
    let (copy, _) = transfer(Source::stored(&image), &target.store, &mut prune).unwrap();
    assert_eq!(target.store.list().unwrap().len(), 1);
    tree::assert_equal(&tree::of_image(&copy), &tree::of_image(&image));
}

#[test]
fn concurrent_transfers_store_each_layer_once() {
    let (source, target) = (Fixture::new(), Fixture::new());
    let (first, second, barrier) = (add(&source, "1", None), add(&source, "2", None), Barrier::new(3));
    thread::scope(|scope| {
        for image in [&first, &first, &second] {
            scope.spawn(|| {
                let mut meet = |progress: &images::Progress| {
                    if progress.sent_bytes == 0 {
                        barrier.wait();
                    }
                    Ok(())
                };
                let (copy, _) = transfer(Source::stored(image), &target.store, &mut meet).unwrap();
                tree::assert_equal(&tree::of_image(&copy), &tree::of_image(image));
            });
        }
    });
    assert_eq!(target.files(), source.files());
}
