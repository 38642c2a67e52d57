//! Allocates disk space for the free blocks that a volume's file system will use next: its *runway*.
//!
//! ext4 accepts a write long before it chooses a block for it, so the space must be held at every block that it may
//! choose. `image` sets its allocator to a first fit: it searches upwards from a *goal*, and takes the beginning of a
//! free extent. The goal is the group of the last allocation, of a file's neighbouring block, or of its inode. So the
//! runway is the beginning of each free extent in those groups, and the empty groups that follow them:
//!
//! ```text
//! groups    |####..#|#######|###....|.......|.......|.......|.......|
//! runway         --              --  --      --                        a slow writer
//! runway         --              ---- ------- ------- -------          one with much unwritten data
//! ```
//!
//! The groups of the latest allocations come first. The other groups in use get a runway as far as the disk has room.
//! Blocks outside the runway are returned to the disk with `FITRIM`, which never touches a block in use.

use std::cmp::Reverse;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::image::backing::{Backing, GROUP_BLOCKS, Group};

/// How long the group of an allocation counts as a likely goal.
const RECENT: Duration = Duration::from_secs(60);
/// How long surplus blocks are kept. ext4 trims a freed block only after its transaction, which takes 5 seconds.
const TRIM_DELAY: Duration = Duration::from_secs(7);
/// How many groups are trimmed in one pass, because the guard protects no volume meanwhile.
const TRIMS_MAX: usize = 32;
/// ext4 looks for an inode's blocks in the first of this many groups, or for a regular file's in the second.
const FLEX_GROUPS: usize = 16;
/// The largest unit of ext4's buddy allocator, and the most that writeback requests at once.
const CHUNK_BLOCKS: u64 = 8192;
const REQUEST_BLOCKS_MAX: u64 = 2048;

#[derive(Debug, Clone, Default)]
struct Track {
    group: Group,
    /// How many blocks at the beginning of each free extent are allocated, and how many should be.
    reach: u64,
    wanted: u64,
    /// Whether its free extents have changed since then.
    has_changed: bool,
    allocated_at: Option<Instant>,
    /// When it last got free blocks, unless they have been trimmed.
    freed_at: Option<Instant>,
    /// Since when it has blocks on the disk that are neither in use nor wanted.
    surplus_since: Option<Instant>,
}

impl Track {
    /// The disk space of its runway, or an upper bound if its free blocks may be scattered.
    fn cost(&self, reach: u64) -> u64 {
        if self.group.is_empty() || reach == 0 { reach.min(self.group.free_blocks) } else { self.group.free_blocks }
    }
}

/// The runway of one image. All amounts are in blocks.
#[derive(Debug, Default)]
pub(super) struct Runway {
    groups: Vec<Track>,
    /// Whether the disk has room to allow for the blocks that ext4 [skips](head).
    allows_for_skips: bool,
}

impl Runway {
    /// The longest runway that takes at most about half of this much disk space. Up to four groups have a part of it that
    /// stays unused.
    pub fn affordable(space: u64) -> u64 {
        (space / 8).max((space / 2).saturating_sub(4 * GROUP_BLOCKS))
    }

    /// The disk space that it takes.
    pub fn held(&self) -> u64 {
        self.groups.iter().map(|track| track.reach.min(track.group.free_blocks)).sum()
    }

    /// Notes the current state of the groups.
    pub fn observe(&mut self, groups: Vec<Group>, now: Instant) {
        for (index, group) in groups.into_iter().enumerate() {
            match self.groups.get_mut(index) {
                None => self.groups.push(Track { group, ..Track::default() }),
                Some(track) if track.group == group => {}
                Some(track) => {
                    if group.free_blocks > track.group.free_blocks {
                        track.surplus_since.get_or_insert(now);
                        track.freed_at = Some(now);
                    } else {
                        track.allocated_at = Some(now);
                    }
                    (track.group, track.has_changed) = (group, true);
                }
            }
        }
    }

    /// Has all groups trimmed in which an earlier mount or daemon may have left a surplus.
    pub fn distrust(&mut self, now: Instant) {
        let mut distance = 0;
        for track in &mut self.groups {
            distance = if track.group.has_block_bitmap { 0 } else { distance + 1 };
            track.surplus_since = (distance <= FLEX_GROUPS).then_some(now);
        }
    }

