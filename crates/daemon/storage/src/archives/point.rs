//! A private copy of a running job's volumes, as of one point in time. All functions block.
//!
//! It is a transfer to this node, into a [`Storage`] of its own. The transfer is never committed, which would mark the
//! volumes as stale.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::ApiError;
use api::archive::{self, ArchiveEvent};
use cluster_addr::VolumeRecord;
use daemon_node::ids;
use volumes::transfer::{self, Transfer};
use volumes::{DiskUsage, Location, Root, Storage, StorageError};

use super::leftovers;
use super::session::Session;
use crate::copies;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The space that the copy leaves to the jobs, on a large disk.
const MARGIN_BYTES: u64 = 256 << 20;

pub struct Point {
    /// Dropping it ends the receiver.
    transfer: Option<Transfer>,
    receiver: Option<JoinHandle<()>>,
    storage: Arc<Storage>,
}

impl Point {
    /// Copies the volumes until little is left for a pause. `action` is for messages.
    pub fn begin(session: &Session, action: &str, volumes: &[VolumeRecord]) -> Result<Point, ApiError> {
        let node = &session.node;
        let failed = |error: StorageError| session.failed(action, error);
        let directory = leftovers::copies(&node.volumes).join(format!("{:x}", ids::number()));
        let storage = Storage::new(&node.name, Path::new("/"), &directory);
        let ((ours, theirs), target) = (UnixStream::pair().map_err(ApiError::internal)?, Arc::clone(&storage));
        let receive = move || drop(transfer::serve(theirs, &target));
        let receiver = std::thread::Builder::new().name("archive-copy".into()).spawn(receive);
        let mut point = Point { transfer: None, receiver: Some(receiver.map_err(ApiError::internal)?), storage };
        let transfer = point.transfer.insert(Transfer::new(ours, &node.volumes));
        for volume in volumes {
            let to = Location::Scratch(volume.id.clone());
            if let Some(conflict) = transfer.plan_tree(&[&volume.id], &copies::location(volume), &to).map_err(failed)? {
                return Err(
                    session.failed(action, format_args!("{} can't take a copy: {conflict:?}", directory.display()))
                );
            }
        }
        check_space(session, action, transfer, &directory)?;
        let (mut client, total_bytes) =
            (session.socket.try_clone().map_err(ApiError::internal)?, transfer.estimated_bytes());
        let (mut bytes, mut told) = (0, Instant::now());
        // This also ends the copy when the client disconnects.
        transfer.set_pacer(move |more| {
            bytes += more;
            if told.elapsed() < PROGRESS_INTERVAL {
                return Ok(());
            }
            told = Instant::now();
            archive::send_event(&mut client, &ArchiveEvent::Copying { bytes, total_bytes })
        });
        transfer.converge().map_err(failed)?;
        transfer.set_pacer(|_| Ok(()));
        Ok(point)
    }

    /// Copies the latest changes while the job runs.
    pub fn catch_up(&mut self) -> Result<(), StorageError> {
        self.transfer.as_mut().map_or(Ok(()), |transfer| transfer.round().map(drop))
    }

    /// Makes the copy equal to the volumes, whose job must be paused.
    pub fn fix(&mut self) -> Result<(), StorageError> {
        self.transfer.as_mut().map_or(Ok(()), |transfer| {
            transfer.resume();
            transfer.last_round().map(drop)
        })
    }

    /// Releases the volumes, and opens the copy of one of them.
    pub fn open(&mut self, volume: &VolumeRecord) -> Result<Option<Root>, StorageError> {
        self.end_transfer();
        self.storage.open(&Location::Scratch(volume.id.clone()))
    }

    fn end_transfer(&mut self) {
        self.transfer = None;
        // A panic has already been logged.
        let _ = self.receiver.take().map(JoinHandle::join);
    }
}

impl Drop for Point {
    fn drop(&mut self) {
        self.end_transfer();
        leftovers::delete_tree(self.storage.directory());
    }
}

fn check_space(session: &Session, action: &str, transfer: &Transfer, directory: &Path) -> Result<(), ApiError> {
    let disk: PathBuf = directory.ancestors().find(|path| path.exists()).unwrap_or(directory).into();
    let Ok(usage) = DiskUsage::of(&disk) else { return Ok(()) };
    let needed = transfer.planned_bytes().saturating_add(MARGIN_BYTES.min(usage.total_bytes / 32));
    let cause = match (usage.lacks(needed), transfer.shortages().is_empty()) {
        (false, true) => return Ok(()),
        (false, false) => "has too few free inodes".to_owned(),
        (true, _) => format!(
            "has {} MB free, and {} MB are needed",
            usage.available_bytes / 1_000_000,
            needed.div_ceil(1_000_000)
        ),
    };
    let cause = format!("a running job's files are first copied to {}, which {cause}", disk.display());
    Err(session.failed(action, cause).hint(
        "free some space (migd volume prune), or move the job to a node with more; the export of a stopped job's volumes needs none",
    ))
}
