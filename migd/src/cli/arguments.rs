//! The top-level commands and their options. Doc comments on commands and options are the help text.

use std::path::PathBuf;

use api::Capabilities;
use clap::{Parser, Subcommand};

use super::help::details::{
    CHECKPOINT_HELP, DOCTOR_HELP, DRAIN_HELP, KILL_HELP, MOVE_HELP, PCAP_HELP, PORT_FORWARD_HELP, RESTORE_HELP,
    RUN_HELP,
};
use super::run::lifecycle::{self, LifecycleArgs};
use super::shared::env_file::parse_variable;
use super::shared::resources::{PIDS_MAX, parse_cpus, parse_memory};
use super::shared::storage::StorageArgs;

/// Live-migrate unmodified Linux servers between machines without dropping a connection
#[derive(Debug, Parser)]
#[command(name = "migd", version)]
pub struct Arguments {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,

    /// Global options.
    #[command(flatten)]
    pub target: Target,
}

/// The global options, which select the daemon to connect to.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Target {
    /// Control socket of the daemon [default: $MIGD_SOCKET, or /run/migd/control.sock]
    #[arg(long, global = true, value_name = "PATH", help_heading = "Global options")]
    pub socket: Option<PathBuf>,
    /// Node on which `run` and `restore` start the job, or `best`. In a lab, the node whose daemon any command connects to, as
    /// NODE or LAB/NODE [default: $MIGD_NODE]
    #[arg(long, global = true, value_name = "NODE", help_heading = "Global options")]
    pub node: Option<String>,
}

/// The commands.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "there is one value per process")]
pub enum Command {
    /// Run the node daemon
    Daemon(daemon::Args),
    /// Run a program or a container image as a job that can be migrated
    Run(RunArgs),
    /// List jobs
    #[command(visible_aliases = ["ls", "list"])]
    Ps(super::examine::listing::PsArgs),
    /// Show the load of nodes and jobs interactively
    #[command(after_help = super::monitor::top::TOP_HELP)]
    Top(super::monitor::top::TopArgs),
    /// Print the CPU, memory and traffic of jobs or nodes
    #[command(after_help = super::monitor::stats::STATS_HELP)]
    Stats(super::monitor::stats::StatsArgs),
    /// Show detailed information about jobs
    Inspect(super::examine::inspect::InspectArgs),
    /// Replace a job's program without refusing a connection
    #[command(after_help = super::run::upgrade::UPGRADE_HELP)]
    Upgrade(super::run::upgrade::UpgradeArgs),
    /// Restart jobs, and keep new connections waiting meanwhile
    Restart(super::run::upgrade::RestartArgs),
    /// Update jobs' read-only mounts from their origins
    Refresh(super::run::refresh::RefreshArgs),
    /// Run a command in a running job
    Exec(super::examine::exec::ExecArgs),
    /// Copy files between a job and this machine
    #[command(after_help = super::examine::cp::CP_HELP)]
    Cp(super::examine::cp::CpArgs),
    /// Bring the files that a job has written on other nodes to this one
    Fetch(super::examine::fetch::FetchArgs),
    /// Connect to the standard streams of a running job
    Attach(super::examine::attach::AttachArgs),
    /// Capture a job's network packets
    #[command(after_help = PCAP_HELP)]
    Pcap(super::examine::pcap::PcapArgs),
    /// Forward local TCP ports to ports on a job's loopback
    #[command(after_help = PORT_FORWARD_HELP)]
    PortForward(super::examine::port_forward::PortForwardArgs),
    /// Print the output of jobs
    Logs(super::examine::logs::LogsArgs),
    /// List past migrations
    History(super::monitor::history::HistoryArgs),
    /// Print the events of jobs, migrations and nodes
    Events(super::monitor::events::EventsArgs),
    /// Stop jobs, and wait until their names are free
    Stop(lifecycle::StopArgs),
    /// Start stopped or exited jobs again
    Start(lifecycle::StartArgs),
    /// Change the limits, restart policy, constraints or standby copy of jobs
    Update(lifecycle::UpdateArgs),
    /// Wait for jobs to exit, and print their exit statuses
    Wait(super::run::wait::WaitArgs),
    /// Send a signal to one or more jobs
    #[command(after_help = KILL_HELP)]
    Kill(super::run::kill::KillArgs),
    /// Remove exited or checkpointed jobs and their logs
    Rm(super::run::kill::RmArgs),
    /// Live-migrate jobs to another node
    #[command(visible_aliases = ["migrate", "mv"], after_help = MOVE_HELP)]
    Move(super::migrate::move_job::MoveArgs),
    /// Save a job to a file, including its memory and connections
    #[command(after_help = CHECKPOINT_HELP)]
    Checkpoint(super::migrate::checkpoints::CheckpointArgs),
    /// Restore a job from a checkpoint file
    #[command(after_help = RESTORE_HELP)]
    Restore(super::migrate::checkpoints::RestoreArgs),
    /// Migrate all jobs off a node and stop placing jobs on it
    #[command(after_help = DRAIN_HELP)]
    Drain(super::migrate::drain::DrainArgs),
    /// Allow a drained node to accept jobs again
    Undrain(super::migrate::undrain::UndrainArgs),
    /// Migrate jobs automatically, by the load of the nodes
    Balance(super::migrate::balance::BalanceArgs),
    /// Check a node for problems and suggest fixes
    #[command(after_help = DOCTOR_HELP)]
    Doctor(super::manage::doctor::DoctorArgs),
    /// Show the cluster at a glance
    #[command(visible_alias = "info")]
    Status(super::manage::status::StatusArgs),
    /// List nodes (same as `migd node ls`)
    Nodes(super::examine::listing::NodesArgs),
    /// Manage nodes
    Node(super::manage::node::NodeArgs),
    /// Manage container images
    Image(super::manage::images::ImageArgs),
    /// Manage volumes
    Volume(super::manage::volumes::VolumeArgs),
    /// Manage the IP addresses of jobs
    Addr(super::manage::addr::AddrArgs),
    /// Create, join and manage a cluster
    Cluster(super::manage::cluster::ClusterArgs),
    /// Manage a test cluster of network namespaces on this machine
    Lab(lab::Args),
    /// Migrate a Redis server under load in a temporary lab
    Demo(lab::demo::Args),
    /// Run benchmarks in a temporary lab
    Bench(bench::Args),
    /// Show the versions of this program and of the daemon
    Version,
    /// Print the completion script for a shell
    #[command(
        after_help = "The package and `make install` install these scripts. They also complete the names of jobs, \
        nodes and volumes."
    )]
    Completion(super::help::completion::CompletionArgs),
    /// Write the man pages (run during installation)
    #[command(hide = true)]
    Manual(super::help::completion::ManualArgs),
    /// Supervise one job (started by the daemon)
    #[command(hide = true)]
    Shim(shim::Args),
}

