//! `migd cluster init` and `migd cluster join`: this machine becomes a node, as a service of systemd.
//!
//! The choice is written into the state directory, where the daemon finds it when it starts.

use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, bail};
use identity::token::Token;
use ipnet::IpNet;

use super::membership;
use super::service::{UNIT, is_served, systemctl};
use api::stdout::print;
use api::{Client, DaemonRequest, DaemonStatus, MembershipRequest, NewToken, StatePaths};
use daemon::configuration::{self, Configuration};
use daemon::{self, CHOICE, PEER_PORT};

/// How long the command works that `migd cluster init` prints.
const TOKEN_VALID: Duration = Duration::from_hours(1);
/// How long the other node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `migd cluster init`.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// Prefix for the addresses of jobs; can be repeated, for IPv4 and IPv6 [default: 10.77.0.0/16 and a random unique
    /// local /64]
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<IpNet>,
    /// The etcd that is to hold the directory: `etcd:http://HOST:PORT[,http://HOST:PORT...][/KEYS]` [default: a file of
    /// this node]
    #[arg(long, value_name = "PLACE")]
    directory: Option<cluster_addr::etcd::Place>,
    #[command(flatten)]
    service: ServiceArgs,
}

/// Arguments of `migd cluster join`.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    /// Any node of the cluster: a host name or an address, with its port if that is not 7070
    #[arg(value_name = "HOST")]
    host: String,
    /// What lets this machine in; `migd cluster token` on the cluster's first node prints the whole command
    #[arg(long, value_name = "TOKEN")]
    token: Option<Token>,
    #[command(flatten)]
    service: ServiceArgs,
}

/// Arguments of `migd cluster retire`.
#[derive(Debug, clap::Args)]
pub struct RetireArgs {
    #[command(flatten)]
    service: ServiceArgs,
}

#[derive(Debug, clap::Args)]
struct ServiceArgs {
    /// The daemon's configuration
    #[arg(long, value_name = "FILE", default_value = configuration::FILE)]
    config: PathBuf,
}

