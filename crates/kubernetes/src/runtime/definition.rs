//! Translates the OCI specification that containerd has made for a container. What migd can't apply is refused.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use api::{
    Bind, Capabilities, ContainerFile, ContainerOptions, ImageRef, JobDefinition, Limits, Mount, RequestedSource,
    RunRequest, Seccomp, TcpEngine,
};
use oci_spec::runtime::{Linux, LinuxNamespaceType, LinuxResources, Process, Spec};

use super::own_files::{self, image_volume};
use super::pod::Pod;
use super::volumes::Replacement;
use crate::binding::{Binding, POD_LABEL};

/// The mounts that every container of migd has.
const BUILT_IN: [&str; 7] = ["/proc", "/sys", "/sys/fs/cgroup", "/dev", "/dev/pts", "/dev/mqueue", "/dev/shm"];
/// containerd generates this file. It is copied into the writable layer.
const HOSTNAME: &str = "/etc/hostname";
/// Part of the path of the directories that containerd makes for an image's `VOLUME`s. The writable layer serves for them,
/// unless it is read-only.
const IMAGE_VOLUMES: &str = "/io.containerd.grpc.v1.cri/containers/";
/// containerd applies this profile on nodes with AppArmor, without the pod asking for it.
const DEFAULT_APPARMOR: &str = "cri-containerd.apparmor.d";

/// A container in migd's terms.
#[derive(Debug)]
pub struct Translation {
    pub definition: JobDefinition,
    /// The binds whose origins the kubelet updates, by their targets in the container.
    pub projections: BTreeMap<String, Bind>,
    /// The kubelet's file for the termination message.
    pub message_file: Option<PathBuf>,
    /// containerd's directories with the initial files of the `VOLUME`s that need a mount.
    pub image_volumes: Vec<PathBuf>,
    /// The models of the [`own_files::SHARED`] files, by their targets.
    pub shared_files: BTreeMap<String, PathBuf>,
    pub resources: LinuxResources,
}

/// The pod's job, with the sandbox's pause container as its first.
pub fn of_sandbox(pod: &Pod, spec: &Spec, image: ImageRef) -> anyhow::Result<Translation> {
    let linux = spec.linux().as_ref().context("it is not a Linux pod")?;
    for kind in [LinuxNamespaceType::Network, LinuxNamespaceType::Pid, LinuxNamespaceType::Ipc] {
        ensure!(namespace(linux, kind).is_some(), "a pod in the node's {kind} namespace can't migrate");
    }
    ensure!(namespace(linux, LinuxNamespaceType::User).is_none(), "migd doesn't support `hostUsers: false`");
    let mut job = common(spec, &pod.job, image)?;
    job.request.address = Some(pod.job.clone());
    job.tcp = pod.identity.settings.iter().any(|it| it.needs_kernel_tcp).then_some(TcpEngine::Kernel);
    job.storage.mounts.extend(pod.volumes.of_first_container());
    job.labels = Binding { holder: pod.identity.uid.clone(), observers: [].into() }.labels();
    job.labels.insert(POD_LABEL.to_owned(), pod.identity.name.clone());
    let sysctls = linux.sysctl().iter().flatten().map(|(name, value)| format!("{name}={value}").parse());
    job.sysctls = sysctls.collect::<Result<_, String>>().map_err(anyhow::Error::msg)?;
    let hostname = spec.hostname().as_ref().map(|name| name.parse()).transpose();
    job.container.get_or_insert_default().hostname = hostname.map_err(anyhow::Error::msg)?;
    Ok(Translation::new(job, linux))
}

/// The container with this name, for adding it to the pod's job.
pub fn of_container(pod: &Pod, spec: &Spec, name: &str, image: ImageRef) -> anyhow::Result<Translation> {
    let linux = spec.linux().as_ref().context("it is not a Linux container")?;
    let shares_pids = pod.identity.settings.iter().any(|settings| settings.shares_pids);
    ensure!(
        namespace(linux, LinuxNamespaceType::Pid).is_some_and(|joined| joined.is_some() == shares_pids),
        "a container can join another's PID namespace only in a pod with `shareProcessNamespace: true`"
    );
    ensure!(linux.devices().iter().flatten().next().is_none(), "a container with devices can't migrate");
    let is_masked = linux.masked_paths().iter().flatten().next().is_some();
    ensure!(is_masked, "migd supports neither privileged containers nor `procMount: Unmasked`");
    let mut definition = common(spec, name, image)?;
    definition.container.get_or_insert_default().shares_pids = shares_pids;
    definition.request.isolation.limits = linux.resources().as_ref().map(limits).unwrap_or_default();
    let mut own = Translation::new(definition, linux);
    for mount in spec.mounts().iter().flatten() {
        let target = mount.destination().to_string_lossy();
        own.add(pod, mount, &target).with_context(|| format!("can't mount {target}"))?;
    }
    Ok(own)
}

/// The limits that migd can enforce.
pub fn limits(resources: &LinuxResources) -> Limits {
    let positive = |number: i64| u64::try_from(number).ok().filter(|number| *number > 0);
    let milli_cpus = resources.cpu().as_ref().and_then(|it| (positive(it.quota()?)? * 1000).checked_div(it.period()?));
    let memory_bytes = resources.memory().as_ref().and_then(|memory| positive(memory.limit()?));
    Limits { memory_bytes, milli_cpus, pids: resources.pids().as_ref().and_then(|pids| positive(pids.limit())) }
}

