//! podman as the reference: it runs on node A, keeps all its state on that node's disk, and has Docker's capabilities.

use std::process::Command;

use super::site::Site;

/// The default resource limits of podman exceed the hard limits of some machines, and crun supports no hybrid cgroups.
const CONFIGURATION: &str = r#"
[containers]
default_capabilities = [
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "NET_RAW",
    "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
runtime = "runc"
"#;

/// Like Docker, this adds no entry to /etc/passwd. With a relative parent, podman leaves no cgroup behind.
pub const PODMAN_RUN: [&str; 7] =
    ["run", "--quiet", "--rm", "--network=none", "--passwd=false", "--cgroups=no-conmon", "--cgroup-parent=."];

/// The `podman` command, to be run on node A.
pub fn podman(site: &Site, arguments: &[&str]) -> Command {
    let configuration = site.fixture.path("containers.conf");
    std::fs::write(&configuration, CONFIGURATION).expect("the test's directory");
    let mut command = Command::new("podman");
    command.args(["--root", "/tmp/podman/root", "--runroot", "/tmp/podman/run", "--tmpdir", "/tmp/podman/tmp"]);
    command.args(["--storage-driver", "overlay"]).args(arguments).env("CONTAINERS_CONF", configuration);
    site.registry.authorize(&mut command);
    command
}
