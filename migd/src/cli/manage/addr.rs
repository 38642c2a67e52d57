//! `migd addr`: manages the IP addresses of jobs.

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::bail;
use clap::Subcommand;
use ipnet::IpNet;

use crate::cli::Target;
use crate::cli::shared::table::print_table;
use api::{AddressList, BlockList, BlockView, CheckReport, PrefixView, request};
use host::stdout::{print, print_json};

/// Arguments of `migd addr`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each job gets one IPv4 and one IPv6 address from the cluster's prefixes. Nodes lease blocks of addresses and assign \
them to their jobs. A released address is quarantined for five minutes before it is reused.

Example:
  migd addr reserve web
  migd run -d --address web -- python3 -m http.server 80")]
pub struct AddrArgs {
    #[command(subcommand)]
    command: AddrCommand,
    /// Print as JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum AddrCommand {
    /// List the prefixes and all addresses that are in use, reserved or quarantined
    #[command(visible_alias = "list")]
    Ls,
    /// List the address blocks leased by nodes, and their usage
    Blocks,
    /// Reserve addresses under a name, for `migd run --address NAME`
    Reserve {
        /// Name of the reservation
        name: String,
        /// Addresses to reserve, at most one IPv4 and one IPv6 [default: any free addresses]
        addresses: Vec<IpAddr>,
    },
    /// Release a reservation, a leased block, or all blocks of a lost node
    Release {
        /// Reservation name, or block in CIDR notation
        #[arg(value_name = "NAME|BLOCK", required_unless_present = "holder", conflicts_with = "holder")]
        what: Option<String>,
        /// Remove this node from the cluster and release all its blocks
        #[arg(long, value_name = "NODE")]
        holder: Option<String>,
        /// With --holder: confirm that the node is permanently down, and delete its job records too
        #[arg(long, requires = "holder")]
        gone: bool,
    },
    /// Add an address prefix; it replaces any existing prefixes that it contains. A range of a node's subnet is checked
    /// for other hosts first
    Add {
        /// Prefix in CIDR notation, such as 10.78.0.0/16 or fd78::/64
        prefix: IpNet,
    },
    /// Remove a prefix of which no address is in use or reserved
    Rm {
        /// Prefix in CIDR notation, as `migd addr ls` lists it
        prefix: IpNet,
    },
    /// Check for duplicate, misplaced and leaked addresses; exit with status 1 if any are found
    Check {
        /// Release addresses that are held for jobs that no longer exist
        #[arg(long)]
        repair: bool,
    },
}