    /// Chooses the groups of a runway of this length, within the disk space `budget`.
    pub fn plan(&mut self, length: u64, budget: u64, now: Instant) {
        let reach = length.min(GROUP_BLOCKS);
        self.allows_for_skips = budget >= 8 * CHUNK_BLOCKS;
        let mut left = budget;
        let empty = Vec::from_iter((0..self.groups.len()).filter(|index| self.groups[*index].group.is_empty()));
        // ext4 skips a group that another CPU is searching.
        let count = usize::try_from(length.div_ceil(GROUP_BLOCKS) + 1).unwrap_or(usize::MAX);
        let mut is_wanted = vec![false; self.groups.len()];
        let mut covered = 0;
        let (likely, others) = if length == 0 { Default::default() } else { self.goals(now) };
        for (goal, is_likely) in likely.into_iter().map(|it| (it, true)).chain(others.into_iter().map(|it| (it, false)))
        {
            let following = &empty[empty.partition_point(|index| *index < goal)..];
            let last = following.get(count - 1).copied().unwrap_or(self.groups.len() - 1);
            // The other goals are in order, so their stretches overlap.
            let first = if is_likely { goal } else { goal.max(std::mem::replace(&mut covered, last)) };
            for (index, track) in self.groups.iter().enumerate().take(last + 1).skip(first) {
                let cost = if is_likely { track.cost(reach).min(reach) } else { track.cost(reach) };
                if !is_wanted[index] && cost <= left {
                    (is_wanted[index], left) = (true, left - cost);
                }
            }
        }
        for (track, is_wanted) in self.groups.iter_mut().zip(is_wanted) {
            track.wanted = if is_wanted { reach } else { 0 };
            if track.wanted < track.reach {
                track.surplus_since.get_or_insert(now);
            }
        }
    }

    /// The groups at which ext4 may begin a search: the likely ones, the most likely first, and the others.
    fn goals(&self, now: Instant) -> (Vec<usize>, Vec<usize>) {
        let indexes = || 0..self.groups.len();
        let is_recent = |index: &usize| self.groups[*index].allocated_at.is_some_and(|at| now - at < RECENT);
        let mut likely = Vec::from_iter(indexes().filter(is_recent));
        likely.sort_by_key(|index| Reverse((self.groups[*index].allocated_at, *index)));
        // The last allocations leave ext4's cursor in their groups, even if their files are deleted.
        let mut places = 0..;
        likely.retain(|index| places.next() < Some(2) || !self.groups[*index].group.is_empty());
        // New files get the lowest free inodes.
        let first =
            indexes().find(|index| self.groups[*index].group.free_inodes > 0).unwrap_or(0) / FLEX_GROUPS * FLEX_GROUPS;
        let at = likely.len().min(1);
        likely.splice(at..at, indexes().skip(first).take(2));
        (likely, indexes().filter(|index| self.groups[*index].group.has_data).collect())
    }

    /// Allocates what the plan has added.
    pub fn extend(&mut self, backing: &Backing, device: &File, image: &File) -> io::Result<()> {
        for (index, track) in (0..).zip(&mut self.groups) {
            if track.wanted > track.reach || track.wanted > 0 && track.has_changed {
                let heads = backing
                    .free_blocks(device, index, &track.group)?
                    .into_iter()
                    .map(|it| head(&it, track.wanted, self.allows_for_skips));
                backing.allocate_free(image, &track.group, heads)?;
                (track.reach, track.has_changed) = (track.reach.max(track.wanted), false);
            }
        }
        Ok(())
    }

    pub fn has_surplus(&self) -> bool {
        self.groups.iter().any(|track| track.surplus_since.is_some())
    }

