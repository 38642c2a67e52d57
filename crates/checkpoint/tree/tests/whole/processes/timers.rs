//! Timers survive migrations.

use checkpoint::Sandbox;
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::{Job, Moment, Outcome, Precopy, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("timers::unread_periodic_timerfds_keep_running", unread),
        trial("timers::an_alarm_that_expires_in_the_pause_keeps_running", due),
        trial("timers::timers_keep_their_ids_on_every_kernel", numbers),
        trial("timers::an_unreachable_timer_id_is_refused_before_the_freeze", out_of_reach),
    ]
}

/// Whenever it prints "ready", its periodic timerfds have at least 40 unread expirations.
const UNREAD: &str = r#"
import ctypes, os, select, struct, sys, time
libc = ctypes.CDLL(None, use_errno=True)
MONOTONIC, REALTIME, BOOTTIME, ABSTIME = 1, 0, 7, 1
timers = []
for clock, flags in (MONOTONIC, 0), (REALTIME, ABSTIME), (BOOTTIME, 0):
    timer = libc.timerfd_create(clock, 0)
    start = int(time.time()) if flags else 0
    assert libc.timerfd_settime(timer, flags, struct.pack("qqqq", 0, 5000000, start, 5000000), None) == 0
    timers.append(timer)
def count(timer):
    return struct.unpack("Q", os.read(timer, 8))[0]
for timer in timers:
    count(timer)
print("ready", flush=True)
for line in sys.stdin:
    print([count(timer) >= 40 for timer in timers], flush=True)
    print([bool(select.select([timer], [], [], 30)[0]) for timer in timers], flush=True)
    time.sleep(0.2)
    print("ready", flush=True)
"#;

fn unread() -> Outcome {
    let mut job = Job::start(&["python3", "-S", "-c", UNREAD])?;
    ensure!(job.line()? == "ready", "it didn't start");
    std::thread::sleep(std::time::Duration::from_millis(200));
    for precopy in [Precopy::None, Precopy::Rounds(1), Precopy::None] {
        job.migrate(precopy)?;
        job.say("on")?;
        let line = job.line()?;
        ensure!(line == "[True, True, True]", "expiries before the migration are lost: {line}");
        let line = job.line()?;
        ensure!(line == "[True, True, True]", "a timer doesn't expire any more: {line}");
        ensure!(job.line()? == "ready", "it didn't resume");
    }
    Ok(())
}

/// Receives SIGALRM every 5 ms, and waits for three of them per input line.
const ALARMED: &str = r#"
import signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
signal.setitimer(signal.ITIMER_REAL, 0.005, 0.005)
print("ready", flush=True)
for line in sys.stdin:
    seen = [bool(signal.sigtimedwait([signal.SIGALRM], 30)) for _ in range(3)]
    print(seen, signal.getitimer(signal.ITIMER_REAL)[1], flush=True)
"#;

fn due() -> Outcome {
    let mut job = Job::start(&["python3", "-S", "-c", ALARMED])?;
    ensure!(job.line()? == "ready", "it didn't start");
    for precopy in [Precopy::None, Precopy::Rounds(1)] {
        job.migrate_and_abort(precopy)?;
        job.migrate_while(precopy, |moment, _| {
            if moment == Moment::Frozen {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            Ok(())
        })?;
        job.say("on")?;
        let line = job.line()?;
        ensure!(line == "[True, True, True] 0.005", "{line}");
    }
    Ok(())
}

/// Creates POSIX timers with the IDs in its arguments. For each input line, prints whether all of them still signal,
/// the ID that a new timer gets, and the list of timers.
const NUMBERED: &str = r#"
import ctypes, signal, struct, sys
libc = ctypes.CDLL(None, use_errno=True)
CREATE, SETTIME, DELETE = 222, 223, 226
def create(signo):
    event = struct.pack("qii48x", 1000 + signo, signo, 0)
    number = ctypes.c_int(-1)
    assert libc.syscall(CREATE, 1, event, ctypes.byref(number)) == 0
    return number.value
def delete(number):
    assert libc.syscall(DELETE, number) == 0
wanted = [int(number) for number in sys.argv[1:]]
signals = {number: signal.SIGRTMIN + index for index, number in enumerate(wanted)}
signal.pthread_sigmask(signal.SIG_BLOCK, signals.values())
for number in range(max(wanted) + 1):
    made = create(signals.get(number, signal.SIGUSR1))
    assert made == number, made
    if number not in signals:
        delete(number)
for number in wanted:
    assert libc.syscall(SETTIME, number, 0, struct.pack("qqqq", 0, 5000000, 0, 5000000), None) == 0
print("ready", flush=True)
for line in sys.stdin:
    seen = [signal.sigtimedwait([signo], 30) for signo in signals.values() for _ in range(3)]
    new = create(signal.SIGUSR1)
    delete(new)
    print(all(seen), new - max(wanted), open("/proc/self/timers").read().split(), flush=True)
"#;

fn numbers() -> Outcome {
    let mut job = Job::start(&["python3", "-S", "-c", NUMBERED, "0", "3", "4", "9000"])?;
    ensure!(job.line()? == "ready", "it didn't start");
    job.say("on")?;
    let before = job.line()?;
    ensure!(before.starts_with("True 1 ['ID:', '9000',"), "{before}");
    for create in [
        |spec| Sandbox::new(spec, &[], None),
        Sandbox::create_as_on_linux_6_7,
        Sandbox::create_as_on_linux_6_7,
        |spec| Sandbox::new(spec, &[], None),
    ] {
        job.create = create;
        job.migrate_and_abort(Precopy::None)?;
        job.migrate(Precopy::Rounds(1))?;
        job.say("on")?;
        let after = job.line()?;
        ensure!(after == before, "{after} instead of {before}");
    }
    Ok(())
}

fn out_of_reach() -> Outcome {
    let mut job = Job::start(&["python3", "-S", "-c", NUMBERED, "65536"])?;
    ensure!(job.line()? == "ready", "it didn't start");
    job.create = Sandbox::create_as_on_linux_6_7;
    let refused =
        job.migrate_while(Precopy::None, |_, _| Err("it was frozen".into())).err().ok_or("it moved")?.to_string();
    ensure!(refused.contains("POSIX timer with ID 65536"), "{refused}");
    Ok(())
}
