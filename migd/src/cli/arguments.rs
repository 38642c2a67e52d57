//! The command tree.

use std::path::PathBuf;
use std::time::Duration;

use api::{Capabilities, SocketPlace};
use clap::{Parser, Subcommand};
use daemon::parse_size;
use nix::sys::signal::Signal;

use super::storage::{MigrationArgs, StaleArgs, StorageArgs};

/// Move running Linux servers between machines without dropping a connection
#[derive(Debug, Parser)]
#[command(name = "migd", version, disable_help_subcommand = true)]
pub struct Arguments {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,

    /// Which daemon to ask.
    #[command(flatten)]
    pub target: Target,
}

/// Which daemon to ask.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Target {
    /// Control socket of the daemon to ask [default: /run/migd/control.sock]
    #[arg(long, global = true, value_name = "PATH", env = "MIGD_SOCKET", help_heading = "Which daemon")]
    pub socket: Option<PathBuf>,
    /// Ask the daemon of this lab node; `run` and `restore` also accept a node of the cluster, and start the job there
    #[arg(long, global = true, value_name = "NAME", help_heading = "Which daemon")]
    pub node: Option<String>,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run this node's daemon
    Daemon(daemon::Args),
    /// Start a program as a job
    Run(RunArgs),
    /// List the jobs of the cluster
    Ps(PsArgs),
    /// Show a job's details
    Inspect(InspectArgs),
    /// Record a job's packets, wherever it runs
    #[command(
        after_help = "The file is pcapng, for tcpdump and Wireshark. Recording continues while and after the job moves; each \
        node's packets are in a section of their own. Packets above the MTU are segmented later or were merged by the kernel; outgoing \
        packets may have checksums that are filled in later. Packets that the reader is too slow for are dropped and counted in the file. \
        A job can have eight recordings at a time."
    )]
    Pcap(PcapArgs),
    /// Print a job's output, wherever it ran
    Logs(LogsArgs),
    /// Send a signal to a job
    #[command(
        after_help = "The signal goes to the job's first process. If that has ended and others still run, as after a \
        program has daemonized itself, the signal goes to the processes that it orphaned. KILL goes to all processes of the job."
    )]
    Kill(KillArgs),
    /// Remove ended jobs and their logs
    Rm(RmArgs),
    /// Move a job to another node
    #[command(
        after_help = "The job's volumes and temporary files are copied with it. The options under Files stay with the job for later \
        migrations. Exit status: 0 moved (with --dry-run: it would), 1 error, 3 refused before anything was changed, 4 aborted during the \
        move; after 3 and 4 the job is still running where it was. Ctrl-C ends only the command (130), not the move."
    )]
    Move(MoveArgs),
    /// Put a job into a file, with its memory and its connections
    #[command(
        after_help = "The job ends once the file is on the disk, and keeps its name and address until it is restored (`migd restore`) \
        or given up (`migd rm`). Its clients wait meanwhile: those that are still there when it is restored go on as if nothing had \
        happened. The file can be read by its owner alone, since it has all of the job's memory. Exit status: 0 done, 1 error, 3 refused \
        before anything was changed, 4 given up; after 1, 3 and 4 the job is still running and there is no new file."
    )]
    Checkpoint(CheckpointArgs),
    /// Let a job run again that is in a file
    #[command(
        after_help = "The job gets its name and its address again, on any node. While it runs somewhere, it is not restored a second \
        time. The file stays as it is. Exit status: 0 the job runs, 1 error, 3 refused before anything was made, 4 given up."
    )]
    Restore(RestoreArgs),
    /// Move all jobs of a node to the other nodes, and keep it empty
    #[command(
        after_help = "If some jobs can't move, the command names them and moves none, unless --keep-going is given. The \
        node takes no jobs until `migd undrain NODE`, also after restarts. Run the command again to continue after Ctrl-C or a \
        time limit, on any node. Exit status: 0 the node is empty, 1 error, 3 refused because some jobs can't move (with \
        --dry-run: some couldn't), 4 jobs are left, 124 time limit reached, 130 Ctrl-C."
    )]
    Drain(DrainArgs),
    /// Let a drained node take jobs again
    Undrain(UndrainArgs),
    /// Find out what is wrong with a node, and how to mend it
    #[command(after_help = "Works without a daemon as well. Exit status: 0 all is well, 1 error, 3 faults were found.")]
    Doctor(DoctorArgs),
    /// List the nodes of the cluster
    Nodes(NodesArgs),
    /// Forget a node that is gone for good
    Node(super::node::NodeArgs),
    /// Manage volumes and their copies
    Volume(super::volumes::VolumeArgs),
    /// Manage the cluster's addresses
    Addr(super::addr::AddrArgs),
    /// Make or join a cluster, and manage who belongs to it
    Cluster(super::cluster::ClusterArgs),
    /// Create, use and remove a test cluster of network namespaces on this machine
    Lab(lab::Args),
    /// Demonstrate how a server moves under load
    Demo(lab::demo::Args),
    /// Run benchmarks
    Bench(lab::bench::Args),
    /// Run one job (started by the daemon)
    #[command(hide = true)]
    Shim(shim::Args),
}

