//! `migd doctor` finds problems that are injected into a lab's namespaces. Host-wide problems are covered by the unit
//! tests of the checks.

use std::collections::BTreeSet;
use std::process::Command;

use api::{DoctorReport, Finding};
use tests::Fixture;
use tests::fixture::text;
use tests::nodes::nft;

/// The findings and the exit status of `migd doctor` on a node.
fn examine(fixture: &Fixture, at: &str, arguments: &[&str]) -> (Vec<Finding>, Option<i32>) {
    let output = fixture.try_migd(at, &[&["doctor", "--json"], arguments].concat());
    let report: DoctorReport = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}{}", text(&output.stdout), text(&output.stderr)));
    (report.findings, output.status.code())
}

fn ip(fixture: &Fixture, member: &str, arguments: &str) {
    let namespace = fixture.lab.namespace(member).expect("it is up");
    let output = namespace.run(|| Command::new("ip").args(arguments.split(' ')).output()).expect("ip runs");
    assert!(output.status.success(), "ip {arguments}: {}", text(&output.stderr));
}

#[test]
fn injected_problems_are_reported_until_they_are_fixed() {
    let mut fixture = Fixture::with_nodes(3);
    let _ = fixture.run("A", "sleeper", &["sleep", "1000"]);
    // The host may have problems of its own.
    let known = |findings: &[Finding]| findings.iter().map(|finding| finding.what.clone()).collect::<BTreeSet<_>>();
    let (sound, status) = examine(&fixture, "A", &[]);
    assert_eq!(status, Some(if sound.is_empty() { 0 } else { 3 }));
    let sound = known(&sound);
    let must_find = |fixture: &Fixture, at: &str, arguments: &[&str], what: &str, remedy: &str| {
        let (findings, status) = examine(fixture, at, arguments);
        let new: Vec<_> = findings.into_iter().filter(|finding| !sound.contains(&finding.what)).collect();
        let is_it = |finding: &&Finding| finding.what.contains(what) && finding.remedy.contains(remedy);
        assert!(new.iter().any(|finding| is_it(&finding)), "{what}: {new:#?}");
        assert_eq!(status, Some(3));
    };

    let firewall = "add table inet strict
        add chain inet strict input { type filter hook input priority 0; policy drop; }
        add rule inet strict input iifname eth0 accept";
    nft(&fixture, "A", firewall);
    must_find(
        &fixture,
        "A",
        &[],
        "the policy of chain input in table inet strict",
        "nft 'insert rule inet strict input",
    );
    must_find(&fixture, "B", &["A"], "the policy of chain input in table inet strict", "nft 'insert rule inet strict");
    nft(&fixture, "A", "delete table inet strict");

    ip(&fixture, "B", "link set eth0 mtu 1400");
    must_find(&fixture, "A", &[], "1500 bytes here, 1400 on node B", "mtu 1400");
    ip(&fixture, "B", "link set eth0 mtu 1500");

    // With GSO, the switch would forward aggregated packets regardless of its MTU.
    ip(&fixture, "A", "link set eth0 gso_max_segs 1");
    ip(&fixture, "switch", "link set B mtu 1300");
    must_find(&fixture, "A", &[], "large packets are lost between this node and node B", "ping -M do");
    ip(&fixture, "switch", "link set B mtu 1500");

    let (findings, _) = examine(&fixture, "A", &[]);
    assert_eq!(known(&findings), sound, "all problems are fixed");

    fixture.lab.kill_daemon("C").expect("it was running");
    must_find(&fixture, "A", &[], "node C does not respond", "on node C: systemctl restart migd");
    must_find(&fixture, "A", &["C"], "node C does not respond", "on node C: systemctl restart migd");
    must_find(&fixture, "C", &[], "the daemon is not responding", "systemctl status migd");
    ip(&fixture, "B", "link set eth0 down");
    must_find(&fixture, "B", &[], "the uplink eth0 is down", "ip link set eth0 up");
    ip(&fixture, "B", "link set eth0 up");
    fixture.lab.kill_daemon("A").expect("it was running");
    must_find(&fixture, "B", &[], "cluster store", "check `migd daemon` on the node at");
}
