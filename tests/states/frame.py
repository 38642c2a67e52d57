"""Helpers that all state programs use."""

import ctypes
import errno
import os
import sys
import threading
import time

libc = ctypes.CDLL(None, use_errno=True)
libc.syscall.restype = ctypes.c_long
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
libc.shmat.restype = ctypes.c_void_p


def state(function):
    """Marks a state program."""
    function.is_state = True
    return function


def attempt(call, *arguments, **named):
    """Returns the result of a call, or the errno's name."""
    try:
        return call(*arguments, **named)
    except OSError as error:
        return errno.errorcode.get(error.errno, str(error))


def c(function, *arguments):
    """Calls a libc function. Returns its result, or the errno's name."""
    ctypes.set_errno(0)
    result = function(*arguments)
    if result == -1:
        return errno.errorcode[ctypes.get_errno()]
    return result


def call(number, *arguments):
    """Makes a system call by number."""
    return c(libc.syscall, ctypes.c_long(number), *[as_word(argument) for argument in arguments])


def as_word(argument):
    return ctypes.c_long(argument) if isinstance(argument, int) else argument


def until(condition, seconds=10):
    """Polls until the condition is true. Returns False on timeout."""
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(0.002)
    return True


def fork(function, *arguments):
    """Forks a child that runs the function and exits. Returns its PID."""
    sys.stdout.flush()
    child = os.fork()
    if child == 0:
        try:
            function(*arguments)
        except BaseException as error:
            print(f"in a child: {error!r}", flush=True)
            os._exit(98)
        sys.stdout.flush()
        os._exit(0)
    return child


def pause_for_ever():
    while True:
        time.sleep(1000)


def stat(process, thread=None):
    """Returns the fields of /proc/PID/stat from the third on: state, parent, process group, session..."""
    path = f"/proc/{process}/stat" if thread is None else f"/proc/{process}/task/{thread}/stat"
    with open(path) as file:
        return file.read().rpartition(")")[2].split()


def sleeps(process, thread=None):
    """Waits until a process or thread is blocked, which means asleep in two checks 10 ms apart."""
    def is_asleep():
        if stat(process, thread)[0] != "S":
            return False
        time.sleep(0.01)
        return stat(process, thread)[0] == "S"
    return until(is_asleep)


def status(field, process="self"):
    """Returns the values of one field of /proc/PID/status."""
    with open(f"/proc/{process}/status") as file:
        for line in file:
            if line.startswith(field + ":"):
                return line.split(":", 1)[1].split()


class Waits(threading.Thread):
    """Runs a blocking call in its own thread."""

    def __init__(self, call, *arguments, **named):
        super().__init__(daemon=True)
        self.call = lambda: call(*arguments, **named)
        self.result = "it still waits"
        self.start()
        until(lambda: self.native_id is not None)
        sleeps(os.getpid(), self.native_id)

    def run(self):
        self.result = attempt(self.call)

    def end(self, seconds=10):
        """Waits for the call to return, and returns its result."""
        self.join(seconds)
        return self.result
