//! Connections whose descriptors are restored during pre-copy, and the changes that follow: see `idle_sockets.py`.

use tests::cli::expect;
use tests::python::Python;
use tests::{Fixture, Setup};

use super::precopy::migrate_with_change;

fn start(fixture: &Fixture) -> Python {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(include_str!("idle_sockets.py"));
    job
}

/// Returns the number of spurious events.
fn check(job: &mut Python) -> u32 {
    let result = job.run("check(before)");
    result.parse().unwrap_or_else(|_| panic!("{result}"))
}

fn migrate_after(fixture: &Fixture, change: &str) -> Python {
    let mut job = start(fixture);
    migrate_with_change(fixture, &mut job, |job| drop(job.run(&format!("{change}; before = snapshot()"))));
    fixture.move_job("job", "B", "A");
    check(&mut job);
    job
}

#[test]
fn each_change_is_kept() {
    migrate_after(&Fixture::new(), "change_each()");
}

#[test]
fn each_change_equals_a_full_dump() {
    migrate_after(&Setup::default().verifying_idle_state().up(), "change_each()");
}

#[test]
fn the_epoll_instance_may_get_another_fd() {
    migrate_after(&Setup::default().verifying_idle_state().up(), "renumber_epoll()");
}

#[test]
fn the_epoll_instance_may_get_other_flags() {
    migrate_after(&Setup::default().verifying_idle_state().up(), "os.set_blocking(epoll.fileno(), False)");
}

#[test]
fn a_disarmed_watch_takes_no_events_from_others() {
    migrate_after(&Setup::default().verifying_idle_state().up(), "fire_one_shot()");
}

#[test]
fn a_new_child_shares_them() {
    let fixture = Setup::default().verifying_idle_state().up();
    let mut job = migrate_after(&fixture, "fork()");
    assert_eq!(job.run("carrier[0].send(b'x') and len(pairs[0][1].recv(9))"), "5");
}

#[test]
fn one_may_also_be_in_flight() {
    let fixture = Setup::default().verifying_idle_state().up();
    let mut job = migrate_after(&fixture, "socket.send_fds(carrier[0], [b'x'], [pairs[0][0].fileno()])");
    assert_eq!(job.run("os.write(socket.recv_fds(carrier[1], 1, 1)[1][0], b'sent') and len(pairs[0][1].recv(9))"), "4");
}

#[test]
fn unchanged_ones_report_only_their_pending_events() {
    let fixture = Setup::default().verifying_idle_state().up();
    let mut job = start(&fixture);
    job.run("before = snapshot()");
    expect(&fixture, "A", &["move", "job", "B", "--dry-run"], 0);
    fixture.move_job("job", "A", "B");
    fixture.move_job("job", "B", "A");
    let spurious = check(&mut job);
    if sys::fd_tables::Reader::new().is_ok() {
        assert!(spurious < 5, "{spurious} spurious events");
    }
}
