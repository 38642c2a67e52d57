//! A migration advances the monotonic clock by the link's latency, which must not end a wall-clock deadline early.

use lab::Shaping;
use tests::Setup;
use tests::python::Python;

/// Every two seconds, a semaphore's wait and a POSIX timer are due. Their threads note by how much they were early.
const WAITERS: &str = "import signal, struct, threading, time
libc, early = ctypes.CDLL(None), []
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
def semaphore(due):
    libc.sem_timedwait(ctypes.create_string_buffer(32), struct.pack('ll', due, 0))
def timer(due):
    own = ctypes.c_void_p()
    libc.timer_create(time.CLOCK_REALTIME, None, ctypes.byref(own))
    libc.timer_settime(own, 1, struct.pack('4l', 0, 0, due, 0), None)
    signal.sigwait([signal.SIGALRM])
    libc.timer_delete(own)
def repeat(wait):
    while True:
        due = int(time.time()) + 2
        wait(due)
        early.append((due - time.time(), wait.__name__))
for wait in semaphore, timer: threading.Thread(target=repeat, args=[wait]).start()";

#[test]
fn no_wall_clock_deadline_expires_early() {
    let fixture = Setup::default().links(Shaping::new(1000, 60)).up();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    job.run(WAITERS);
    fixture.back_and_forth("job", 1, |_| {});
    job.run("count = len(early)\nwhile len(early) < count + 3: time.sleep(0.1)");
    assert_eq!(job.run("[it for it in early if it[0] > 0]"), "[]");
}
