//! Reports the state of the service to systemd, see sd_notify(3). Does nothing when no service manager listens.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::task::boxed;

/// The variable that names systemd's socket. Shims must not inherit it.
pub const SOCKET: &str = "NOTIFY_SOCKET";

/// Reports that the daemon has joined its cluster and serves requests.
pub fn ready() {
    notify("READY=1");
}

/// The daemon is about to stop.
pub fn stopping() {
    notify("STOPPING=1\nSTATUS=stopped; the jobs are still running");
}

/// Sets the text that `systemctl status` shows.
pub(crate) fn status(text: &str) {
    notify(&format!("STATUS={}", text.replace('\n', " ")));
}

/// Shows systemd's watchdog that the runtime still schedules tasks. Returns at once if the unit has none.
#[boxed]
pub async fn feed_watchdog() -> ! {
    let timeout_us = std::env::var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok()).filter(|it| *it > 0);
    let Some(timeout) = timeout_us.map(std::time::Duration::from_micros) else { return std::future::pending().await };
    loop {
        notify("WATCHDOG=1");
        tokio::time::sleep(timeout / 4).await;
    }
}

fn notify(state: &str) {
    if let Some(socket) = std::env::var_os(SOCKET).filter(|socket| !socket.is_empty())
        && let Err(error) = send(&socket, state)
    {
        tracing::warn!(?socket, %error, "can't report to the service manager");
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_reach_sockets_with_and_without_a_path() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let name = format!("migd-notify-{}", std::process::id());
        let named = UnixDatagram::bind(&path).unwrap();
        let abstract_one = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        for (socket, address) in [(named, path.into_os_string()), (abstract_one, format!("@{name}").into())] {
            send(&address, "READY=1").unwrap();
            let mut received = [0; 100];
            let length = socket.recv(&mut received).unwrap();
            assert_eq!(&received[..length], b"READY=1");
        }
    }
}