/// `migd cluster init`.
pub async fn init(args: InitArgs) -> anyhow::Result<ExitCode> {
    let service = Service::new(&args.service)?;
    let mut lines = vec!["create = true".to_owned(), "secured = true".to_owned()];
    if !args.prefixes.is_empty() {
        let prefixes: Vec<_> = args.prefixes.iter().map(|prefix| format!("\"{prefix}\"")).collect();
        lines.push(format!("prefix = [{}]", prefixes.join(", ")));
    }
    lines.extend(args.directory.map(|place| format!("directory = \"{place}\"")));
    let Some(status) = service.start(&lines).await? else { return Ok(ExitCode::SUCCESS) };
    let request = MembershipRequest::MakeToken { valid_s: TOKEN_VALID.as_secs(), replaces: None };
    let token: NewToken = service.client().ask(&DaemonRequest::Membership(request)).await?;
    print(&format!(
        "{}\nto add machines within the next hour, run there: {}\n",
        in_words(&status),
        membership::command(&token)
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// `migd cluster join`.
pub async fn join(args: JoinArgs) -> anyhow::Result<ExitCode> {
    if let Some(token) = &args.token
        && let Some(node) = returning(&args, token).await?
    {
        print(&format!("node {node} belongs to its cluster again\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let service = Service::new(&args.service)?;
    let through = reach(&args.host)?;
    let (name, state) = (service.configuration.name(), service.configuration.state());
    match &args.token {
        Some(token) => daemon::join_with_token(through, &name, token, &state).await?,
        None => daemon::greet(through, &name, &state).await?,
    }
    if let Some(status) = service.start(&[format!("join = \"{through}\"")]).await? {
        print(&format!("{}\n", in_words(&status)))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Gets a certificate for a node that was down while its cluster was secured, and so still has none.
async fn returning(args: &JoinArgs, token: &Token) -> anyhow::Result<Option<String>> {
    let configuration = Configuration::read(&args.service.config, Vec::new())?;
    let Some((state, _)) = configuration.remembered()? else { return Ok(None) };
    if daemon::has_certificate(&state)? {
        return Ok(None);
    }
    let name = configuration.name();
    daemon::join_with_token(reach(&args.host)?, &name, token, &state).await?;
    if is_served(&args.service.config) {
        systemctl(&["restart", UNIT])?;
    }
    Ok(Some(name))
}

/// `migd cluster retire`.
pub fn retire(args: RetireArgs) -> anyhow::Result<ExitCode> {
    let configuration = Configuration::read(&args.service.config, Vec::new())?;
    if let Some((state, remembered)) = configuration.remembered()? {
        if StatePaths::new(&state).directory().exists() && remembered.etcd.is_none() {
            eprintln!(
                "This node serves the directory of cluster {}: its other nodes can start and move no jobs until migd is \
                 installed here again. If {} is removed, the cluster is lost.",
                remembered.cluster,
                state.display()
            );
        }
        daemon::retire(&remembered).context("can't remove the routes to other nodes' jobs")?;
    }
    Ok(ExitCode::SUCCESS)
}

fn in_words(status: &DaemonStatus) -> String {
    let DaemonStatus { node, cluster, prefix, peer, .. } = status;
    let (cluster, prefix) = (cluster.as_deref().unwrap_or("?"), prefix.as_deref().unwrap_or("?"));
    format!("node {node} at {peer} is in cluster {cluster}, whose jobs get addresses of {prefix}")
}

/// The address of `host` at which something answers.
fn reach(host: &str) -> anyhow::Result<SocketAddr> {
    let bare = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    let found: Vec<SocketAddr> = match (bare, host.rsplit_once(':')) {
        (Ok(ip), _) => Ok(vec![SocketAddr::new(ip, PEER_PORT)]),
        (Err(_), Some(_)) => host.to_socket_addrs().map(Iterator::collect),
        (Err(_), None) => (host, PEER_PORT).to_socket_addrs().map(Iterator::collect),
    }
    .with_context(|| format!("can't find the host {host}"))?;
    let mut failure = None;
    for address in found {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(_) => return Ok(address),
            Err(error) => failure = Some((address, error)),
        }
    }
    let Some((address, error)) = failure else { bail!("the host {host} has no address") };
    bail!("no node answers at {address} ({error}): is migd running there, and the port open in its firewall?")
}

struct Service {
    configuration: Configuration,
    file: PathBuf,
}

impl Service {
    /// Checks all that can be checked before anything is changed.
    fn new(args: &ServiceArgs) -> anyhow::Result<Service> {
        let configuration = Configuration::read(&args.config, Vec::new())?;
        if let Some((directory, remembered)) = configuration.remembered()? {
            bail!(
                "this node belongs to cluster {} already (see {}); `systemctl enable --now migd` starts its daemon",
                remembered.cluster,
                directory.display()
            );
        }
        if configuration.chooses() {
            bail!(
                "{} says already which cluster to make or join (`create` or `join`); `systemctl enable --now migd` starts \
                 the daemon",
                args.config.display()
            );
        }
        configuration.place()?;
        Ok(Service { configuration, file: args.config.clone() })
    }

    /// Writes the choice down and starts the service. Returns nothing where systemd doesn't run: somebody else then
    /// starts the daemon.
    async fn start(&self, choice: &[String]) -> anyhow::Result<Option<DaemonStatus>> {
        let state = self.configuration.state();
        configuration::choose(&state, choice)?;
        if !is_served(&self.file) {
            print(&format!("the choice is recorded; now start: migd daemon --config {}\n", self.file.display()))?;
            return Ok(None);
        }
        let started = systemctl(&["enable", "--quiet", UNIT]).and_then(|()| systemctl(&["restart", UNIT]));
        if let Err(error) = started {
            let log = ["--unit", UNIT, "--lines", "5", "--output", "cat", "--no-pager", "--quiet"];
            // These are only for the user, who sees the error anyway.
            let _ = Command::new("journalctl").args(log).stdout(std::io::stderr()).status();
            let _ = systemctl(&["disable", "--quiet", "--now", UNIT]);
            let _ = std::fs::remove_file(state.join(CHOICE));
            return Err(error.context("the daemon did not start, and nothing was changed"));
        }
        Ok(Some(self.client().ask(&DaemonRequest::Status).await?))
    }

    fn client(&self) -> Client {
        Client::new(self.configuration.control())
    }
}
