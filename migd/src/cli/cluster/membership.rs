//! `migd cluster token`, `expel` and `secure`: who belongs to the cluster.

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;

use crate::cli::Target;
use crate::cli::duration::{self, age};
use crate::cli::table::print_table;
use api::stdout::{print, print_json};
use api::{DaemonRequest, Expelled, MembershipRequest, NewToken, Secured, TokenView, unix_ms};
use daemon::PEER_PORT;

/// Arguments of `migd cluster token`.
#[derive(Debug, clap::Args)]
pub struct TokenArgs {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// How long the command works, for example 30m or 24h
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration::parse)]
    valid: Duration,
    /// For a machine that takes the place of this node, which is off for ever. Works once
    #[arg(long, value_name = "NODE")]
    replace: Option<String>,
    /// Print as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// List the tokens that let machines in now
    Ls {
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// End a token before its time
    Rm {
        /// The token's id, as listed
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// Arguments of `migd cluster expel`.
#[derive(Debug, clap::Args)]
pub struct ExpelArgs {
    /// The node
    // Not `node`: that would be the global option.
    #[arg(value_name = "NODE", id = "to_expel")]
    to_expel: String,
    /// Print as JSON
    #[arg(long)]
    json: bool,
}

/// Arguments of `migd cluster secure`.
#[derive(Debug, clap::Args)]
pub struct SecureArgs {
    /// Go on without nodes that don't answer; they need a token to come back
    #[arg(long)]
    without_absent: bool,
    /// Print as JSON
    #[arg(long)]
    json: bool,
}

/// `migd cluster token`.
pub async fn token(target: &Target, args: TokenArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    match args.command {
        None => {
            let request = MembershipRequest::MakeToken { valid_s: args.valid.as_secs(), replaces: args.replace };
            let token: NewToken = client.ask(&DaemonRequest::Membership(request)).await?;
            if args.json { print_json(&token)? } else { print(&format!("{}\n", command(&token)))? }
        }
        Some(TokenCommand::Ls { json }) => {
            let tokens: Vec<TokenView> = client.ask(&DaemonRequest::Membership(MembershipRequest::Tokens)).await?;
            if json { print_json(&tokens)? } else { list(&tokens)? }
        }
        Some(TokenCommand::Rm { id }) => {
            client.ask::<()>(&DaemonRequest::Membership(MembershipRequest::WithdrawToken { id })).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The command by which a machine joins.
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
    print_table(["ID", "MADE", "ENDS", "REPLACES", "JOINED"].map(str::to_owned), tokens.iter().map(row))
}

/// `migd cluster expel`.
pub async fn expel(target: &Target, args: ExpelArgs) -> anyhow::Result<ExitCode> {
    let request = MembershipRequest::Expel { node: args.to_expel };
    let expelled: Expelled = target.client()?.ask(&DaemonRequest::Membership(request)).await?;
    if args.json {
        print_json(&expelled)?;
        return Ok(ExitCode::SUCCESS);
    }
    let Expelled { node, jobs } = expelled;
    let jobs = if jobs.is_empty() {
        "It had no jobs.".to_owned()
    } else {
        format!("Its jobs go on running there, and keep their names and addresses: {}.", jobs.join(", "))
    };
    print(&format!(
        "node {node} is expelled: the others have ended its connections, and accept none. {jobs}\n\
         when that machine is off or wiped, free what it had: migd node forget {node}\n"
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// `migd cluster secure`.
pub async fn secure(target: &Target, args: SecureArgs) -> anyhow::Result<ExitCode> {
    let request = MembershipRequest::Secure { without_absent: args.without_absent };
    let secured: Secured = target.client()?.ask(&DaemonRequest::Membership(request)).await?;
    if args.json {
        print_json(&secured)?;
        return Ok(ExitCode::SUCCESS);
    }
    let Secured { nodes, absent } = secured;
    let mut words = format!("the cluster is secured: only its nodes talk to each other ({})\n", nodes.join(", "));
    for node in absent {
        words +=
            &format!("node {node} has no certificate; to let it in again, run: migd cluster token --replace {node}\n");
    }
    print(&words)?;
    Ok(ExitCode::SUCCESS)
}
