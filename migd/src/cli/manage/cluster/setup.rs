//! `migd cluster init` and `migd cluster join`: set this machine up as a node and start the systemd service.
//!
//! The create or join options are written to the state directory, where the daemon reads them at startup.

use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, bail};
use cluster_addr::store::etcd::EtcdLocation;
use host::text::ShellWord;
use identity::token::Token;
use ipnet::IpNet;

use super::membership;
use super::service::{UNIT, is_systemd_managed, systemctl};
use crate::cli::shared::output;
use api::{Client, DaemonStatus, request};
use daemon::configuration::{self, Configuration};
use daemon::{self, BOOTSTRAP_FILE, PEER_PORT};
use host::paths::StatePaths;
use serde_json::json;

/// Lifetime of the join token that `migd cluster init` prints.
const TOKEN_TTL: Duration = Duration::from_hours(1);
/// How long the other node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `migd cluster init`.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// Prefix for the IP addresses of jobs, IPv4 or IPv6 (repeatable). With a free range of the local network, clients
    /// need no route [default: 10.77.0.0/16 and a random unique local /64]
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<IpNet>,
    /// Keep the cluster store in an external etcd cluster: `etcd:http://HOST:PORT[,http://HOST:PORT...][/KEY-PREFIX]`
    /// [default: the embedded store]
    #[arg(long, value_name = "URL")]
    store: Option<EtcdLocation>,
    #[command(flatten)]
    service: ServiceArgs,
}

/// Arguments of `migd cluster join`.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    /// Host name or IP address of any node in the cluster, with `:PORT` unless the port is 7070
    #[arg(value_name = "HOST")]
    host: String,
    /// Join token; `migd cluster token` on the cluster's first node prints the complete join command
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
    /// Configuration file of the daemon
    #[arg(long, value_name = "FILE", default_value = configuration::FILE)]
    config: PathBuf,
}

/// `migd cluster init`.
pub async fn init(args: InitArgs) -> anyhow::Result<ExitCode> {
    let service = Service::new(&args.service)?;
    let (_, uplinks) = service.configuration.listen_and_uplinks()?;
    args.prefixes.iter().try_for_each(|prefix| daemon::check_prefix(*prefix, &uplinks))?;
    let mut lines = vec!["create = true".to_owned(), "secured = true".to_owned()];
    if !args.prefixes.is_empty() {
        let prefixes: Vec<_> = args.prefixes.iter().map(|prefix| format!("\"{prefix}\"")).collect();
        lines.push(format!("prefix = [{}]", prefixes.join(", ")));
    }
    lines.extend(args.store.map(|url| format!("store = \"{url}\"")));
    let Some(status) = service.start(&lines).await? else { return Ok(ExitCode::SUCCESS) };
    let request = request::CreateToken::new(TOKEN_TTL.as_secs(), None);
    let token = service.client().call(&request).await?;
    let join = membership::command(&token);
    let text = format!("{}\nto add another machine within the next hour, run there: {join}\n", describe(&status));
    output::result(&json!({ "daemon": status, "token": token, "join_command": join }), &text)?;
    Ok(ExitCode::SUCCESS)
}