/// Arguments of `migd run`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "In the foreground (without -d) migd prints the job's output, forwards signals to the job and exits \
    with its status, also while and after it moves. Exit status: the job's, 128+N if signal N killed it; 125 if migd failed, \
    126 if the program can't be executed, 127 if it doesn't exist."
)]
pub struct RunArgs {
    /// Run in the background: print the job's id and return as soon as the program runs
    #[arg(short, long)]
    pub detach: bool,
    /// The job's name, unique in the cluster [default: made from the program's name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Set an environment variable of the job, on top of the current environment; without a value, to that of the
    /// current environment. Can be repeated
    #[arg(short, long = "env", value_name = "NAME[=VALUE]", value_parser = parse_variable)]
    pub env: Vec<(String, Option<String>)>,
    /// Read environment variables from a file, with NAME[=VALUE] in each line; can be repeated
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// The job's address: the name of a reservation (`migd addr reserve`) or an address of the cluster [default: any]
    #[arg(long, value_name = "NAME|IP")]
    pub address: Option<String>,
    /// Start the job anew on another node should its own be lost (`migd node forget`), under its name and at its address. The
    /// cluster's directory then has the job's arguments and environment
    #[arg(long)]
    pub restart: bool,
    /// The job's working directory [default: the current one]
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<PathBuf>,
    /// Run as this user and group, given by names or numbers, with the user's other groups and HOME [default: root]
    #[arg(short, long, value_name = "USER[:GROUP]", help_heading = "Isolation")]
    pub user: Option<String>,
    /// Take a capability such as NET_RAW from the job, or ALL; can be repeated
    #[arg(long, value_name = "CAP", help_heading = "Isolation")]
    pub cap_drop: Vec<Capabilities>,
    /// Leave or give a capability to the job, also as another user than root; can be repeated
    #[arg(long, value_name = "CAP", help_heading = "Isolation")]
    pub cap_add: Vec<Capabilities>,
    /// Let no program give the job more rights than it has, as sudo does
    #[arg(long, help_heading = "Isolation")]
    pub no_new_privileges: bool,
    /// Let the job's multicast and broadcast reach the networks of its node, and theirs the job
    #[arg(long, help_heading = "Isolation")]
    pub multicast: bool,
    /// Most memory of the job, such as 512M or 2G; the kernel ends the job's largest process when that is used up
    #[arg(short, long, value_name = "SIZE", value_parser = parse_memory, help_heading = "Isolation")]
    pub memory: Option<u64>,
    /// Most processor time of the job, in processors, such as 0.5 or 2
    #[arg(long, value_name = "N", value_parser = parse_cpus, help_heading = "Isolation")]
    pub cpus: Option<u64>,
    /// Most processes and threads of the job
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=4_194_304), help_heading = "Isolation")]
    pub pids: Option<u64>,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    pub argv: Vec<String>,
    /// Volumes and private directories.
    #[command(flatten)]
    pub storage: StorageArgs,
}