    /// Removes the surplus of some groups from the record, and returns the blocks to trim.
    pub fn take_surplus(&mut self, backing: &Backing, device: &File, which: Surplus) -> io::Result<Vec<Range<u64>>> {
        let is_due = |track: &Track| match which {
            Surplus::Aged(now) => track.surplus_since.is_some_and(|since| now - since > TRIM_DELAY),
            Surplus::Freed => track.freed_at.is_some(),
            Surplus::All => track.surplus_since.is_some() || track.reach > 0,
        };
        let is_synced = !matches!(which, Surplus::Aged(_));
        let count = if is_synced { usize::MAX } else { TRIMS_MAX };
        let mut surplus = Vec::new();
        for (index, track) in (0..).zip(&mut self.groups).filter(|(_, track)| is_due(track)).take(count) {
            track.wanted = if is_synced { 0 } else { track.wanted };
            if track.wanted == 0 {
                surplus.push(index * GROUP_BLOCKS..(index + 1) * GROUP_BLOCKS);
            } else {
                let tails = backing
                    .free_blocks(device, index, &track.group)?
                    .into_iter()
                    .map(|it| head(&it, track.wanted, true).end..it.end);
                surplus.extend(tails.filter(|tail| !tail.is_empty()));
            }
            // Blocks that were freed in the last seconds need a second trim.
            track.freed_at = track.freed_at.filter(|at| !is_synced && Some(*at) > track.surplus_since);
            track.surplus_since = track.freed_at;
            track.reach = track.reach.min(track.wanted);
        }
        Ok(surplus)
    }
}

/// Which surplus to return to the disk.
#[derive(Debug, Clone, Copy)]
pub(super) enum Surplus {
    /// That which has lasted for a while at this time.
    Aged(Instant),
    /// After the file system was synced, the free blocks of the groups in which files were deleted.
    Freed,
    /// As `Freed`, and the whole runway.
    All,
}

/// The part of a free extent in which ext4 puts the next `reach` blocks.
///
/// It measures an extent in aligned chunks, and takes the smaller of the first two places at which a request fits. So it
/// skips one chunk when a request would begin just before it, or when a smaller one follows.
fn head(extent: &Range<u64>, reach: u64, allows_for_skips: bool) -> Range<u64> {
    let (end, last_request) = (extent.start + reach, extent.start + reach + REQUEST_BLOCKS_MAX);
    let may_skip =
        last_request / CHUNK_BLOCKS > extent.start / CHUNK_BLOCKS || !extent.end.is_multiple_of(CHUNK_BLOCKS);
    extent.start..extent.end.min(if allows_for_skips && may_skip { last_request + CHUNK_BLOCKS } else { end })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Groups with inodes to spare: `#` is full, `+` half full, and `.` empty.
    fn groups(picture: &str) -> Vec<Group> {
        let free = |group| GROUP_BLOCKS * "#+.".find(group).unwrap() as u64 / 2;
        let group = |free_blocks| Group {
            free_blocks,
            free_inodes: 1,
            has_data: free_blocks < GROUP_BLOCKS,
            ..Group::default()
        };
        picture.chars().map(free).map(group).collect()
    }

    /// Plans after a change of the groups, and marks those with a runway.
    fn planned(before: &str, after: &str, length: u64, budget: u64) -> String {
        let (mut runway, now) = (Runway::default(), Instant::now());
        [before, after].into_iter().for_each(|picture| runway.observe(groups(picture), now));
        runway.plan(length, budget, now);
        runway
            .groups
            .iter()
            .map(|track| if track.wanted > 0 && track.group.free_blocks > 0 { '-' } else { ' ' })
            .collect()
    }

    #[test]
    fn it_follows_each_stretch_of_used_groups() {
        let picture = "+#+.....#+......";
        assert_eq!(planned(picture, picture, GROUP_BLOCKS / 2, u64::MAX), "- ---    ---    ");
        assert_eq!(planned(picture, picture, 3 * GROUP_BLOCKS, u64::MAX), "- -----  -----  ");
        assert_eq!(planned(picture, picture, 0, u64::MAX).trim(), "");
    }

    #[test]
    fn it_covers_all_groups_of_a_fragmented_volume() {
        let picture = "++++++++++++....";
        assert_eq!(planned(picture, picture, 100, u64::MAX), "--------------  ");
    }

    #[test]
    fn it_covers_the_chunk_after_the_one_that_ext4_skips() {
        assert_eq!(head(&(5..GROUP_BLOCKS), 4096, true), 5..4101);
        assert!(head(&(8182..GROUP_BLOCKS), 25, true).end >= 2 * CHUNK_BLOCKS + 25);
        assert_eq!(head(&(0..CHUNK_BLOCKS + 30), 25, true).end, CHUNK_BLOCKS + 30);
    }

    #[test]
    fn the_latest_allocation_comes_first_on_a_small_budget() {
        assert_eq!(planned("+#+.....#.......", "+#+.....#+......", 100, 300), "         ---    ");
    }
}
