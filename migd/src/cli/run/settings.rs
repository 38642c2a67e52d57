//! The options of `migd run` for labels, resource limits, sysctls and seccomp profiles.

use api::{JobDefinition, Seccomp, Sysctl, TcpEngine, Ulimit};

use crate::cli::shared::output;

/// The beginnings of the sysctls that only the kernel's TCP reads.
const KERNEL_TCP: [&str; 3] = ["net.ipv4.tcp_", "net.core.somaxconn", "net.ipv4.ip_local_port_range"];

/// These options.
#[derive(Debug, clap::Args)]
pub struct SettingsArgs {
    /// Attach a label for `migd ps --filter label=KEY[=VALUE]` (repeatable)
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Resource limit of each process, such as nofile=1024:4096; -1 means unlimited (repeatable) [default: the daemon's]
    #[arg(long, value_name = "NAME=SOFT[:HARD]", help_heading = "Isolation")]
    ulimit: Vec<Ulimit>,
    /// Set a sysctl of the job's network or IPC namespace, such as kernel.shmmni=8192 (repeatable)
    #[arg(long, value_name = "NAME=VALUE", help_heading = "Isolation")]
    sysctl: Vec<Sysctl>,
    /// Restrict the system calls with seccomp=builtin, which is as strict as Docker's default and the default of
    /// containers, or seccomp=FILE for a profile in JSON; or allow all with seccomp=unconfined. Also takes no-new-privileges (repeatable)
    #[arg(long, value_name = "OPTION", value_parser = SecurityOption::parse, help_heading = "Isolation")]
    security_opt: Vec<SecurityOption>,
}

/// A value of `--security-opt`.
#[derive(Debug, Clone)]
enum SecurityOption {
    Seccomp(Seccomp),
    NoNewPrivileges,
    /// It asks for what every job has.
    Default,
}

impl SecurityOption {
    fn parse(text: &str) -> Result<SecurityOption, String> {
        match text.split_once(['=', ':']).unwrap_or((text, "true")) {
            ("seccomp", value) if text != "seccomp" => Seccomp::load(value).map(SecurityOption::Seccomp),
            ("no-new-privileges", "true") => Ok(SecurityOption::NoNewPrivileges),
            ("no-new-privileges", "false") | ("apparmor", "unconfined") | ("label", "disable") => {
                Ok(SecurityOption::Default)
            }
            ("apparmor" | "label", _) => {
                Err("migd sets no security label; let the node's policy confine the program's file".to_owned())
            }
            _ => Err("expected seccomp=builtin, seccomp=FILE, seccomp=unconfined or no-new-privileges".to_owned()),
        }
    }
}

impl SettingsArgs {
    /// Adds the settings to a definition that has its TCP engine, and warns of those that may have no effect.
    pub fn apply(self, definition: &mut JobDefinition) {
        let pairs = self.label.iter().map(|label| label.split_once('=').unwrap_or((label, "")));
        definition.labels = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let is_ignored = |sysctl: &&Sysctl| {
            definition.tcp != Some(TcpEngine::Kernel) && KERNEL_TCP.iter().any(|start| sysctl.name.starts_with(start))
        };
        let warning =
            |sysctl: &Sysctl| format!("the user-space TCP ignores {}; to apply it, add --tcp kernel", sysctl.name);
        output::warn(&Vec::from_iter(self.sysctl.iter().filter(is_ignored).map(warning)));
        (definition.ulimits, definition.sysctls) = (self.ulimit, self.sysctl);
        for option in self.security_opt {
            match option {
                SecurityOption::Seccomp(seccomp) => definition.seccomp = Some(seccomp),
                SecurityOption::NoNewPrivileges => definition.request.isolation.no_new_privileges = true,
                SecurityOption::Default => {}
            }
        }
    }
}
