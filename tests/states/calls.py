"""Threads that are blocked in a system call."""

import ctypes
import os
import select
import signal
import socket
import struct
import subprocess
import threading
import time
import zlib

from files import write
from frame import Waits, attempt, c, call, fork, libc, pause_for_ever, sleeps, stat, state, until


def lasts(waits, begin, seconds):
    """Returns a blocked call's result, and whether the call returned after the expected time."""
    migrations = time.monotonic() - begin
    result, passed = waits.end(20), time.monotonic() - begin
    # An interrupted call may return late, by as long as the migrations take on a busy machine.
    return result, seconds - 0.01 <= passed < seconds + max(4, migrations + 1) or passed


@state
def sleep():
    begin = time.monotonic()
    waits = Waits(time.sleep, 4)
    yield
    print(lasts(waits, begin, 4))


@state
def sleep_until():
    begin = time.monotonic()
    at = begin + 4
    waits = Waits(call, 230, 1, 1, struct.pack("qq", int(at), int(at % 1 * 1e9)), 0)
    yield
    print(lasts(waits, begin, 4))


@state
def poll():
    read, into = os.pipe()
    poll = select.poll()
    poll.register(read, select.POLLIN)
    begin = time.monotonic()
    deadline, event = Waits(poll.poll, 4000), Waits(select.select, [read], [], [])
    yield
    print(lasts(deadline, begin, 4))
    os.write(into, b"x")
    print(event.end()[0] == [read])


@state
def ppoll():
    read, into = os.pipe()
    begin = time.monotonic()
    waits = Waits(call, 271, struct.pack("ihh", read, 1, 0), 1, struct.pack("qq", 4, 0), 0, 8)
    yield
    print(lasts(waits, begin, 4))


@state
def epoll_wait():
    read, into = os.pipe()
    poll = select.epoll()
    poll.register(read, select.EPOLLIN)
    begin = time.monotonic()
    waits = Waits(poll.poll, 4)
    yield
    print(lasts(waits, begin, 4))
    waits = Waits(poll.poll, 10)
    os.write(into, b"x")
    print(waits.end() == [(read, 1)])


@state
def futex():
    word = ctypes.c_uint32(5)
    begin = time.monotonic()
    deadline = Waits(call, 202, ctypes.byref(word), 0, 5, struct.pack("qq", 4, 0), 0, 0)
    woken = Waits(call, 202, ctypes.byref(word), 0, 5, 0, 0, 0)
    yield
    print(lasts(deadline, begin, 4))
    print(call(202, ctypes.byref(word), 1, 9, 0, 0, 0), woken.end())


@state
def condition_with_a_deadline():
    condition = threading.Condition()

    def wait():
        with condition:
            return condition.wait(4)
    begin = time.monotonic()
    waits = Waits(wait)
    yield
    print(lasts(waits, begin, 4))


@state
def read_of_a_pipe():
    read, into = os.pipe()
    waits = Waits(os.read, read, 10)
    yield
    os.write(into, b"there")
    print(waits.end())


@state
def write_to_a_full_pipe():
    read, into = os.pipe()
    waits = Waits(os.write, into, b"x" * 100000)
    yield
    received = 0
    while received < 100000:
        received += len(os.read(read, 10000))
    print(waits.end())


@state
def read_of_a_socket():
    one, other = socket.socketpair()
    waits = Waits(other.recv, 100)
    yield
    one.send(b"there")
    print(waits.end())


@state
def read_with_msg_waitall():
    one, other = socket.socketpair()
    one.send(b"first ")
    waits = Waits(other.recv, 12, socket.MSG_WAITALL)
    yield
    one.send(b"second")
    print(waits.end())


@state
def write_to_a_full_socket():
    one, other = socket.socketpair()
    waits = Waits(one.send, b"x" * 1000000)
    yield
    received = 0
    while received < 1000000:
        received += len(other.recv(100000))
    print(waits.end())


@state
def read_of_an_eventfd():
    file = os.eventfd(0)
    waits = Waits(os.eventfd_read, file)
    yield
    os.eventfd_write(file, 3)
    print(waits.end())


@state
def wait_for_a_child():
    child = fork(pause_for_ever)
    waits = Waits(os.waitpid, child, 0)
    yield
    os.kill(child, signal.SIGTERM)
    print(waits.end() == (child, 15))


