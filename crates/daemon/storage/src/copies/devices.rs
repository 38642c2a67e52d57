//! The device numbers that a managed volume has on every node.
//!
//! Its record reserves a loop device. That number also selects the anonymous device of the overlay, if the volume is a
//! container's writable layer.

use std::collections::HashSet;
use std::ops::Range;

use cluster_addr::{StoredVolume, VolumeKind, VolumeRecord};
use sys::fs::loop_device;

use super::records;

/// The numbers of the loop devices, far above those that other programs get.
const LOOP_DEVICES: Range<u32> = 4096..32768;
/// The lowest minor number of an overlay. Mounting one takes time in proportion to its number.
const OVERLAY_FIRST: u32 = 1024;
const OVERLAYS: u32 = 512;

/// Chooses a loop device that no other volume has, if possible with an overlay number that no layer has. The search
/// begins at a `random` place, which separates concurrent choices, and clusters on one machine.
pub fn choose(others: &[StoredVolume], random: u32) -> u32 {
    let others = || others.iter().map(|stored| &stored.record);
    let taken: HashSet<_> = others().filter_map(loop_number).collect();
    let overlays: HashSet<_> =
        others().filter(|it| records::is_layer(it)).filter_map(loop_number).map(overlay).collect();
    let first = LOOP_DEVICES.start + random % (LOOP_DEVICES.end - LOOP_DEVICES.start);
    let free = || (first..LOOP_DEVICES.end).chain(LOOP_DEVICES).filter(|number| !taken.contains(number));
    free().find(|number| !overlays.contains(&overlay(*number))).or_else(|| free().next()).unwrap_or(first)
}

/// The `st_dev` that is reserved for a managed volume's files, or for those of the container whose root it is.
pub fn reserved(volume: &VolumeRecord, is_root: bool) -> Option<u64> {
    loop_number(volume).map(if is_root { overlay } else { loop_device::device_of })
}

/// The `st_dev` for a container's root whose layer is mounted from the device `mounted`. If that isn't the reserved
/// one, another node of this machine has both.
pub fn for_root(layer: &VolumeRecord, mounted: u64) -> Option<u64> {
    reserved(layer, true).filter(|_| reserved(layer, false) == Some(mounted))
}

fn loop_number(volume: &VolumeRecord) -> Option<u32> {
    if let VolumeKind::Managed { device, .. } = volume.kind { Some(device) } else { None }
}

fn overlay(loop_number: u32) -> u64 {
    rustix::fs::makedev(0, OVERLAY_FIRST + loop_number % OVERLAYS * checkpoint::Layers::DEVICE_STEP)
}
