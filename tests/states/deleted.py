"""Open files that were unlinked, and files that never had a name."""

import ctypes
import fcntl
import itertools
import mmap
import os
import signal
import socket
import struct
import time
import zlib

from files import write
from frame import attempt, c, call, fork, libc, pause_for_ever, sleeps, state, until


@state
def deleted_file():
    file = os.open(write("file"), os.O_RDWR)
    os.lseek(file, 4, os.SEEK_SET)
    os.unlink("file")
    yield
    print(os.read(file, 10), os.fstat(file).st_nlink)
    os.write(file, b"more")
    print(os.pread(file, 100, 0))


@state
def deleted_file_opened_twice():
    one, two = os.open(write("file"), os.O_RDWR), os.open("file", os.O_RDONLY)
    os.unlink("file")
    yield
    os.pwrite(one, b"new", 0)
    print(os.read(two, 5), os.fstat(one).st_ino == os.fstat(two).st_ino)


@state
def deleted_file_with_a_successor():
    file = os.open(write("file", b"old"), os.O_RDWR)
    os.unlink("file")
    write("file", b"new")
    yield
    print(os.read(file, 10), open("file").read())


@state
def deleted_file_with_another_name():
    file = os.open(write("one"), os.O_RDWR)
    os.mkdir("directory")
    os.link("one", "directory/two")
    os.unlink("one")
    yield
    os.write(file, b"changed")
    print(open("directory/two").read(), os.fstat(file).st_nlink)


@state
def deleted_file_made_again_from_its_link():
    # Atomic publication: O_TMPFILE, then linkat(2).
    file = os.open(".", os.O_TMPFILE | os.O_RDWR, 0o600)
    os.write(file, b"content")
    yield
    # AT_FDCWD, AT_SYMLINK_FOLLOW
    print(c(libc.linkat, -100, b"/proc/self/fd/%d" % file, -100, b"named", 0x400), attempt(os.stat, "named").st_size)


@state
def times_of_a_deleted_file():
    file = os.open(write("file"), os.O_RDWR)
    os.utime(file, ns=(10**18, 2 * 10**18))
    os.unlink("file")
    look = lambda: print(os.fstat(file).st_atime_ns, os.fstat(file).st_mtime_ns, oct(os.fstat(file).st_mode))
    look()
    yield
    look()


@state
def owner_of_a_deleted_file():
    file = os.open(write("file"), os.O_RDWR)
    os.fchown(file, 12, 34)
    os.fchmod(file, 0o4751)
    os.unlink("file")
    yield
    status = os.fstat(file)
    print(status.st_uid, status.st_gid, oct(status.st_mode))


@state
def attributes_of_a_deleted_file():
    file = os.open(write("file"), os.O_RDWR)
    print(attempt(os.setxattr, file, "user.name", b"value"))
    os.unlink("file")
    yield
    print(attempt(os.getxattr, file, "user.name"))


@state
def large_deleted_file():
    # A sparse file, too large to be held in memory during the pause, with data at both ends.
    file = os.open("file", os.O_CREAT | os.O_RDWR)
    os.ftruncate(file, 1 << 30)
    os.pwrite(file, b"begin", 0)
    os.pwrite(file, b"end", (1 << 30) - 3)
    os.unlink("file")
    yield
    print(os.pread(file, 5, 0), os.pread(file, 5, (1 << 30) - 3), os.fstat(file).st_size, os.fstat(file).st_blocks < 100)


def fill(file, megabytes):
    for number in range(megabytes):
        os.write(file, struct.pack("I", number + 1) * (1 << 18))


def checksum(file):
    total = 0
    for offset in range(0, os.fstat(file).st_size, 1 << 20):
        total = zlib.crc32(os.pread(file, 1 << 20, offset), total)
    return total


@state
def large_deleted_file_that_is_full():
    file = os.open("file", os.O_CREAT | os.O_RDWR, 0o640)
    os.unlink("file")
    fill(file, 260)
    os.fchown(file, 5, 6)
    os.utime(file, (1000, 2000))
    yield
    now = os.fstat(file)
    print(checksum(file), os.lseek(file, 0, os.SEEK_CUR), now.st_mode, now.st_uid, now.st_gid, now.st_mtime)
    print("on its disk:", now.st_dev == os.stat(".").st_dev)


