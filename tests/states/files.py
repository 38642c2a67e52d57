"""Open files that have a name."""

import ctypes
import fcntl
import mmap
import os
import random
import resource
import select
import signal
import socket
import struct
import subprocess
import time

from frame import Waits, attempt, c, call, fork, libc, pause_for_ever, sleeps, state, until


def write(path, content=b"0123456789"):
    with open(path, "wb") as file:
        file.write(content)
    return path


@state
def offset():
    file = os.open(write("file"), os.O_RDONLY)
    os.lseek(file, 3, os.SEEK_SET)
    yield
    print(os.read(file, 3), os.read(file, 3))


@state
def offset_beyond_the_end():
    file = os.open(write("file"), os.O_RDWR)
    os.lseek(file, 1000, os.SEEK_SET)
    yield
    os.write(file, b"x")
    print(os.stat("file").st_size, os.stat("file").st_blocks < 16)


@state
def shared_offset():
    file = os.open(write("file"), os.O_RDONLY)
    copy, other = os.dup(file), os.open("file", os.O_RDONLY)
    child = fork(pause_for_ever)
    yield
    os.read(file, 4)
    print(os.read(copy, 2), os.read(other, 2))
    with open(f"/proc/{child}/fdinfo/{file}") as info:
        print(info.readline().split())


@state
def appending():
    file = os.open(write("file"), os.O_WRONLY | os.O_APPEND)
    yield
    os.lseek(file, 0, os.SEEK_SET)
    os.write(file, b"end")
    print(open("file").read(), fcntl.fcntl(file, fcntl.F_GETFL) & os.O_APPEND != 0)


@state
def status_flags():
    flags = [os.O_RDONLY, os.O_WRONLY | os.O_NONBLOCK, os.O_RDWR | os.O_SYNC, os.O_RDWR | os.O_DSYNC, os.O_RDONLY | os.O_NOATIME]
    files = [os.open(write("file"), flag) for flag in flags]
    look = lambda: print([oct(fcntl.fcntl(file, fcntl.F_GETFL)) for file in files])
    look()
    yield
    look()


@state
def close_on_exec():
    files = [os.open(write("file"), os.O_RDONLY) for _ in range(3)]
    os.set_inheritable(files[1], True)
    yield
    print([os.get_inheritable(file) for file in files])


@state
def high_fds():
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    file = os.open(write("file"), os.O_RDONLY)
    os.dup2(file, 4095)
    yield
    print(os.read(4095, 3), sorted(int(number) for number in os.listdir("/proc/self/fd"))[-1])


@state
def no_standard_streams():
    read, write = os.pipe()

    def child():
        for number in range(3):
            os.close(number)
        os.read(read, 1)
        os.write(write, str(os.open("/dev/null", os.O_RDONLY)).encode())
    child = fork(child)
    sleeps(child)
    yield
    os.write(write, b"x")
    os.waitpid(child, 0)
    print(os.read(read, 10))


@state
def log_that_another_process_appends_to():
    # The writer is a sibling process, which is migrated in the middle of its writes.
    log = os.open("log", os.O_CREAT | os.O_RDWR | os.O_APPEND)

    def child():
        for number in range(1000000):
            os.write(log, b"%09d\n" % number)
            time.sleep(0.0005)
    child = fork(child)
    yield
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    lines = open("log").read().splitlines()
    print([int(line) for line in lines] == list(range(len(lines))))


@state
def log_that_keeps_growing():
    reader = os.open(write("log"), os.O_RDONLY)
    writer = os.open("log", os.O_WRONLY | os.O_APPEND)
    os.read(reader, 100)
    yield
    os.write(writer, b"more")
    print(os.read(reader, 100))


@state
def renamed_file():
    file = os.open(write("file"), os.O_RDWR)
    os.rename("file", "renamed")
    yield
    os.pwrite(file, b"new", 0)
    print(open("renamed").read(), os.path.basename(os.readlink(f"/proc/self/fd/{file}")))


@state
def replaced_file():
    # Rewritten and renamed into place, as editors and package managers do.
    file = os.open(write("file", b"old"), os.O_RDONLY)
    os.rename(write("new", b"newer"), "file")
    yield
    print(os.read(file, 10), open("file").read())


