//! containerd's task API. One process serves a sandbox and its containers, and outlasts containerd.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use api::exec::{ExecRequest, WindowSize};
use api::request;
use async_trait::async_trait;
use containerd_shim::api::*;
use containerd_shim::protos::api::ProcessInfo;
use containerd_shim::protos::events::task::{TaskCreate, TaskDelete, TaskExit, TaskOOM, TaskStart};
use containerd_shim::protos::protobuf::MessageField;
use containerd_shim::protos::protobuf::well_known_types::timestamp::Timestamp;
use containerd_shim::protos::ttrpc;
use containerd_shim::util::{convert_to_any, read_spec};
use containerd_shim::{Error, ExitSignal, Task, TtrpcContext, TtrpcResult};
use oci_spec::runtime::{LinuxNamespaceType, Process, Spec};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::unix::pipe;
use tokio::sync::watch;

use super::container::{Container, Exit, KILLED, Phase};
use super::events::Events;
use super::exec::{self, Controls};
use super::identity::Identity;
use super::image::Containerd;
use super::pod::{Pod, View, explain};
use super::volumes::Volumes;
use super::{claims, definition, ephemeral_storage, forward, stats, stdio};

/// A file in the sandbox's bundle with the names of its job and its pod, until the sandbox has exited.
pub const RUNNING_FILE: &str = "running";
/// The file in a bundle with the path of its shim's binary.
const BINARY_FILE: &str = "shim-binary-path";

pub struct Service {
    containerd: Containerd,
    exit: Arc<ExitSignal>,
    events: Events,
    pod: OnceLock<Arc<Pod>>,
    /// By the IDs of their container and their command. That of a main process is empty.
    processes: Mutex<HashMap<(String, String), Arc<TaskProcess>>>,
}

/// A container's main process, or a further command.
struct TaskProcess {
    container: Arc<Container>,
    bundle: String,
    stdio: stdio::Paths,
    /// See [`stdio::Paths::open`].
    input_holder: Mutex<Option<pipe::Sender>>,
    /// `None` for the main process.
    command: Option<(Process, watch::Sender<Controls>)>,
    phase: watch::Sender<Phase>,
}

impl TaskProcess {
    fn exit(&self) -> Option<Exit> {
        if let Phase::Exited(exit) = *self.phase.borrow() { Some(exit) } else { None }
    }

    async fn wait(&self) -> Exit {
        let _ = self.phase.subscribe().wait_for(|phase| matches!(phase, Phase::Exited(_))).await;
        self.exit().expect("the entry has the sender")
    }
}

impl Service {
    /// It publishes its events at containerd's ttrpc `address`.
    pub fn new(containerd: Containerd, exit: Arc<ExitSignal>, address: String) -> Service {
        let events = Events { address, namespace: containerd.namespace.clone() };
        Service { containerd, exit, events, pod: OnceLock::new(), processes: Mutex::default() }
    }

    fn entry(&self, id: &str, exec_id: &str) -> Result<Arc<TaskProcess>, Error> {
        let found = lock(&self.processes).get(&(id.to_owned(), exec_id.to_owned())).cloned();
        found.ok_or_else(|| Error::NotFoundError(format!("process {id} {exec_id}")))
    }

