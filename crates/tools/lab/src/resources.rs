//! Gives each node of a lab its own CPUs and memory, so that load on one node doesn't slow down the others.

use std::io;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use host::lab_paths::LabNames;
use serde::{Deserialize, Serialize};
use sys::process::CALLER;

/// The daemon alone needs some tens of megabytes.
const MEMORY_MIN: u64 = 64 << 20;

/// The CPUs and the memory of each node. By default the nodes share those of the machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::Args)]
pub struct Resources {
    /// Give each node this many CPUs of its own [default: all nodes share all CPUs]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=8192))]
    pub cpus: Option<u32>,
    /// Limit the memory of each node, such as 512M
    #[arg(long = "memory", value_name = "SIZE", value_parser = host::units::parse_size)]
    pub memory_bytes: Option<u64>,
}

impl Resources {
    /// This many CPUs and bytes of memory for each node.
    #[must_use]
    pub fn new(cpus: Option<u32>, memory_bytes: Option<u64>) -> Resources {
        Resources { cpus, memory_bytes }
    }
}

/// The resources of a lab's nodes, as its directory records them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Allotment {
    /// The CPUs of each node; empty if they share all.
    cpus: Vec<Vec<u32>>,
    pub(crate) memory_bytes: Option<u64>,
    /// The lab's cgroup in the v1 memory hierarchy, on a machine whose cgroup v2 has no memory controller.
    pub(crate) v1_group: Option<PathBuf>,
}

impl Allotment {
    pub(crate) fn plan(names: &LabNames, nodes: usize, resources: Resources) -> anyhow::Result<Allotment> {
        let mut allotment = Allotment { memory_bytes: resources.memory_bytes, ..Allotment::default() };
        if let Some(each) = resources.cpus {
            let all = sys::process::affinity(CALLER).context("can't list the CPUs")?;
            allotment.cpus = all.chunks_exact(each.max(1) as usize).take(nodes).map(<[u32]>::to_vec).collect();
            let count = all.len();
            ensure!(allotment.cpus.len() == nodes, "{count} CPUs are too few for {nodes} nodes with --cpus {each}");
        }
        if let Some(bytes) = resources.memory_bytes {
            ensure!(bytes >= MEMORY_MIN, "a node needs at least --memory {}M", MEMORY_MIN >> 20);
            let read = |file| std::fs::read_to_string(format!("/proc/self/{file}")).unwrap_or_default();
            // Below the caller's cgroup, whose limit then still applies.
            let own = host::cgroups::v1_memory_group(&read("cgroup"), &read("mountinfo"));
            allotment.v1_group = own.map(|own| own.join(format!("migd-{}", names.lab())));
        }
        Ok(allotment)
    }

    pub(crate) fn save(&self, names: &LabNames) -> anyhow::Result<()> {
        let path = Allotment::path(names);
        std::fs::write(&path, host::json::to_vec(self)?).with_context(|| format!("can't write {}", path.display()))
    }

    /// A lab that has crashed while it was created may lack the file.
    pub(crate) fn load(names: &LabNames) -> Allotment {
        let text = std::fs::read(Allotment::path(names)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    fn path(names: &LabNames) -> PathBuf {
        names.root().join("resources.json")
    }

    /// Confines the calling thread, and the processes that it starts, to the CPUs of the node with this index.
    pub(crate) fn enter_cpus(&self, index: usize) -> io::Result<()> {
        self.cpus.get(index).map_or(Ok(()), |cpus| sys::process::set_affinity(CALLER, cpus))
    }
}
