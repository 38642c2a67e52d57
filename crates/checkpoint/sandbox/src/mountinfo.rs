//! Finds paths in mount tables, and plans how to derive a nested table from the job's.
//!
//! The job inherits each node's mounts, which may differ between source and target. So a nested mount of a tree that
//! the job also has is restored as a bind mount of the job's path, including the target's submounts, and only the
//! differences are recorded.

use std::collections::{HashMap, HashSet};

use checkpoint_model::image::namespaces::{Mount, MountOrigin};
use serde_bytes::ByteBuf;
use sys::namespaces::mounts::Attributes;

pub use sys::mountinfo::{Line, parse, read};

/// The part of `path` after `directory`, which is empty or starts with a slash; `None` if `path` isn't in `directory`.
pub fn below<'a>(path: &'a [u8], directory: &[u8]) -> Option<&'a [u8]> {
    if path == directory {
        return Some(b"");
    }
    let rest = path.strip_prefix(directory.strip_suffix(b"/").unwrap_or(directory))?;
    rest.starts_with(b"/").then_some(rest)
}

/// The inverse of [`below`].
pub fn join(directory: &[u8], rest: &[u8]) -> Vec<u8> {
    match (directory.strip_suffix(b"/").unwrap_or(directory), rest) {
        (b"", b"") => b"/".to_vec(),
        (directory, rest) => [directory, rest].concat(),
    }
}

fn root(lines: &[Line]) -> Option<&Line> {
    let ids: HashSet<u32> = lines.iter().map(|line| line.id).collect();
    lines.iter().find(|line| line.place == b"/" && !ids.contains(&line.parent))
}

/// The mount that contains a path.
pub(crate) fn mount_at<'a>(lines: &'a [Line], path: &[u8]) -> Option<&'a Line> {
    let mut at = root(lines)?;
    loop {
        // Path resolution enters the child mount with the shortest matching mount point.
        let next = lines.iter().filter(|line| line.parent == at.id && line.id != at.id);
        let next = next.filter(|line| below(path, &line.place).is_some()).min_by_key(|line| line.place.len());
        match next {
            Some(next) => at = next,
            None => return Some(at),
        }
    }
}

/// Sorts parents before their children, and a covered mount before the one that covers it.
fn in_order(lines: &[Line]) -> Vec<&Line> {
    let mut ordered = Vec::with_capacity(lines.len());
    let mut next: Vec<&Line> = root(lines).into_iter().collect();
    while let Some(line) = next.pop() {
        ordered.push(line);
        let mut children: Vec<&Line> =
            lines.iter().rev().filter(|child| child.parent == line.id && child.id != line.id).collect();
        // A mount below a sibling's mount point must have existed before the sibling covered it.
        children.sort_by_key(|child| child.place.len());
        next.extend(children);
    }
    ordered
}

/// The path at which the job sees the root of this mount, if it can.
fn path_in_job(job: &[Line], line: &Line) -> Option<Vec<u8>> {
    let shows = |mount: &&Line| mount.device == line.device && below(&line.root, &mount.root).is_some();
    let path = |mount: &Line| Some(join(&mount.place, below(&line.root, &mount.root)?));
    // Prefer a bind mount to the mount that contains its source: a file in a volume has the volume's path on every
    // node.
    let mut showing: Vec<&Line> = job.iter().filter(shows).collect();
    showing.sort_by_key(|mount| std::cmp::Reverse(mount.root.len()));
    showing.into_iter().find_map(|mount| {
        let path = path(mount)?;
        mount_at(job, &path).is_some_and(|found| found.id == mount.id).then_some(path)
    })
}

/// Translates a path from the mount table `own` to the table `other`.
pub fn translate_path(own: &[Line], other: &[Line], path: &[u8]) -> Option<Vec<u8>> {
    let mount = mount_at(own, path)?;
    let root = join(&mount.root, below(path, &mount.place)?);
    let shows_the_same = |same: &Line| {
        same.device == mount.device && below(path, &same.place).is_some_and(|rest| join(&same.root, rest) == root)
    };
    if mount_at(other, path).is_some_and(shows_the_same) {
        return Some(path.to_vec());
    }
    path_in_job(other, &Line { root, ..mount.clone() })
}

