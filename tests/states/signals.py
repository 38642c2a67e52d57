"""Signals: dispositions, masks, pending signals, and handlers that are running."""

import ctypes
import os
import signal
import struct
import threading
import time

from frame import Waits, attempt, c, call, fork, libc, pause_for_ever, sleeps, stat, state, status, until

SIGNALS = {signal.SIGUSR1, signal.SIGUSR2, signal.SIGRTMIN, signal.SIGRTMIN + 1}


def queue(process, number, value):
    return c(libc.sigqueue, process, number, ctypes.c_void_p(value))


def take():
    """Dequeues all pending signals, with their siginfo."""
    taken = []
    while (info := signal.sigtimedwait(SIGNALS, 0)) is not None:
        taken.append((info.si_signo, info.si_code, info.si_pid == os.getpid()))
    return taken


@state
def handlers():
    got = []
    signal.signal(signal.SIGUSR1, lambda *_: got.append("first"))
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    yield
    os.kill(os.getpid(), signal.SIGUSR1)
    os.kill(os.getpid(), signal.SIGUSR2)
    # Ignore signals from 32 on, since libc uses some internally.
    print(got, signal.getsignal(signal.SIGUSR2), [hex(int(status(field)[0], 16) & 0x7fffffff) for field in ("SigIgn", "SigCgt")])


@state
def pending_signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    os.kill(os.getpid(), signal.SIGUSR1)
    signal.pthread_kill(threading.get_ident(), signal.SIGUSR2)
    print(signal.sigpending())
    yield
    print(signal.sigpending(), take())


@state
def queued_signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    for value in range(20):
        queue(os.getpid(), signal.SIGRTMIN, value)
        queue(os.getpid(), signal.SIGRTMIN + 1, 100 + value)
    yield
    info = ctypes.create_string_buffer(128)
    mask = ctypes.c_uint64(sum(1 << number - 1 for number in SIGNALS))
    values = []
    for _ in range(40):
        number = call(128, ctypes.byref(mask), info, ctypes.byref((ctypes.c_long * 2)()), 8)
        values.append((number, struct.unpack_from("q", info, 24)[0]))
    print(values)


@state
def mask_of_each_thread():
    masks = {}

    def work(number):
        signal.pthread_sigmask(signal.SIG_SETMASK, {number})
        barrier.wait()
        barrier.wait()
        masks[number] = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        barrier.wait()

    barrier = threading.Barrier(4)
    for number in (10, 12, 14):
        threading.Thread(target=work, args=(number,)).start()
    barrier.wait()
    yield
    barrier.wait()
    barrier.wait()
    print(sorted(masks.items()))


@state
def in_a_handler():
    # A native handler, so that the signal frame is on the stack. SIGUSR2 stays pending until it returns.
    def child():
        order = []

        def handler(number):
            os.close(os.open("begins", os.O_CREAT))
            until(lambda: os.path.exists("go"), 60)
            order.append(number)

        native = ctypes.CFUNCTYPE(None, ctypes.c_int)(handler)
        mask = 1 << signal.SIGUSR2 - 1
        # struct sigaction of the C library: handler, mask, flags.
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            action = struct.pack("Q", ctypes.cast(native, ctypes.c_void_p).value) + struct.pack("Q", mask) + bytes(136)
            libc.sigaction(number, action, None)
        getattr(libc, "raise")(signal.SIGUSR1)
        print(order)
    child = fork(child)
    until(lambda: os.path.exists("begins"))
    os.kill(child, signal.SIGUSR2)
    yield
    os.close(os.open("go", os.O_CREAT))
    print(os.waitpid(child, 0)[1])


@state
def alternate_stack():
    room = ctypes.create_string_buffer(65536)
    stack = struct.pack("QiiQ", ctypes.addressof(room), 0, 0, 65536)
    print(c(libc.sigaltstack, stack, None))

    def look():
        now = ctypes.create_string_buffer(24)
        libc.sigaltstack(None, now)
        address, flags, _, size = struct.unpack("QiiQ", now)
        print(address == ctypes.addressof(room), flags, size)

    look()
    yield
    look()


@state
def signalfd():
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    file = libc.signalfd(-1, ctypes.byref(ctypes.c_uint64(1 << signal.SIGUSR1 - 1 | 1 << signal.SIGUSR2 - 1)), 0)
    os.kill(os.getpid(), signal.SIGUSR1)
    yield
    print(struct.unpack_from("I", os.read(file, 128)))
    os.kill(os.getpid(), signal.SIGUSR2)
    print(struct.unpack_from("I", os.read(file, 128)))


