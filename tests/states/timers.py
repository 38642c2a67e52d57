"""Timers and clocks. Time keeps passing while a job is paused."""

import ctypes
import os
import select
import signal
import struct
import threading
import time

from frame import Waits, attempt, c, call, fork, libc, pause_for_ever, state, until

SIGNAL = signal.SIGRTMIN
MONOTONIC, REALTIME, BOOTTIME = 1, 0, 7
# A migration may advance a job's clocks by the latency of one message, which can be long on a busy machine.
LEAP = 0.7


def timerfd(first, interval, clock=MONOTONIC, flags=0):
    file = libc.timerfd_create(clock, os.O_NONBLOCK)
    whole, rest = lambda t: int(t), lambda t: round(t % 1 * 10**9)
    libc.timerfd_settime(file, flags, struct.pack("qqqq", whole(interval), rest(interval), whole(first), rest(first)), None)
    return file


def expiries(file):
    return int.from_bytes(os.read(file, 8), "little")


def left(file):
    now = ctypes.create_string_buffer(32)
    libc.timerfd_gettime(file, now)
    interval, interval_ns, value, value_ns = struct.unpack("qqqq", now)
    return interval + interval_ns / 1e9, value + value_ns / 1e9


def create(clock=MONOTONIC, notify=0, number=SIGNAL, value=0):
    event = struct.pack("qii", value, number, notify) + bytes(48)
    timer = ctypes.c_int()
    return call(222, clock, event, ctypes.byref(timer)) or timer.value


def arm(timer, first, interval, flags=0):
    parts = [part for time in (interval, first) for part in (int(time), round(time % 1 * 10**9))]
    return call(223, timer, flags, struct.pack("qqqq", *parts), 0)


def overrun(timer):
    return call(225, timer)


def timed(work, clock=time.monotonic):
    """Returns the result and the times before and after, since a busy machine can delay the call arbitrarily."""
    before = clock()
    result = work()
    return result, (before, clock())


def fits(counted, period, started, looked):
    """Checks that a timer's expiration count matches the time between `started` and `looked`, both ranges."""
    least, most = (looked[0] - started[1]) / period, (looked[1] - started[0]) / period
    return 0.95 * least - 2 <= counted <= 1.05 * most + 2 or (counted, least, most)


def counts(period, start, clock=time.monotonic):
    file, started = timed(start, clock)
    yield
    select.select([file], [], [])
    counted, looked = timed(lambda: expiries(file), clock)
    print(fits(counted, period, started, looked))


@state
def periodic_timerfd():
    yield from counts(0.01, lambda: timerfd(0.01, 0.01))


@state
def fast_timerfd():
    yield from counts(0.001, lambda: timerfd(0.001, 0.001))


@state
def realtime_timerfd():
    yield from counts(0.01, lambda: timerfd(time.time() + 0.01, 0.01, REALTIME, 1), time.time)


@state
def timerfd_that_expired():
    file = timerfd(0.01, 0)
    time.sleep(0.02)
    yield
    print(expiries(file), attempt(os.read, file, 8), left(file))


@state
def timerfd_far_ahead():
    begin = time.monotonic()
    file = timerfd(500, 7)
    yield
    interval, value = left(file)
    print(interval, abs(value - (500 - (time.monotonic() - begin))) < LEAP)


@state
def timerfd_that_expires_meanwhile():
    begin = time.monotonic()
    file = timerfd(0.3, 0)
    yield
    print(select.select([file], [], [], 5)[0] == [file], expiries(file), time.monotonic() - begin >= 0.3)


@state
def timerfd_that_is_off():
    file = timerfd(0, 0)
    yield
    print(left(file), attempt(os.read, file, 8))


@state
def timerfd_in_an_epoll():
    file = timerfd(0.2, 0.2, BOOTTIME)
    epoll = select.epoll()
    epoll.register(file, select.EPOLLIN | select.EPOLLET)
    yield
    print(len(epoll.poll(5)), expiries(file) > 0, len(epoll.poll(5)))


