"""System V and POSIX: shared memory, semaphores, message queues."""

import ctypes
import mmap
import os
import signal
import struct
import time

from frame import Waits, attempt, c, call, fork, libc, pause_for_ever, sleeps, state, until

PRIVATE, CREATE, REMOVE = 0, 0o1000, 0
PAGE = 4096


def attach(segment, flags=0, address=None):
    found = libc.shmat(segment, address, flags)
    return found if found != ctypes.c_void_p(-1).value else None


@state
def shared_segment():
    segment = libc.shmget(1234, 3 * PAGE, CREATE | 0o640)
    memory = attach(segment)
    ctypes.memmove(memory, b"content", 7)
    yield
    print(ctypes.string_at(memory, 7), libc.shmget(1234, 0, 0) == segment)
    again = attach(segment)
    ctypes.memmove(again + PAGE, b"other", 5)
    print(ctypes.string_at(memory + PAGE, 5))


@state
def unattached_segment():
    segment = libc.shmget(77, 2 * PAGE, CREATE | 0o600)
    memory = attach(segment)
    ctypes.memmove(memory + PAGE, b"content", 7)
    libc.shmdt(ctypes.c_void_p(memory))
    yield
    print(ctypes.string_at(attach(segment) + PAGE, 7))


@state
def removed_segment():
    # As in PostgreSQL: the segment is destroyed when its last user detaches.
    segment = libc.shmget(PRIVATE, PAGE, CREATE | 0o600)
    memory = attach(segment)
    ctypes.memmove(memory, b"content", 7)
    libc.shmctl(segment, REMOVE, None)
    yield
    print(ctypes.string_at(memory, 7), c(libc.shmdt, ctypes.c_void_p(memory)), attach(segment))


@state
def segment_for_reading():
    segment = libc.shmget(PRIVATE, PAGE, CREATE | 0o600)
    memory, reader = attach(segment), attach(segment, 0o10000)
    yield
    ctypes.memmove(memory, b"content", 7)
    print(ctypes.string_at(reader, 7))
    print([line.split()[1] for line in open("/proc/self/maps") if "SYSV" in line])


@state
def segment_partly_unmapped():
    segment = libc.shmget(PRIVATE, 8 * PAGE, CREATE | 0o600)
    memory = attach(segment)
    for page in range(8):
        ctypes.memmove(memory + page * PAGE, b"%d" % page, 1)
    print(c(libc.munmap, ctypes.c_void_p(memory + 2 * PAGE), ctypes.c_size_t(PAGE)))
    print(c(libc.munmap, ctypes.c_void_p(memory), ctypes.c_size_t(PAGE)))
    yield
    print([ctypes.string_at(memory + page * PAGE, 1) for page in (1, 3, 4, 5, 6, 7)])
    again = attach(segment)
    ctypes.memmove(again + 5 * PAGE, b"x", 1)
    print(ctypes.string_at(memory + 5 * PAGE, 1), ctypes.string_at(again, 1))


@state
def segment_partly_protected():
    segment = libc.shmget(PRIVATE, 8 * PAGE, CREATE | 0o600)
    memory = attach(segment)
    ctypes.memmove(memory + 3 * PAGE, b"content", 7)
    print(c(libc.mprotect, ctypes.c_void_p(memory + 3 * PAGE), ctypes.c_size_t(2 * PAGE), 1))
    yield
    print(ctypes.string_at(memory + 3 * PAGE, 7), [line.split()[1] for line in open("/proc/self/maps") if "SYSV" in line])


@state
def segment_shared_with_a_child():
    segment = libc.shmget(PRIVATE, PAGE, CREATE | 0o600)
    memory = attach(segment)

    def child():
        until(lambda: ctypes.string_at(memory, 1) == b"1", 60)
        ctypes.memmove(memory, b"2", 1)
    fork(child)
    yield
    ctypes.memmove(memory, b"1", 1)
    print(until(lambda: ctypes.string_at(memory, 1) == b"2"))


@state
def segment_metadata():
    segment = libc.shmget(99, 5000, CREATE | 0o640)

    def look():
        facts = ctypes.create_string_buffer(112)
        libc.shmctl(segment, 2, facts)
        key, user, group, _, _, mode = struct.unpack_from("iIIIII", facts)
        size, attached, detached, changed, creator, last = struct.unpack_from("QqqqiI", facts, 48)
        print(key, user, group, oct(mode), size, creator == os.getpid(), abs(time.time() - changed) < 60)
    look()
    yield
    look()