/// The path of the namespace that the container joins, `Some(None)` for a new one, and `None` for the node's.
pub fn namespace(linux: &Linux, kind: LinuxNamespaceType) -> Option<Option<&Path>> {
    Some(linux.namespaces().iter().flatten().find(|it| it.typ() == kind)?.path().as_deref())
}

/// The environment of a process, as names and values.
pub fn environment(process: &Process) -> Vec<(String, String)> {
    let variables = process.env().iter().flatten().filter_map(|variable| variable.split_once('='));
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

impl Translation {
    fn new(definition: JobDefinition, linux: &Linux) -> Translation {
        let (projections, message_file, image_volumes, shared_files) = Default::default();
        let resources = linux.resources().clone().unwrap_or_default();
        Translation { definition, projections, message_file, image_volumes, shared_files, resources }
    }

    fn add(&mut self, pod: &Pod, mount: &oci_spec::runtime::Mount, target: &str) -> anyhow::Result<()> {
        let has = |option: &str| mount.options().iter().flatten().any(|own| own == option);
        let source = mount.source().as_deref().unwrap_or(Path::new(""));
        if BUILT_IN.contains(&target.trim_end_matches('/')) {
            return Ok(());
        }
        if source.to_string_lossy().contains(IMAGE_VOLUMES) {
            let JobDefinition { request, storage, .. } = &mut self.definition;
            if storage.mounts.iter().any(|mount| mount.is_root() && mount.read_only) {
                let name = request.name.as_deref().unwrap_or_default();
                storage.mounts.push(Mount::new(image_volume(name, self.image_volumes.len()), target));
                self.image_volumes.push(source.to_owned());
            }
            return Ok(());
        }
        ensure!(!has("rshared") && !has("rslave"), "migd doesn't support mountPropagation");
        let mut replacement = pod.volumes.replace(&pod.node, source, has("ro"));
        if replacement.is_err() && target == HOSTNAME {
            let (found, mut file) = (source.metadata()?, ContainerFile::default());
            (file.path, file.content) = (target.to_owned(), fs::read(source)?);
            (file.owner, file.mode) = ((found.uid(), found.gid()), found.mode() & 0o777);
            self.definition.container.get_or_insert_default().files.push(file);
            return Ok(());
        }
        if replacement.is_err() && own_files::SHARED.contains(&target) {
            self.shared_files.insert(target.to_owned(), source.to_owned());
            replacement = Ok(Replacement::Mount(own_files::shared(target)));
        }
        let replacement = match replacement? {
            Replacement::Mount(source) => source,
            Replacement::Projection(bind) => {
                self.projections.insert(target.to_owned(), bind.clone());
                RequestedSource::Bind(bind)
            }
            Replacement::Message(part) => {
                self.message_file = Some(source.to_owned());
                part
            }
        };
        let mut mount = Mount::new(replacement, target);
        mount.read_only = has("ro");
        self.definition.storage.mounts.push(mount);
        Ok(())
    }
}

/// The root, the command and the privileges.
fn common(spec: &Spec, name: &str, image: ImageRef) -> anyhow::Result<JobDefinition> {
    let process = spec.process().as_ref().context("it has no process")?;
    let is_default = |profile: &String| ["", "unconfined", DEFAULT_APPARMOR].contains(&profile.as_str());
    ensure!(process.apparmor_profile().iter().all(is_default), "migd doesn't apply AppArmor profiles");
    let (user, mut options) = (process.user(), ContainerOptions::default());
    (options.entrypoint, options.env) = (process.args().clone(), environment(process));
    options.workdir = Some(process.cwd().to_string_lossy().into_owned());
    options.user = Some(format!("{}:{}", user.uid(), user.gid()));
    options.oom_score_adjust = process.oom_score_adj();
    options.groups = Some(user.additional_gids().clone().unwrap_or_default());
    let bounding = process.capabilities().iter().flat_map(|all| all.bounding().iter().flatten());
    options.capabilities = Some(convert::<Capabilities>(Vec::from_iter(bounding))?);

    let mut job = JobDefinition::new(convert::<RunRequest>(
        serde_json::json!({ "name": name, "argv": [], "env": [], "cwd": "/" }),
    )?);
    job.request.isolation.no_new_privileges = process.no_new_privileges() == Some(true);
    job.terminal = process.terminal() == Some(true);
    for limit in process.rlimits().iter().flatten() {
        let name = convert::<String>(limit.typ())?.trim_start_matches("RLIMIT_").to_lowercase();
        job.ulimits.push(format!("{name}={}:{}", limit.soft(), limit.hard()).parse().map_err(|it| anyhow!("{it}"))?);
    }
    let profile = spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref()).map(convert).transpose();
    job.seccomp = Some(profile.context("can't use its seccomp profile")?.map_or(Seccomp::Unconfined, Seccomp::Profile));
    let mut root = Mount::new(RequestedSource::Anonymous, "/");
    root.read_only = spec.root().as_ref().is_some_and(|root| root.readonly() == Some(true));
    (job.storage.image, job.storage.mounts, job.container) = (Some(image), vec![root], Some(Box::new(options)));
    Ok(job)
}

/// Converts between two types with the same JSON.
fn convert<T: serde::de::DeserializeOwned>(value: impl serde::Serialize) -> serde_json::Result<T> {
    serde_json::from_value(serde_json::to_value(value)?)
}