@state
def interval_timer():
    got = []
    signal.signal(signal.SIGALRM, lambda *_: got.append(time.monotonic()))
    signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
    yield
    before = len(got)
    print(until(lambda: len(got) > before + 2), signal.getitimer(signal.ITIMER_REAL)[1])


@state
def interval_timer_keeps_its_phase():
    _, started = timed(lambda: signal.setitimer(signal.ITIMER_REAL, 500, 1000))
    time.sleep(1)
    yield
    (left, period), looked = timed(lambda: signal.getitimer(signal.ITIMER_REAL))
    least, most = looked[0] - started[1], looked[1] - started[0]
    print(least - 0.5 <= 500 - left <= most + 0.5 or (500 - left, least, most), period)


@state
def alarm():
    begin = time.monotonic()
    signal.alarm(200)
    yield
    print(abs(signal.alarm(0) - (200 - (time.monotonic() - begin))) < 2)


@state
def pending_alarm():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM})
    signal.setitimer(signal.ITIMER_REAL, 0.01, 0)
    time.sleep(0.02)
    yield
    print(signal.sigpending(), signal.getitimer(signal.ITIMER_REAL))


@state
def timer_with_overruns():
    signal.pthread_sigmask(signal.SIG_BLOCK, {SIGNAL})
    timer = create(value=77)
    _, started = timed(lambda: arm(timer, 0.01, 0.01))
    yield
    info = ctypes.create_string_buffer(128)
    _, looked = timed(lambda: call(128, ctypes.byref(ctypes.c_uint64(1 << SIGNAL - 1)), info, 0, 8))
    number, _, code = struct.unpack_from("iii", info)
    timer_id, overruns, value = struct.unpack_from("iiq", info, 16)
    print(number, code, value, fits(overruns + 1, 0.01, started, looked), overrun(timer) == overruns)


@state
def timer_without_notification():
    begin = time.monotonic()
    timer = create(notify=1)
    arm(timer, 100, 3)
    yield
    now = ctypes.create_string_buffer(32)
    call(224, timer, now)
    interval, _, value, value_ns = struct.unpack("qqqq", now)
    print(interval, abs(value + value_ns / 1e9 - (100 - (time.monotonic() - begin))) < LEAP)


@state
def timer_with_a_handler():
    got = []
    signal.signal(SIGNAL, lambda *_: got.append(1))
    begin = time.monotonic()
    timer = create()
    arm(timer, 0.02, 0.02)
    yield
    before = len(got)
    print(until(lambda: len(got) > before + 2))


@state
def timer_that_expired_once():
    signal.pthread_sigmask(signal.SIG_BLOCK, {SIGNAL})
    timer = create(value=5)
    arm(timer, 0.01, 0)
    time.sleep(0.02)
    yield
    print(SIGNAL in signal.sigpending(), signal.sigwaitinfo({SIGNAL}).si_code, overrun(timer))


@state
def timers_with_gaps_between_their_numbers():
    timers = [create(notify=1) for _ in range(6)]
    for timer in timers[1:5:2]:
        call(226, timer)
    yield
    print([arm(timer, 1, 0) for timer in timers], create(notify=1) > timers[-1])


@state
def cpu_time_timer():
    got = []
    signal.signal(signal.SIGPROF, lambda *_: got.append(1))
    signal.setitimer(signal.ITIMER_PROF, 0.05, 0.05)
    yield
    while len(got) < 2:
        pass
    print(signal.getitimer(signal.ITIMER_PROF)[1])


@state
def clocks():
    begin = [time.clock_gettime(clock) for clock in (MONOTONIC, REALTIME, BOOTTIME, 4)]
    yield
    passed = [time.clock_gettime(clock) - at for clock, at in zip((MONOTONIC, REALTIME, BOOTTIME, 4), begin)]
    print([0 < time < 60 for time in passed], max(passed) - min(passed) < LEAP or passed)


@state
def thread_timer():
    # threading.Timer: a lock with a deadline.
    got = []
    begin = time.monotonic()
    threading.Timer(0.5, lambda: got.append(time.monotonic())).start()
    yield
    print(until(lambda: got), got[0] - begin >= 0.5)