def semaphore(segment, number, by, flags=0):
    return c(libc.semop, segment, struct.pack("Hhh", number, by, flags), ctypes.c_size_t(1))


@state
def semaphores():
    own = libc.semget(55, 3, CREATE | 0o600)
    for number, value in enumerate((5, 0, 7)):
        libc.semctl(own, number, 16, value)
    yield
    print([libc.semctl(own, number, 12) for number in range(3)], semaphore(own, 1, -1, os.EX_OK | 0o4000))


@state
def process_that_waits_for_a_semaphore():
    own = libc.semget(PRIVATE, 1, CREATE | 0o600)
    child = fork(lambda: print(semaphore(own, 0, -1)))
    sleeps(child)
    yield
    print(libc.semctl(own, 0, 14))
    semaphore(own, 0, 1)
    print(os.waitpid(child, 0)[1], libc.semctl(own, 0, 12))


@state
def semaphore_with_undo():
    # SEM_UNDO
    own = libc.semget(PRIVATE, 1, CREATE | 0o600)
    libc.semctl(own, 0, 16, 1)
    read, into = os.pipe()

    def child():
        semaphore(own, 0, -1, 0x1000)
        os.write(into, b"x")
        pause_for_ever()
    child = fork(child)
    os.read(read, 1)
    yield
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    print(libc.semctl(own, 0, 12))


@state
def message_queue():
    queue = libc.msgget(66, CREATE | 0o600)
    for kind, text in ((3, b"three"), (1, b"one"), (3, b"again")):
        libc.msgsnd(queue, struct.pack("q", kind) + text, ctypes.c_size_t(len(text)), 0)
    yield
    buffer = ctypes.create_string_buffer(108)
    taken = []
    for kind in (1, 0, 0):
        libc.msgrcv.restype = ctypes.c_ssize_t
        length = libc.msgrcv(queue, buffer, ctypes.c_size_t(100), ctypes.c_long(kind), 0)
        taken.append((struct.unpack_from("q", buffer)[0], buffer[8:8 + length]))
    print(taken, libc.msgget(66, 0) == queue)


@state
def message_that_is_waited_for():
    queue = libc.msgget(PRIVATE, CREATE | 0o600)
    buffer = ctypes.create_string_buffer(108)
    waits = Waits(c, libc.msgrcv, queue, buffer, ctypes.c_size_t(100), ctypes.c_long(0), 0)
    yield
    libc.msgsnd(queue, struct.pack("q", 1) + b"there", ctypes.c_size_t(5), 0)
    print(waits.end(), buffer[8:13])


MQ_OPEN, MQ_UNLINK, MQ_SEND, MQ_RECEIVE, MQ_NOTIFY, MQ_ATTRIBUTES = range(240, 246)


def queue(name=b"queue", flags=os.O_RDWR | os.O_CREAT, most=10, size=100):
    return call(MQ_OPEN, name, flags, 0o600, struct.pack("8q", 0, most, size, 0, 0, 0, 0, 0))


def send(queue, text, priority=0):
    return call(MQ_SEND, queue, text, len(text), priority, 0)


def receive(queue):
    buffer, priority = ctypes.create_string_buffer(8192), ctypes.c_uint()
    length = call(MQ_RECEIVE, queue, buffer, 8192, ctypes.byref(priority), 0)
    return length if isinstance(length, str) else (buffer[:length], priority.value)


@state
def posix_queue():
    own = queue()
    for number, priority in enumerate((0, 5, 5, 1)):
        send(own, b"message %d" % number, priority)
    yield
    print([receive(own) for _ in range(4)])
    print(struct.unpack_from("4q", attributes(own)))


def attributes(queue):
    buffer = ctypes.create_string_buffer(64)
    call(MQ_ATTRIBUTES, queue, 0, buffer)
    return buffer


@state
def empty_posix_queue():
    own = queue(flags=os.O_RDWR | os.O_CREAT | os.O_NONBLOCK, most=3, size=17)
    yield
    print(struct.unpack_from("4q", attributes(own)), receive(own), [send(own, b"x") for _ in range(4)])


