//! The counters in `cpu.stat` of a job's cgroups, which are new on each node.

use std::path::{Path, PathBuf};

use checkpoint_model::image::accounts::CgroupTimes;
use checkpoint_sandbox::view::SandboxView;
use sys::proc::Proc;

const FILE: &str = "cpu.stat";

/// A `cpu.stat` that a job sees.
#[derive(Clone, Debug)]
pub(super) struct CpuStat {
    /// The root of its container, which identifies it on every node.
    pub container: String,
    /// Its paths in the job and on the node.
    pub place: PathBuf,
    pub real: PathBuf,
}

/// The files of a job that has cgroups of its own.
pub(super) fn find(inside: &SandboxView) -> Vec<CpuStat> {
    let of = |pid: u32| Proc::own().read_text(sys::proc::Task::Process(pid), "cgroup").unwrap_or_default();
    let (init, own) = (of(inside.init.as_raw().unsigned_abs()), of(std::process::id()));
    let mounts = || Proc::own().read_text(sys::proc::Task::Process(std::process::id()), "mountinfo").ok();
    let Some(group) = (init != own).then(|| sys::proc::cgroup_directory(&init, &mounts()?)).flatten() else {
        return Vec::new();
    };
    let describe = |(root, cgroup): (PathBuf, Option<PathBuf>)| {
        let real = cgroup.as_deref().unwrap_or(&group).join(FILE);
        let place = if inside.containers.have_images() { root.join("sys/fs/cgroup").join(FILE) } else { real.clone() };
        CpuStat { container: root.to_string_lossy().into_owned(), place, real }
    };
    let added = inside.containers.all().into_iter().filter(|(root, _)| root != Path::new("/"));
    [("/".into(), None)].into_iter().chain(added.map(|(root, entry)| (root, entry.cgroup))).map(describe).collect()
}

/// The counters as the job sees them.
pub(crate) fn totals(inside: &SandboxView, files: &CgroupFiles) -> CgroupTimes {
    let read = |CpuStat { container, real, .. }: &CpuStat| {
        let text = add(&std::fs::read_to_string(real).ok()?, &inside.ledger.carried_cgroup_times(container));
        Some((container.clone(), counters(&text).map(|(name, value)| (name.to_owned(), value)).collect()))
    };
    files.0.iter().filter_map(read).collect()
}

/// The files that [`totals`] reads. Finding them takes too long for the pause.
#[derive(Debug)]
pub(crate) struct CgroupFiles(Vec<CpuStat>);

impl CgroupFiles {
    pub fn of(inside: &SandboxView) -> CgroupFiles {
        CgroupFiles(find(inside))
    }
}

/// Adds the carried counters to the text of a `cpu.stat`.
pub(super) fn add(real: &str, carried: &[(String, u64)]) -> String {
    let line = |(name, value): (&str, u64)| {
        let before = carried.iter().find(|(known, _)| known == name).map_or(0, |(_, value)| *value);
        format!("{name} {}\n", value.saturating_add(before))
    };
    counters(real).map(line).collect()
}

fn counters(text: &str) -> impl Iterator<Item = (&str, u64)> {
    text.lines().filter_map(|line| line.split_once(' ').and_then(|(name, value)| Some((name, value.parse().ok()?))))
}
