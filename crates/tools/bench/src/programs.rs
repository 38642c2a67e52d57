//! The servers: the same programs with the same arguments on every stack.

use std::path::Path;

use anyhow::Context;
use lab::require;

use crate::resident::Size;

const TRANSFER_DIRECTIVES: &str = "keepalive_requests 1000000000; send_timeout 1h; location /download { sendfile on; }
    location /upload { client_max_body_size 0; client_body_timeout 1h; proxy_send_timeout 1h;
        proxy_request_buffering off; proxy_pass http://$remote_addr:$server_port; }";

/// A server that is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Program {
    /// `migd bench peer`: streams and echoes.
    Peer,
    /// `migd bench resident`: an echo server with a given memory size and dirty rate.
    Resident(Size),
    /// The distribution's redis-server, nearly empty, without persistence.
    Redis,
    /// The distribution's nginx, as a single process with a short fixed response.
    Nginx,
    /// The same nginx, which also serves the file `/download` and passes `/upload` to its own port on the client's host.
    NginxTransfers,
    /// The distribution's iperf3.
    Iperf3,
}

impl Program {
    /// The port on which it listens.
    pub(crate) fn port(self) -> u16 {
        match self {
            Program::Peer | Program::Resident(_) => lab_servers::PEER_PORT,
            Program::Redis => 6379,
            Program::Iperf3 => 5201,
            Program::Nginx | Program::NginxTransfers => lab_servers::HTTP_PORT,
        }
    }

    /// The server's command line. The files that the server needs are written below `files`.
    ///
    /// # Errors
    /// When the server isn't installed or the files can't be written.
    pub(crate) fn argv(self, files: &Path) -> anyhow::Result<Vec<String>> {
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
            Program::Nginx | Program::NginxTransfers => {
                require("nginx", "nginx-light")?;
                let directives = if self == Program::Nginx { "" } else { TRANSFER_DIRECTIVES };
                let configuration = nginx_configuration(files, self.port(), directives)?;
                words(&["nginx", "-c", &configuration, "-g", "daemon off; master_process off;"])
            }
        })
    }
}

/// Writes an nginx configuration that keeps all files in `files` and returns three bytes for every request that the
/// server's `directives` don't handle. Returns its path.
fn nginx_configuration(files: &Path, port: u16, directives: &str) -> anyhow::Result<String> {
    let root = files.display().to_string();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("    {kind}_temp_path {root}/nginx-{kind};\n"))
        .concat();
    let text = format!(
        "user root;\npid {root}/nginx.pid;\nerror_log /dev/null;\nevents {{ worker_connections 1024; }}\nhttp {{\n    \
         access_log off;\n{temporary}    server {{ listen {port} backlog=4096; location / {{ return 200 \"ok\\n\"; }} \
         root {root}; {directives} }}\n}}\n"
    );
    let path = files.join("nginx.conf");
    std::fs::write(&path, text).with_context(|| format!("can't write {}", path.display()))?;
    Ok(path.display().to_string())
}
