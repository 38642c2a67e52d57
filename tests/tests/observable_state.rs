//! State that a program can observe is kept by a migration, prevents it, or causes a warning.

use tests::Fixture;
use tests::python::{Python, assert_says, expect};
use tests::wait::wait_until;

const LONG_WAIT: &str = "
import select, threading, time
waiter = threading.Thread(target=select.epoll().poll, args=[1000])
waiter.start()
def timeout_ms():
    while (call := open(f'/proc/self/task/{waiter.native_id}/syscall').read().split())[0] != '232': time.sleep(0.01)
    return int(call[4], 16) & 0xffffffff
timeout_ms()";

#[test]
fn the_time_between_migrations_counts_for_a_timeout() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    job.run(LONG_WAIT);
    fixture.move_job("job", "A", "B");
    job.run("before = timeout_ms(); time.sleep(1)");
    fixture.move_job("job", "B", "A");
    assert_eq!(job.run("before - timeout_ms() >= 1000"), "True");
}

#[test]
fn a_transient_obstacle_is_retried_until_it_is_gone() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    job.run("libc = ctypes.CDLL(None); events = libc.inotify_init(); libc.inotify_add_watch(events, b'/dev/shm', 256)");
    job.run("open('/dev/shm/new', 'w').close()");
    assert_says(&expect(&fixture, "A", &["move", "job", "B", "--dry-run"], 3), &["unread events"]);
    std::thread::scope(|scope| {
        scope.spawn(|| expect(&fixture, "A", &["move", "job", "B", "--timeout", "2m"], 0));
        wait_until("the first attempt has failed", || fixture.state_logs().contains("retrying the migration"));
        job.run("os.read(events, 4096)");
    });
}

/// A child changes four semaphores, three of them with `SEM_UNDO`.
const SEMAPHORES: &str = "
import signal, struct
libc = ctypes.CDLL(None)
semaphores = libc.semget(0, 4, 0o600)
def change(index, by, flags=0): assert libc.semop(semaphores, struct.pack('Hhh', index, by, flags), 1) == 0
def values(): return [libc.semctl(semaphores, index, 12) for index in range(4)]
change(0, 1), change(1, 30000), change(2, 5)
if (child := os.fork()) == 0:
    change(0, -1, 0x1000), change(1, -29999, 0x1000), change(2, 700, 0x1000), change(3, 3)
    signal.pause()
change(3, -1)";

#[test]
fn semaphore_operations_are_undone_at_an_exit_after_a_migration() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    job.run(SEMAPHORES);
    fixture.back_and_forth("job", 2, |_| assert_eq!(job.run("values()"), "[0, 1, 705, 2]"));
    assert_eq!(job.run("os.kill(child, 9); os.wait(); values()"), "[1, 30000, 5, 2]");
}
