"""Start times and resource usage, by each interface that reports them."""

import ctypes
import os
import resource
import signal
import struct
import subprocess
import threading
import time
from pathlib import Path

from frame import attempt, c, call, fork, libc, pause_for_ever, stat, state, status, until

GETRUSAGE, TIMES, CLOCK_GETTIME = 98, 100, 228
# Indexes into the result of `stat`.
COUNTERS, START_TIME = slice(7, 15), 19


def compute(seconds=0.1):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        bytearray(1 << 20)


def raw(number, layout, *arguments):
    """Makes a system call without its function in the C library."""
    buffer = ctypes.create_string_buffer(struct.calcsize(layout))
    return call(number, *arguments, buffer), struct.unpack(layout, buffer)


def raw_rusage(who):
    words = raw(GETRUSAGE, "18q", who)[1]
    return [words[0:2], words[2:4], *words[4:]]


def clock_of(process):
    clock = ctypes.c_int()
    libc.clock_getcpuclockid(process, ctypes.byref(clock))
    return clock.value


def readings(clocks, tasks):
    """The counters of the calling thread and its process, of these further clocks, and of these tasks in /proc."""
    found = {"times": list(os.times())}
    elapsed, ticks = raw(TIMES, "4q")
    found["raw times"] = [elapsed, *ticks]
    for who in resource.RUSAGE_SELF, resource.RUSAGE_THREAD, resource.RUSAGE_CHILDREN:
        found[f"getrusage {who}"] = list(resource.getrusage(who))
        found[f"raw getrusage {who}"] = raw_rusage(who)
    for index, clock in enumerate([time.CLOCK_PROCESS_CPUTIME_ID, time.CLOCK_THREAD_CPUTIME_ID, clock_of(0), *clocks]):
        found[f"clock {index}"] = [time.clock_gettime_ns(clock)]
        found[f"raw clock {index}"] = [raw(CLOCK_GETTIME, "2q", clock)[1]]
    for index, task in enumerate(tasks):
        found[f"stat {index}"] = [int(field) for field in stat(*task)[COUNTERS]]
        path = "/task/".join(map(str, task))
        found[f"status {index}"] = [int(status(f"{kind}voluntary_ctxt_switches", path)[0]) for kind in ("", "non")]
        found[f"schedstat {index}"] = [int(Path(f"/proc/{path}/schedstat").read_text().split()[0])]
        found[f"blocks {index}"] = [int(word) for word in Path(f"/proc/{path}/io").read_text().split()[9:12:2]]
    found["io"] = [int(word) for word in Path("/proc/self/io").read_text().split()[1::2]]
    return found


def decreased(before, after):
    return [name for name in before if any(new < old for old, new in zip(before[name], after[name]))]


def busy_thread():
    has_computed = threading.Event()
    thread = threading.Thread(target=lambda: (compute(), has_computed.set(), pause_for_ever()), daemon=True)
    thread.start()
    has_computed.wait()
    return thread


@state
def usage_by_each_interface():
    os.waitpid(fork(compute), 0)
    child, thread = fork(lambda: (compute(), pause_for_ever())), busy_thread()
    compute()
    until(lambda: time.clock_gettime(clock_of(child)) > 0.1)
    sources = [clock_of(child), time.pthread_getcpuclockid(thread.ident)], [("self",), (child,), ("self", thread.native_id)]
    bytearray(b"x" * (64 << 20))
    before = readings(*sources)
    yield
    after = readings(*sources)
    print(decreased(before, after), int(status("VmHWM")[0]) > 60 << 10)
    compute()
    print([name for name, values in readings(*sources).items() if name.endswith(("times", " 0")) and values == after[name]])


@state
def usage_that_is_read_throughout():
    seen, is_over = [], threading.Event()

    def watch():
        last = readings([], [("thread-self",)])
        while not is_over.is_set():
            last, before = readings([], [("thread-self",)]), last
            seen.extend(decreased(before, last))
            time.sleep(0.001)

    thread = threading.Thread(target=watch)
    thread.start()
    yield
    print(thread.is_alive())
    is_over.set()
    thread.join()
    print(sorted(set(seen)))


@state
def usage_of_new_tasks():
    compute(0.5)
    yield
    thread = threading.Thread(target=lambda: print(time.thread_time() < 0.4))
    thread.start()
    thread.join()
    os.waitpid(fork(lambda: print(time.process_time() < 0.4, sum(os.times()[:4]) < 0.4, raw_rusage(0)[0] < (0, 400_000))), 0)


@state
def usage_under_frequent_signals():
    yield
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.0001, 0.0001)
    calls = time.process_time, time.thread_time, lambda: resource.getrusage(resource.RUSAGE_SELF), lambda: c(libc.times, None)
    results = [attempt(read) for _ in range(5000) for read in calls]
    signal.setitimer(signal.ITIMER_REAL, 0)
    print({result for result in results if isinstance(result, str)})


@state
def usage_with_bad_arguments():
    yield
    for number, function, good, bad in (GETRUSAGE, libc.getrusage, 0, 2), (CLOCK_GETTIME, libc.clock_gettime, 2, -(99999 << 3) + 2):
        buffer = ctypes.create_string_buffer(144)
        print(c(function, good, None), c(function, bad, buffer), call(number, good, 0), call(number, bad, buffer))


@state
def start_times():
    time.sleep(0.03)
    child, zombie, thread = fork(pause_for_ever), fork(lambda: None), busy_thread()
    tasks = [(1,), ("self",), ("thread-self",), (child,), (zombie,), ("self", thread.native_id)]
    before = [stat(*task)[START_TIME] for task in tasks]
    opened = os.open(f"/proc/{child}/stat", os.O_RDONLY)
    yield
    print([stat(*task)[START_TIME] for task in tasks] == before)
    os.kill(child, signal.SIGSTOP)
    print(until(lambda: stat(child)[0] == "T"))
    fields = os.pread(opened, 4096, 0).rpartition(b")")[2].decode().split()
    print(fields[0], fields[START_TIME] == before[3])
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    print(attempt(stat, child), attempt(os.pread, opened.fileno(), 4096, 0))
    print(subprocess.call(["unshare", "-Urmpf", "--mount-proc", "true"], user=65534, group=65534))


@state
def start_times_in_a_sandbox():
    script = "read; cut -d' ' -f22 /proc/1/stat; read; cut -d' ' -f22 /proc/1/stat"
    commands = [["unshare", "-Urmpf", "--mount-proc"], ["unshare", "-m"]]
    shells = [subprocess.Popen([*it, "bash", "-c", script], stdin=-1, stdout=-1, bufsize=0) for it in commands]

    def ask():
        return [shell.stdin.write(b"\n") and int(shell.stdout.readline()) for shell in shells]

    before = ask()
    yield
    print(ask() == before)


@state
def addresses_of_another_user():
    parent = os.getpid()

    def read():
        os.setuid(65534)
        print(stat(parent)[23:26], stat(parent)[42:], attempt(open, f"/proc/{parent}/stat", "w") in ("EACCES", "EROFS"))
        print(attempt(Path(f"/proc/{parent}/io").read_text))
        print(c(libc.unshare, 0x10000000), status("Uid", parent))

    yield
    print(int(stat(parent)[25]) > 1)
    os.waitpid(fork(read), 0)