    async fn create_container(&self, request: &CreateTaskRequest) -> anyhow::Result<Container> {
        let (spec, bundle) = (read_spec(&request.bundle).await?, Path::new(&request.bundle));
        // containerd 2 writes this file only for the sandbox. Without it, it loses the container when it restarts.
        if Path::new(BINARY_FILE).exists() && !bundle.join(BINARY_FILE).exists() {
            std::fs::copy(BINARY_FILE, bundle.join(BINARY_FILE))?;
        }
        let required = |name| annotation(&spec, name).context("migd's shim runs only Kubernetes pods");
        let name = annotation(&spec, "container-name");
        let pod = match self.pod.get() {
            Some(pod) => Arc::clone(pod),
            None => {
                let (namespace, notes) =
                    (required("sandbox-namespace")?, spec.annotations().clone().unwrap_or_default());
                let identity = Identity::new(required("sandbox-uid")?, namespace, required("sandbox-name")?, &notes)?;
                let pod = Pod::new(identity, &spec).await?;
                Arc::clone(self.pod.get_or_init(|| Arc::new(pod)))
            }
        };
        let mut image = self.containerd.lend(&pod.daemon, &request.id, &request.rootfs).await?;
        image.name = annotation(&spec, "image-name").map(str::to_owned);
        let translation = match name {
            Some(name) => definition::of_container(&pod, &spec, name, image),
            None => definition::of_sandbox(&pod, &spec, image),
        };
        let translation = translation.with_context(|| format!("pod {} can't run under migd", pod.identity.name))?;
        if name.is_none() {
            std::fs::write(bundle.join(RUNNING_FILE), format!("{} {}", pod.job, pod.identity.uid))?;
            pod.volumes.mount_shared()?;
            pod.volumes.claims().try_for_each(|(_, published)| claims::forbid_backups(published))?;
            let network = spec.linux().as_ref().and_then(|it| definition::namespace(it, LinuxNamespaceType::Network)?);
            let forwarding = forward::serve(Arc::clone(&pod), network.context("it has no network")?.to_owned());
            tokio::spawn(ephemeral_storage::watch(Arc::clone(&pod)));
            tokio::spawn(async { forwarding.await.inspect_err(|error| log::warn!("can't forward ports: {error:#}")) });
        }
        Ok(Container::new(pod, name.map(str::to_owned), request.id.clone(), translation))
    }

    async fn start_entry(&self, request: StartRequest, entry: Arc<TaskProcess>) -> anyhow::Result<()> {
        let (input, outputs, holder) = entry.stdio.open().await?;
        *lock(&entry.input_holder) = holder;
        let (container, events, container_id) = (Arc::clone(&entry.container), self.events.clone(), request.id);
        if let Some((process, controls)) = &entry.command {
            let started = exec::start(container, process, !entry.stdio.stdin.is_empty()).await?;
            let finished = started.finish(input, outputs, controls.subscribe());
            entry.phase.send_replace(Phase::Waiting);
            tokio::spawn(async move { entry.phase.send_replace(Phase::Exited(Exit::now(finished.await))) });
            return Ok(());
        }
        container.start().await?;
        events.publish(TaskStart { container_id: container_id.clone(), pid: pid(), ..Default::default() }).await;
        tokio::spawn(async move {
            let report_oom = events.publish(TaskOOM { container_id: container_id.clone(), ..Default::default() });
            container.supervise(input, outputs, report_oom).await;
            let exit = entry.wait().await;
            let (id, exit_status, exited_at) = (container_id.clone(), exit.status, timestamp(Some(exit)));
            events
                .publish(TaskExit { container_id, id, pid: pid(), exit_status, exited_at, ..Default::default() })
                .await;
        });
        Ok(())
    }
}

#[async_trait]
impl Task for Service {
    async fn create(&self, _: &TtrpcContext, request: CreateTaskRequest) -> TtrpcResult<CreateTaskResponse> {
        let container = Arc::new(self.create_container(&request).await.map_err(failure)?);
        let CreateTaskRequest { id, bundle, terminal, stdin, stdout, stderr, .. } = request;
        let (stdio, phase) = (stdio::Paths { stdin, stdout, stderr, terminal }, container.phase.clone());
        let entry =
            TaskProcess { container, bundle: bundle.clone(), stdio, input_holder: None.into(), command: None, phase };
        lock(&self.processes).insert((id.clone(), String::new()), Arc::new(entry));
        self.events.publish(TaskCreate { container_id: id, bundle, pid: pid(), ..Default::default() }).await;
        Ok(CreateTaskResponse { pid: pid(), ..Default::default() })
    }

