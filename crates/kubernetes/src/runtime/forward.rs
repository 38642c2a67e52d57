//! `kubectl port-forward`. containerd connects to the port on the loopback of the sandbox's network namespace, where
//! no container runs. A rule there redirects all ports to this relay.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, ensure};
use api::{port_forward, request};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{getsockopt, sockopt};
use tokio::net::{TcpListener, TcpStream};

use super::pod::{Pod, explain};

/// Serves the sandbox with this network namespace.
pub async fn serve(pod: Arc<Pod>, namespace: PathBuf) -> anyhow::Result<()> {
    let (sender, listener) = tokio::sync::oneshot::channel();
    // A thread of the runtime's pool would stay in the namespace.
    std::thread::spawn(move || sender.send(listen(&namespace)));
    let listener = TcpListener::from_std(listener.await??)?;
    loop {
        let (pod, (stream, _)) = (Arc::clone(&pod), listener.accept().await?);
        tokio::spawn(async move {
            if let Err(error) = relay(&pod, stream).await {
                log::info!("can't forward a port of pod {}: {}", pod.identity.name, explain(&error));
            }
        });
    }
}

fn listen(namespace: &Path) -> anyhow::Result<std::net::TcpListener> {
    setns(File::open(namespace)?, CloneFlags::CLONE_NEWNET)?;
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    listener.set_nonblocking(true)?;
    let rules = format!(
        "table ip migd {{ chain output {{ type nat hook output priority -100; ip protocol tcp redirect to :{}; }}; }}",
        listener.local_addr()?.port()
    );
    let output = Command::new("nft").arg(rules).output().context("can't run nft; install nftables")?;
    ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr));
    Ok(listener)
}

async fn relay(pod: &Pod, stream: TcpStream) -> anyhow::Result<()> {
    let port = u16::from_be(getsockopt(&stream, sockopt::OriginalDst).map_err(io::Error::from)?.sin_port);
    Ok(port_forward::relay(stream, &pod.daemon, &request::PortForward::new(pod.job.clone(), Some(port))).await?)
}