/// Arguments of `migd run`.
#[derive(Debug, clap::Args)]
#[command(after_help = RUN_HELP)]
pub struct RunArgs {
    /// Run the job in the background and print its ID
    #[arg(short, long)]
    pub detach: bool,
    /// Waiting for the job to be ready.
    #[command(flatten)]
    pub ready: super::run::ready::ReadyArgs,
    /// The options `--interactive` and `--tty`.
    #[command(flatten)]
    pub terminal: super::shared::terminal::TerminalArgs,
    /// Name of the job, unique in the cluster [default: derived from the program name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Add the container to this running job, whose address, IPC and volumes it shares. Commands select it as JOB/NAME
    #[arg(long, value_name = "JOB", requires = super::run::container::GROUP, conflicts_with = "wait", help_heading = super::run::container::HEADING)]
    pub job: Option<String>,
    /// Set an environment variable; NAME alone passes its current value. The job also inherits PATH, TZ and the
    /// variables of the locale and the terminal, or has those of its image (repeatable)
    #[arg(short, long = "env", value_name = "NAME[=VALUE]", value_parser = parse_variable)]
    pub env: Vec<(String, Option<String>)>,
    /// Read environment variables from a file, one `NAME[=VALUE]` per line (repeatable)
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Pass the whole current environment to the job, including any secrets in it
    #[arg(short = 'E', long, conflicts_with = super::run::container::GROUP)]
    pub preserve_env: bool,
    /// IP address of the job, or the name of a reservation from `migd addr reserve` [default: any free address]
    #[arg(long, value_name = "NAME|IP")]
    pub address: Option<String>,
    /// Publish a port of the job on every node, such as 8080:80, 53/udp, 8000-8010 or 127.0.0.1:5432:5432 (repeatable)
    #[arg(short, long, value_name = "[[IP:]NODE_PORT:]PORT[/udp]")]
    pub publish: Vec<api::PublishedPort>,
    /// Admit only these clients, and the cluster's nodes, to this port of the job or to all, regardless of the node's
    /// firewall (repeatable)
    #[arg(long, value_name = "CIDR[:PORT]")]
    pub allow: Vec<api::AllowRule>,
    // Before `restart`, because that field takes the option's value out of the matches.
    #[command(flatten)]
    pub(super) lifecycle: LifecycleArgs,
    /// When to restart the job: no, on-failure, on-failure:N (at most N times), unless-stopped or always. With each of
    /// these but `no`, and with on-node-loss, which a bare --restart means, `migd node forget` restarts the job on
    /// another node; the cluster store then has its arguments and environment
    #[arg(
        long, value_name = "POLICY", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "no", default_missing_value = "on-node-loss", value_parser = lifecycle::parse_restart,
        help_heading = lifecycle::HEADING
    )]
    pub restart: bool,
    /// Set NOTIFY_SOCKET, for a program that uses systemd's READY=1 and descriptor store in upgrades and restarts
    #[arg(long)]
    pub notify: bool,
    /// Working directory of the job [default: the current directory, or the image's]
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<PathBuf>,
    /// User and group to run as, by name or ID; also sets supplementary groups and HOME [default: root, or the image's]
    #[arg(short, long, value_name = "USER[:GROUP]", help_heading = "Isolation")]
    pub user: Option<String>,
    /// Drop a Linux capability such as NET_RAW, or ALL (repeatable)
    #[arg(long, value_name = "CAP", help_heading = "Isolation")]
    pub cap_drop: Vec<Capabilities>,
    /// Add a Linux capability, also for a non-root user (repeatable)
    #[arg(long, value_name = "CAP", help_heading = "Isolation")]
    pub cap_add: Vec<Capabilities>,
    /// Set no_new_privs, so that setuid programs such as sudo cannot raise privileges
    #[arg(long, help_heading = "Isolation")]
    pub no_new_privileges: bool,
    /// Pass multicast and broadcast traffic between the job and its node's networks
    #[arg(long, help_heading = "Isolation")]
    pub multicast: bool,
    /// Memory limit, such as 512m or 2g; at the limit, the OOM killer kills the job's largest process
    #[arg(short, long, value_name = "SIZE", value_parser = parse_memory, help_heading = "Isolation")]
    pub memory: Option<u64>,
    /// CPU limit as a number of CPUs, such as 0.5 or 2
    #[arg(long, value_name = "N", value_parser = parse_cpus, help_heading = "Isolation")]
    pub cpus: Option<u64>,
    /// Number of CPUs that the job sees as possible. It never runs on others, so raise this to use all CPUs of a larger
    /// node after a migration [default: those of the node on which it starts]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=8192), help_heading = "Isolation")]
    pub possible_cpus: Option<u16>,
    /// Maximum number of processes and threads
    #[arg(
        long, visible_alias = "pids-limit", value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..=PIDS_MAX), help_heading = "Isolation"
    )]
    pub pids: Option<u64>,
    /// Number of threads that serve the job's TCP connections: N, a range such as 1-4 within which it follows the load,
    /// or `auto` for up to one thread per two CPUs [default: the setting of the job's node]
    #[arg(long, value_name = "N")]
    pub net_threads: Option<api::NetThreads>,
    /// TCP engine: `user` for migd's user-space stack, which has the shortest downtime, or `kernel` for kernel sockets,
    /// which are faster and need a kernel with BTF [default: the setting of the job's first node]
    #[arg(long, value_name = "ENGINE")]
    pub tcp: Option<api::TcpEngine>,
    /// Program to run, followed by its arguments. With an image, they replace its command
    #[arg(required_unless_present = super::run::container::GROUP, trailing_var_arg = true, value_name = "PROGRAM")]
    pub argv: Vec<String>,
    #[command(flatten)]
    pub(super) container: super::run::container::ContainerArgs,
    /// Volumes and private directories.
    #[command(flatten)]
    pub storage: StorageArgs,
    #[command(flatten)]
    pub(super) constraints: super::run::placement::ConstraintArgs,
    #[command(flatten)]
    pub(super) standby: super::run::standby::StandbyArgs,
    #[command(flatten)]
    pub(super) settings: super::run::settings::SettingsArgs,
    /// The health check.
    #[command(flatten)]
    pub health: super::run::health::HealthArgs,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use std::time::Duration;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(line.split(' '))
    }

    #[test]
    fn command_definitions_are_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn options_after_the_program_are_passed_to_it() {
        for line in ["migd run -d --name web -- prog -d --name x", "migd run -d --name web prog -d --name x"] {
            let Command::Run(run) = parse(line).unwrap().command else { panic!("{line} is a run") };
            assert_eq!(run.argv, ["prog", "-d", "--name", "x"]);
            assert!(run.detach);
            assert_eq!(run.name.as_deref(), Some("web"));
        }
        assert!(parse("migd run -d").is_err(), "a program is needed");
    }

    #[test]
    fn unknown_options_before_the_program_are_rejected() {
        for (line, option) in [
            ("migd run --device /x -- id", "--device"),
            ("migd run -d -x id", "-x"),
            ("migd run --detached id", "--detached"),
        ] {
            let error = parse(line).expect_err(line);
            assert_eq!(error.kind(), clap::error::ErrorKind::UnknownArgument, "{line}: {error}");
            assert!(error.to_string().contains(&format!("'{option}'")), "{line}: {error}");
        }
        let Command::Run(run) = parse("migd run -- --odd-name -x").unwrap().command else { panic!("a run") };
        assert_eq!(run.argv, ["--odd-name", "-x"]);
    }

    #[test]
    fn target_node_does_not_clash_with_the_global_option() {
        let arguments = parse("migd move web B --node A").unwrap();
        assert_eq!(arguments.target.node.as_deref(), Some("A"));
        let Command::Move(args) = arguments.command else { panic!("a move") };
        assert_eq!((args.job.as_str(), args.to.as_deref()), ("web", Some("B")));
    }

    #[test]
    fn drain_requires_either_a_node_or_shutdown() {
        let drain = |line| match parse(line).map(|arguments| (arguments.command, arguments.target.node)) {
            Ok((Command::Drain(args), node)) => Ok((args, node)),
            Ok(_) => panic!("{line} is a drain"),
            Err(error) => Err(error.kind()),
        };
        let (args, node) = drain("migd drain web1 --node A --timeout 5m").unwrap();
        assert_eq!((args.to_empty.as_deref(), node.as_deref()), (Some("web1"), Some("A")));
        assert_eq!((args.timeout, args.parallel), (Some(Duration::from_secs(300)), 2));
        assert!(drain("migd drain --shutdown --timeout 90").unwrap().0.to_empty.is_none());
        for bad in
            ["migd drain", "migd drain A --shutdown", "migd drain A -p 0", "migd drain A -t 0", "migd drain A -t 5x"]
        {
            assert!(drain(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn timeout_limits_a_migration_but_only_stops_a_drain() {
        let Command::Move(args) = parse("migd move web B --timeout 90 --no-post-copy").unwrap().command else {
            panic!("a move")
        };
        let limits = args.limits.to_limits();
        assert_eq!(
            (limits.timeout, limits.post_copy, limits.throttle),
            (Some(Duration::from_secs(90)), Some(false), None)
        );
        let Command::Drain(args) = parse("migd drain A --timeout 90").unwrap().command else { panic!("a drain") };
        assert_eq!(args.limits.to_limits(), api::RequestedLimits::default());
        assert!(parse("migd move --cancel web").is_ok() && parse("migd move --cancel web B").is_err());
    }

    #[test]
    fn daemon_requires_either_create_or_join() {
        assert!(parse("migd daemon --listen 10.0.0.1:7070").is_err());
        assert!(parse("migd daemon --listen 10.0.0.1:7070 --create --join 10.0.0.2:7070").is_err());
        assert!(parse("migd daemon --listen 0.0.0.0:7070 --create").is_err(), "others can't reach 0.0.0.0");
        let Command::Daemon(args) = parse("migd daemon --listen 10.0.0.1 --create").unwrap().command else {
            panic!("a daemon")
        };
        assert_eq!(args.listen, "10.0.0.1:7070".parse().unwrap());
    }

    #[test]
    fn variables_have_a_name() {
        assert_eq!(parse_variable("A=b=c"), Ok(("A".into(), Some("b=c".into()))));
        assert_eq!(parse_variable("A="), Ok(("A".into(), Some(String::new()))));
        assert_eq!(parse_variable("A"), Ok(("A".into(), None)));
        assert!(parse_variable("=b").is_err());
        assert!(parse_variable("A B=c").is_err());
    }

    #[test]
    fn resource_limits_and_capabilities_are_parsed() {
        assert_eq!(parse_memory("512M"), Ok(512 << 20));
        assert!(parse_memory("4096").is_err());
        assert_eq!((parse_cpus("0.5"), parse_cpus("2")), (Ok(500), Ok(2000)));
        for bad in ["0", "-1", "x", "inf", "nan"] {
            assert!(parse_cpus(bad).is_err(), "{bad}");
        }
        let Command::Run(run) =
            parse("migd run --cap-drop ALL --cap-add setuid --cap-add CAP_SETGID id").unwrap().command
        else {
            panic!("a run")
        };
        assert_eq!(run.cap_add.into_iter().collect::<Capabilities>(), Capabilities(3 << 6));
    }
}