@state
def rotated_log():
    log = os.open("log", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.write(log, b"first\n")
    os.rename("log", "log.1")
    write("log", b"")
    yield
    os.write(log, b"second\n")
    print(open("log.1").read(), os.stat("log").st_size)


@state
def hard_link():
    file = os.open(write("one"), os.O_RDWR)
    os.link("one", "two")
    yield
    os.write(file, b"xyz")
    print(open("two").read(), os.fstat(file).st_nlink)


@state
def names_that_are_hard_to_write():
    names = ["with space", "new\nline", "back\\slash", "gone (deleted)", "\u00fcml\u00e4ut", "'quote\""]
    files = [os.open(write(name, name.encode()), os.O_RDONLY) for name in names]
    yield
    print([os.read(file, 100) for file in files])


@state
def non_utf8_name():
    file = os.open(write(b"\xff\xfe"), os.O_RDONLY)
    os.mkdir(b"\xfd")
    os.chdir(b"\xfd")
    yield
    print(os.read(file, 3), os.path.basename(os.getcwdb()))


@state
def long_path():
    os.chdir("/" + os.getcwd())
    for _ in range(12):
        os.mkdir("d" * 200)
        os.chdir("d" * 200)
    file = os.open(write("file"), os.O_RDONLY)
    yield
    print(os.read(file, 3), len(os.getcwd()) > 2400)


@state
def directory():
    for number in range(50):
        write(f"file{number}")
    file = os.open(".", os.O_RDONLY)
    yield
    print(len(os.listdir(file)), os.fstat(os.open("file7", os.O_RDONLY, dir_fd=file)).st_size)


@state
def directory_half_read():
    for number in range(50):
        write(f"file{number}")
    entries = os.scandir(".")
    first = [next(entries).name for _ in range(5)]
    yield
    names = first + [entry.name for entry in entries]
    print(len(names), len(set(names)))


@state
def directory_half_read_by_the_kernel():
    for number in range(300):
        write(f"file{number}")
    file = os.open(".", os.O_RDONLY)
    names = []

    def read():
        buffer = ctypes.create_string_buffer(1024)
        length = call(217, file, buffer, 1024)
        at = 0
        while at < length:
            size = struct.unpack_from("H", buffer, at + 16)[0]
            names.append(buffer[at + 19:at + size].split(b"\0")[0])
            at += size
        return length
    read()
    yield
    while read() > 0:
        pass
    print(len(names), len(set(names)))


@state
def path_only():
    os.symlink("file", "link")
    file = os.open(write("file"), os.O_PATH)
    link = os.open("link", os.O_PATH | os.O_NOFOLLOW)
    yield
    print(attempt(os.read, file, 1), os.fstat(file).st_size, os.readlink("", dir_fd=link))


@state
def devices():
    files = [os.open(path, os.O_RDWR) for path in ("/dev/null", "/dev/zero", "/dev/full")] + [os.open("/dev/urandom", os.O_RDONLY)]
    yield
    print(os.read(files[0], 1), os.read(files[1], 2), attempt(os.write, files[2], b"x"), len(os.read(files[3], 9)))


@state
def files_of_proc():
    own = os.open("/proc/self/status", os.O_RDONLY)
    child = fork(pause_for_ever)
    other = os.open(f"/proc/{child}/stat", os.O_RDONLY)
    directory = os.open("/proc", os.O_RDONLY)
    yield
    print(os.read(own, 5), len(os.read(other, 5)), str(child) in os.listdir(directory))


@state
def file_lock():
    file = os.open(write("file"), os.O_RDWR)
    fcntl.flock(file, fcntl.LOCK_EX)
    yield
    other = os.open("file", os.O_RDWR)
    print(attempt(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB))
    print(owners())
    fcntl.flock(file, fcntl.LOCK_UN)
    print(attempt(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB))


def owners():
    """Locks of the state's file as /proc/locks shows them."""
    inode = str(os.stat("file").st_ino)
    found = [line.split() for line in open("/proc/locks") if f":{inode} " in line]
    names = {str(os.getpid()): "me", "-1": "nobody"}
    return sorted((line[1], line[3], names.get(line[4], "another"), *line[6:]) for line in found if line[1] != "->")


@state
def shared_file_lock():
    files = [os.open(write("file"), os.O_RDWR) for _ in range(2)]
    for file in files:
        fcntl.flock(file, fcntl.LOCK_SH)
    yield
    other = os.open("file", os.O_RDWR)
    print(attempt(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB), attempt(fcntl.flock, other, fcntl.LOCK_SH | fcntl.LOCK_NB))


@state
def range_locks():
    file = os.open(write("file"), os.O_RDWR)
    fcntl.lockf(file, fcntl.LOCK_EX, 4, 2)
    fcntl.lockf(file, fcntl.LOCK_SH, 0, 8)
    print(owners())
    yield
    print(owners())

    def child():
        other = os.open("file", os.O_RDWR)
        print([attempt(fcntl.lockf, other, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, at) for at in range(10)])
    os.waitpid(fork(child), 0)


@state
def range_lock_of_a_child():
    file = os.open(write("file"), os.O_RDWR)

    def child():
        fcntl.lockf(file, fcntl.LOCK_EX, 4, 2)
        pause_for_ever()
    child = fork(child)
    until(lambda: owners())
    look = lambda: print(struct.unpack("hhqqi", fcntl.fcntl(file, fcntl.F_GETLK, struct.pack("hhqqi", fcntl.F_WRLCK, 0, 0, 0, 0)))[4] == child)
    look()
    yield
    look()


@state
def file_lock_of_a_child():
    file = os.open(write("file"), os.O_RDWR)

    def child():
        own = os.open("file", os.O_RDWR)
        fcntl.flock(own, fcntl.LOCK_EX)
        pause_for_ever()
    child = fork(child)
    until(lambda: owners())
    look = lambda: print([line.split()[4] == str(child) for line in open("/proc/locks") if f":{os.stat('file').st_ino} " in line])
    look()
    yield
    look()


@state
def range_lock_of_an_open_file():
    file = os.open(write("file"), os.O_RDWR)
    lock = struct.pack("hhqqi", fcntl.F_WRLCK, 0, 1, 3, 0)
    fcntl.fcntl(file, 37, lock)
    yield
    other = os.open("file", os.O_RDWR)
    print(attempt(fcntl.fcntl, other, 37, lock), owners())


@state
def waiter_for_a_file_lock():
    file = os.open(write("file"), os.O_RDWR)
    fcntl.flock(file, fcntl.LOCK_EX)
    waits = Waits(lambda: fcntl.flock(os.open("file", os.O_RDWR), fcntl.LOCK_EX))
    yield
    print(waits.result)
    fcntl.flock(file, fcntl.LOCK_UN)
    print(waits.end())


@state
def waiter_for_a_range_lock():
    file = os.open(write("file"), os.O_RDWR)
    fcntl.lockf(file, fcntl.LOCK_EX)
    read, into = os.pipe()

    def child():
        fcntl.lockf(file, fcntl.LOCK_EX)
        os.write(into, b"has it")
    child = fork(child)
    sleeps(child)
    yield
    fcntl.lockf(file, fcntl.LOCK_UN)
    print(os.read(read, 10))


@state
def lease():
    file = os.open(write("file"), os.O_RDONLY)
    print(fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK))
    got = []
    signal.signal(signal.SIGIO, lambda *_: got.append("SIGIO"))
    yield
    print(fcntl.fcntl(file, fcntl.F_GETLEASE), got)
    # Opening the file for writing breaks the lease.
    print(attempt(os.open, "file", os.O_WRONLY | os.O_NONBLOCK), until(lambda: got), got)