    async fn exec(&self, _: &TtrpcContext, request: ExecProcessRequest) -> TtrpcResult<Empty> {
        let ExecProcessRequest { id, exec_id, terminal, stdin, stdout, stderr, spec, .. } = request;
        let (main, process) = (self.entry(&id, "")?, serde_json::from_slice(&spec.value).map_err(Error::from)?);
        let entry = TaskProcess {
            container: Arc::clone(&main.container),
            bundle: main.bundle.clone(),
            stdio: stdio::Paths { stdin, stdout, stderr, terminal },
            input_holder: None.into(),
            command: Some((process, watch::Sender::default())),
            phase: watch::Sender::new(Phase::Created),
        };
        lock(&self.processes).insert((id, exec_id), Arc::new(entry));
        Ok(Empty::new())
    }

    async fn start(&self, _: &TtrpcContext, request: StartRequest) -> TtrpcResult<StartResponse> {
        let entry = self.entry(&request.id, &request.exec_id)?;
        self.start_entry(request, entry).await.map_err(failure)?;
        Ok(StartResponse { pid: pid(), ..Default::default() })
    }

    async fn state(&self, _: &TtrpcContext, request: StateRequest) -> TtrpcResult<StateResponse> {
        let entry = self.entry(&request.id, &request.exec_id)?;
        let status = match *entry.phase.borrow() {
            Phase::Created => Status::CREATED,
            Phase::Waiting | Phase::Running { .. } => Status::RUNNING,
            Phase::Exited(_) => Status::STOPPED,
        };
        let (stdio::Paths { stdin, stdout, stderr, terminal }, exit) = (entry.stdio.clone(), entry.exit());
        Ok(StateResponse {
            id: request.id,
            exec_id: request.exec_id,
            bundle: entry.bundle.clone(),
            pid: pid(),
            status: status.into(),
            stdin,
            stdout,
            stderr,
            terminal,
            exit_status: exit.map_or(0, |exit| exit.status),
            exited_at: timestamp(exit),
            ..Default::default()
        })
    }

    async fn wait(&self, _: &TtrpcContext, request: WaitRequest) -> TtrpcResult<WaitResponse> {
        let exit = self.entry(&request.id, &request.exec_id)?.wait().await;
        Ok(WaitResponse { exit_status: exit.status, exited_at: timestamp(Some(exit)), ..Default::default() })
    }

    async fn kill(&self, _: &TtrpcContext, request: KillRequest) -> TtrpcResult<Empty> {
        let (entry, signal) = (self.entry(&request.id, &request.exec_id)?, request.signal.cast_signed());
        match &entry.command {
            _ if entry.exit().is_some() => return Err(Error::NotFoundError("process already finished".into()).into()),
            Some((_, controls)) => controls.send_modify(|controls| controls.signals.push(signal)),
            None => entry.container.signal(signal).await.map_err(|error| failure(error.into()))?,
        }
        Ok(Empty::new())
    }

    async fn delete(&self, _: &TtrpcContext, request: DeleteRequest) -> TtrpcResult<DeleteResponse> {
        let entry = self.entry(&request.id, &request.exec_id)?;
        let exit = match entry.phase.borrow().clone() {
            Phase::Created => Exit::now(KILLED),
            Phase::Exited(exit) => exit,
            _ => return Err(Error::FailedPreconditionError("the process is running".into()).into()),
        };
        entry.phase.send_replace(Phase::Exited(exit));
        let (container_id, exit_status, exited_at) = (request.id, exit.status, timestamp(Some(exit)));
        lock(&self.processes)
            .retain(|(id, own), _| *id != container_id || entry.command.is_some() && *own != request.exec_id);
        if entry.command.is_none() {
            entry.container.remove().await;
            if std::fs::remove_file(Path::new(&entry.bundle).join(RUNNING_FILE)).is_ok() {
                Volumes::unmount_shared(&entry.container.pod.job);
            }
            let exited_at = exited_at.clone();
            self.events
                .publish(TaskDelete { container_id, pid: pid(), exit_status, exited_at, ..Default::default() })
                .await;
        }
        Ok(DeleteResponse { pid: pid(), exit_status, exited_at, ..Default::default() })
    }

