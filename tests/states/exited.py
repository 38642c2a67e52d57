"""Descriptors of processes and threads that have exited."""

import fcntl
import os
import signal
import struct
import threading

from frame import attempt, fork, pause_for_ever, state, until


def exit_status(pidfd):
    """PIDFD_GET_INFO with PIDFD_INFO_EXIT, which Linux has since 6.15."""
    info = attempt(fcntl.ioctl, pidfd, 0xC040FF0B, struct.pack("Q56x", 8))
    return info if isinstance(info, str) else struct.unpack("Q52xi", info)[1]


def reap(child):
    os.kill(child, signal.SIGTERM)
    os.waitpid(child, 0)


@state
def pidfds():
    first, second = fork(os._exit, 3), fork(pause_for_ever)
    files = [os.pidfd_open(first), os.pidfd_open(first, os.O_NONBLOCK), os.pidfd_open(second)]
    os.waitpid(first, 0)
    reap(second)
    yield
    inodes = [os.fstat(file).st_ino for file in files]
    print([inodes.index(inode) for inode in inodes], [os.get_blocking(file) for file in files], [exit_status(file) for file in files])


def look_at(files, process):
    for path, file in files.items():
        link = os.readlink(f"/proc/self/fd/{file}")
        print(path.replace(str(process), "N").replace(str(os.getpid()), "P"), link.startswith(path), attempt(os.pread, file, 1, 0))


@state
def proc_files_of_a_child():
    child = fork(pause_for_ever)
    paths = [f"/proc/{child}{rest}" for rest in ("", "/stat", "/status", "/net/dev", f"/task/{child}/comm")]
    files = {path: os.open(path, os.O_RDONLY) for path in paths}
    reap(child)
    yield
    look_at(files, child)
    print(os.path.exists(f"/proc/{child}"), attempt(os.waitpid, -1, os.WNOHANG))


@state
def proc_file_of_a_thread():
    stop = threading.Event()
    thread = threading.Thread(target=stop.wait)
    thread.start()
    path = f"/proc/{os.getpid()}/task/{thread.native_id}/stat"
    file = os.open(path, os.O_RDONLY)
    stop.set()
    until(lambda: not os.path.exists(path))
    yield
    print(os.readlink(f"/proc/self/fd/{file}").startswith(path), attempt(os.read, file, 1), len(os.listdir("/proc/self/task")))


@state
def proc_file_whose_pid_is_reused():
    child = fork(pause_for_ever)
    file = os.open(f"/proc/{child}/stat", os.O_RDONLY)
    reap(child)
    with open("/proc/sys/kernel/ns_last_pid", "w") as last:
        last.write(str(child - 1))
    print(fork(pause_for_ever) == child)
    yield
    print(attempt(os.read, file, 1))


@state
def proc_file_of_a_closed_descriptor():
    closed = os.dup2(0, 77)
    file = os.open(f"/proc/self/fdinfo/{closed}", os.O_RDONLY)
    os.close(closed)
    yield
    print(attempt(os.read, file, 1))


@state
def proc_file_of_the_network_is_not_taken_for_one():
    path = f"/proc/{os.getpid()}/net/dev"
    file = os.open(path, os.O_RDONLY)
    yield
    print(os.readlink(f"/proc/self/fd/{file}") == path, os.read(file, 5))