@state
def large_deleted_log_that_grows():
    file = os.open("log", os.O_CREAT | os.O_RDWR | os.O_APPEND)
    os.unlink("log")
    fill(file, 8)
    line = lambda number: b"%999d\n" % number

    def log():
        for number in itertools.count():
            os.write(file, line(number))
            time.sleep(0.001)

    writer = fork(log)
    yield
    os.kill(writer, signal.SIGTERM)
    os.waitpid(writer, 0)
    lines = (os.fstat(file).st_size - (8 << 20)) // 1000
    print([number for number in range(lines) if os.pread(file, 1000, (8 << 20) + number * 1000) != line(number)])


@state
def large_files_in_memory():
    with open("/dev/shm/closed", "wb") as closed:
        fill(closed.fileno(), 70)
    os.link("/dev/shm/closed", "/dev/shm/same")
    deleted = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
    fill(deleted, 5)
    program = os.memfd_create("program", os.MFD_ALLOW_SEALING)
    os.write(program, open("/bin/true", "rb").read())
    fill(program, 5)
    fcntl.fcntl(program, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_SEAL)
    yield
    for file in (os.open("/dev/shm/same", os.O_RDONLY), deleted, program):
        print(checksum(file), os.fstat(file).st_nlink, os.fstat(file).st_mode, fcntl.fcntl(file, fcntl.F_GET_SEALS))
    print(sorted(os.listdir("/dev/shm")), os.waitpid(fork(lambda: os.execve(program, ["true"], {})), 0)[1])


@state
def deleted_file_that_is_mapped():
    file = os.open(write("file", b"a" * 8192), os.O_RDWR)
    memory = mmap.mmap(file, 8192)
    os.unlink("file")
    yield
    memory[0:5] = b"write"
    print(os.read(file, 10))
    os.pwrite(file, b"back", 4096)
    print(memory[4096:4100])


@state
def deleted_file_with_a_lock():
    file = os.open(write("file"), os.O_RDWR)
    other = os.open("file", os.O_RDWR)
    os.unlink("file")
    fcntl.flock(file, fcntl.LOCK_EX)
    yield
    print(attempt(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB))


@state
def deleted_directory():
    os.mkdir("directory")
    file = os.open("directory", os.O_RDONLY)
    os.rmdir("directory")
    look = lambda: print(os.listdir(file), attempt(os.open, "new", os.O_CREAT, dir_fd=file), os.fstat(file).st_nlink)
    look()
    yield
    look()


@state
def deleted_working_directory():
    os.mkdir("directory")
    os.chdir("directory")
    os.rmdir("../directory")
    look = lambda: print(attempt(os.getcwd), os.listdir("."), attempt(os.open, "new", os.O_CREAT))
    look()
    yield
    look()
    print(attempt(os.chdir, ".."))


@state
def deleted_working_directory_with_a_successor():
    # A server's working directory is replaced by that of a new release.
    os.mkdir("current")
    os.chdir("current")
    os.rmdir("../current")
    os.mkdir("../current")
    write("../current/file")
    look = lambda: print(attempt(os.getcwd), os.listdir("."))
    look()
    yield
    look()


@state
def deleted_directories_in_each_other():
    os.makedirs("a/b/c")
    os.chdir("a/b/c")
    file = os.open("..", os.O_RDONLY)
    top = os.open("../../..", os.O_RDONLY)
    for name in ("a/b/c", "a/b", "a"):
        os.rmdir(name, dir_fd=top)
    os.close(top)
    look = lambda: print(attempt(os.getcwd), os.listdir("."), os.listdir(file))
    look()
    yield
    look()


@state
def deleted_fifo():
    os.mkfifo("fifo")
    read = os.open("fifo", os.O_RDONLY | os.O_NONBLOCK)
    into = os.open("fifo", os.O_WRONLY)
    os.write(into, b"waits")
    os.unlink("fifo")
    yield
    os.write(into, b" and more")
    print(os.read(read, 100), attempt(os.read, read, 1))


@state
def deleted_symbolic_link():
    os.symlink("somewhere", "link")
    file = os.open("link", os.O_PATH | os.O_NOFOLLOW)
    os.unlink("link")
    look = lambda: print(attempt(os.readlink, "", dir_fd=file), os.fstat(file).st_nlink)
    look()
    yield
    look()