@state
def unopened_posix_queue():
    own = queue(b"kept")
    send(own, b"message", 3)
    os.close(own)
    yield
    print(receive(queue(b"kept", os.O_RDWR)))


@state
def removed_posix_queue():
    own = queue(b"removed")
    send(own, b"message")
    print(call(MQ_UNLINK, b"removed"))
    yield
    print(receive(own), queue(b"removed", os.O_RDWR))


@state
def posix_queue_opened_twice():
    reader, writer = queue(), queue(flags=os.O_WRONLY | os.O_NONBLOCK)
    send(writer, b"before")
    yield
    send(writer, b"after")
    print(receive(reader), receive(reader), receive(writer))


@state
def posix_message_that_is_waited_for():
    own = queue()
    waits = Waits(receive, own)
    yield
    send(own, b"there", 2)
    print(waits.end())


@state
def posix_queue_with_notification():
    own = queue()
    got = []
    signal.signal(signal.SIGUSR1, lambda *_: got.append("told"))
    print(call(MQ_NOTIFY, own, struct.pack("qii", 5, signal.SIGUSR1, 0) + bytes(48)))
    yield
    print(call(MQ_NOTIFY, own, struct.pack("qii", 5, signal.SIGUSR1, 0) + bytes(48)), got)
    send(own, b"x")
    print(until(lambda: got, 2), got)


@state
def value_of_a_queue_notification():
    own = queue()
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    print(call(MQ_NOTIFY, own, struct.pack("qii", 0x1122334455667788, signal.SIGUSR1, 0) + bytes(48)))
    yield
    send(own, b"x")
    information = ctypes.create_string_buffer(128)
    libc.sigwaitinfo(struct.pack("Q", 1 << signal.SIGUSR1 - 1) + bytes(120), information)
    print(hex(struct.unpack_from("q", information, 24)[0]))


@state
def posix_queue_in_an_epoll():
    import select
    own = queue()
    poll = select.epoll()
    poll.register(own, select.EPOLLIN)
    yield
    print(poll.poll(0))
    send(own, b"x")
    print(len(poll.poll(1)))


@state
def file_of_shared_memory():
    file = os.open("/dev/shm/state", os.O_CREAT | os.O_RDWR, 0o640)
    os.ftruncate(file, 8192)
    memory = mmap.mmap(file, 8192)
    memory[:7] = b"content"
    os.close(file)
    with open("/dev/shm/other", "w") as other:
        other.write("not mapped")
    os.mkdir("/dev/shm/directory")
    yield
    print(open("/dev/shm/state", "rb").read(7), oct(os.stat("/dev/shm/state").st_mode), open("/dev/shm/other").read())
    memory[:4] = b"more"
    print(open("/dev/shm/state", "rb").read(7), sorted(os.listdir("/dev/shm")))


@state
def removed_file_of_shared_memory():
    file = os.open("/dev/shm/state", os.O_CREAT | os.O_RDWR, 0o600)
    os.ftruncate(file, 8192)
    memory = mmap.mmap(file, 8192)
    memory[:7] = b"content"
    os.unlink("/dev/shm/state")
    yield
    print(memory[:7], os.pread(file, 7, 0), os.listdir("/dev/shm"))


@state
def named_semaphore():
    library = ctypes.CDLL(None, use_errno=True)
    library.sem_open.restype = ctypes.c_void_p
    own = ctypes.c_void_p(library.sem_open(b"/state", os.O_CREAT, 0o600, 2))
    yield
    print([c(library.sem_trywait, own) for _ in range(3)])
    library.sem_post(ctypes.c_void_p(library.sem_open(b"/state", 0)))
    print(c(library.sem_trywait, own))


@state
def lock_between_processes():
    import multiprocessing
    context = multiprocessing.get_context("fork")
    lock, value = context.Lock(), context.Value("i", 0)

    def work():
        with lock:
            value.value += 1
    lock.acquire()
    workers = [context.Process(target=work) for _ in range(3)]
    for worker in workers:
        worker.start()
        sleeps(worker.pid)
    yield
    print(value.value)
    lock.release()
    for worker in workers:
        worker.join()
    print(value.value)