/// Arguments of `migd ps`.
#[derive(Debug, clap::Args)]
pub struct PsArgs {
    /// Include ended jobs
    #[arg(short, long)]
    pub all: bool,
    /// Print only the ids
    #[arg(short, long, conflicts_with = "json")]
    pub quiet: bool,
    /// Print as JSON: an array of jobs
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `migd inspect`.
#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    /// Name, id or unique beginning of an id
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Show each socket with its queues and the state of its connection, as `ss -tiem` does
    #[arg(short, long)]
    pub sockets: bool,
    /// Print as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `migd pcap`.
#[derive(Debug, clap::Args)]
pub struct PcapArgs {
    /// The output file; `-` is standard output
    #[arg(short, long, value_name = "FILE")]
    pub write: PathBuf,
    /// Keep only the first bytes of each packet
    #[arg(short, long, value_name = "BYTES", default_value_t = 262_144, value_parser = clap::value_parser!(u32).range(20..))]
    pub snap_length: u32,
    /// Stop after N packets [default: when the job ends, or at Ctrl-C]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Name, id or unique beginning of an id
    #[arg(value_name = "JOB")]
    pub job: String,
}

/// Arguments of `migd logs`.
#[derive(Debug, clap::Args)]
pub struct LogsArgs {
    /// Print new output until the job ends
    #[arg(short, long)]
    pub follow: bool,
    /// Only the last N lines
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<u64>,
    /// Name, id or unique beginning of an id
    #[arg(value_name = "JOB")]
    pub job: String,
}

/// Arguments of `migd kill`.
#[derive(Debug, clap::Args)]
pub struct KillArgs {
    /// Name or number of the signal
    #[arg(short, long, value_name = "SIGNAL", default_value = "TERM", value_parser = parse_signal)]
    pub signal: i32,
    /// Names, ids or unique beginnings of ids
    #[arg(required = true, value_name = "JOB")]
    pub jobs: Vec<String>,
}

/// Arguments of `migd rm`.
#[derive(Debug, clap::Args)]
pub struct RmArgs {
    /// Names, ids or unique beginnings of ids
    #[arg(required = true, value_name = "JOB")]
    pub jobs: Vec<String>,
}

/// Arguments of `migd move`.
#[derive(Debug, clap::Args)]
pub struct MoveArgs {
    /// Name, id or unique beginning of an id
    #[arg(value_name = "JOB")]
    pub job: String,
    /// The target node
    // Not `node`: that would be the global option.
    #[arg(value_name = "NODE", id = "to", required_unless_present = "resolve")]
    pub to: Option<String>,
    /// End a move that stands still because the directory doesn't answer: the job runs on where it was, unless it runs at
    /// its target already
    #[arg(long, conflicts_with_all = ["to", "ship", "close_socket"])]
    pub resolve: bool,
    /// With --resolve: the target, if it is off for good and can't be asked
    #[arg(long, value_name = "NODE", requires = "resolve")]
    pub gone: Option<String>,
    /// Whether the job's sockets and address move with it, or stay at home: the node where they are now, which relays
    /// every byte
    #[arg(long, value_name = "PLACE", value_enum, default_value_t)]
    pub sockets: SocketPlace,
    /// Make this directory of the job's node a volume of the job, which follows it from now on; can be repeated
    #[arg(short, long, value_name = "DIR", conflicts_with = "resolve", help_heading = "Files")]
    pub volume: Vec<PathBuf>,
    /// Further options that stay with the job.
    #[command(flatten)]
    pub files: MigrationArgs,
    /// Only ask the job and the target whether the migration would be refused
    #[arg(long, conflicts_with = "resolve")]
    pub dry_run: bool,
    /// Print the outcome as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `migd checkpoint`.
#[derive(Debug, clap::Args)]
pub struct CheckpointArgs {
    /// The file to write; one that is there is replaced once the new one is complete
    #[arg(short, long, value_name = "FILE")]
    pub output: PathBuf,
    /// Let the job run on afterwards
    #[arg(long)]
    pub leave_running: bool,
    /// Name, id or unique beginning of an id
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Print the outcome as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `migd restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// A file that `migd checkpoint` has written
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Whether a stale copy of a volume will do.
    #[command(flatten)]
    pub stale: StaleArgs,
    /// Print the outcome as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `migd drain`.
#[derive(Debug, clap::Args)]
pub struct DrainArgs {
    /// The node to empty
    // Not `node`: that would be the global option.
    #[arg(value_name = "NODE", id = "to_empty", required_unless_present = "shutdown", conflicts_with = "shutdown")]
    pub to_empty: Option<String>,
    /// How many jobs move at the same time
    #[arg(short, long, value_name = "N", default_value_t = 2, value_parser = parse_parallel)]
    pub parallel: usize,
    /// Move the jobs that can move, even if others can't
    #[arg(short, long)]
    pub keep_going: bool,
    /// Stop after this time, for example 90s or 5m; moves that have begun go on [default: no limit]
    #[arg(short, long, value_name = "TIME", value_parser = super::duration::parse)]
    pub timeout: Option<Duration>,
    /// Only show where each job would go, and what can't move
    #[arg(long)]
    pub dry_run: bool,
    /// For a service that stops at shutdown: empty the node that is asked, as far as possible, until its machine has
    /// been started anew
    #[arg(long)]
    pub shutdown: bool,
    /// Options for each job.
    #[command(flatten)]
    pub files: MigrationArgs,
    /// Print the outcome as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `migd undrain`.
#[derive(Debug, clap::Args)]
pub struct UndrainArgs {
    /// The node to use again
    #[arg(value_name = "NODE", id = "to_use")]
    pub to_use: String,
}

/// Arguments of `migd doctor`.
#[derive(Debug, clap::Args)]
pub struct DoctorArgs {
    /// The node to examine [default: this one]
    #[arg(value_name = "NODE", id = "patient")]
    pub patient: Option<String>,
    /// Print as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `migd nodes`.
#[derive(Debug, clap::Args)]
pub struct NodesArgs {
    /// Print as JSON: an array of nodes
    #[arg(long)]
    pub json: bool,
}

fn parse_parallel(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(number) if (1..=64).contains(&number) => Ok(number),
        _ => Err("use a number from 1 to 64".to_owned()),
    }
}

/// `NAME=VALUE` or `NAME`. An error doesn't repeat the text, which may be a secret.
pub(super) fn parse_variable(text: &str) -> Result<(String, Option<String>), String> {
    let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("a variable is NAME=VALUE or NAME".to_owned());
    }
    Ok((name.to_owned(), value.map(str::to_owned)))
}

/// Less than this no program can start with.
const MEMORY_MIN: u64 = 6 << 20;

fn parse_memory(text: &str) -> Result<u64, String> {
    match parse_size(text) {
        Ok(bytes) if bytes < MEMORY_MIN => Err("a job needs at least 6M".to_owned()),
        other => other,
    }
}

/// Processors in thousandths.
fn parse_cpus(text: &str) -> Result<u64, String> {
    let number = text.parse::<f64>().ok().filter(|number| (0.01..=8192.0).contains(number));
    number
        .map(|number| (number * 1000.0).round() as u64)
        .ok_or_else(|| "use a number of processors, such as 0.5 or 2".to_owned())
}

/// A signal's number, or its name with or without SIG.
fn parse_signal(text: &str) -> Result<i32, String> {
    // Real-time signals have numbers only.
    const LAST: i32 = 64;
    if let Ok(number) = text.parse::<i32>() {
        return if (0..=LAST).contains(&number) { Ok(number) } else { Err(format!("there is no signal {number}")) };
    }
    let name = text.to_ascii_uppercase();
    let name = if name.starts_with("SIG") { name } else { format!("SIG{name}") };
    name.parse::<Signal>().map(|signal| signal as i32).map_err(|_| format!("there is no signal {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(line.split(' '))
    }

    #[test]
    fn the_tree_is_sound() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn what_follows_the_program_is_the_programs() {
        for line in ["migd run -d --name web -- prog -d --name x", "migd run -d --name web prog -d --name x"] {
            let Command::Run(run) = parse(line).unwrap().command else { panic!("{line} is a run") };
            assert_eq!(run.argv, ["prog", "-d", "--name", "x"]);
            assert!(run.detach);
            assert_eq!(run.name.as_deref(), Some("web"));
        }
        assert!(parse("migd run -d").is_err(), "a program is needed");
    }

    #[test]
    fn what_precedes_the_program_is_for_migd() {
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
    fn a_job_and_its_target_are_not_the_global_option() {
        let arguments = parse("migd move web B --node A").unwrap();
        assert_eq!(arguments.target.node.as_deref(), Some("A"));
        let Command::Move(args) = arguments.command else { panic!("a move") };
        assert_eq!((args.job.as_str(), args.to.as_deref()), ("web", Some("B")));
    }

    #[test]
    fn a_drain_names_its_node_or_is_one_at_shutdown() {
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
    fn the_daemon_needs_to_know_its_cluster() {
        assert!(parse("migd daemon --listen 10.0.0.1:7070").is_err());
        assert!(parse("migd daemon --listen 10.0.0.1:7070 --create --join 10.0.0.2:7070").is_err());
        assert!(parse("migd daemon --listen 0.0.0.0:7070 --create").is_err(), "others can't reach 0.0.0.0");
        let Command::Daemon(args) = parse("migd daemon --listen 10.0.0.1 --create").unwrap().command else {
            panic!("a daemon")
        };
        assert_eq!(args.listen, "10.0.0.1:7070".parse().unwrap());
    }

    #[test]
    fn signals_have_names_and_numbers() {
        for text in ["KILL", "SIGKILL", "sigkill", "9"] {
            assert_eq!(parse_signal(text), Ok(9));
        }
        assert!(parse_signal("65").is_err());
        assert!(parse_signal("NOPE").is_err());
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
    fn what_a_job_may_use_has_units() {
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