@state
def deleted_path_only():
    file = os.open(write("file"), os.O_PATH)
    os.unlink("file")
    yield
    print(os.fstat(file).st_size, open(f"/proc/self/fd/{file}").read())


@state
def deleted_device():
    print(attempt(os.mknod, "null", 0o20666, os.makedev(1, 3)))
    file = os.open("null", os.O_RDWR)
    os.unlink("null")
    yield
    print(os.write(file, b"x"), os.read(file, 1))


@state
def deleted_socket_file():
    server = socket.socket(socket.AF_UNIX)
    server.bind("socket")
    server.listen()
    os.unlink("socket")
    yield
    print(server.getsockname(), server.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN), os.path.exists("socket"))


@state
def opened_socket_file():
    server = socket.socket(socket.AF_UNIX)
    server.bind("socket")
    file = os.open("socket", os.O_PATH)
    yield
    print(oct(os.fstat(file).st_mode))


@state
def file_in_a_deleted_directory():
    os.mkdir("directory")
    file = os.open(write("directory/file"), os.O_RDWR)
    os.unlink("directory/file")
    os.rmdir("directory")
    yield
    print(os.read(file, 20))


@state
def memory_file():
    file = os.memfd_create("name", os.MFD_ALLOW_SEALING)
    os.write(file, b"content")
    fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW)
    yield
    print(os.readlink(f"/proc/self/fd/{file}"), os.pread(file, 10, 0), fcntl.fcntl(file, fcntl.F_GET_SEALS), attempt(os.ftruncate, file, 1))


@state
def sealed_memory_file():
    file = os.memfd_create("name", os.MFD_ALLOW_SEALING)
    os.write(file, b"content")
    seals = fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_WRITE | fcntl.F_SEAL_SEAL
    fcntl.fcntl(file, fcntl.F_ADD_SEALS, seals)
    memory = mmap.mmap(file, 7, prot=mmap.PROT_READ, flags=mmap.MAP_PRIVATE)
    yield
    print(fcntl.fcntl(file, fcntl.F_GET_SEALS), attempt(os.pwrite, file, b"x", 0), memory[:])


@state
def program_in_memory():
    # runc and others re-execute themselves from a sealed memfd.
    file = os.memfd_create("program", os.MFD_ALLOW_SEALING | os.MFD_CLOEXEC)
    with open("/bin/true", "rb") as program:
        os.write(file, program.read())
    fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_WRITE | fcntl.F_SEAL_SEAL)
    yield
    print(os.waitstatus_to_exitcode(os.waitpid(fork(lambda: os.execve(file, ["true"], {})), 0)[1]))


@state
def program_in_memory_that_can_be_written():
    file = os.memfd_create("program")
    with open("/bin/true", "rb") as program:
        os.write(file, program.read())
    run = lambda: print(os.waitstatus_to_exitcode(os.waitpid(fork(lambda: os.execve(f"/proc/self/fd/{file}", ["true"], {})), 0)[1]))
    run()
    yield
    run()


@state
def program_that_runs_from_memory():
    file = os.memfd_create("program", os.MFD_CLOEXEC)
    with open("/bin/sleep", "rb") as program:
        os.write(file, program.read())
    reader = os.open(f"/proc/self/fd/{file}", os.O_RDONLY)
    os.close(file)
    child = fork(lambda: os.execve(reader, ["sleep", "1000"], {}))
    until(lambda: open(f"/proc/{child}/cmdline").read().startswith("sleep"))
    sleeps(child)
    yield
    print(os.waitpid(child, os.WNOHANG))


@state
def memory_file_that_can_not_be_executed():
    file = libc.memfd_create(b"name", 8)
    yield
    print(file >= 0, oct(os.fstat(file).st_mode) if file >= 0 else "", fcntl.fcntl(file, fcntl.F_GET_SEALS))


@state
def memory_file_of_huge_pages():
    file = libc.memfd_create(b"huge", 4)
    yield
    print(file >= 0 and os.fstat(file).st_size)


@state
def secret_memory():
    file = call(447, 0)
    print(file if isinstance(file, str) else "there")
    yield
    print("on")
