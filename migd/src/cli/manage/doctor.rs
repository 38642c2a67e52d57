//! `migd doctor`.

use std::process::ExitCode;

use crate::cli::Target;
use crate::cli::shared::{failure, mobility, single_points};
use api::{ClientError, DoctorReport, Finding, Prevented, SinglePoint, request};
use daemon::doctor::{self, Machine};
use host::stdout::{print, print_json};

/// Arguments of `migd doctor`.
#[derive(Debug, clap::Args)]
pub struct DoctorArgs {
    /// Node to check [default: the local node]
    #[arg(value_name = "NODE", id = "patient")]
    pub patient: Option<String>,
    /// Print as JSON
    #[arg(long)]
    pub json: bool,
}

/// The output of `--json`.
#[derive(serde::Serialize)]
struct Annotated<'a> {
    #[serde(flatten)]
    report: &'a DoctorReport,
    /// The optional features that the node lacks, and the checks that were left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    single_points_of_failure: Vec<SinglePoint>,
}

/// `migd doctor`.
pub async fn doctor(target: &Target, args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let node = args.patient.map(|name| crate::cli::shared::target::node_name(&client, name));
    let requests = (request::Doctor::new(node.clone()), request::CheckKernelTcp::new(node));
    let (report, kernel_tcp, points) =
        tokio::join!(client.call(&requests.0), client.call(&requests.1), single_points::fetch(&client));
    // The report covers a node that doesn't respond.
    let mut notes = Vec::from_iter(kernel_tcp.ok().flatten().map(|obstacle| obstacle.message));
    let mut report = match report {
        Ok(report) => report,
        Err(error @ ClientError::NotRunning { .. }) => {
            DoctorReport { node: None, findings: check_without_daemon(error) }
        }
        Err(error) => return Err(error.into()),
    };
    if let Some(node) = &report.node
        && report.findings.iter().all(|finding| finding.prevents.is_none())
    {
        let (findings, note) = mobility::examine(&client, node).await;
        report.findings.extend(findings);
        notes.extend(note);
    }
    if args.json {
        print_json(&Annotated { report: &report, notes, single_points_of_failure: points })?;
    } else {
        print(&describe(&report))?;
        notes.iter().try_for_each(|note| print(&format!("note: {note}\n")))?;
        print(&single_points::describe(&points))?;
    }
    Ok(if report.findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(failure::FAULTY) })
}

/// Runs the checks that need no daemon. The first finding is that the daemon is unreachable.
fn check_without_daemon(error: ClientError) -> Vec<Finding> {
    let what = format!("the daemon is not responding ({error})");
    let error = anyhow::Error::from(error);
    let remedy = failure::hint(&error).unwrap_or_default();
    let first = Finding::new(
        match std::error::Error::source(&*error) {
            Some(source) => what.replacen(')', &format!(": {source})"), 1),
            None => what,
        },
        "running jobs are not affected, but jobs can't be started, migrated or listed on this machine",
        format!("{remedy}; `systemctl status migd` and `journalctl -u migd -n 20` show why the service stopped"),
    );
    let mut findings = vec![first.preventing(Prevented::Run)];
    findings.extend(doctor::examine(&Machine::own(None).with_unit()));
    findings
}

fn describe(report: &DoctorReport) -> String {
    let name = report.node.as_ref().map_or_else(|| "this machine".to_owned(), |node| format!("node {node}"));
    let mut text = match report.findings.len() {
        0 => return format!("{name}: no problems found\n"),
        1 => format!("{name}: 1 problem\n"),
        count => format!("{name}: {count} problems\n"),
    };
    for Finding { what, why, remedy, prevents } in &report.findings {
        let prevented = match prevents {
            Some(Prevented::Daemon) => " [the daemon can't start]",
            Some(Prevented::Run) => " [jobs can't start on or migrate to this node]",
            Some(Prevented::Move) => " [jobs can't migrate off this node]",
            None => "",
        };
        text += &format!("\n{what}{prevented}\n  {why}\n  remedy: {remedy}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_problems_with_their_remedies() {
        let mut report = DoctorReport { node: Some("A".into()), findings: Vec::new() };
        assert_eq!(describe(&report), "node A: no problems found\n");
        report.findings.push(Finding::new("disk full", "writes fail", "free some space").preventing(Prevented::Move));
        let text = "node A: 1 problem\n\ndisk full [jobs can't migrate off this node]\n  writes fail\n  remedy: free some space\n";
        assert_eq!(describe(&report), text);
    }
}