    async fn resize_pty(&self, _: &TtrpcContext, request: ResizePtyRequest) -> TtrpcResult<Empty> {
        let entry = self.entry(&request.id, &request.exec_id)?;
        let [rows, columns] = [request.height, request.width].map(|size| size.try_into().unwrap_or(u16::MAX));
        let (window, container) = (Some(WindowSize { rows, columns }), &entry.container);
        match &entry.command {
            Some((_, controls)) => controls.send_modify(|controls| controls.window = window),
            None => {
                let request =
                    request::Exec::new(container.selector().map_err(failure)?, ExecRequest::Console { window });
                container.pod.daemon.call(&request).await.map_err(|error| failure(error.into()))?;
            }
        }
        Ok(Empty::new())
    }

    async fn close_io(&self, _: &TtrpcContext, request: CloseIORequest) -> TtrpcResult<Empty> {
        lock(&self.entry(&request.id, &request.exec_id)?.input_holder).take();
        Ok(Empty::new())
    }

    async fn update(&self, _: &TtrpcContext, request: UpdateTaskRequest) -> TtrpcResult<Empty> {
        let container = &self.entry(&request.id, "")?.container;
        let resources = serde_json::from_slice(&request.resources.value).map_err(Error::from)?;
        container.resize(Some(resources)).await.map(|_| Empty::new()).map_err(failure)
    }

    /// Only the pod on the job's node has statistics, so that they aren't counted twice.
    async fn stats(&self, _: &TtrpcContext, request: StatsRequest) -> TtrpcResult<StatsResponse> {
        let container = &self.entry(&request.id, "")?.container;
        let View { job, .. } = container.pod.view().await.map_err(|error| failure(error.into()))?;
        let job = job.filter(|job| job.node == container.pod.node);
        let main = job.and_then(|job| if container.name.is_some() { container.status_in(&job)?.pid } else { job.pid });
        let metrics = main.map(stats::read).unwrap_or_default();
        Ok(StatsResponse { stats: Some(convert_to_any(Box::new(metrics))?).into(), ..Default::default() })
    }

    /// A containerd that starts deletes the tasks that have none.
    async fn pids(&self, _: &TtrpcContext, request: PidsRequest) -> TtrpcResult<PidsResponse> {
        self.entry(&request.id, "")?;
        Ok(PidsResponse { processes: vec![ProcessInfo { pid: pid(), ..Default::default() }], ..Default::default() })
    }

    async fn connect(&self, _: &TtrpcContext, _: ConnectRequest) -> TtrpcResult<ConnectResponse> {
        Ok(ConnectResponse { shim_pid: pid(), task_pid: pid(), ..Default::default() })
    }

    async fn shutdown(&self, _: &TtrpcContext, _: ShutdownRequest) -> TtrpcResult<Empty> {
        if lock(&self.processes).is_empty() {
            self.exit.signal();
        }
        Ok(Empty::new())
    }
}

/// The PID that stands for every process, because theirs change with their node.
fn pid() -> u32 {
    std::process::id()
}

/// An annotation of containerd's CRI plug-in.
pub fn annotation<'a>(spec: &'a Spec, name: &str) -> Option<&'a str> {
    Some(spec.annotations().as_ref()?.get(&format!("io.kubernetes.cri.{name}"))?.as_str())
}

fn timestamp(exit: Option<Exit>) -> MessageField<Timestamp> {
    exit.map(|exit| exit.at.into()).into()
}

fn failure(error: anyhow::Error) -> ttrpc::Error {
    ttrpc::Error::RpcStatus(ttrpc::get_status(ttrpc::Code::UNKNOWN, explain(&error)))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every change under these locks is a single assignment.
    mutex.lock()
}
