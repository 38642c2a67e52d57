"""Mappings and other state of an address space."""

import bisect
import ctypes
import hashlib
import mmap
import os
import re
import resource
import signal
import sys
import threading
import time

from files import write
from frame import attempt, c, call, fork, libc, pause_for_ever, sleeps, state, status, until

PAGE = 4096
READ, WRITE, EXECUTE = 1, 2, 4
SHARED, PRIVATE, FIXED, ANONYMOUS, GROWS_DOWN, NO_RESERVE = 1, 2, 0x10, 0x20, 0x100, 0x4000


def area(length, protection=READ | WRITE, flags=PRIVATE | ANONYMOUS, file=-1, offset=0, address=None):
    return libc.mmap(address, length, protection, flags, file, offset)


def protect(address, length, protection):
    return c(libc.mprotect, ctypes.c_void_p(address), ctypes.c_size_t(length), protection)


def advise(address, length, advice):
    return c(libc.madvise, ctypes.c_void_p(address), ctypes.c_size_t(length), advice)


def get(address, length=4):
    return ctypes.string_at(address, length)


def put(address, content):
    ctypes.memmove(address, content, len(content))


def flags_of(address):
    """Returns the permissions and VmFlags of a mapping."""
    permissions = None
    for line in open("/proc/self/smaps"):
        words = line.split()
        if "-" in words[0] and ":" not in words[0]:
            start, end = [int(word, 16) for word in words[0].split("-")]
            permissions = words[1] if start <= address < end else None
        elif permissions and words[0] == "VmFlags:":
            # Ignore the soft-dirty and userfaultfd flags, which only track writes.
            return permissions, [flag for flag in words[1:] if flag not in ("sd", "uw", "um")]


@state
def dirty_memory():
    memory = area(64 << 20)
    for at in range(0, 64 << 20, 1 << 20):
        put(memory + at, at.to_bytes(8, "little"))
    yield
    print(all(get(memory + at, 8) == at.to_bytes(8, "little") for at in range(0, 64 << 20, 1 << 20)))


@state
def page_protections():
    memory = area(10 * PAGE)
    for page, permissions in enumerate([0, READ, READ | WRITE, READ | EXECUTE, READ | WRITE | EXECUTE]):
        put(memory + 2 * page * PAGE, b"data")
        protect(memory + 2 * page * PAGE, PAGE, permissions)
    look = lambda: print([flags_of(memory + 2 * page * PAGE)[0] for page in range(5)])
    look()
    yield
    look()
    protect(memory, PAGE, READ)
    print(get(memory))


@state
def advised_memory():
    # DONTFORK, DONTDUMP, HUGEPAGE, NOHUGEPAGE, WIPEONFORK, SEQUENTIAL, RANDOM
    areas = []
    for advice in (10, 16, 14, 15, 18, 2, 1):
        memory = area(2 * PAGE)
        area(PAGE, 0)
        areas.append(memory)
        advise(memory, 2 * PAGE, advice)
    look = lambda: [print(flags_of(memory)) for memory in areas]
    look()
    yield
    look()


@state
def locked_memory():
    memory = area(4 * PAGE)
    print(c(libc.mlock, ctypes.c_void_p(memory), ctypes.c_size_t(4 * PAGE)))
    yield
    print(flags_of(memory))


@state
def memory_that_is_wiped_in_children():
    memory = area(PAGE)
    advise(memory, PAGE, 18)
    put(memory, b"data")
    yield
    os.waitpid(fork(lambda: print(get(memory))), 0)
    print(get(memory))


@state
def shared_anonymous_memory():
    memory = mmap.mmap(-1, 1 << 20)
    memory[:3] = b"one"

    def child():
        until(lambda: memory[:3] == b"two", 60)
        memory[5:8] = b"yes"
    child = fork(child)
    yield
    memory[:3] = b"two"
    os.waitpid(child, 0)
    print(memory[5:8])


@state
def pages_shared_since_a_fork():
    memory = area(8 << 20)
    libc.memset(ctypes.c_void_p(memory), 7, ctypes.c_size_t(8 << 20))
    children = [fork(pause_for_ever) for _ in range(4)]

    def proportional(process):
        return next(int(line.split()[1]) for line in open(f"/proc/{process}/smaps_rollup") if line.startswith("Pss:"))
    yield
    # Five processes share 8 MB, so each one's PSS includes only a fifth of it.
    print(sum(proportional(process) for process in [os.getpid(), *children]) < (8 + 24) << 10)


