//! System V shared memory, semaphores and message queues in an image.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::ipc::sysv::Permissions;

use crate::sparse::Pieces;

/// The System V IPC objects of one IPC namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemV {
    /// Shared memory.
    pub segments: Vec<Segment>,
    /// Semaphores.
    pub semaphores: Vec<Semaphores>,
    /// Message queues.
    pub queues: Vec<Queue>,
}

/// The ID, key and permissions of an IPC object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpcPermissions {
    /// Its identifier.
    pub id: i32,
    /// Its key; 0 when it has none.
    pub key: i32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Mode, with SHM_DEST and SHM_LOCKED.
    pub mode: u32,
}

impl IpcPermissions {
    pub fn new(id: i32, permissions: Permissions) -> IpcPermissions {
        let Permissions { key, uid, gid, mode } = permissions;
        IpcPermissions { id, key, uid, gid, mode }
    }

    pub fn permissions(self) -> Permissions {
        let IpcPermissions { id: _, key, uid, gid, mode } = self;
        Permissions { key, uid, gid, mode }
    }
}

/// A shared memory segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// Its ID, key and permissions.
    pub rights: IpcPermissions,
    /// Its size.
    pub bytes: u64,
    /// Its contents, if no process has it attached.
    pub content: Option<Pieces>,
}

/// A set of semaphores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Semaphores {
    /// Its ID, key and permissions.
    pub rights: IpcPermissions,
    /// The value of each.
    pub values: Vec<u16>,
}

/// A message queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Its ID, key and permissions.
    pub rights: IpcPermissions,
    /// Its capacity in bytes (`msg_qbytes`).
    pub capacity: u64,
    /// Type and content of each message, the oldest first.
    pub messages: Vec<(i64, ByteBuf)>,
}

/// The amount that the exit of a process adds to a semaphore (`SEM_UNDO`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SemaphoreAdjustment {
    /// The ID of the semaphore's set, and its index there.
    pub set: i32,
    pub index: u16,
    /// The semaphore's value.
    pub value: i16,
    pub amount: i16,
}