/// Plans how to build the table `own` from the job's. File systems that the job lacks become [`MountOrigin::Own`].
pub(crate) fn plan(job: &[Line], own: &[Line]) -> Vec<Mount> {
    let mut mounts: Vec<Mount> = Vec::new();
    // By mount ID: the job's path that the mount shows, and the index in `mounts` of the recursive bind that includes
    // it.
    let mut shown: HashMap<u32, (Vec<u8>, usize)> = HashMap::new();
    let mut included: HashSet<(usize, u32)> = HashSet::new();
    for line in in_order(own) {
        let mount = |shows| Mount {
            place: ByteBuf::from(line.place.clone()),
            shows,
            attributes: line.attributes,
            sharing: line.sharing,
            is_file: false,
        };
        let enclosing = own.iter().find(|enclosing| enclosing.id == line.parent);
        let expected = enclosing.and_then(|enclosing| {
            let (path, by) = shown.get(&enclosing.id)?;
            Some((join(path, below(&line.place, &enclosing.place)?), *by))
        });
        if let Some((path, by)) = expected {
            let is_it = |mount: &&Line| {
                mount.place == path
                    && (mount.device, &mount.root) == (line.device, &line.root)
                    && !included.contains(&(by, mount.id))
            };
            if let Some(same) = job.iter().find(is_it) {
                included.insert((by, same.id));
                let added = match &mounts[by].shows {
                    MountOrigin::Job { added, .. } => *added,
                    _ => Attributes::empty(),
                };
                shown.insert(line.id, (path, by));
                let is_seen = mount_at(own, &line.place).is_some_and(|seen| seen.id == line.id);
                if same.attributes | added != line.attributes && is_seen {
                    mounts.push(mount(MountOrigin::SameAsAround));
                }
                continue;
            }
        }
        if let Some(path) = path_in_job(job, line) {
            let before = mount_at(job, &path).map(|mount| mount.attributes).unwrap_or_default();
            let times = Attributes::NO_ATIME | Attributes::STRICT_ATIME;
            let added = line.attributes - before - times;
            shown.insert(line.id, (path.clone(), mounts.len()));
            let (path, without) = (ByteBuf::from(path), Vec::new());
            mounts.push(mount(MountOrigin::Job { path, with_all_below: true, without, added }));
        } else if line.kind != "nsfs" {
            mounts.push(mount(MountOrigin::Own { device: line.device, root: ByteBuf::from(line.root.clone()) }));
        }
    }
    for (index, mount) in mounts.iter_mut().enumerate() {
        if let MountOrigin::Job { path, with_all_below, without, .. } = &mut mount.shows {
            let (present, missing) = mounted_below(job, path, |id| included.contains(&(index, id)));
            *with_all_below = present || missing.is_empty();
            if present {
                let place = |gone: &Line| Some(ByteBuf::from(join(&mount.place, below(&gone.place, path)?)));
                *without = missing.into_iter().filter_map(place).collect();
            }
        }
    }
    mounts
}

/// Examines the job's submounts below a path. Returns whether any satisfies `is_present`, and the topmost ones that
/// don't.
fn mounted_below<'a>(job: &'a [Line], path: &[u8], is_present: impl Fn(u32) -> bool) -> (bool, Vec<&'a Line>) {
    let (mut present, mut missing) = (false, Vec::new());
    let mut next: Vec<&Line> = mount_at(job, path).into_iter().collect();
    let top = next.first().map(|line| line.id);
    while let Some(line) = next.pop() {
        if Some(line.id) != top {
            if !is_present(line.id) {
                missing.push(line);
                continue;
            }
            present = true;
        }
        let is_below =
            |child: &&Line| child.parent == line.id && child.id != line.id && below(&child.place, path).is_some();
        next.extend(job.iter().filter(is_below));
    }
    (present, missing)
}

#[cfg(test)]
mod tests {

    use super::*;

    /// A job's mount table on a node with one disk.
    const JOB: &str = "\
83 82 254:0 / / rw,relatime - ext4 /dev/vda rw
85 83 0:21 / /proc rw,relatime - proc proc rw
86 85 0:42 / /proc rw,nosuid,nodev,noexec,relatime - proc proc rw
87 83 0:22 / /sys rw,relatime - sysfs sysfs rw
88 87 0:29 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
99 83 0:6 / /dev rw,relatime - devtmpfs devtmpfs rw
100 99 0:24 / /dev/shm rw,relatime - tmpfs tmpfs rw
102 100 0:45 / /dev/shm rw,nosuid,nodev,relatime - tmpfs tmpfs rw
112 83 0:44 /hosts /etc/hosts rw,nosuid,nodev,relatime - tmpfs tmpfs rw
";