@state
def file_mapped_shared():
    file = os.open(write("file", b"a" * 8192), os.O_RDWR)
    memory = mmap.mmap(file, 8192)
    os.close(file)
    memory[:5] = b"first"
    yield
    memory[5:9] = b"next"
    print(open("file").read(10))


@state
def file_mapped_privately():
    file = os.open(write("file", b"a" * 12288), os.O_RDWR)
    memory = area(12288, flags=PRIVATE, file=file)
    put(memory + PAGE, b"own")
    yield
    with open("file", "r+b") as changed:
        changed.write(b"new")
    print(get(memory, 4), get(memory + PAGE, 4), get(memory + 2 * PAGE, 4))


@state
def file_mapped_beyond_its_end():
    file = os.open(write("file", b"a" * 5000), os.O_RDWR)
    memory = area(16384, flags=SHARED, file=file)
    yield
    print(get(memory + 4999, 3))
    os.ftruncate(file, 16384)
    print(get(memory + 12288, 3))


@state
def file_that_shrank_under_its_mapping():
    file = os.open(write("file", b"a" * 16384), os.O_RDWR)
    memory = area(16384, flags=SHARED, file=file)
    private = area(16384, flags=PRIVATE, file=file)
    put(private + 12288, b"own")
    os.ftruncate(file, 4096)
    yield
    print(get(memory, 3), get(private, 3))


@state
def many_mappings():
    memory = area(4000 * PAGE)
    for page in range(0, 4000, 2):
        protect(memory + page * PAGE, PAGE, READ)
    put(memory + 1001 * PAGE, b"here")
    yield
    print(get(memory + 1001 * PAGE), sum(1 for _ in open("/proc/self/maps")) > 3900)


@state
def as_many_mappings_as_there_can_be():
    most = int(open("/proc/sys/vm/max_map_count").read())
    memory = area((most + 100) * PAGE, 0, PRIVATE | ANONYMOUS | NO_RESERVE)
    page = 0
    while protect(memory + page * PAGE, PAGE, READ) == 0:
        page += 2
    count = lambda: most - sum(1 for _ in open("/proc/self/maps")) < 3
    print(count())
    yield
    print(count())


@state
def heap():
    libc.sbrk.restype = ctypes.c_void_p
    begin = libc.sbrk(100 * PAGE)
    put(begin + 50 * PAGE, b"heap")
    yield
    print(get(begin + 50 * PAGE), libc.sbrk(0) >= begin + 100 * PAGE, libc.sbrk(PAGE) is not None)


@state
def area_that_grows():
    # The kernel keeps a guard gap of 256 pages below a mapping that grows down.
    memory = area(512 * PAGE)
    libc.munmap(ctypes.c_void_p(memory), ctypes.c_size_t(512 * PAGE))
    stack = area(PAGE, flags=PRIVATE | ANONYMOUS | GROWS_DOWN | FIXED, address=memory + 511 * PAGE)
    put(stack, b"top")
    yield
    print(get(stack, 3), "gd" in flags_of(stack)[1])
    for page in range(1, 10):
        put(stack - page * PAGE, b"down")
    print(get(stack - 9 * PAGE))


@state
def moved_area():
    memory = area(8 * PAGE)
    put(memory, b"data")
    libc.mremap.restype = ctypes.c_void_p
    moved = libc.mremap(ctypes.c_void_p(memory), ctypes.c_size_t(8 * PAGE), ctypes.c_size_t(80 * PAGE), 1)
    yield
    print(get(moved), get(moved + 79 * PAGE))


@state
def file_mapped_in_reversed_order():
    file = os.open(write("file", b"".join(b"%d" % page * PAGE for page in range(8))), os.O_RDWR)
    memory = area(8 * PAGE, 0)
    for page in range(8):
        area(PAGE, READ, SHARED | FIXED, file, (7 - page) * PAGE, memory + page * PAGE)
    yield
    print([get(memory + page * PAGE, 1) for page in range(8)])


@state
def dev_zero_mapping():
    file = os.open("/dev/zero", os.O_RDWR)
    private, shared = area(4 * PAGE, flags=PRIVATE, file=file), area(4 * PAGE, flags=SHARED, file=file)
    put(private, b"one")
    put(shared, b"two")
    child = fork(pause_for_ever)
    yield
    print(get(private, 4), get(shared, 4))


@state
def protection_key():
    key = call(330, 0, 0)
    memory = area(PAGE)
    print(key if isinstance(key, str) else "there")
    if isinstance(key, int):
        print(call(329, memory, PAGE, READ | WRITE, key))
    yield
    put(memory, b"data")
    print(get(memory))


