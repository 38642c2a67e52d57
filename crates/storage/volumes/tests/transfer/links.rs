//! Standby links, and trees of both kinds.

use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::JoinHandle;

use volumes::transfer::{Transfer, recover, serve_standby};
use volumes::{CopyState, ImageSpec, Location, Root, StorageError};

use super::snapshot::{Snapshot, snapshot};
use super::support::{Node, OWNER, sh};

pub fn image() -> Location {
    Location::Image(ImageSpec::new(OWNER.to_owned(), 32 << 20, 0))
}

pub fn open(node: &Node, location: &Location) -> Root {
    node.storage.open_or_create(location).unwrap()
}

pub fn change(tree: &Root, script: &str) {
    sh(&format!("cd {}; {}; sync -f .", tree.proc_path().display(), script.replace(';', "; sync -f .;")));
}

pub fn content(node: &Node, location: &Location) -> Snapshot {
    snapshot(&open(node, location).proc_path(), false)
}

pub fn state(node: &Node, location: &Location) -> CopyState {
    recover(&node.storage);
    open(node, location).mark().unwrap().unwrap().state
}

pub fn standby(from: &Node, to: &Node, location: &Location) -> (Transfer, JoinHandle<()>) {
    let ((ours, theirs), storage) = (UnixStream::pair().unwrap(), Arc::clone(&to.storage));
    let target = std::thread::spawn(move || drop(serve_standby(theirs, &storage, drop)));
    let mut transfer = Transfer::new(ours, &from.storage);
    transfer.set_standby();
    transfer.allow_repairs();
    transfer.set_migrating(false).unwrap();
    assert_eq!(transfer.plan_tree(&[OWNER], location, location).unwrap(), None);
    (transfer, target)
}

pub fn refresh(transfer: &mut Transfer) -> Result<u64, StorageError> {
    transfer.approach_point()?;
    transfer.capture()?;
    transfer.commit_point()
}