@state
def lease_that_is_being_broken():
    file = os.open(write("file"), os.O_RDONLY)
    signal.signal(signal.SIGIO, signal.SIG_IGN)
    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    print(attempt(os.open, "file", os.O_WRONLY | os.O_NONBLOCK))
    yield
    print(attempt(fcntl.fcntl, file, fcntl.F_SETLEASE, fcntl.F_UNLCK))


@state
def write_lease():
    file = os.open(write("file"), os.O_RDWR)
    print(attempt(fcntl.fcntl, file, fcntl.F_SETLEASE, fcntl.F_WRLCK))
    yield
    print(fcntl.fcntl(file, fcntl.F_GETLEASE))


@state
def fifo():
    os.mkfifo("fifo")
    file = os.open("fifo", os.O_RDWR)
    os.write(file, b"waits")
    yield
    writer = os.open("fifo", os.O_WRONLY | os.O_NONBLOCK)
    os.write(writer, b" and more")
    print(os.read(file, 100))


@state
def open_of_a_fifo_that_waits():
    os.mkfifo("fifo")
    waits = Waits(os.open, "fifo", os.O_RDONLY)
    yield
    writer = os.open("fifo", os.O_WRONLY)
    os.write(writer, b"there")
    print(os.read(waits.end(), 10))