/// `migd cluster join`.
pub async fn join(args: JoinArgs) -> anyhow::Result<ExitCode> {
    if let Some(token) = &args.token
        && let Some(node) = rejoin(&args, token).await?
    {
        output::result(&json!({ "rejoined": node }), &format!("node {node} has rejoined its cluster\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let service = Service::new(&args.service)?;
    let through = find_address(&args.host)?;
    let (name, state) = (service.configuration.name(), service.configuration.state());
    match &args.token {
        Some(token) => daemon::join_with_token(through, &name, token, &state).await?,
        None => daemon::check_admission(through, &name, &state).await?,
    }
    if let Some(status) = service.start(&[format!("join = \"{through}\"")]).await? {
        output::result(&json!({ "daemon": status }), &format!("{}\n", describe(&status)))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Obtains a certificate for a node that was down during `migd cluster secure`. Returns the node's name if it was such
/// a node.
async fn rejoin(args: &JoinArgs, token: &Token) -> anyhow::Result<Option<String>> {
    let configuration = Configuration::read(&args.service.config, Vec::new())?;
    let Some((state, _)) = configuration.cluster_file()? else { return Ok(None) };
    if daemon::has_certificate(&state)? {
        return Ok(None);
    }
    let name = configuration.name();
    daemon::join_with_token(find_address(&args.host)?, &name, token, &state).await?;
    if is_systemd_managed(&args.service.config) {
        systemctl(&["restart", UNIT])?;
    }
    Ok(Some(name))
}

/// `migd cluster retire`.
pub fn retire(args: RetireArgs) -> anyhow::Result<ExitCode> {
    let configuration = Configuration::read(&args.service.config, Vec::new())?;
    if let Some((state, cluster_file)) = configuration.cluster_file()? {
        if StatePaths::new(&state).store_file().exists() && cluster_file.etcd.is_none() {
            eprintln!(
                "Node {} hosts the store of cluster {}: the other nodes can't start or migrate jobs until migd is \
                 reinstalled on it. If {} is deleted, the cluster is lost.",
                configuration.name(),
                cluster_file.cluster,
                state.display()
            );
        }
        daemon::remove_routes(&cluster_file).context("can't remove the routes to other nodes' jobs")?;
    }
    Ok(ExitCode::SUCCESS)
}

fn describe(status: &DaemonStatus) -> String {
    let DaemonStatus { node, cluster, prefix, peer, .. } = status;
    let (cluster, prefix) = (cluster.as_deref().unwrap_or("?"), prefix.as_deref().unwrap_or("?"));
    format!("node {node} at {peer} is in cluster {cluster}, whose jobs get addresses from {prefix}")
}

/// Resolves `host` and returns its first address that accepts a connection.
fn find_address(host: &str) -> anyhow::Result<SocketAddr> {
    let bare = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    let found: Vec<SocketAddr> = match (bare, host.rsplit_once(':')) {
        (Ok(ip), _) => Ok(vec![SocketAddr::new(ip, PEER_PORT)]),
        (Err(_), Some(_)) => host.to_socket_addrs().map(Iterator::collect),
        (Err(_), None) => (host, PEER_PORT).to_socket_addrs().map(Iterator::collect),
    }
    .with_context(|| format!("can't resolve the host {host}"))?;
    let mut failure = None;
    for address in found {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(_) => return Ok(address),
            Err(error) => failure = Some((address, error)),
        }
    }
    let Some((address, error)) = failure else { bail!("the host {host} has no address") };
    bail!("can't connect to {address} ({error}): is migd running on {host}, and is the port open in its firewall?")
}

struct Service {
    configuration: Configuration,
    file: PathBuf,
}

impl Service {
    /// Runs all checks that are possible before anything is changed.
    fn new(args: &ServiceArgs) -> anyhow::Result<Service> {
        let configuration = Configuration::read(&args.config, Vec::new())?;
        if let Some((directory, cluster_file)) = configuration.cluster_file()? {
            bail!(
                "this machine is already in cluster {} (see {}); start its daemon with `systemctl enable --now migd`",
                cluster_file.cluster,
                directory.display()
            );
        }
        if configuration.selects_cluster() {
            bail!(
                "{} already sets `create` or `join`; start the daemon with `systemctl enable --now migd`",
                args.config.display()
            );
        }
        configuration.check_network()?;
        Ok(Service { configuration, file: args.config.clone() })
    }

    /// Saves the create or join options and starts the service. Returns `None` if systemd does not manage the daemon,
    /// which the user must then start.
    async fn start(&self, options: &[String]) -> anyhow::Result<Option<DaemonStatus>> {
        let state = self.configuration.state();
        configuration::write_bootstrap_file(&state, options)?;
        if !is_systemd_managed(&self.file) {
            let start = format!("migd daemon --config {}", ShellWord(&self.file));
            let text = format!("the cluster settings are saved; now run: {start}\n");
            output::result(&json!({ "daemon": null, "start_command": start }), &text)?;
            return Ok(None);
        }
        let started = systemctl(&["enable", "--quiet", UNIT]).and_then(|()| systemctl(&["restart", UNIT]));
        if let Err(error) = started {
            let log = ["--unit", UNIT, "--lines", "5", "--output", "cat", "--no-pager", "--quiet"];
            // Best effort: the original error is reported in any case.
            let _ = Command::new("journalctl").args(log).stdout(std::io::stderr()).status();
            let _ = systemctl(&["disable", "--quiet", "--now", UNIT]);
            let _ = std::fs::remove_file(state.join(BOOTSTRAP_FILE));
            return Err(error.context("the daemon did not start, and nothing was changed"));
        }
        Ok(Some(self.client().call(&request::Status::new()).await?))
    }

    fn client(&self) -> Client {
        Client::new(self.configuration.control())
    }
}