@state
def read_by_a_slow_program():
    program = "while read line; do echo \"got $line\"; done; echo end"
    shell = subprocess.Popen(["sh", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    sleeps(shell.pid)
    yield
    print(shell.communicate(b"one\ntwo\n")[0])


@state
def semaphore_with_a_deadline():
    own = libc.semget(0, 1, 0o1600)
    begin = time.monotonic()
    waits = Waits(call, 220, own, struct.pack("Hhh", 0, -1, 0), 1, struct.pack("qq", 4, 0))
    yield
    print(lasts(waits, begin, 4))


@state
def busy_loop():
    counter = ctypes.c_uint64()

    def count():
        while not os.path.exists("stop"):
            counter.value += 1
    waits = threading.Thread(target=count)
    waits.start()
    yield
    before = counter.value
    print(until(lambda: counter.value > before))
    write("stop")
    waits.join()


@state
def vector_registers():
    # Floating-point registers in the middle of a long computation.
    result = []

    def compute():
        value = 0.5
        for _ in range(4_000_000):
            value = value * 3.7 * (1 - value)
            if os.path is None:
                break
        result.append(value)
    threading.Thread(target=compute).start()
    yield
    print(until(lambda: result, 60), result)


@state
def descriptor_closed_while_it_is_read():
    read, into = os.pipe()
    waits = Waits(os.read, read, 10)
    os.close(read)
    yield
    os.write(into, b"there")
    print(waits.end())


@state
def wait_for_several_futexes():
    word = ctypes.c_uint32(0)
    PRIVATE_32_BITS = 128 | 2
    waiter = struct.pack("QQII", 0, ctypes.addressof(word), PRIVATE_32_BITS, 0)
    waits = Waits(call, 449, waiter, 1, 0, struct.pack("2q", int(time.monotonic()) + 500, 0), time.CLOCK_MONOTONIC)
    yield
    sleeps(os.getpid(), waits.native_id)
    call(202, ctypes.byref(word), 129, 1)
    print(waits.end())


@state
def splice_between_pipes():
    (read, write), (further_read, further_write) = os.pipe(), os.pipe()
    waits = Waits(os.splice, read, further_write, 100)
    yield
    os.write(write, b"spliced")
    print(waits.end(), os.read(further_read, 100))


@state
def connect_to_a_full_backlog():
    listener, first, second = (socket.socket(socket.AF_UNIX) for _ in range(3))
    listener.bind("full")
    listener.listen(0)
    first.connect("full")
    waits = Waits(second.connect, "full")
    yield
    listener.accept()
    print(waits.end())


@state
def sleep_by_other_clocks():
    sleep = lambda clock: Waits(call, 230, clock, 0, struct.pack("2q", 500, 0), ctypes.create_string_buffer(16))
    waits = [sleep(clock) for clock in (time.CLOCK_REALTIME, time.CLOCK_BOOTTIME, time.CLOCK_TAI, time.CLOCK_PROCESS_CPUTIME_ID)]
    yield
    print([one.end(0.05) for one in waits])


def drained(read, waits):
    """Reads a pipe until a blocked write has returned. Returns its result and the checksum of the data."""
    data = b""
    while waits.is_alive() or select.select([read], [], [], 0)[0]:
        if select.select([read], [], [], 0.01)[0]:
            data += os.read(read, 1 << 16)
    return waits.end(), zlib.crc32(data)


@state
def partial_write_of_many_buffers():
    buffers = [bytes([index % 251]) * 1000 for index in range(1024)]
    pipes = [os.pipe(), os.pipe()]
    waits = [Waits(os.writev, pipes[0][1], buffers), Waits(os.pwritev, pipes[1][1], buffers, -1, os.RWF_DSYNC)]
    yield
    print([drained(read, own) for (read, _), own in zip(pipes, waits)])


@state
def partial_write_without_writable_code():
    PR_SET_MDWE = 65
    print(c(libc.prctl, PR_SET_MDWE, 1, 0, 0, 0))
    read, into = os.pipe()
    waits = Waits(os.write, into, bytes(range(250)) * 4000)
    yield
    print(drained(read, waits))


@state
def partial_receive_of_a_descriptor():
    one, other = socket.socketpair()
    one.send(b"first ")
    waits = Waits(other.recvmsg, 12, 100, socket.MSG_WAITALL)
    yield
    socket.send_fds(one, [b"second"], [0])
    data, control, flags, _ = waits.end()
    print(data, [(level, kind, len(content)) for level, kind, content in control], flags)


@state
def partial_receive_with_credentials():
    one, other = socket.socketpair()
    other.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    one.send(b"first ")
    waits = Waits(other.recvmsg, 12, 100, socket.MSG_WAITALL)
    yield
    one.send(b"second")
    data, control, flags, _ = waits.end()
    print(data, [struct.unpack("3i", content) == (os.getpid(), 0, 0) for _, _, content in control], flags)


@state
def socket_timeouts():
    one, other = socket.socketpair()
    one.setblocking(False)
    while attempt(one.send, bytes(1 << 16)) != "EAGAIN":
        pass
    one.setblocking(True)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        one.setsockopt(socket.SOL_SOCKET, option, struct.pack("qq", 4, 0))
    begin = time.monotonic()
    waits = [Waits(one.recv, 1), Waits(one.send, b"x")]
    yield
    print([lasts(own, begin, 4) for own in waits])
    other.close()


@state
def sleep_under_a_filter_that_forbids_its_restart():
    RESTART_SYSCALL, KILL, ALLOW = 219, 0x80000000, 0x7FFF0000
    code = [(0x20, 0, 0, 0), (0x15, 0, 1, RESTART_SYSCALL), (6, 0, 0, KILL), (6, 0, 0, ALLOW)]
    words = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in code))
    print(call(317, 1, 0, struct.pack("HP", len(code), ctypes.addressof(words))))
    begin = time.monotonic()
    waits = Waits(call, 35, struct.pack("qq", 4, 0), 0)
    yield
    print(lasts(waits, begin, 4))
