//! Remembers the copies on which a job was running when the node's power or disk failed.
//!
//! fdatasync(2) and `O_DSYNC` make an overwrite durable without the file's timestamps. After such a failure, a copy
//! whose timestamps are all older than its mark may therefore have the only version of the job's last writes.

use std::sync::Arc;

use api::{JobStorage, Source, unix_ms};
use daemon_node::task::boxed;
use lifecycle::copies::{Mark, Record, VolumeCopy};
use volumes::Storage;

use crate::context::StorageContext;
use crate::copies::inventory::{self, CRASHED};

/// Records such a failure for each volume that the job could write to.
#[boxed]
pub async fn note(node: &Arc<StorageContext>, storage: JobStorage) {
    let files = Arc::clone(&node.volumes);
    let note_all = move || {
        for mount in storage.mounts.iter().filter(|mount| !mount.read_only) {
            if let Source::Volume(volume) = &mount.source
                && inventory::entry(&files, &volume.id).is_some()
            {
                inventory::write(&files, &volume.id, CRASHED, Some(unix_ms().to_string().into_bytes()));
            }
        }
    };
    // A panic has already been logged.
    let _ = tokio::task::spawn_blocking(note_all).await;
}

/// Whether a copy may have writes that neither its timestamps show nor the current copy has.
///
/// Within one generation, the volume has left the copy by a transfer, which compares contents.
pub(crate) fn may_hide_writes(storage: &Storage, id: &str, copy: &VolumeCopy, record: &Record) -> bool {
    let Mark::Complete(marked_ms) = copy.mark else { return false };
    copy.lineage.as_ref().is_some_and(|own| own.generation != record.lineage.generation)
        && inventory::read::<u64>(storage, id, CRASHED).is_some_and(|crashed_ms| crashed_ms >= marked_ms)
}
