"""Pipes, eventfd, epoll, inotify and other fds that aren't regular files."""

import ctypes
import fcntl
import os
import resource
import select
import signal
import socket
import struct
import threading
import time

from files import write
from frame import Waits, attempt, c, call, fork, libc, pause_for_ever, sleeps, state, until


@state
def pipe_with_data():
    read, into = os.pipe()
    os.write(into, b"waits")
    yield
    os.write(into, b" and more")
    print(os.read(read, 100))


@state
def full_pipe():
    read, into = os.pipe2(os.O_NONBLOCK)
    while attempt(os.write, into, b"x" * 4096) == 4096:
        pass
    yield
    print(attempt(os.write, into, b"x"), sum(len(os.read(read, 4096)) for _ in range(16)), attempt(os.read, read, 1))


@state
def pipe_of_another_size():
    read, into = os.pipe()
    fcntl.fcntl(read, 1031, 1 << 18)
    os.write(into, b"x" * 200000)
    yield
    print(fcntl.fcntl(read, 1032), len(os.read(read, 1 << 20)))


@state
def pipe_of_packets():
    read, into = os.pipe2(os.O_DIRECT)
    for packet in (b"one", b"two", b"three"):
        os.write(into, packet)
    yield
    print(os.read(read, 100), os.read(read, 2), os.read(read, 100))


@state
def pipe_whose_writer_closed():
    read, into = os.pipe()
    os.write(into, b"last")
    os.close(into)
    yield
    print(os.read(read, 100), os.read(read, 100))


@state
def pipe_whose_reader_closed():
    read, into = os.pipe()
    os.close(read)
    yield
    print(attempt(os.write, into, b"x"))


@state
def pipe_between_processes():
    there, back = os.pipe(), os.pipe()

    def child():
        os.write(back[1], os.read(there[0], 100).upper())
    fork(child)
    yield
    os.write(there[1], b"question")
    print(os.read(back[0], 100))


@state
def pipe_through_proc():
    read, into = os.pipe()
    again = os.open(f"/proc/self/fd/{read}", os.O_RDONLY | os.O_NONBLOCK)
    os.write(into, b"waits")
    yield
    print(os.read(again, 3), os.read(read, 3), attempt(os.read, again, 1))


@state
def pipe_with_pages_of_a_file():
    # splice and sendfile put references to page cache pages into a pipe.
    file = os.open(write("file", b"0123456789" * 100), os.O_RDONLY)
    read, into = os.pipe()
    os.splice(file, into, 700, offset_src=5)
    yield
    content = os.read(read, 1000)
    print(len(content), content[:10])


@state
def eventfd():
    file = os.eventfd(7)
    semaphore = os.eventfd(3, os.EFD_SEMAPHORE | os.EFD_NONBLOCK)
    yield
    print(os.eventfd_read(file), [attempt(os.eventfd_read, semaphore) for _ in range(4)])


@state
def eventfd_at_its_maximum():
    file = os.eventfd(0, os.EFD_NONBLOCK)
    os.eventfd_write(file, 2**64 - 2)
    yield
    print(attempt(os.eventfd_write, file, 1), os.eventfd_read(file) == 2**64 - 2)


@state
def epoll():
    read, into = os.pipe()
    event = os.eventfd(0)
    poll = select.epoll()
    poll.register(read, select.EPOLLIN)
    poll.register(event, select.EPOLLIN | select.EPOLLET)
    yield
    print(poll.poll(0))
    os.write(into, b"x")
    os.eventfd_write(event, 1)
    print(sorted(poll.poll(1)) == [(read, 1), (event, 1)], poll.poll(0) == [(read, 1)])


@state
def epoll_once():
    read, into = os.pipe()
    poll = select.epoll()
    poll.register(read, select.EPOLLIN | select.EPOLLONESHOT)
    os.write(into, b"x")
    print(len(poll.poll(1)))
    yield
    print(len(poll.poll(0.05)))
    poll.modify(read, select.EPOLLIN | select.EPOLLONESHOT)
    print(len(poll.poll(0.05)))