@state
def times_of_an_open_file():
    file = os.open(write("file"), os.O_RDWR)
    os.utime(file, ns=(10**18, 2 * 10**18))
    yield
    status = os.fstat(file)
    print(status.st_atime_ns, status.st_mtime_ns)


@state
def working_directory():
    os.makedirs("a/b")
    os.chdir("a/b")
    os.rename("../b", "../c")
    yield
    print(os.path.basename(os.getcwd()), attempt(os.stat, "../c").st_ino == os.stat(".").st_ino)


@state
def root_directory():
    os.makedirs("root/inner")
    read, into = os.pipe()

    def child():
        os.chroot("root")
        os.chdir("/inner")
        os.read(read, 1)
        print(os.listdir("/"), os.getcwd())
    child = fork(child)
    until(lambda: os.readlink(f"/proc/{child}/root").endswith("root"))
    sleeps(child)
    yield
    os.write(into, b"x")
    os.waitpid(child, 0)


@state
def extended_attribute():
    file = os.open(write("file"), os.O_RDWR)
    print(attempt(os.setxattr, file, "user.name", b"value"))
    yield
    print(attempt(os.getxattr, file, "user.name"))


@state
def signal_for_input():
    got = []
    signal.signal(signal.SIGUSR1, lambda *_: got.append("told"))
    one, other = socket.socketpair()
    fcntl.fcntl(one, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(one, 10, signal.SIGUSR1)
    fcntl.fcntl(one, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    yield
    print(fcntl.fcntl(one, fcntl.F_GETOWN) == os.getpid(), got)
    other.send(b"x")
    print(until(lambda: got), got)


@state
def dnotify():
    got = []
    signal.signal(signal.SIGIO, lambda *_: got.append("told"))
    file = os.open(".", os.O_RDONLY)
    print(fcntl.fcntl(file, fcntl.F_NOTIFY, fcntl.DN_CREATE | fcntl.DN_MULTISHOT))
    yield
    print(got)
    write("new")
    print(until(lambda: got, 1))


@state
def dnotify_of_several_kinds():
    # A real-time signal carries the fd. The directory also has an inotify watch, and a child that has made no request.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
    signals = libc.signalfd(-1, struct.pack("Q", 1 << signal.SIGRTMIN - 1) + bytes(120), os.O_NONBLOCK)
    os.mkdir("watched")
    write("watched/old")
    libc.inotify_add_watch(libc.inotify_init(), b"watched", 0x400)
    names = {}
    for name in ("ACCESS", "MODIFY", "CREATE", "DELETE", "RENAME", "ATTRIB"):
        for repeats in (0, fcntl.DN_MULTISHOT):
            file = os.open("watched", os.O_RDONLY)
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGRTMIN)
            fcntl.fcntl(file, fcntl.F_NOTIFY, getattr(fcntl, "DN_" + name) | repeats)
            names[file] = name.lower() if repeats else name
    fork(pause_for_ever)

    def told():
        records = attempt(os.read, signals, 128 * 100)
        starts = range(0, len(records), 128) if isinstance(records, bytes) else []
        return sorted(names[struct.unpack_from("i", records, start + 20)[0]] for start in starts)
    os.chmod("watched/old", 0o600)
    print(told())
    yield
    print(told())
    for _ in range(2):
        write("watched/new")
        os.chmod("watched/new", 0o600)
        os.rename("watched/new", "watched/newer")
        with open("watched/newer") as file:
            file.read(1)
        os.unlink("watched/newer")
        print(told())


@state
def pressure_triggers():
    with open("/proc/self/cgroup") as file:
        group = file.read().splitlines()[-1].split(":")[2]
    paths = ["/proc/pressure/memory", f"/sys/fs/cgroup{group}/memory.pressure", f"/sys/fs/cgroup/unified{group}/memory.pressure"]
    files = [os.open(path, os.O_RDWR) for path in paths if os.path.exists(path) for _ in range(2)]
    for file in files[::2]:
        os.write(file, b"full 1900000 2000000\0")
    yield
    for file in files:
        poll = select.poll()
        poll.register(file, select.POLLPRI)
        # Without a trigger, a file is always ready. A new one may fire once, and a file has at most one.
        print(all(poll.poll(0) for _ in range(3)), attempt(os.write, file, b"some 1000000 2000000\0"))


@state
def advice():
    file = os.open(write("file"), os.O_RDONLY)
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)
    yield
    print(os.read(file, 3))


