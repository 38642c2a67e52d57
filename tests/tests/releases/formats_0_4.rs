//! A cluster continues from the files that the binary of release 0.4.0 stored (see `fixtures/0.4.0/make`).
//!
//! The crate `migd-kubernetes` tests that release's Kubernetes objects.

use api::{LifecycleRequest, NetworkPolicy, request};
use tests::Fixture;
use tests::cli::{assert_says, expect, migd, succeeds};
use tests::stored::Stored;

use crate::stored_cluster::{
    self, DEFINED, assert_extends, check_common_cases, cluster, items, named, printed, query, select, send,
    stopped_cluster, wait_for_job,
};

const STORED: Stored = Stored("0.4.0");

#[test]
fn the_cluster_continues_with_all_its_jobs_and_data() {
    let (mut fixture, _clocks) = cluster(STORED);
    check_cluster(STORED, &mut fixture);
}

/// The fixtures of later releases have these jobs too.
pub fn check_cluster(stored: Stored, fixture: &mut Fixture) {
    for name in ["site", "tally", "group", "ledger"] {
        wait_for_job(fixture, name, |job| job["state"] == "running");
    }
    every_job_keeps_its_definition(stored, fixture);
    check_common_cases(stored, fixture);
    binds_keep_their_origins_and_their_writes(fixture);
    containers_keep_their_layers_and_share_their_volume(fixture);
    a_checkpoint_brings_its_volumes_back(stored, fixture);
    an_exported_volume_is_imported(stored, fixture);
}

fn every_job_keeps_its_definition(stored: Stored, fixture: &Fixture) {
    for (name, command) in printed(stored, "run-command").as_object().expect("commands by job") {
        assert_eq!(fixture.migd_output("A", &["inspect", "--run-command", name]), *command);
    }
    let jobs = query(fixture, "ps --all");
    for old in items(&printed(stored, "ps")) {
        let name = old["name"].as_str().expect("a name");
        assert_extends(&named(&jobs, name), &select(old, &format!("{DEFINED} labels")));
    }

    // The commands show neither network policies nor seccomp profiles.
    let definition = |name: &str| {
        let request = request::Lifecycle::new(name.to_owned(), LifecycleRequest::Describe);
        lab::call(&fixture.lab.control("A"), &request).expect("a report").definition.expect("a definition")
    };
    let policy = std::fs::read(stored.path("kubernetes/policy.json")).expect("the fixture exists");
    let policy: NetworkPolicy = serde_json::from_slice(&policy).expect("a policy");
    assert_eq!(definition("pod-88888888-0000-4000-8000-000000000000").network.policy, policy);
    assert_says(&serde_json::json!(definition("options").seccomp).to_string(), &["mkdir", "SCMP_ACT_ERRNO"]);
}

fn binds_keep_their_origins_and_their_writes(fixture: &Fixture) {
    fixture.sh("A", "echo third > /srv/disk/site/page");
    migd(fixture, "refresh site", 0);
    assert_eq!(migd(fixture, "exec site cat /mnt/page", 0), "third\n");

    assert!(migd(fixture, "cp tally:/tally.conf -", 0).contains("setting\n"));
    assert_eq!(send(fixture, "10.99.0.1:8086", "c"), "1 abc");
    migd(fixture, "stop tally", 0);
    fixture.wait_until("the file is written back", || fixture.sh("A", "cat /srv/disk/tally") == "abc");
}

fn containers_keep_their_layers_and_share_their_volume(fixture: &Fixture) {
    assert_eq!(send(fixture, "10.99.0.1:8087", "c"), "1 iac abc");
    fixture.wait_for_log("A", "group/second", "serving\nserving\n");
    migd(fixture, "move group B", 0);
    assert_eq!(send(fixture, "10.99.0.1:8088", "d"), "1 ibd abcd");
}

/// Each volume and layer has got an `x` since the checkpoint.
fn a_checkpoint_brings_its_volumes_back(stored: Stored, fixture: &Fixture) {
    expect(fixture, "A", &["restore", &stored.decompress(fixture, "archived.job")], 0);
    assert_eq!(send(fixture, "10.99.0.1:8089", "b"), "2 iab ab ab");
    assert_eq!(send(fixture, "10.99.0.1:8090", "c"), "2 iac");
    assert_eq!(fixture.sh("A", "cat /srv/disk/archived.before-restore-*/notes"), "ax");
}

fn an_exported_volume_is_imported(stored: Stored, fixture: &Fixture) {
    expect(fixture, "A", &["volume", "import", "copy", &stored.decompress(fixture, "export.tar"), "--size=16M"], 0);
    assert_eq!(migd(fixture, "run --rm -v copy:/mnt -- cat /mnt/seeded /mnt/notes", 0), "iab");
}

#[test]
fn the_standby_node_takes_the_store_over_and_applies_its_pending_journal() {
    check_takeover(STORED);
}

/// Node A is gone permanently, with the store, the current copies and the binds' origins.
pub fn check_takeover(stored: Stored) {
    let (mut fixture, _clocks) = stopped_cluster(stored);
    assert_eq!(fixture.sh("B", "cat /srv/disk/ledger/changed /srv/disk/ledger/removed"), "old\nold\n");
    fixture.lab.restart_daemon("B").expect("the daemon starts");
    for command in [&["cluster", "takeover", "--forget", "A"][..], &["node", "forget", "E"]] {
        fixture.wait_until(&format!("{command:?} succeeds"), || succeeds(&fixture, "B", command));
    }
    fixture.wait_until("the job restarts on its copies", || succeeds(&fixture, "B", &["exec", "ledger", "true"]));
    for volume in ["/mnt", "/srv/disk/ledger"] {
        let script = format!(
            "cd {volume}; echo $(ls -A -I lost+found) new/*; cat changed new/name; readlink new/symlink
            echo $(stat -c %u:%g changed; stat -c %a new; stat -c %h kept; stat -c %s sparse; grep -ac y sparse)"
        );
        assert_eq!(
            expect(&fixture, "B", &["exec", "ledger", "sh", "-ec", &script], 0),
            "changed kept new sparse new/link new/name new/spare new/symlink\npending\nold\n../kept\n1:2 750 2 262144 65536\n"
        );
    }
    fixture.wait_for_log("B", "site", "first\nfirst\n");
    // This needs the CA's key.
    expect(&fixture, "B", &["cluster", "token"], 0);
}

#[test]
fn a_backup_is_restored_and_a_lost_job_restarts_from_its_record() {
    stored_cluster::a_backup_is_restored_and_a_lost_job_restarts_from_its_record(STORED);
}
