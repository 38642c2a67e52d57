//! The shim's command line: starts a pod's server, is that server, or cleans up after it.
//!
//! The library offers only version 3 of the task API, and containerd 1.7 knows only version 2. They have the same
//! messages, so the server has both names.

use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use api::{Client, request};
use async_trait::async_trait;
use containerd_shim::api::DeleteResponse;
use containerd_shim::protos::protobuf::well_known_types::timestamp::Timestamp;
use containerd_shim::protos::shim_async::create_task;
use containerd_shim::protos::ttrpc::asynchronous::Server;
use containerd_shim::publisher::RemotePublisher;
use containerd_shim::util::{read_spec, write_str_to_file};
use containerd_shim::{Config, Error, ExitSignal, Flags, Shim, StartOpts};
use tokio::signal::unix::{SignalKind, signal};

use super::container::KILLED;
use super::image::Containerd;
use super::pod::controls;
use super::service::{RUNNING_FILE, Service, annotation};
use super::volumes::Volumes;
use crate::binding;
use crate::paths::NodeSettings;

const RUNTIME: &str = "io.containerd.migd.v2";

/// Handles one call of containerd, or serves a pod.
pub async fn run() -> ExitCode {
    let config = Config { no_reaper: true, no_sub_reaper: true, ..Config::default() };
    match containerd_shim::parse(&Vec::from_iter(std::env::args_os().skip(1))) {
        Ok(flags) if flags.action.is_empty() && !flags.socket.is_empty() => {
            if let Err(error) = serve(&flags, config).await {
                log::error!("can't serve {}: {error:#}", flags.socket);
                return ExitCode::FAILURE;
            }
        }
        _ => containerd_shim::run::<Launcher>(RUNTIME, Some(config)).await,
    }
    ExitCode::SUCCESS
}

async fn serve(flags: &Flags, mut config: Config) -> anyhow::Result<()> {
    containerd_shim::logger::init(flags.debug, &config.default_log_level, &flags.namespace, &flags.id)?;
    let socket = Path::new(flags.socket.trim_start_matches("unix://"));
    // containerd may start a server for each of a pod's containers.
    if UnixStream::connect(socket).is_ok() {
        return Ok(());
    }
    let _ignored = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    // A server that was killed leaves its socket.
    let _ = std::fs::remove_file(socket);
    socket.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    let mut launcher = Launcher::new(RUNTIME, flags, &mut config).await;
    let service =
        Arc::new(launcher.create_task_service(RemotePublisher::new(std::env::var("TTRPC_ADDRESS")?).await?).await);
    let older = create_task(service.clone()).into_iter().map(|(name, methods)| (name.replace(".v3.", ".v2."), methods));
    let server = Server::new().add_listener(UnixListener::bind(socket)?.try_into()?);
    let mut server = server.register_service(older.chain(create_task(service)).collect());
    server.start().await?;
    // The process that has started this one waits for the end of its output.
    nix::unistd::dup2_stdout(std::io::stderr())?;
    launcher.wait().await;
    server.shutdown().await?;
    Ok(std::fs::remove_file(socket)?)
}

struct Launcher {
    containerd: Containerd,
    exit: Arc<ExitSignal>,
}

#[async_trait]
impl Shim for Launcher {
    type T = Service;

    async fn new(_runtime: &str, flags: &Flags, _config: &mut Config) -> Launcher {
        let containerd = Containerd { address: flags.address.clone(), namespace: flags.namespace.clone() };
        Launcher { containerd, exit: Arc::default() }
    }

    async fn start_shim(&mut self, options: StartOpts) -> Result<String, Error> {
        let sandbox = annotation(&read_spec(".").await?, "sandbox-id").unwrap_or(&options.id).to_owned();
        let address = containerd_shim::spawn(options, &sandbox, Vec::new()).await?;
        write_str_to_file("address", &address).await?;
        if std::env::var("MAX_SHIM_VERSION").is_ok_and(|version| version == "2") {
            println!("{}", serde_json::json!({ "version": 2, "address": address, "protocol": "ttrpc" }));
            std::process::exit(0);
        }
        Ok(address)
    }

    /// If the shim has died, the kubelet takes the pod's containers for dead. So they must be.
    async fn delete_shim(&mut self) -> Result<DeleteResponse, Error> {
        if let Some((job, pod)) = std::fs::read_to_string(RUNNING_FILE).unwrap_or_default().split_once(' ') {
            Volumes::unmount_shared(job);
            let daemon = Client::new(NodeSettings::read().unwrap_or_default().socket);
            if let Ok(Some(job)) = binding::describe(&daemon, job).await
                && let Ok(status) = daemon.call(&request::Status::new()).await
                && controls(&job, pod, &status.node)
            {
                // Otherwise the pod's next sandbox or the controller does that.
                let _ = daemon.call(&request::Kill::new(job.id.to_string(), nix::libc::SIGKILL)).await;
            }
        }
        Ok(DeleteResponse { exit_status: KILLED, exited_at: Some(Timestamp::now()).into(), ..Default::default() })
    }

    async fn wait(&mut self) {
        self.exit.wait().await;
    }

    async fn create_task_service(&self, publisher: RemotePublisher) -> Service {
        Service::new(self.containerd.clone(), Arc::clone(&self.exit), publisher.address)
    }
}
