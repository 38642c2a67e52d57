//! Tests each backend against the guarantees documented in `cluster_addr::store`.
//!
//! `guarantees` has the tests, `hosts` runs, restarts and kills the backends, and `members` manages etcd processes
//! (Debian's etcd-server) on free loopback ports.

mod guarantees;
mod hosts;
mod members;

use std::time::Duration;

use hosts::{EmbeddedHost, EtcdHost, Host};

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    // The timeout is far above any test's duration; it only catches hangs.
    runtime.expect("a runtime").block_on(async {
        tokio::time::timeout(Duration::from_secs(240), test).await.expect("it does not hang");
    });
}

/// Runs the tests on one shared backend, since they use different keys.
async fn all_guarantees(host: &mut impl Host) {
    guarantees::conditions(host).await;
    guarantees::bounds(host).await;
    guarantees::listings(host).await;
    guarantees::swaps_are_linearizable(host).await;
    guarantees::watches_have_no_gap(host).await;
    guarantees::compaction_is_reported(host).await;
    guarantees::a_restart_loses_nothing(host).await;
    guarantees::epochs_never_go_back(host).await;
}

#[test]
fn embedded_meets_the_guarantees() {
    run(async { all_guarantees(&mut EmbeddedHost::new()).await });
}

#[test]
fn etcd_meets_the_guarantees() {
    run(async { all_guarantees(&mut EtcdHost::new(1)).await });
}

#[test]
fn embedded_survives_kills_during_writes() {
    if let Some(path) = std::env::var_os(hosts::WRITER) {
        return hosts::write_until_killed(path.as_ref());
    }
    run(async { guarantees::acknowledged_writes_survive_kills(&mut EmbeddedHost::new()).await });
}

#[test]
#[ignore = "slow: waits for elections"]
fn etcd_survives_kills_during_writes() {
    run(async { guarantees::acknowledged_writes_survive_kills(&mut EtcdHost::new(1)).await });
}

#[test]
fn embedded_recovers_from_a_full_disk() {
    if let Some(path) = std::env::var_os(hosts::FULL) {
        return run(hosts::fill_disk(path.into()));
    }
    hosts::on_small_disk();
}

#[test]
fn etcd_reports_an_exceeded_quota() {
    run(hosts::fill_etcd());
}

#[test]
#[ignore = "slow: waits for elections"]
fn etcd_tolerates_the_loss_of_one_of_three_members() {
    run(async { guarantees::tolerates_member_failures(&mut EtcdHost::new(3)).await });
}

/// A benchmark, run by `make measure-allocation`. `make test` skips it, because the result depends on system load.
#[test]
#[ignore = "benchmark: make measure-allocation"]
fn bench_allocation_with_a_new_block() {
    run(guarantees::time_new_blocks(&mut EtcdHost::new(3)));
}
