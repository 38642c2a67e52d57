//! The servers: the same programs with the same arguments on every stack.

use std::path::Path;

use anyhow::Context;

use super::resident::Size;
use crate::require;

/// A server that is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    /// `migd bench peer`: streams and echoes.
    Peer,
    /// `migd bench resident`: an echo server with a given memory size and dirty rate.
    Resident(Size),
    /// The distribution's redis-server, nearly empty, without persistence.
    Redis,
    /// The distribution's nginx, as a single process with a short fixed response.
    Nginx,
    /// The distribution's iperf3.
    Iperf3,
}

impl Program {
    /// The port on which it listens.
    pub(super) fn port(self) -> u16 {
        match self {
            Program::Peer | Program::Resident(_) => lab_servers::PEER_PORT,
            Program::Redis => 6379,
            Program::Iperf3 => 5201,
            Program::Nginx => lab_servers::HTTP_PORT,
        }
    }

    /// The server's command line. The files that the server needs are written below `files`.
    ///
    /// # Errors
    /// When the server isn't installed or the files can't be written.
    pub(super) fn argv(self, files: &Path) -> anyhow::Result<Vec<String>> {
        let port = self.port().to_string();
        let words = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
        Ok(match self {
            Program::Peer => {
                let own = std::env::current_exe().context("can't find the current executable")?.display().to_string();
                words(&[&own, "bench", "peer", "--port", &port])
            }
            Program::Resident(size) => {
                let own = std::env::current_exe().context("can't find the current executable")?.display().to_string();
                [words(&[&own, "bench", "resident", "--port", &port]), size.arguments()].concat()
            }
            Program::Redis => {
                require("redis-server", "redis-server")?;
                words(&["redis-server", "--port", &port, "--bind", "0.0.0.0", "--protected-mode", "no", "--save", ""])
            }
            Program::Iperf3 => {
                require("iperf3", "iperf3")?;
                words(&["iperf3", "--server", "--version4", "--port", &port, "--interval", "0"])
            }
            Program::Nginx => {
                require("nginx", "nginx-light")?;
                let configuration = nginx_configuration(files, self.port())?;
                words(&["nginx", "-c", &configuration, "-g", "daemon off; master_process off;"])
            }
        })
    }
}

/// Writes an nginx configuration that keeps all files in `files` and returns three bytes for every request. Returns its
/// path.
fn nginx_configuration(files: &Path, port: u16) -> anyhow::Result<String> {
    let root = files.display().to_string();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("    {kind}_temp_path {root}/nginx-{kind};\n"))
        .concat();
    let text = format!(
        "user root;\npid {root}/nginx.pid;\nerror_log /dev/null;\nevents {{ worker_connections 1024; }}\nhttp {{\n    \
         access_log off;\n{temporary}    server {{ listen {port} backlog=4096; location / {{ return 200 \"ok\\n\"; }} \
         }}\n}}\n"
    );
    let path = files.join("nginx.conf");
    std::fs::write(&path, text).with_context(|| format!("can't write {}", path.display()))?;
    Ok(path.display().to_string())
}
