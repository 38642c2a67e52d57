//! `migd cluster token`, `expel` and `secure`: control which nodes belong to the cluster.

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;

use crate::cli::Target;
use crate::cli::shared::duration::{self, age};
use crate::cli::shared::output;
use crate::cli::shared::table::print_table;
use crate::cli::shared::target::node_name;
use api::{Expelled, NewToken, Secured, TokenView, request, unix_ms};
use daemon::PEER_PORT;
use host::stdout::{print, print_json};

/// Arguments of `migd cluster token`.
#[derive(Debug, clap::Args)]
pub struct TokenArgs {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// Lifetime of the token, such as 30m or 7d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration::parse)]
    ttl: Duration,
    /// Create a single-use token for a machine that replaces this lost node and takes its name
    #[arg(long, value_name = "NODE")]
    replace: Option<String>,
    /// Print as JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// List valid join tokens
    Ls {
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// Revoke a join token
    Rm {
        /// Token ID from `migd cluster token ls`
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// Arguments of `migd cluster expel`.
#[derive(Debug, clap::Args)]
pub struct ExpelArgs {
    /// Node to expel
    // The ID `node` is taken by the global option.
    #[arg(value_name = "NODE", id = "to_expel")]
    to_expel: String,
    /// Print as JSON
    #[arg(long)]
    json: bool,
}

/// Arguments of `migd cluster secure`.
#[derive(Debug, clap::Args)]
pub struct SecureArgs {
    /// Proceed without unreachable nodes; they will need a join token to rejoin
    #[arg(long)]
    skip_unreachable: bool,
    /// Print as JSON
    #[arg(long)]
    json: bool,
}

/// `migd cluster token`.
pub async fn token(target: &Target, args: TokenArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    match args.command {
        None => {
            let request = request::CreateToken::new(args.ttl.as_secs(), args.replace);
            let token = client.call(&request).await?;
            if args.json { print_json(&token)? } else { print(&format!("{}\n", command(&token)))? }
        }
        Some(TokenCommand::Ls { json }) => {
            let tokens = client.call(&request::Tokens::new()).await?;
            if json { print_json(&tokens)? } else { list(&tokens)? }
        }
        Some(TokenCommand::Rm { id }) => {
            client.call(&request::RevokeToken::new(id.clone())).await?;
            output::result(&serde_json::json!({ "id": id, "revoked": true }), "")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The command line with which a machine joins.
pub fn command(token: &NewToken) -> String {
    let NewToken { token, peer, .. } = token;
    match peer.port() {
        PEER_PORT => format!("migd cluster join {} --token {token}", peer.ip()),
        _ => format!("migd cluster join {peer} --token {token}"),
    }
}

fn list(tokens: &[TokenView]) -> std::io::Result<()> {
    let now = unix_ms();
    let row = |token: &TokenView| {
        let joined = if token.joined.is_empty() { "-".to_owned() } else { token.joined.join(", ") };
        [
            token.id.clone(),
            format!("{} ago", age(now.saturating_sub(token.created_ms))),
            format!("in {}", age(token.expires_ms.saturating_sub(now))),
            token.replaces.clone().unwrap_or_else(|| "-".to_owned()),
            joined,
        ]
    };
    print_table(["ID", "CREATED", "EXPIRES", "REPLACES", "JOINED"].map(str::to_owned), tokens.iter().map(row))
}

/// `migd cluster expel`.
pub async fn expel(target: &Target, args: ExpelArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let request = request::Expel::new(node_name(&client, args.to_expel));
    let expelled = client.call(&request).await?;
    if args.json {
        print_json(&expelled)?;
        return Ok(ExitCode::SUCCESS);
    }
    let Expelled { node, jobs } = expelled;
    let jobs = if jobs.is_empty() {
        "It had no jobs.".to_owned()
    } else {
        format!("Its jobs keep running on it and keep their names and addresses: {}.", jobs.join(", "))
    };
    print(&format!(
        "expelled node {node}: the other nodes have disconnected it and reject its certificate. {jobs}\n\
         once that machine is off or wiped, release its name and addresses: migd node forget {node}\n"
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// `migd cluster secure`.
pub async fn secure(target: &Target, args: SecureArgs) -> anyhow::Result<ExitCode> {
    let request = request::Secure::new(args.skip_unreachable);
    let secured = target.client()?.call(&request).await?;
    if args.json {
        print_json(&secured)?;
        return Ok(ExitCode::SUCCESS);
    }
    let Secured { nodes, absent } = secured;
    let mut text =
        format!("the cluster is secured: only nodes with a certificate can connect ({})\n", nodes.join(", "));
    for node in absent {
        text += &format!("node {node} has no certificate; to readmit it, run: migd cluster token --replace {node}\n");
    }
    print(&text)?;
    Ok(ExitCode::SUCCESS)
}
