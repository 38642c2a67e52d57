//! The messages that two shims exchange in addition to those of `handoff`. A checkpoint file has none of them.
//!
//! The message kinds of `handoff` are fixed, so these messages are `Pages` frames whose process number no layout can
//! contain. The state machines treat them as memory: they are valid during pre-copy and in the pause, in order.
//! `handoff` itself uses `u32::MAX - 8` and `u32::MAX - 9` for messages to the target.

/// A batch of pages; see [`super::batch`]. The address is the number of runs.
pub const BATCH: u32 = u32::MAX;
/// Like [`BATCH`], with the pages compressed.
pub const COMPRESSED_BATCH: u32 = u32::MAX - 1;
/// On the main connection, the address is the number of lanes that the source has opened. As the first frame of a lane,
/// it is the lane's index.
pub const LANES: u32 = u32::MAX - 2;
/// Stands for the next frame of the lane whose index is the address.
pub const ON_LANE: u32 = u32::MAX - 3;
/// The images of sleeping threads: see [`checkpoint::Source::sleeper_images`].
pub const SLEEPERS: u32 = u32::MAX - 4;
/// The descriptors of sockets: see [`checkpoint::Source::baseline`].
pub const BASELINE: u32 = u32::MAX - 5;
/// See [`checkpoint::Source::signal_actions`].
pub const SIGNAL_ACTIONS: u32 = u32::MAX - 6;
/// The data in the queues of sockets: see `QueueBatch`.
pub const QUEUED_DATA: u32 = u32::MAX - 7;
/// From the target, without data: see [`crate::migration::heartbeat`]. The source's state machine never sees it.
pub const HEARTBEAT: u32 = u32::MAX - 8;
/// The address is the offset from which the target must keep an output log, or `u64::MAX`. The data is the log's number.
pub const KEPT_OUTPUT: u32 = u32::MAX - 10;
/// A notice about the pages that [post-copy](crate::migration::postcopy) leaves on the source.
pub const POST_COPY: u32 = u32::MAX - 16;