@state
def area_of_huge_pages():
    memory = area(4 << 20)
    aligned = memory + (-memory) % (2 << 20)
    advise(aligned, 2 << 20, 14)
    put(aligned, b"data")
    yield
    print(get(aligned), "hg" in flags_of(aligned)[1])


@state
def sealed_area():
    memory = area(PAGE)
    put(memory, b"data")
    print(call(462, memory, PAGE, 0))
    yield
    print(get(memory), protect(memory, PAGE, READ))


@state
def guard_pages():
    # MADV_GUARD_INSTALL
    memory = area(4 * PAGE)
    put(memory, b"data")
    print(advise(memory + PAGE, PAGE, 102))
    yield
    print(get(memory))
    child = fork(lambda: get(memory + PAGE))
    print(os.waitpid(child, 0)[1])


@state
def mlockall_future():
    # mlockall(MCL_FUTURE) is visible only in that later mappings are locked.
    print(c(libc.mlockall, 2))
    yield
    memory = area(4 * PAGE)
    print("lo" in flags_of(memory)[1])


@state
def area_for_code():
    # Generated code, as from a JIT compiler: mov eax, 42; ret.
    memory = area(PAGE, READ | WRITE | EXECUTE)
    put(memory, b"\xb8\x2a\0\0\0\xc3")
    function = ctypes.CFUNCTYPE(ctypes.c_int)(memory)
    yield
    print(function())


@state
def code_mapped_twice():
    file = os.memfd_create("code")
    os.ftruncate(file, PAGE)
    writable, code = area(PAGE, flags=SHARED, file=file), area(PAGE, READ | EXECUTE, SHARED, file)
    os.close(file)
    put(writable, b"\xb8\x2a\0\0\0\xc3")
    function = ctypes.CFUNCTYPE(ctypes.c_int)(code)
    print(function())
    yield
    put(writable, b"\xb8\x2b\0\0\0\xc3")
    print(function())