    fn planned(own: &str) -> Vec<String> {
        let mounts = plan(&parse(JOB.as_bytes()), &parse(own.as_bytes()));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let describe = |mount: &Mount| {
            let shows = match &mount.shows {
                MountOrigin::SameAsAround => "same".to_owned(),
                MountOrigin::Job { path, with_all_below, without, added } => {
                    let without: Vec<String> = without.iter().map(|place| text(place)).collect();
                    format!("job {} {with_all_below} {without:?} {:x}", text(path), added.bits())
                }
                MountOrigin::Own { device, root } => format!("own {} {}", device.1, text(root)),
            };
            format!("{}: {shows}", text(&mount.place))
        };
        mounts.iter().map(describe).collect()
    }

    /// The job's table with different mount IDs, as after unshare(CLONE_NEWNS).
    fn copied() -> String {
        let lines = JOB.lines().map(|line| {
            let (id, rest) = line.split_once(' ').expect("an id");
            let (parent, rest) = rest.split_once(' ').expect("a parent");
            let later = |number: &str| number.parse::<u32>().expect("a number") + 100;
            format!("{} {} {rest}\n", later(id), later(parent))
        });
        lines.collect()
    }

    #[test]
    fn a_copy_of_the_jobs_mounts_is_described_by_its_differences() {
        assert_eq!(planned(&copied()), ["/: job / true [] 0"]);
        let with_more = copied() + "250 183 0:47 / /mnt rw,relatime - tmpfs tmpfs rw\n";
        assert_eq!(planned(&with_more), ["/: job / true [] 0", "/mnt: own 47 /"]);
        let without =
            copied().lines().filter(|line| !line.contains("/sys")).map(|line| format!("{line}\n")).collect::<String>();
        assert_eq!(planned(&without), ["/: job / true [\"/sys\"] 0"]);
        let remounted = copied().replace("0:22 / /sys rw", "0:22 / /sys ro");
        assert_eq!(planned(&remounted), ["/: job / true [] 0", "/sys: same"]);
    }

    #[test]
    fn a_nested_sandbox_is_built_from_binds_of_the_jobs_mounts() {
        let own = "\
255 222 0:66 /newroot / rw,nosuid,nodev,relatime - tmpfs tmpfs rw,uid=65534
256 255 254:0 /usr /usr ro,nosuid,nodev,relatime - ext4 /dev/vda rw
257 255 254:0 /srv/my\\040files /files ro,nosuid,nodev,relatime - ext4 /dev/vda rw
258 255 0:67 / /proc rw,nosuid,nodev,noexec,relatime - proc proc rw
259 255 0:68 / /dev rw,nosuid,nodev,relatime - tmpfs tmpfs rw,mode=755
260 259 0:6 /null /dev/null rw,nosuid,relatime - devtmpfs devtmpfs rw
261 255 0:4 net:[4026532174] /run/netns/old rw - nsfs nsfs rw
";
        let expected = [
            "/: own 66 /newroot",
            "/files: job /srv/my files true [] 7",
            "/proc: own 67 /",
            "/usr: job /usr true [] 7",
            "/dev: own 68 /",
            "/dev/null: job /dev/null true [] 2",
        ];
        assert_eq!(planned(own), expected);
    }

    #[test]
    fn a_bind_of_a_single_mount_leaves_out_those_below() {
        let own = "10 9 254:0 / / ro,relatime - ext4 /dev/vda rw\n";
        assert_eq!(planned(own), ["/: job / false [] 1"]);
    }

    #[test]
    fn a_covered_mount_of_the_job_is_not_a_bind_source() {
        // The node's /dev/shm, which the job's own covers.
        let own = "10 9 0:24 / / rw,relatime - tmpfs tmpfs rw\n";
        assert_eq!(planned(own), ["/: own 24 /"]);
        assert_eq!(mount_at(&parse(JOB.as_bytes()), b"/dev/shm/x").map(|mount| mount.id), Some(102));
    }
}