@state
def thousands_of_timers():
    SIGEV_NONE = 1
    event = struct.pack("qii", 0, 0, SIGEV_NONE).ljust(64, b"\0")
    for number in range(9000):
        call(222, time.CLOCK_MONOTONIC, event, ctypes.create_string_buffer(4))
        call(223, number, 0, struct.pack("4q", number, 0, 100_000, 0), 0)
    yield
    value = ctypes.create_string_buffer(32)
    print(all(call(224, number, value) == 0 and struct.unpack("4q", value)[0] == number for number in range(9000)))


@state
def cpu_time_interval_timers():
    for which in (signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        signal.setitimer(which, 5000, 77)
    yield
    print([(round(left, -2), interval) for left, interval in map(signal.getitimer, (signal.ITIMER_VIRTUAL, signal.ITIMER_PROF))])


@state
def timerfds_of_other_clocks():
    ABSOLUTE, CANCEL_ON_SET = 1, 2
    timers = [libc.timerfd_create(clock, 0) for clock in (time.CLOCK_REALTIME, time.CLOCK_BOOTTIME)]
    libc.timerfd_settime(timers[0], ABSOLUTE | CANCEL_ON_SET, struct.pack("4q", 0, 0, 2**63 - 1, 0), None)
    libc.timerfd_settime(timers[1], 0, struct.pack("4q", 7, 0, 5000, 0), None)
    yield
    for timer in timers:
        print([line for line in open(f"/proc/self/fdinfo/{timer}") if line.startswith(("clockid", "ticks", "it_interval"))])
    print([line for line in open(f"/proc/self/fdinfo/{timers[0]}") if "settime" in line])


THREAD_ID = 4


def create_for_thread(clock):
    """Creates a timer that signals the calling thread."""
    event = struct.pack("qiii", 0, SIGNAL, THREAD_ID, threading.get_native_id()).ljust(64, b"\0")
    timer = ctypes.c_int()
    return call(222, clock, event, ctypes.byref(timer)) or timer.value


@state
def timers_of_an_exited_thread():
    signal.pthread_sigmask(signal.SIG_BLOCK, {SIGNAL})
    timers = []

    def work():
        own = time.pthread_getcpuclockid(threading.get_ident())
        timers.extend([create_for_thread(MONOTONIC), create_for_thread(own), create(own)])
    thread = threading.Thread(target=work)
    thread.start()
    until(lambda: len(timers) == 3 and len(os.listdir("/proc/self/task")) == 1)
    yield
    print(arm(timers[0], 0.01, 0), signal.sigtimedwait({SIGNAL}, 0.1), [call(226, timer) for timer in timers])


@state
def timer_of_an_exited_process():
    child = fork(pause_for_ever)
    timer = create(~child << 3 | 2)
    os.kill(child, signal.SIGKILL)
    os.wait()
    yield
    print(timer, call(226, timer))


@state
def timer_of_a_threads_cpu_time():
    signal.pthread_sigmask(signal.SIG_BLOCK, {SIGNAL})
    go = threading.Event()

    def work():
        timer = create_for_thread(~0 << 3 | 6)
        go.wait()
        arm(timer, 0.2, 0)
        end = time.thread_time() + 0.3
        while time.thread_time() < end:
            pass
        return SIGNAL in signal.sigpending()
    waits = Waits(work)
    yield
    go.set()
    print(waits.end(20))


@state
def deadlines_despite_a_slow_dump():
    # The threads are dumped after the timers.
    for _ in range(400):
        threading.Thread(target=pause_for_ever, daemon=True).start()
    timer, value = create(notify=1), ctypes.create_string_buffer(32)
    _, started = timed(lambda: (signal.setitimer(signal.ITIMER_REAL, 500), arm(timer, 500, 0)))
    yield
    ((left, _), _), looked = timed(lambda: (signal.getitimer(signal.ITIMER_REAL), call(224, timer, value)))
    _, _, seconds, nanoseconds = struct.unpack("4q", value)
    least, most = looked[0] - started[1], looked[1] - started[0]
    # Each of two migrations may make an interval timer 5 ms late.
    print([least - 0.015 <= 500 - own <= most + 0.001 or (500 - own, least, most) for own in (left, seconds + nanoseconds / 1e9)])
