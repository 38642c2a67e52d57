//! The claims of a pod. Their data is in the job, and the directories that the kubelet has for them stay empty.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use anyhow::Context;
use api::{Client, Standby, VolumeRequest, request};
use nix::mount::{MsFlags, mount};

use super::volumes::Volumes;
use crate::csi::{STANDBY_FILE, UNREADABLE_FILE};

/// A regular file that not even root can open for reading. Writing to it only flushes a cache.
const WRITE_ONLY: &str = "/proc/sys/net/ipv4/route/flush";

/// Puts an unreadable file into a published directory, so that a file-system backup fails instead of being empty.
pub fn forbid_backups(published: &Path) -> anyhow::Result<()> {
    let (place, none) = (published.join(UNREADABLE_FILE), None::<&str>);
    let cover = || {
        // An earlier sandbox of the pod has done it.
        if File::open(&place).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            return Ok(());
        }
        File::create(&place)?;
        io::Result::Ok(mount(Some(WRITE_ONLY), &place, none, MsFlags::MS_BIND, none)?)
    };
    cover().with_context(|| format!("can't mount {}", place.display()))
}

/// The standby copy that the strictest of the claims asks for.
pub fn standby(volumes: &Volumes) -> anyhow::Result<Option<Standby>> {
    let files = volumes.claims().map(|(_, published)| published.join(STANDBY_FILE)).filter(|file| file.exists());
    let intervals = files.map(|file| Ok(humantime::parse_duration(&fs::read_to_string(file)?)?));
    let intervals = intervals.collect::<anyhow::Result<Vec<_>>>().context("can't read a claim's standby interval")?;
    let Some(shortest) = intervals.into_iter().min() else { return Ok(None) };
    let standby = Standby { interval_ms: shortest.as_millis().try_into()?, ..Default::default() };
    Ok(Some(standby))
}

/// Why a claim keeps the job with this name from starting, with a remedy that kubectl can apply.
pub async fn obstacle(daemon: &Client, volumes: &Volumes, job: &str) -> Option<String> {
    let nodes = daemon.call(&request::Nodes::new()).await.ok()?.nodes;
    for (name, _) in volumes.claims() {
        let request = request::Volumes::new(VolumeRequest::List { volume: Some(name.to_owned()) });
        let volume = daemon.call(&request).await.ok()?.volumes.pop()?;
        let node = &volume.node;
        return Some(match (nodes.iter().find(|it| it.name == *node), volume.job.filter(|user| user != job)) {
            (None, _) => format!(
                "volume {name} was lost with node {node}; its claim's events have the remedy: kubectl describe pvc"
            ),
            (Some(member), _) if !member.alive => format!(
                "volume {name} is on node {node}, which is down; start that node, or if it is lost: kubectl delete node {node}"
            ),
            (_, Some(user)) => {
                let mut labels = crate::binding::describe(daemon, &user).await.ok()??.labels;
                let holder = labels.remove(crate::binding::POD_LABEL)?;
                let (namespace, pod) = holder.split_once('/')?;
                format!(
                    "only one pod can use volume {name}; wait for the other, or delete it: kubectl -n {namespace} delete pod {pod}"
                )
            }
            _ => continue,
        });
    }
    None
}
