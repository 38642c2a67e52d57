//! System V IPC: shared memory, semaphores and message queues of the job's IPC namespace.
//!
//! Attached shared memory is transferred with the processes' memory ([`checkpoint_model::image::layout::ObjectKind::SystemV`]), and the
//! target creates its segment when a layout first names it. Everything else is in [`SystemV`]: permissions, unattached
//! segments, semaphore values and messages. All objects keep their IDs.
//!
//! Not migrated, because the kernel can't set them: the PID and time of an object's last use.

use std::fs::File;
use std::io;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::sysv::{IpcPermissions, Queue, Segment, Semaphores, SystemV};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::sparse;
use serde_bytes::ByteBuf;
use sys::ipc::sysv::{self, Permissions};
use sys::{Pid, libc};

use crate::enter::visit;

/// The size limit for an unattached segment, which is read during the pause and held in memory.
const UNATTACHED_BYTES: u64 = 64 << 20;

fn enter<T>(process: Pid, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    visit(process, libc::CLONE_NEWIPC, work)
}

/// The key and the size of a segment in the IPC namespace of a process; `None` when there is no such segment.
pub fn key_and_size(process: Pid, id: i32) -> io::Result<Option<(i32, u64)>> {
    let segments = enter(process, sysv::segments)?;
    Ok(segments.iter().find(|segment| segment.id == id).map(|segment| (segment.permissions.key, segment.bytes)))
}

/// Creates an empty segment in the IPC namespace of a process, and opens its memory.
pub fn make_segment(process: Pid, id: i32, key: i32, bytes: u64, huge_page_size: Option<u64>) -> io::Result<File> {
    let explained = |error: io::Error| io::Error::new(error.kind(), format!("System V shared memory {id}: {error}"));
    enter(process, || {
        // A segment that has this key or ID on the target is stale: the source has reused them.
        for other in sysv::segments()? {
            if other.id == id || (key != 0 && other.permissions.key == key) {
                sysv::remove_segment(other.id)?;
            }
        }
        let permissions = Permissions { key, mode: 0o600, ..Permissions::default() };
        match huge_page_size {
            Some(page_size) => sysv::make_huge_segment(id, permissions, bytes, page_size)?,
            None => sysv::make_segment(id, permissions, bytes)?,
        }
        sysv::open_segment(id, bytes.checked_next_multiple_of(huge_page_size.unwrap_or(1)).unwrap_or(bytes))
    })
    .map_err(explained)
}

/// Reports unattached segments that are too large to migrate.
pub fn obstacles(init: Pid) -> Result<Vec<Blocker>> {
    let segments =
        enter(init, sysv::segments).map_err(|error| Error::system("listing System V shared memory", error))?;
    let is_large = |segment: &&sysv::Segment| segment.attached == 0 && segment.bytes > UNATTACHED_BYTES;
    let reason = |segment: &sysv::Segment| {
        let what = format!("System V shared memory {} ({} bytes)", segment.id, segment.bytes);
        Blocker::new(1, what, Cause::UnattachedSegment { id: segment.id, host_pid: init.as_raw() })
    };
    Ok(segments.iter().filter(is_large).map(reason).collect())
}

/// Dumps the IPC objects of the frozen job without modifying them.
pub fn dump(init: Pid) -> Result<SystemV> {
    enter(init, dump_current_namespace).map_err(|error| Error::system("reading System V IPC", error))
}

fn dump_current_namespace() -> io::Result<SystemV> {
    let segment = |segment: sysv::Segment| {
        let content = if segment.attached == 0 {
            Some(sparse::read(&sysv::open_segment(segment.id, segment.bytes)?, segment.bytes)?)
        } else {
            None
        };
        Ok(Segment { rights: IpcPermissions::new(segment.id, segment.permissions), bytes: segment.bytes, content })
    };
    let semaphores = |set: sysv::SemaphoreSet| {
        Ok(Semaphores { rights: IpcPermissions::new(set.id, set.permissions), values: sysv::semaphore_values(&set)? })
    };
    let queue = |queue: sysv::Queue| {
        let messages = sysv::messages(&queue)?.into_iter().map(|(kind, content)| (kind, ByteBuf::from(content)));
        Ok(Queue {
            rights: IpcPermissions::new(queue.id, queue.permissions),
            capacity: sysv::queue_capacity(queue.id)?,
            messages: messages.collect(),
        })
    };
    Ok(SystemV {
        segments: sysv::segments()?.into_iter().map(segment).collect::<io::Result<_>>()?,
        semaphores: sysv::semaphore_sets()?.into_iter().map(semaphores).collect::<io::Result<_>>()?,
        queues: sysv::queues()?.into_iter().map(queue).collect::<io::Result<_>>()?,
    })
}

/// Completes the segments from [`make_segment`] and creates the other objects. Call it after all segments are attached.
pub fn restore(init: Pid, image: &SystemV) -> Result<()> {
    enter(init, || restore_in_current_namespace(image)).map_err(|error| Error::system("restoring System V IPC", error))
}

fn restore_in_current_namespace(image: &SystemV) -> io::Result<()> {
    let SystemV { segments, semaphores, queues } = image;
    let mut existing = sysv::segments()?;
    for other in &existing {
        // The segment no longer exists on the source. If a stub still has it attached, this only marks it for removal.
        if !segments.iter().any(|segment| segment.rights.id == other.id) {
            sysv::remove_segment(other.id)?;
        }
    }
    existing.retain(|other| segments.iter().any(|segment| segment.rights.id == other.id));
    for Segment { rights, bytes, content } in segments {
        if let Some(content) = content {
            // An existing segment was attached during pre-copy, and its contents are stale.
            if existing.iter().any(|other| other.id == rights.id) {
                sysv::remove_segment(rights.id)?;
            }
            sysv::make_segment(rights.id, rights.permissions(), *bytes)?;
            sparse::write(&sysv::open_segment(rights.id, *bytes)?, content)?;
        }
        sysv::set_segment(rights.id, rights.permissions())?;
    }
    for Semaphores { rights, values } in semaphores {
        sysv::make_semaphores(rights.id, rights.permissions(), values)?;
    }
    for Queue { rights, capacity, messages } in queues {
        let messages: Vec<sysv::Message> = messages.iter().map(|(kind, content)| (*kind, content.to_vec())).collect();
        sysv::make_queue(rights.id, rights.permissions(), *capacity, &messages)?;
    }
    Ok(())
}