@state
def large_heap_in_a_memfd():
    """As in Java's ZGC: the memfd stays open and is mapped twice."""
    size = 300 << 20
    file = os.memfd_create("heap")
    os.ftruncate(file, size)
    heap, again = mmap.mmap(file, size), mmap.mmap(file, size)
    page = bytes(range(256)) * (PAGE // 256)
    for at in range(0, size, PAGE):
        heap[at : at + PAGE] = page
    print(again[:: 64 * PAGE] == heap[:: 64 * PAGE], hashlib.sha256(again).hexdigest())
    yield
    again[5] = 77
    print(heap[5], os.pread(file, 8, 0), hashlib.sha256(heap).hexdigest())


@state
def area_at_a_low_address():
    low = area(256 * PAGE, flags=PRIVATE | ANONYMOUS | FIXED, address=0x100000)
    put(low + PAGE, b"low!")
    yield
    print(hex(low), get(low), get(low + PAGE))


def at_its_limit(limit, field):
    """Runs a child whose resource limit equals its current usage."""
    read, write = os.pipe()

    def child():
        used = int(status(field)[0]) << 10
        resource.setrlimit(limit, (used, resource.RLIM_INFINITY))
        os.read(read, 1)
        print(resource.getrlimit(limit) == (used, resource.RLIM_INFINITY))

    process = fork(child)
    sleeps(process)
    yield
    os.write(write, b"x")
    print(os.waitpid(process, 0)[1])


@state
def address_space_at_its_limit():
    yield from at_its_limit(resource.RLIMIT_AS, "VmSize")


@state
def address_space_below_its_limit():
    resource.setrlimit(resource.RLIMIT_AS, ((int(status("VmSize")[0]) << 10) + (6 << 20), resource.RLIM_INFINITY))
    before = time.process_time()
    yield
    print(area(4 << 20) != 2**64 - 1, time.process_time() > before)


@state
def data_at_its_limit():
    yield from at_its_limit(resource.RLIMIT_DATA, "VmData")


@state
def area_that_may_be_dropped():
    DROPPABLE = 8
    memory = area(PAGE, flags=DROPPABLE | ANONYMOUS)
    is_there = memory != 2**64 - 1
    before = is_there and flags_of(memory)
    yield
    print(not is_there or flags_of(memory) == before)


@state
def area_at_address_zero():
    made = call(9, 0, PAGE, READ | WRITE, PRIVATE | ANONYMOUS | FIXED, -1, 0)
    if made == 0:
        put(8, b"zero")
    yield
    print(made != 0 or get(8))


@state
def terabytes_that_are_hardly_used():
    reserved = area(1 << 44, protection=0, flags=PRIVATE | ANONYMOUS | NO_RESERVE)
    shadow = area(1 << 42, flags=PRIVATE | ANONYMOUS | NO_RESERVE)
    shared = area(1 << 38, flags=SHARED | ANONYMOUS | NO_RESERVE)
    protect(reserved + (1 << 43), PAGE, READ | WRITE)
    places = (reserved + (1 << 43), shadow + (1 << 41), shared + (1 << 37))
    for place in places:
        put(place, b"here")
    yield
    print([get(place) for place in places])


@state
def mapping_that_can_never_be_written():
    write("file", b"text".ljust(PAGE))
    memory = area(PAGE, READ, SHARED, os.open("file", os.O_RDONLY))
    yield
    print(get(memory), protect(memory, PAGE, READ | WRITE))


@state
def memory_file_that_only_its_mapping_may_write():
    ADD_SEALS, GET_SEALS, FUTURE_WRITE = 1033, 1034, 0x10
    file = os.memfd_create("ring", os.MFD_ALLOW_SEALING)
    os.ftruncate(file, PAGE)
    memory = area(PAGE, flags=SHARED, file=file)
    libc.fcntl(file, ADD_SEALS, FUTURE_WRITE)
    reader = area(PAGE, READ, SHARED, file)
    yield
    put(memory, b"ring")
    print(get(reader), libc.fcntl(file, GET_SEALS), attempt(os.write, file, b"x"))


@state
def area_that_can_only_be_executed():
    code = area(PAGE)
    put(code, b"\xb8\x07\x00\x00\x00\xc3")
    protect(code, PAGE, EXECUTE)
    yield
    print(ctypes.CFUNCTYPE(ctypes.c_int)(code)(), flags_of(code)[0])


HUGE_PAGE, HUGETLB, SHM_HUGETLB = 2 << 20, 0x40000, 0o4000
MAP_FAILED = ctypes.c_void_p(-1).value


def page_size(address):
    with open("/proc/self/smaps") as file:
        lines = file.read().split(f"\n{address:x}-")[1].splitlines()
    return next(line.split()[1] for line in lines if line.startswith("KernelPageSize"))


def shared_with_a_child(address):
    """Checks two huge pages at an address."""
    assert address != MAP_FAILED, "no huge pages"
    ctypes.memmove(address + HUGE_PAGE + 5, b"before", 6)
    read, write = os.pipe()
    child = fork(lambda: (os.read(read, 1), ctypes.memmove(address, b"child", 5)))
    yield
    os.write(write, b"x")
    os.waitpid(child, 0)
    print(ctypes.string_at(address, 5), ctypes.string_at(address + HUGE_PAGE + 5, 6), page_size(address))


@state
def shared_huge_pages():
    yield from shared_with_a_child(area(2 * HUGE_PAGE, flags=SHARED | ANONYMOUS | HUGETLB))


@state
def shared_huge_pages_of_a_memfd():
    file = os.memfd_create("huge", os.MFD_HUGETLB)
    os.ftruncate(file, 2 * HUGE_PAGE)
    yield from shared_with_a_child(area(2 * HUGE_PAGE, flags=SHARED, file=file))


@state
def shared_huge_pages_of_a_segment():
    yield from shared_with_a_child(libc.shmat(libc.shmget(0, 2 * HUGE_PAGE, SHM_HUGETLB | 0o600), None, 0))


@state
def shared_huge_pages_of_a_segment_with_an_odd_size():
    IPC_STAT, SIZE_AT = 2, 48
    segment, description = libc.shmget(0, HUGE_PAGE + 100, SHM_HUGETLB | 0o600), ctypes.create_string_buffer(112)
    steps = shared_with_a_child(libc.shmat(segment, None, 0))
    yield next(steps)
    next(steps, None)
    print(libc.shmctl(segment, IPC_STAT, description), ctypes.c_size_t.from_buffer(description, SIZE_AT).value)


def during_migrations(step, most, seconds):
    """Calls `step` with a count at this interval while the process's writes are tracked, and once at the end. Without a
    migration, it makes only that call."""
    stop, count = threading.Event(), 0

    def is_tracked():
        with open("/proc/self/smaps", "rb", buffering=0) as file:
            return b" uw" in file.read(PAGE)

    def work():
        nonlocal count
        while not stop.wait(seconds):
            if count < most - 1 and is_tracked():
                step(count)
                count += 1
    thread = threading.Thread(target=work)
    thread.start()
    yield
    stop.set()
    thread.join()
    step(count)
    return count + 1


def all_flags():
    """Returns a function that looks up the VmFlags and the protection key of an address."""
    with open("/proc/self/smaps") as file:
        entries = re.findall(r"(?ms)^([0-9a-f]+)-.*?(?:^ProtectionKey: *(\d+).)?VmFlags:(.*?)$", file.read())
    starts = [int(start, 16) for start, _, _ in entries]

    def look_up(address):
        _, key, flags = entries[bisect.bisect(starts, address) - 1]
        return key, tuple(flag for flag in flags.split() if flag not in ("sd", "uw"))
    return look_up


@state
def flags_set_during_pre_copy():
    RANDOM, DONT_DUMP, NO_HUGE_PAGE, PKEY_MPROTECT, PKEY_ALLOC, MSEAL, MOST = 1, 16, 15, 329, 330, 462, 500
    # So many mappings make smaps slow.
    for index in range(2100):
        area(PAGE, index % 2)
    memory, key = area(2 * MOST * PAGE), call(PKEY_ALLOC, 0, 0)

    def step(count):
        page = memory + 2 * count * PAGE
        put(page, b"key")
        libc.mlock(ctypes.c_void_p(page), PAGE)
        for advice in (RANDOM, DONT_DUMP, NO_HUGE_PAGE):
            advise(page, PAGE, advice)
        call(PKEY_MPROTECT, page, PAGE, READ | WRITE, key if isinstance(key, int) else -1)
        call(MSEAL, page, PAGE, 0)
    count = yield from during_migrations(step, MOST, 0.03)
    print(sorted(set(map(all_flags(), range(memory, memory + 2 * count * PAGE, 2 * PAGE)))))


@state
def mappings_split_during_pre_copy():
    PARTS, MAY_MOVE, mappings = 80, 1, []

    def step(count):
        # Each replaces two that the target may have already.
        start = (1 << 40) + (count << 21)
        mappings.append(area(PARTS * PAGE, flags=PRIVATE | ANONYMOUS | FIXED, address=start))
        put(start, b"data")
        for page in range(0, PARTS, 2):
            protect(start + page * PAGE, PAGE, READ)
    for count in range(30):
        for page in (0, 4):
            put(area(PAGE, flags=PRIVATE | ANONYMOUS | FIXED, address=(1 << 40) + (count << 21) + page * PAGE), b"old")
    yield from during_migrations(step, 30, 0.2)
    for start in mappings:
        protect(start, PARTS * PAGE, READ | WRITE)
    print({isinstance(call(25, start, PARTS * PAGE, 2 * PARTS * PAGE, MAY_MOVE), int) for start in mappings})


@state
def neighbors_mapped_during_pre_copy():
    MAY_MOVE, MOST = 1, 30
    starts = [(1 << 40) + (count << 21) for count in range(MOST)]
    for start in starts:
        put(area(PAGE, flags=PRIVATE | ANONYMOUS | FIXED, address=start), b"old")

    def step(count):
        put(area(PAGE, flags=PRIVATE | ANONYMOUS | FIXED, address=starts[count] + PAGE), b"new")
    count = yield from during_migrations(step, MOST, 0.05)
    moved = [call(25, start, 2 * PAGE, 1 << 22, MAY_MOVE) for start in starts[:count]]
    print({(get(start, 3), get(start + PAGE, 3)) if isinstance(start, int) else start for start in moved})


@state
def children_forked_during_pre_copy():
    memory, children = area(PAGE), []

    def step(count):
        put(memory, bytes([count + 1]))
        children.append(fork(lambda: (signal.sigwait([signal.SIGUSR1]), os._exit(get(memory, 1)[0]))))
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    count = yield from during_migrations(step, 8, 0.1)
    for child in children:
        os.kill(child, signal.SIGUSR1)
    print([os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children] == list(range(1, count + 1)))


@state
def numa_policy_of_a_part_of_a_mapping():
    MBIND, BIND = 237, 2
    memory = area(4 * PAGE)
    print(call(MBIND, memory + PAGE, PAGE, BIND, ctypes.byref(ctypes.c_ulong(1)), 2, 0))
    put(memory + PAGE, b"near")
    yield
    print(get(memory + PAGE), flags_of(memory + PAGE))