@state
def epoll_edge_that_was_seen():
    read, into = os.pipe()
    poll = select.epoll()
    poll.register(read, select.EPOLLIN | select.EPOLLET)
    os.write(into, b"x")
    print(len(poll.poll(1)))
    yield
    # One spurious edge is allowed, because programs read until EAGAIN.
    poll.poll(0.05)
    print(len(poll.poll(0.05)))
    os.write(into, b"x")
    print(len(poll.poll(0.05)))


@state
def epoll_in_an_epoll():
    read, into = os.pipe()
    inner, outer = select.epoll(), select.epoll()
    inner.register(read, select.EPOLLIN)
    outer.register(inner, select.EPOLLIN)
    yield
    print(len(outer.poll(0)))
    os.write(into, b"x")
    print(len(outer.poll(1)), len(inner.poll(1)))


@state
def epoll_of_a_closed_fd():
    read, into = os.pipe()
    copy = os.dup(read)
    poll = select.epoll()
    poll.register(read, select.EPOLLIN)
    os.close(read)
    yield
    os.write(into, b"x")
    print(poll.poll(1) == [(read, 1)], os.read(copy, 1))


@state
def epoll_of_a_reused_fd():
    read, into = os.pipe()
    copy = os.dup(read)
    poll = select.epoll()
    poll.register(read, select.EPOLLIN)
    event = os.eventfd(0)
    os.dup2(event, read)
    poll.register(read, select.EPOLLIN)
    yield
    os.write(into, b"x")
    print(len(poll.poll(1)))
    os.eventfd_write(event, 1)
    print(len(poll.poll(1)))


@state
def epoll_shared_with_a_child():
    read, into = os.pipe()
    poll = select.epoll()
    poll.register(read, select.EPOLLIN)
    child = fork(lambda: print(len(poll.poll())))
    sleeps(child)
    yield
    os.write(into, b"x")
    print(os.waitpid(child, 0)[1])


@state
def epoll_with_busy_polling():
    poll = select.epoll()
    parameters = struct.pack("IHBB", 50, 8, 1, 0)
    EPIOCSPARAMS, EPIOCGPARAMS = 0x40088a01, 0x80088a02
    look = lambda: print(attempt(fcntl.ioctl, poll.fileno(), EPIOCGPARAMS, bytes(8)))
    print(attempt(fcntl.ioctl, poll.fileno(), EPIOCSPARAMS, parameters))
    look()
    yield
    look()


def events(file):
    """Reads inotify events: the name, the mask without IN_ISDIR, and whether there is a cookie."""
    found, at = [], 0
    content = attempt(os.read, file, 65536)
    if isinstance(content, str):
        return content
    while at < len(content):
        number, mask, cookie, length = struct.unpack_from("iIII", content, at)
        name = content[at + 16:at + 16 + length].rstrip(b"\0").decode()
        found.append((number, hex(mask), cookie != 0, name))
        at += 16 + length
    return found


def watch(path, mask=0xfff):
    file = libc.inotify_init1(os.O_NONBLOCK)
    return file, libc.inotify_add_watch(file, path.encode(), mask)


@state
def inotify():
    os.mkdir("directory")
    file, _ = watch("directory", 0x100 | 0x200)
    yield
    write("directory/new")
    os.unlink("directory/new")
    print(events(file))


@state
def inotify_of_a_file_that_the_job_has_open():
    # The migration itself must not generate events.
    os.mkdir("directory")
    log = os.open("directory/log", os.O_CREAT | os.O_RDWR)
    os.open("directory", os.O_RDONLY)
    os.mkfifo("directory/fifo")
    os.open("directory/fifo", os.O_RDWR)
    file, _ = watch("directory")
    other, _ = watch("directory/log")
    yield
    print(events(file), events(other))
    os.write(log, b"x")
    print(events(file), events(other))


@state
def queued_inotify_events():
    os.mkdir("directory")
    file, number = watch("directory", 0x100 | 0x200 | 0xc0)
    write("directory/one")
    os.rename("directory/one", "directory/two")
    os.mkdir("directory/inner")
    yield
    os.unlink("directory/two")
    print(events(file))


@state
def inotify_of_a_deleted_file():
    file, number = watch(write("file"), 0xfff)
    os.unlink("file")
    yield
    print(events(file), attempt(lambda: c(libc.inotify_rm_watch, file, number)))


