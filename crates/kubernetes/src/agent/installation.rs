//! Installs migd's files on the node, and removes them. Either can be interrupted and repeated.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use rustix::fs::StatVfsMountFlags;
use serde_json::{Value, json};

use super::containerd::Containerd;
use super::{daemon, machine};
use crate::paths::{self, HOME, NodeSettings};

/// Where the image has the programs.
const IMAGE_PROGRAMS: &str = "/usr/bin";
/// Where else nodes allow programs. The first two are those of Container-Optimized OS.
const OTHER_HOMES: [&str; 4] = ["/home/kubernetes/bin", "/var/lib/toolbox", "/opt", "/usr/local/lib"];

/// Installs the programs and their configuration, and adds the runtime to containerd. It doesn't start the daemon.
/// A node gets a replica of the store only if it has etcd.
pub async fn install(options: &BTreeMap<String, Value>, node: NodeSettings, with_etcd: bool) -> anyhow::Result<()> {
    let mut files = vec![(daemon::configuration().into(), toml(options).into_bytes(), 0o644)];
    for name in ["migd", "migd-kubernetes"].into_iter().chain(with_etcd.then_some("etcd")) {
        let content = machine::read(Path::new(IMAGE_PROGRAMS).join(name))?;
        files.push((daemon::program(name), content.with_context(|| format!("the image lacks {name}"))?, 0o755));
    }
    let plugin = json!({"type": paths::CNI_PROGRAM, "capabilities": {"io.kubernetes.cri.pod-annotations": true}});
    let network = json!({"cniVersion": "1.0.0", "name": "migd", "plugins": [plugin]});
    files.push((Path::new(HOME).join("cni/10-migd.conflist"), network.to_string().into_bytes(), 0o644));
    files.push((NodeSettings::path(), serde_json::to_vec(&node)?, 0o644));
    machine::enter(move || {
        files.extend(daemon::units()?.into_iter().map(|(path, unit)| (path, unit.into_bytes(), 0o644)));
        let containerd = Containerd::find()?;
        place_programs()?;
        for (path, content, mode) in files {
            if machine::read(&path)?.as_ref() != Some(&content) {
                tracing::info!("installing {}", path.display());
                daemon::mark_outdated()?;
                machine::write(path, &content, mode)?;
            }
        }
        for link in [Path::new(HOME).join(paths::SHIM_PROGRAM), containerd.cni_link()?] {
            machine::link(&link, &daemon::program("migd-kubernetes"))?;
        }
        containerd.add_runtime()
    })
    .await
}

/// Makes the programs' directory a link if it would be on a `noexec` file system.
fn place_programs() -> anyhow::Result<()> {
    let is_usable = |directory: &&str| {
        let forbidding = StatVfsMountFlags::NOEXEC | StatVfsMountFlags::RDONLY;
        rustix::fs::statvfs(*directory).is_ok_and(|found| !found.f_flag.intersects(forbidding))
    };
    std::fs::create_dir_all(HOME)?;
    if is_usable(&HOME) {
        return Ok(());
    }
    let lack = || format!("{HOME} is mounted noexec, and none of {OTHER_HOMES:?} is writable and allows programs");
    let directory = Path::new(OTHER_HOMES.into_iter().find(is_usable).with_context(lack)?).join("migd-kubernetes");
    let link = Path::new(HOME).join("bin");
    std::fs::create_dir_all(&directory)?;
    if !link.is_symlink() {
        machine::remove(&link)?;
    }
    machine::link(&link, &directory)
}

/// Undoes [`install`], and stops the daemon. Its state directory stays.
pub async fn remove() -> anyhow::Result<()> {
    machine::enter(|| {
        // Otherwise a daemon on the node is not ours.
        if !Path::new(HOME).exists() {
            return Ok(());
        }
        let containerd = Containerd::find()?;
        machine::remove(containerd.cni_link()?)?;
        containerd.remove_runtime()?;
        daemon::remove()?;
        // First, because its presence says that the programs exist.
        machine::remove(daemon::configuration())?;
        std::fs::read_link(Path::new(HOME).join("bin")).map_or(Ok(()), machine::remove)?;
        machine::remove(HOME)
    })
    .await
}

/// The daemon's options are strings, numbers, Booleans and lists of them, which JSON writes as TOML does.
pub fn toml(options: &BTreeMap<String, Value>) -> String {
    options.iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
}
