//! The parts of a pod's specification that its job needs at its creation, when containerd has only shown the sandbox.
//!
//! Admission writes them into an annotation, which every later pod of the job inherits.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, PodSpec};
use serde::{Deserialize, Serialize};

use crate::quantity;

/// The annotation with the [`PodSettings`], in JSON. Pods that release 0.4 has admitted lack it.
pub const ANNOTATION: &str = "migd.internal/settings";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSettings {
    /// Whether a container can add netfilter rules, which user-space TCP would bypass.
    pub needs_kernel_tcp: bool,
    /// The emptyDir at `/dev/shm`.
    pub shm: Option<String>,
    /// The emptyDirs that get a tmpfs. One with a `subPath` doesn't: a target mounts that before it has the files.
    pub in_memory: BTreeSet<String>,
    /// `shareProcessNamespace`.
    pub shares_pids: bool,
    pub storage_limits: Sizes,
}

/// Amounts of ephemeral storage in bytes, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Sizes {
    pub containers: BTreeMap<String, u64>,
    pub empty_dirs: BTreeMap<String, u64>,
}

impl PodSettings {
    pub fn of(spec: &PodSpec) -> PodSettings {
        let containers = || spec.init_containers.iter().flatten().chain(&spec.containers);
        let mut settings = PodSettings { needs_kernel_tcp: containers().any(can_filter), ..PodSettings::default() };
        let empty_dirs = spec.volumes.iter().flatten().filter_map(|it| Some((&it.name, it.empty_dir.as_ref()?)));
        settings.shares_pids = spec.share_process_namespace == Some(true);
        let size = |name: &String, limit| Some((name.clone(), quantity::parse(limit).filter(|it| *it > 0.0)? as u64));
        let limited = containers().filter_map(|it| Some((&it.name, it.resources.as_ref()?.limits.as_ref()?)));
        settings.storage_limits = Sizes {
            containers: limited.filter_map(|(name, limits)| size(name, limits.get("ephemeral-storage")?)).collect(),
            empty_dirs: empty_dirs.clone().filter_map(|(name, it)| size(name, it.size_limit.as_ref()?)).collect(),
        };
        for (name, _) in empty_dirs.filter(|(_, source)| source.medium.as_deref() == Some("Memory")) {
            let mounts = containers().flat_map(|it| it.volume_mounts.iter().flatten()).filter(|it| it.name == *name);
            let (shm, others): (Vec<_>, Vec<_>) =
                mounts.partition(|it| it.mount_path.trim_end_matches('/') == "/dev/shm");
            if !shm.is_empty() {
                settings.shm = Some(name.clone());
            }
            if !others.is_empty() && others.iter().all(|it| it.sub_path.is_none() && it.sub_path_expr.is_none()) {
                settings.in_memory.insert(name.clone());
            }
        }
        settings
    }
}

/// Whether a container can add netfilter rules.
pub fn can_filter(container: &Container) -> bool {
    let added = container.security_context.as_ref().and_then(|it| it.capabilities.as_ref()?.add.as_ref());
    added
        .into_iter()
        .flatten()
        .any(|name| matches!(name.to_uppercase().trim_start_matches("CAP_"), "NET_ADMIN" | "ALL"))
}
