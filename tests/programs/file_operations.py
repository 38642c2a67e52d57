"""Runs seeded file operations continuously. All results are written to a trace, which must not depend on migrations.

usage: file_operations.py ROOT SEED TRACE (STOP_FILE | STEPS) [managed]

With `managed`, inode numbers and directory order must never change, and a directory is half read all the time.
"""

import ctypes
import mmap
import os
import random
import shutil
import stat
import struct
import sys
import zlib

PAGE = 4096
MAPPED_BYTES = 16 * PAGE
KEEP_SIZE, PUNCH_HOLE = 1, 2
AT_FDCWD, RENAME_EXCHANGE = -100, 2
FILES, DIRECTORIES = ["f0", "f1", "f2", "f3"], ["d0", "d1"]

libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long]

root, seed, trace_path, end = sys.argv[1:5]
is_managed = sys.argv[5:] == ["managed"]
rng = random.Random(int(seed))
# Every file and directory has a serial number in an extended attribute; a symbolic link has it as its content.
inodes = []
sizes = {}
held = []
mappings = []


def check(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def path(depth, names=FILES):
    return "/".join([rng.choice(DIRECTORIES) for _ in range(depth)] + [rng.choice(names)])


def any_path():
    return path(rng.randrange(3), FILES + DIRECTORIES)


def offset():
    return rng.randrange(12) * PAGE + rng.randrange(2) * rng.randrange(PAGE)


def data():
    return rng.choice([bytes, rng.randbytes, rng.randbytes])(offset() // 3 + 1)


def register(file):
    os.setxattr(file, "user.serial", b"%d" % len(inodes))
    inodes.append(os.stat(file).st_ino)


def serial_of(file, status):
    serial = int(os.readlink(file) if stat.S_ISLNK(status.st_mode) else os.getxattr(file, "user.serial"))
    assert not is_managed or inodes[serial] == status.st_ino, f"{file} had inode {inodes[serial]}: {status}"
    return serial


def open_file():
    name, flags = path(rng.randrange(3)), os.O_RDWR | os.O_NOFOLLOW | rng.choice([0, 0, os.O_APPEND])
    try:
        fd = os.open(name, flags | os.O_CREAT | os.O_EXCL, 0o644)
        register(fd)
    except FileExistsError:
        fd = os.open(name, flags)
    return fd, serial_of(fd, os.fstat(fd))


def on_file(operation):
    """Wraps an operation to run on a file that is held open, perhaps unlinked, or on a newly opened one."""

    def run():
        is_held = held and rng.randrange(2)
        fd, serial = rng.choice(held) if is_held else open_file()
        try:
            return serial, operation(fd, serial)
        finally:
            sizes[serial] = os.fstat(fd).st_size
            if not is_held:
                os.close(fd)

    run.__name__ = operation.__name__
    return run


@on_file
def write(fd, _):
    return os.pwrite(fd, data(), offset())


@on_file
def write_on(fd, _):
    return os.write(fd, data()[:500]), os.lseek(fd, 0, os.SEEK_CUR)


@on_file
def read(fd, _):
    status = os.fstat(fd)
    return zlib.crc32(os.pread(fd, status.st_size, 0)), status.st_size, status.st_nlink, status.st_mode


@on_file
def truncate(fd, _):
    os.ftruncate(fd, offset())


@on_file
def allocate(fd, _):
    check(libc.fallocate(fd, rng.choice([0, KEEP_SIZE, KEEP_SIZE | PUNCH_HOLE]), offset(), offset() // 2 + 1))


@on_file
def change_mode(fd, _):
    os.fchmod(fd, rng.randrange(0o1000) | 0o600)


@on_file
def set_attribute(fd, _):
    before = os.getxattr(fd, "user.a") if "user.a" in os.listxattr(fd) else None
    os.setxattr(fd, "user.a", rng.randbytes(8)) if rng.randrange(3) else os.removexattr(fd, "user.a")
    return before


@on_file
def map_file(fd, serial):
    kind = rng.choice([mmap.MAP_SHARED, mmap.MAP_PRIVATE])
    mappings.append((libc.mmap(None, MAPPED_BYTES, mmap.PROT_READ | mmap.PROT_WRITE, kind, fd, 0), serial))
    if len(mappings) > 6:
        libc.munmap(mappings.pop(rng.randrange(6))[0], MAPPED_BYTES)
    return kind


def use_mapping():
    if not mappings:
        return None
    address, serial = rng.choice(mappings)
    size, at = min(sizes[serial], MAPPED_BYTES), offset()
    before = zlib.crc32(ctypes.string_at(address, size))
    written = data()[: max(0, min(size - at, 300))]
    ctypes.memmove(address + at, written, len(written))
    return serial, before


def use_relinked():
    """Checks a private mapping whose file is now linked only under a different name than it was mapped by."""
    written = data()
    with open("relinked", "r+b") as file:
        file.write(written)
        file.truncate()
    assert ctypes.string_at(relinked, len(written)) == written, "a mapping is detached from its file"


def hold():
    held.append(open_file())
    if len(held) > 6:
        os.close(held.pop(rng.randrange(6))[0])


def peers():
    """Two paths of equal depth, so that the tree doesn't grow deeper."""
    depth, names = rng.randrange(3), rng.choice([FILES, DIRECTORIES, FILES + DIRECTORIES])
    return path(depth, names), path(depth, names)


def rename():
    os.rename(*peers())


def swap():
    one, other = peers()
    check(libc.renameat2(AT_FDCWD, one.encode(), AT_FDCWD, other.encode(), RENAME_EXCHANGE))


def link():
    os.link(any_path(), path(rng.randrange(3)), follow_symlinks=False)


def symlink():
    name = path(rng.randrange(3))
    os.symlink(str(len(inodes)), name)
    inodes.append(os.lstat(name).st_ino)


def unlink():
    os.unlink(any_path())


def make_directory():
    name = path(rng.randrange(2), DIRECTORIES)
    os.mkdir(name)
    register(name)


def remove():
    name = any_path()
    if rng.randrange(4) == 0 and stat.S_ISDIR(os.lstat(name).st_mode):
        shutil.rmtree(name)


def describe(name):
    status = os.lstat(name)
    serial = serial_of(name, status)
    if stat.S_ISDIR(status.st_mode):
        names = os.listdir(name)
        assert not is_managed or names == sorted(names, key=order.index), f"{name} lists {names}"
        return serial, status.st_mode, sorted(names)
    if stat.S_ISLNK(status.st_mode):
        return serial, status.st_nlink
    with open(name, "rb") as file:
        attributes = [(key, os.getxattr(name, key)) for key in sorted(os.listxattr(name))]
        return serial, status.st_mode, status.st_nlink, status.st_size, zlib.crc32(file.read()), attributes


def look():
    return describe(any_path())


def entries():
    """Reads the names and inode numbers of the directory `listed` repeatedly, one getdents64(2) at a time."""
    fd, buffer = os.open("listed", os.O_RDONLY), ctypes.create_string_buffer(32)
    while True:
        if check(libc.getdents64(fd, buffer, len(buffer))):
            yield buffer.raw[19:].split(b"\0")[0].decode(), struct.unpack_from("Q", buffer)[0]
        else:
            os.lseek(fd, 0, os.SEEK_SET)
            yield None


def list_on():
    if is_managed:
        expected, found = listing[step_of_listing[0] % len(listing)], next(reader)
        assert expected == found, f"the half-read directory has {found} in the place of {expected}"
        step_of_listing[0] += 1


os.chdir(root)
os.umask(0o022)
os.mkdir("listed")
for name in FILES + DIRECTORIES + [f"name-{number}" for number in range(300)]:
    os.mknod(f"listed/{name}")
with open("mapped", "w+b") as file:
    register(file.fileno())
    relinked = libc.mmap(None, MAPPED_BYTES, mmap.PROT_READ, mmap.MAP_PRIVATE, file.fileno(), 0)
os.link("mapped", "relinked")
os.unlink("mapped")
reader = entries()
listing = list(iter(reader.__next__, None)) + [None] if is_managed else []
order, step_of_listing = [entry[0] for entry in listing[:-1]], [0]

OPERATIONS = [write, write_on, read, use_mapping, look] * 3 + [make_directory, unlink] * 2
OPERATIONS += [truncate, allocate, change_mode, set_attribute, map_file, hold, use_relinked]
OPERATIONS += [rename, swap, link, symlink, remove, list_on]
trace, step = [], 0
print("ready", flush=True)
while step != int(end) if end.isdigit() else step % 64 or not os.path.exists(end):
    operation = rng.choice(OPERATIONS)
    try:
        result = operation()
    except OSError as error:
        result = f"errno {error.errno}"
    trace.append(f"{step} {operation.__name__} {result}\n")
    step += 1
for directory, directories, files in os.walk("."):
    directories[:] = sorted(set(directories) - {"listed"})
    trace += [f"{directory}/{name} {describe(f'{directory}/{name}')}\n" for name in sorted(directories + files)]
with open(trace_path, "w") as file:
    file.writelines([f"{step}\n"] + trace)
