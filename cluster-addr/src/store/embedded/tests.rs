use std::assert_matches;

use super::*;
use crate::store::{Expect, KEY_MAX, VALUE_MAX};

fn backend() -> (tempfile::TempDir, Embedded) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let backend = Embedded::open(&dir.path().join("store.redb")).expect("a new file");
    (dir, backend)
}

fn put(key: &str, value: &[u8]) -> Transaction {
    Transaction::default().put(key, value.to_vec())
}

#[test]
fn failed_condition_writes_nothing_and_returns_the_current_value() {
    let (_dir, backend) = backend();
    assert_eq!(backend.write(&put("a", b"1").expect("a", Expect::Absent)), Ok(Outcome::Done(1)));
    let second = backend.write(&put("b", b"2").expect("a", Expect::Absent));
    let found = Some(Versioned { value: b"1".to_vec(), revision: 1 });
    assert_eq!(second, Ok(Outcome::Conflict { key: "a".into(), found }));
    assert_eq!(backend.read("b"), Ok(None));
    assert_eq!(backend.write(&put("a", b"2").expect("a", Expect::Revision(1))), Ok(Outcome::Done(2)));
    assert_matches!(backend.write(&put("a", b"3").expect("a", Expect::Revision(1))), Ok(Outcome::Conflict { .. }));
}

#[test]
fn data_survives_a_restart() {
    let (dir, backend) = backend();
    backend.write(&put("a/1", b"x").put("a/2", b"y".to_vec()).put("b", b"z".to_vec())).expect("written");
    drop(backend);
    let backend = Embedded::open(&dir.path().join("store.redb")).expect("opened again");
    let listing = backend.read_all("a/").expect("listed");
    assert_eq!(listing.revision, 1);
    assert_eq!(listing.entries.iter().map(|e| e.key.as_str()).collect::<Vec<_>>(), ["a/1", "a/2"]);
    assert_eq!(backend.write(&Transaction::default().delete("a/1")), Ok(Outcome::Done(2)));
}

#[test]
fn watch_replays_history_and_continues_without_a_gap() {
    let (_dir, backend) = backend();
    for round in 0..5u8 {
        backend.write(&put("job/x", &[round]).put("other", vec![round])).expect("written");
    }
    let mut watch = backend.subscribe("job/", 2).expect("watched");
    backend.write(&Transaction::default().delete("job/x")).expect("deleted");
    let mut seen = Vec::new();
    while let Ok(change) = watch.0.try_recv() {
        seen.push((change.revision, change.value.map(|v| v[0])));
    }
    assert_eq!(seen, [(3, Some(2)), (4, Some(3)), (5, Some(4)), (6, None)]);
}

#[test]
fn watch_beyond_the_history_fails_as_compacted() {
    let (dir, backend) = backend();
    drop(backend);
    let backend = Embedded::open_with_history(&dir.path().join("store.redb"), 5).expect("opened again");
    for _ in 0..11 {
        backend.write(&put("a", b"1")).expect("written");
    }
    assert_eq!(backend.subscribe("", 0).expect_err("too old"), StoreError::Compacted(6));
    assert!(backend.subscribe("", 6).is_ok());
}

#[test]
fn continue_at_skips_and_compacts_earlier_revisions() {
    let (_dir, backend) = backend();
    backend.continue_at(1000).expect("set");
    assert_eq!(backend.write(&put("a", b"1")), Ok(Outcome::Done(1001)));
    assert_eq!(backend.subscribe("", 7).expect_err("from before"), StoreError::Compacted(1000));
    assert!(backend.subscribe("", 1000).expect("new").0.blocking_recv().is_some());
}

#[test]
fn bad_requests_are_refused() {
    let (_dir, backend) = backend();
    for bad in [
        put("", b""),
        put(&"k".repeat(KEY_MAX + 1), b""),
        put("k", &vec![0; VALUE_MAX + 1]),
        put("k", b"1").put("k", vec![2]),
    ] {
        assert_matches!(backend.write(&bad), Err(StoreError::Invalid(_)));
    }
}

#[test]
fn suspension_rejects_writes_and_seal_rejects_everything() {
    let (dir, backend) = backend();
    backend.write(&put("a", b"1")).expect("written");
    let mut watch = backend.subscribe("", 1).expect("watched");
    assert_eq!(backend.suspend_writes("just now").expect("held").entries.len(), 1);
    assert_matches!(backend.write(&put("b", b"1")), Err(StoreError::Unreachable(_)));
    backend.resume_writes();
    backend.write(&put("b", b"1")).expect("written");
    backend.suspend_writes("just now").expect("held");
    backend.seal("elsewhere").expect("sealed");
    assert!(watch.0.blocking_recv().is_some() && watch.0.blocking_recv().is_none(), "watches end");
    drop(backend);
    let backend = Embedded::open(&dir.path().join("store.redb")).expect("opened again");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let moved = StoreError::Moved("elsewhere".into());
    assert_eq!(runtime.block_on(backend.get("a")), Err(moved.clone()));
    assert_eq!(runtime.block_on(backend.transact(&put("a", b"2"))), Err(moved.clone()));
    assert_eq!(runtime.block_on(backend.watch("", 0)).map(|_| ()), Err(moved));
}

#[test]
fn a_purge_removes_former_values_from_the_file_and_keeps_the_rest() {
    let (dir, backend) = backend();
    let path = dir.path().join("store.redb");
    let is_in_file = |value: &[u8]| std::fs::read(&path).unwrap().windows(value.len()).any(|bytes| bytes == value);
    for (key, value) in [("secret/a", "deleted"), ("secret/b", "replaced"), ("secret/b", "current"), ("other", "kept")]
    {
        backend.write(&put(key, value.as_bytes())).unwrap();
    }
    backend.write(&Transaction::default().delete("secret/a")).unwrap();
    let (before, mut open_watch) = (backend.read_all(""), backend.subscribe("", 5).unwrap());
    assert!(is_in_file(b"deleted"));
    assert_eq!(
        [backend.purge(&["other/"]), backend.purge(&["secret/"]), backend.purge(&["secret/"])],
        [Ok(false), Ok(true), Ok(false)]
    );
    assert!(!is_in_file(b"deleted") && !is_in_file(b"replaced"));
    assert_eq!(backend.read_all(""), before);

    assert_eq!(backend.write(&put("other", b"later")), Ok(Outcome::Done(6)));
    assert_eq!(open_watch.0.try_recv().unwrap().revision, 6);
    drop(backend);
    let mut resumed = Embedded::open(&path).unwrap().subscribe("", 0).unwrap();
    assert_eq!(Vec::from_iter(std::iter::from_fn(|| resumed.0.try_recv().ok()).map(|it| it.revision)), [3, 4, 5, 6]);
}