@state
def inotify_of_a_deleted_file_that_is_open():
    file, number = watch(write("file"), 0xfff)
    log = os.open("file", os.O_RDWR)
    os.unlink("file")
    events(file)
    yield
    os.write(log, b"x")
    print(events(file))
    os.close(log)
    print(events(file))


@state
def inotify_without_its_first_watches():
    os.mkdir("a")
    os.mkdir("b")
    file, first = watch("a", 0x100)
    second = libc.inotify_add_watch(file, b"b", 0x100)
    libc.inotify_rm_watch(file, first)
    events(file)
    yield
    write("b/new")
    print(events(file), libc.inotify_add_watch(file, b"a", 0x100) > second)


@state
def inotify_once():
    os.mkdir("directory")
    file, _ = watch("directory", 0x100 | 0x80000000)
    yield
    write("directory/one")
    write("directory/two")
    print(events(file))


@state
def inotify_with_two_watches_of_one_file():
    os.mkdir("directory")
    write("directory/file")
    file, _ = watch("directory", 0x2)
    libc.inotify_add_watch(file, b"directory/file", 0x2)
    yield
    with open("directory/file", "a") as log:
        log.write("x")
    print(events(file))


@state
def fanotify():
    file = libc.fanotify_init(0, os.O_RDONLY)
    print("there" if file >= 0 else "no")
    yield
    print("on")


@state
def performance_counter():
    # struct perf_event_attr: the task clock, a software counter.
    attributes = struct.pack("IIQ", 1, 128, 1) + bytes(112)
    file = call(298, attributes, 0, -1, -1, 0)
    print("there" if isinstance(file, int) else "no")
    yield
    print(isinstance(file, int) and len(os.read(file, 8)))


@state
def userfaultfd():
    file = call(323, os.O_CLOEXEC | 1)
    print("there" if isinstance(file, int) else "no")
    yield
    print("on")


def poll_with_aio(context, file, events, tag):
    """Submits IOCB_CMD_POLL."""
    request = ctypes.create_string_buffer(struct.pack("QQHhIQ32x", tag, 0, 5, 0, file, events))
    return call(209, context, 1, ctypes.byref(ctypes.pointer(request)))


def aio_tags(context, count):
    events = ctypes.create_string_buffer(32 * count)
    return [struct.unpack_from("Q", events, 32 * n)[0] for n in range(call(208, context, 0, count, events, None))]


@state
def aio_events_that_wrap_around_their_ring():
    context, (_, into) = ctypes.c_long(), os.pipe()
    call(206, 8, ctypes.byref(context))
    header = (ctypes.c_uint * 4).from_address(context.value)
    for _ in range(header[1] - 2):
        poll_with_aio(context, into, select.POLLOUT, 0)
        aio_tags(context, 1)
    for tag in range(5):
        poll_with_aio(context, into, select.POLLOUT, tag)
    yield
    print(header[1] - header[2], header[3], poll_with_aio(context, into, select.POLLOUT, 9), aio_tags(context, 8))
    print(call(207, context))


@state
def aio_poll():
    context, (read, into) = ctypes.c_long(), os.pipe()
    call(206, 8, ctypes.byref(context))
    poll_with_aio(context, read, select.POLLIN, 7)
    yield
    os.write(into, b"x")
    print(call(208, context, 1, 1, ctypes.create_string_buffer(32), None))


@state
def io_uring():
    file = call(425, 8, bytes(120))
    print(file)
    yield
    print(call(425, 8, bytes(120)))


@state
def shared_fd_table():
    # clone with CLONE_FILES and SIGCHLD: a process that shares its parent's fd table.
    CLONE_FILES = 0x400
    read, into = os.pipe()
    child = libc.syscall(56, CLONE_FILES | signal.SIGCHLD, 0, 0, 0, 0)
    if child == 0:
        os.read(read, 1)
        os.write(into, str(os.open(write("file"), os.O_RDONLY)).encode())
        os._exit(0)
    sleeps(child)
    yield
    os.write(into, b"x")
    os.waitpid(child, 0)
    number = int(os.read(read, 10))
    print(os.read(number, 4))