@state
def hint_for_writes():
    file = os.open(write("file"), os.O_RDWR)
    hint = ctypes.c_uint64(3)
    print(call(72, file, 1036, ctypes.byref(hint)))
    yield
    hint = ctypes.c_uint64(0)
    print(call(72, file, 1035, ctypes.byref(hint)), hint.value)


@state
def fds_with_gaps():
    def child(seed):
        chance, number, numbers = random.Random(seed), 30, set()
        while (number := number + chance.choice([1] * 20 * seed + [2, 3, 60, 70, 300])) < 4096:
            numbers.add(os.dup2(null, number, inheritable=number % 2 == 0))
        os.read(read, 1)
        found = {number: attempt(os.get_inheritable, number) for number in range(30, 4096)}
        print(all(found[number] == (number % 2 == 0 if number in numbers else "EBADF") for number in found))

    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    os.closerange(30, 4096)
    null, (read, write_end) = os.open("/dev/null", os.O_RDONLY), os.pipe()
    children = [fork(child, seed) for seed in range(6)]
    print(all(map(sleeps, children)))
    yield
    for _ in children:
        os.write(write_end, b"x")
        os.wait()


@state
def working_directory_beyond_the_longest_path():
    for _ in range(30):
        os.mkdir("d" * 200)
        os.chdir("d" * 200)
    write("here", b"deep")
    yield
    print(os.listdir("."))


@state
def files_of_proc_of_others():
    child = fork(pause_for_ever)
    thread = Waits(time.sleep, 1000)
    paths = (f"/proc/{child}/stat", f"/proc/self/task/{thread.native_id}/stat", "/proc/thread-self/stat")
    files = [os.open(path, os.O_RDONLY) for path in paths]
    yield
    print([int(os.pread(file, 99, 0).split()[0]) for file in files] == [child, thread.native_id, os.getpid()])


@state
def files_of_the_kernel():
    with open("/proc/self/cgroup") as file:
        group = file.read().splitlines()[-1].split(":")[2]
    paths = ["/proc/net/dev", "/proc/self/mountinfo", "/proc/sys/kernel/hostname", "/proc/meminfo", "/sys/devices/system/cpu/online",
             "/proc/self/pagemap", "/proc/pressure/cpu", f"/sys/fs/cgroup{group}/cgroup.procs", f"/sys/fs/cgroup/unified{group}/cgroup.procs"]
    files = [os.open(path, os.O_RDONLY) for path in paths if os.path.exists(path)]
    yield
    print(all(isinstance(attempt(os.pread, file, 8, 0), bytes) for file in files))


@state
def own_memory_as_a_file():
    word = ctypes.create_string_buffer(b"old")
    memory = os.open("/proc/self/mem", os.O_RDWR)
    yield
    print(attempt(os.pwrite, memory, b"new", ctypes.addressof(word)), word.value)


def locked(path):
    opened = lambda: os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    fcntl.flock(opened(), fcntl.LOCK_EX)
    yield
    print(attempt(fcntl.flock, opened(), fcntl.LOCK_EX | fcntl.LOCK_NB))


@state
def lock_of_a_directory():
    yield from locked(".")


@state
def lock_of_a_fifo():
    os.mkfifo("fifo")
    yield from locked("fifo")


@state
def files_that_may_no_longer_be_opened():
    os.mkdir("private", 0o700)
    os.chdir("private")
    write("secret", b"secret".ljust(4096))
    file = os.open("secret", os.O_RDWR)
    mapped = mmap.mmap(file, 4096)
    os.setuid(4711)
    yield
    print(os.pread(file, 6, 0), mapped[:6], attempt(os.listdir, "."))