@state
def thread_that_waits_for_a_signal():
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    waits = Waits(signal.sigwaitinfo, {signal.SIGUSR1})
    yield
    print(waits.result)
    os.kill(os.getpid(), signal.SIGUSR1)
    print(waits.end().si_signo)


@state
def thread_that_waits_for_a_signal_with_a_deadline():
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    begin = time.monotonic()
    waits = Waits(signal.sigtimedwait, {signal.SIGUSR1}, 6)
    yield
    migrations = time.monotonic() - begin
    print(waits.end(), 5.9 < time.monotonic() - begin < 6 + max(4, migrations + 1))


@state
def suspended_until_a_signal():
    read, write = os.pipe()

    def child():
        signal.signal(signal.SIGUSR1, lambda *_: os.write(write, b"handled"))
        signal.pause()
        os.write(write, b" and on")
    child = fork(child)
    sleeps(child)
    time.sleep(0.05)
    sleeps(child)
    yield
    os.kill(child, signal.SIGUSR1)
    os.waitpid(child, 0)
    print(os.read(read, 100))


@state
def ended_children_are_ignored():
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    yield
    print(attempt(os.waitpid, fork(os._exit, 1), 0))


@state
def pending_sigchld():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    child = fork(os._exit, 5)
    until(lambda: stat(child)[0] == "Z")
    yield
    info = signal.sigtimedwait({signal.SIGCHLD}, 0)
    print(info and (info.si_pid == child, info.si_status, info.si_code))


@state
def no_spurious_sigchld():
    got = []
    signal.signal(signal.SIGCHLD, lambda *_: got.append("SIGCHLD"))
    signal.signal(signal.SIGHUP, lambda *_: got.append("SIGHUP"))
    signal.signal(signal.SIGCONT, lambda *_: got.append("SIGCONT"))
    child = fork(pause_for_ever)
    yield
    print(got)


@state
def wakeup_descriptor():
    read, write = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(write)
    signal.signal(signal.SIGUSR1, lambda *_: None)
    yield
    os.kill(os.getpid(), signal.SIGUSR1)
    print(os.read(read, 10))


@state
def kill_of_a_blocked_group():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    child = fork(pause_for_ever)
    os.kill(child, signal.SIGTERM)
    yield
    print(status("SigBlk", child), status("ShdPnd", child))


@state
def pending_sigtrap():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTRAP})
    os.kill(os.getpid(), signal.SIGTRAP)
    yield
    print(signal.sigpending(), signal.sigtimedwait({signal.SIGTRAP}, 0).si_code, signal.sigpending())


@state
def pending_sigtrap_of_a_thread():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTRAP})
    go = threading.Event()
    thread = Waits(lambda: go.wait() and signal.sigpending())
    signal.pthread_kill(thread.ident, signal.SIGTRAP)
    signal.pthread_kill(threading.get_ident(), signal.SIGTRAP)
    yield
    go.set()
    print(thread.end(), signal.sigtimedwait({signal.SIGTRAP}, 0).si_pid == os.getpid(), signal.sigpending())


@state
def every_signal_pending():
    # SIGCONT and the stop signals discard each other.
    every = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT}
    signal.pthread_sigmask(signal.SIG_BLOCK, every)
    for number in every:
        os.kill(os.getpid(), number)
    yield
    print(every - signal.sigpending())


@state
def ignored_trap():
    signal.signal(signal.SIGTRAP, signal.SIG_IGN)
    yield
    os.kill(os.getpid(), signal.SIGTRAP)
    print("alive")


@state
def thousands_of_queued_signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    print(all(queue(os.getpid(), signal.SIGRTMIN, value) == 0 for value in range(5000)))
    yield
    print(len(take()))


@state
def pending_sigcont():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCONT})
    os.kill(os.getpid(), signal.SIGCONT)
    yield
    print(signal.sigpending())


@state
def pending_signals_of_a_stopped_child():
    child = fork(pause_for_ever)
    os.kill(child, signal.SIGSTOP)
    os.waitpid(child, os.WUNTRACED)
    os.kill(child, signal.SIGSTKFLT)
    yield
    print(stat(child)[0])
    os.kill(child, signal.SIGCONT)
    print(os.waitpid(child, 0)[1])