@state
def thread_with_its_own_fd_table():
    # unshare(CLONE_FILES) gives the thread its own fd table.
    file = os.open(write("file"), os.O_RDONLY)
    go, found = threading.Event(), []

    def work():
        print(c(libc.unshare, 0x400))
        own = os.open(write("own"), os.O_RDONLY)
        os.close(file)
        found.append(own)
        go.wait()
        found.append((os.read(own, 3), attempt(os.fstat, file)))
    thread = threading.Thread(target=work)
    thread.start()
    until(lambda: found)
    yield
    go.set()
    thread.join()
    print(found[1], os.read(file, 3), attempt(os.fstat, found[0]))


@state
def thread_with_a_directory_of_its_own():
    # unshare(CLONE_FS), as samba does.
    os.mkdir("own")
    go, ready, found = threading.Event(), threading.Event(), []

    def work():
        libc.unshare(0x200)
        os.chdir("own")
        os.umask(0o077)
        ready.set()
        go.wait()
        found.append((os.path.basename(os.getcwd()), oct(os.umask(0))))
    thread = threading.Thread(target=work)
    thread.start()
    ready.wait()
    yield
    go.set()
    thread.join()
    print(found, os.path.basename(os.getcwd()))


@state
def processes_that_share_their_directory():
    # clone with CLONE_FS.
    read, into = os.pipe()
    child = libc.syscall(56, 0x200 | signal.SIGCHLD, 0, 0, 0, 0)
    if child == 0:
        os.read(read, 1)
        os.mkdir("inner")
        os.chdir("inner")
        os._exit(0)
    sleeps(child)
    yield
    os.write(into, b"x")
    os.waitpid(child, 0)
    print(os.path.basename(os.getcwd()))


@state
def exclusive_watch():
    event, epoll = os.eventfd(0), select.epoll()
    epoll.register(event, select.EPOLLIN | select.EPOLLEXCLUSIVE)
    yield
    os.eventfd_write(event, 1)
    print(epoll.poll(1) == [(event, select.EPOLLIN)], attempt(epoll.modify, event, select.EPOLLIN))


@state
def thousands_of_watches_that_have_fired():
    resource.setrlimit(resource.RLIMIT_NOFILE, (8192, 8192))
    events, epoll = [os.eventfd(1) for _ in range(2000)], select.epoll()
    for number, event in enumerate(events):
        epoll.register(event, select.EPOLLIN | (select.EPOLLONESHOT if number % 10 == 0 else 0))
    print(len(epoll.poll(0, 9000)))
    yield
    print(len(epoll.poll(0, 9000)))


def readiness(descriptor):
    poller = select.poll()
    poller.register(descriptor)
    return [found for _, found in poller.poll(0)]


@state
def fifos_whose_writers_have_gone_or_never_came():
    os.mkfifo("gone"), os.mkfifo("never")
    gone, never = (os.open(name, os.O_RDONLY | os.O_NONBLOCK) for name in ("gone", "never"))
    os.close(os.open("gone", os.O_WRONLY))
    print(readiness(gone), readiness(never))
    yield
    print(readiness(gone), readiness(never))


@state
def pipe_of_another_user():
    os.setgid(4711), os.setuid(4711)
    libc.prctl(4, 1)
    read, written = os.pipe()
    yield
    print(os.fstat(read).st_uid, attempt(lambda: os.write(os.open(f"/proc/self/fd/{written}", os.O_WRONLY), b"x")))


@state
def signalfd_in_an_epoll():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    signals = call(289, -1, struct.pack("Q", 1 << signal.SIGUSR1 - 1), 8, os.O_NONBLOCK)
    epoll = select.epoll()
    epoll.register(signals, select.EPOLLIN)
    waits = Waits(epoll.poll)
    yield
    sleeps(os.getpid(), waits.native_id)
    os.kill(os.getpid(), signal.SIGUSR1)
    print(waits.end(3) == [(signals, select.EPOLLIN)])


@state
def inotify_of_what_was_renamed_and_of_a_link():
    ATTRIBUTES, CREATE, DONT_FOLLOW = 4, 0x100, 0x2000000
    os.mkdir("first"), os.symlink("first", "link")
    inotify = libc.inotify_init1(os.O_NONBLOCK)
    print(libc.inotify_add_watch(inotify, b"first", CREATE), libc.inotify_add_watch(inotify, b"link", ATTRIBUTES | DONT_FOLLOW))
    os.rename("first", "second")
    yield
    write("second/new", b"")
    os.utime("link", follow_symlinks=False)
    print(attempt(os.read, inotify, 999))