/// `migd addr`.
pub async fn addr(target: &Target, args: AddrArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let json = args.json;
    match args.command {
        AddrCommand::Ls => {
            let list = client.call(&request::Addresses::new()).await?;
            if json { print_json(&list)? } else { print_list(&list)? }
        }
        AddrCommand::Blocks => {
            let list = client.call(&request::Blocks::new()).await?;
            if json { print_json(&list)? } else { print_blocks(&list)? }
        }
        AddrCommand::Reserve { name, addresses } => {
            let view = client.call(&request::Reserve::new(name, addresses)).await?;
            if json {
                print_json(&view)?
            } else {
                print(&format!("{}: {}\n", view.name, comma_separated(&view.addresses)))?
            }
        }
        AddrCommand::Release { what: _, holder: Some(node), gone } => {
            let request = request::ForgetNode::new(node.clone(), gone);
            let forgotten = client.call(&request).await?.forgotten;
            if json {
                print_json(&forgotten)?;
            } else {
                let (blocks, jobs) = (forgotten.blocks.len(), forgotten.jobs.len());
                print(&format!("removed node {node}: {blocks} blocks released, {jobs} job records deleted\n"))?;
            }
        }
        AddrCommand::Release { what: Some(what), .. } => match what.parse::<IpNet>() {
            Ok(block) => {
                let view = client.call(&request::ReleaseBlock::new(block)).await?;
                if json {
                    print_json(&view)?
                } else {
                    print(&format!("{} is no longer leased by {}\n", view.net, view.node))?
                }
            }
            Err(_) => {
                let view = client.call(&request::ReleaseReservation::new(what)).await?;
                if json {
                    print_json(&view)?
                } else {
                    print(&format!("{} is free: {}\n", view.name, comma_separated(&view.addresses)))?
                }
            }
        },
        AddrCommand::Release { .. } => bail!("specify a reservation, a block or --holder NODE to release"),
        AddrCommand::Add { prefix } => {
            let prefixes = client.call(&request::AddPrefix::new(prefix)).await?;
            if json { print_json(&prefixes)? } else { print_prefixes(&prefixes)? }
        }
        AddrCommand::Rm { prefix } => {
            let prefixes = client.call(&request::RemovePrefix::new(prefix)).await?;
            if json { print_json(&prefixes)? } else { print_prefixes(&prefixes)? }
        }
        AddrCommand::Check { repair } => {
            let report = client.call(&request::CheckStore::new(repair)).await?;
            let has_problems = report.findings.iter().any(|finding| !finding.repaired);
            if json {
                print_json(&report)?
            } else {
                print_report(&report)?
            }
            return Ok(if has_problems { ExitCode::FAILURE } else { ExitCode::SUCCESS });
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn comma_separated(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn print_prefixes(prefixes: &[PrefixView]) -> std::io::Result<()> {
    let row = |prefix: &PrefixView| {
        let size = if prefix.size == u64::MAX { "2^64 or more".to_owned() } else { prefix.size.to_string() };
        [
            prefix.net.to_string(),
            size,
            prefix.held.to_string(),
            prefix.reserved.to_string(),
            prefix.resting.to_string(),
            prefix.leased_blocks.to_string(),
        ]
    };
    let header = ["PREFIX", "ADDRESSES", "HELD", "RESERVED", "QUARANTINED", "BLOCKS"].map(str::to_owned);
    print_table(header, prefixes.iter().map(row))
}

fn print_list(list: &AddressList) -> std::io::Result<()> {
    print_prefixes(&list.prefixes)?;
    print("\n")?;
    let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let row = |used: &cluster_addr::cluster::UsedAddress| {
        [
            used.address.to_string(),
            // JSON keeps the released name of this state.
            if used.state == "resting" { "quarantined".to_owned() } else { used.state.clone() },
            or_dash(&used.name),
            or_dash(&used.node),
            or_dash(&used.reservation),
            used.block.map_or_else(|| "-".to_owned(), |block| block.to_string()),
            or_dash(&used.leased_by),
        ]
    };
    let header = ["ADDRESS", "STATE", "JOB", "NODE", "RESERVATION", "BLOCK", "LEASED BY"].map(str::to_owned);
    print_table(header, list.addresses.iter().map(row))
}

fn print_blocks(list: &BlockList) -> std::io::Result<()> {
    let row = |block: &BlockView| {
        let node = if block.alive { block.node.clone() } else { format!("{} (down)", block.node) };
        let [held, resting, free] = [block.held, block.resting, block.free].map(|count| count.to_string());
        [block.net.to_string(), node, held, resting, free]
    };
    print_table(["BLOCK", "NODE", "HELD", "QUARANTINED", "FREE"].map(str::to_owned), list.blocks.iter().map(row))
}

fn print_report(report: &CheckReport) -> std::io::Result<()> {
    for finding in &report.findings {
        let repaired = if finding.repaired { " (repaired)" } else { "" };
        print(&format!("{}{repaired}\n", finding.text))?;
    }
    let CheckReport { revision, jobs, addresses, findings } = report;
    let count = findings.len();
    let verdict = if count == 0 { "no problems".to_owned() } else { format!("{count} problems") };
    print(&format!("{jobs} jobs and {addresses} addresses at revision {revision}: {verdict}\n"))
}
