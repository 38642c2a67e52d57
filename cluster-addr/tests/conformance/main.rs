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
async fn all_promises(host: &mut impl Host) {
    guarantees::conditions(host).await;
    guarantees::bounds(host).await;
    guarantees::listings(host).await;
    guarantees::swaps_are_linearizable(host).await;
    guarantees::watches_have_no_gap(host).await;
    guarantees::compaction_is_told(host).await;
    guarantees::a_restart_loses_nothing(host).await;
    guarantees::epochs_never_go_back(host).await;
}

#[test]
fn the_embedded_engine_keeps_the_promises() {
    run(async { all_promises(&mut EmbeddedHost::new()).await });
}

#[test]
fn the_etcd_engine_keeps_the_promises() {
    run(async { all_promises(&mut EtcdHost::new(1)).await });
}

#[test]
fn the_embedded_engine_killed_in_the_middle_of_writes() {
    if let Some(path) = std::env::var_os(hosts::WRITER) {
        return hosts::write_until_killed(path.as_ref());
    }
    run(async { guarantees::what_was_acknowledged_survives_kills(&mut EmbeddedHost::new()).await });
}

#[test]
fn the_etcd_engine_killed_in_the_middle_of_writes() {
    run(async { guarantees::what_was_acknowledged_survives_kills(&mut EtcdHost::new(1)).await });
}

#[test]
fn the_embedded_engine_on_a_full_disk() {
    if let Some(path) = std::env::var_os(hosts::FULL) {
        return run(hosts::fill_disk(path.into()));
    }
    hosts::on_small_disk();
}

#[test]
fn the_etcd_engine_on_a_full_disk() {
    run(hosts::fill_etcd());
}

#[test]
fn of_three_members_one_may_go_at_any_time() {
    run(async { guarantees::members_may_go(&mut EtcdHost::new(3)).await });
}

/// A benchmark, run by `make measure-allocation`. `make test` skips it, because the result depends on system load.
#[test]
#[ignore = "a measurement"]
fn how_long_an_allocation_takes_that_needs_a_new_block() {
    run(guarantees::time_new_blocks(&mut EtcdHost::new(3)));
}
