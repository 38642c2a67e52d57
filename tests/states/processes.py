"""Process trees and per-process kernel state."""

import ctypes
import os
import resource
import signal
import struct
import subprocess
import sys
import threading
import time

from frame import Waits, attempt, c, call, fork, libc, pause_for_ever, sleeps, stat, state, status, until

PIDFD_OPEN, PIDFD_SEND, PIDFD_GETFD, WAITID, CLONE3 = 434, 424, 438, 247, 435
P_PIDFD = 3


def ended(process):
    return until(lambda: stat(process)[0] == "Z")


@state
def child_that_runs():
    child = fork(pause_for_ever)
    yield
    print(os.waitpid(child, os.WNOHANG))
    os.kill(child, signal.SIGTERM)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


@state
def child_that_ended():
    child = fork(os._exit, 7)
    ended(child)
    yield
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), attempt(os.waitpid, child, 0))


@state
def child_that_was_killed():
    child = fork(pause_for_ever)
    os.kill(child, signal.SIGKILL)
    ended(child)
    yield
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


@state
def child_that_is_stopped():
    child = fork(pause_for_ever)
    os.kill(child, signal.SIGSTOP)
    until(lambda: stat(child)[0] == "T")
    yield
    print(stat(child)[0], os.WSTOPSIG(os.waitpid(child, os.WUNTRACED)[1]))
    os.kill(child, signal.SIGCONT)
    until(lambda: stat(child)[0] == "S")
    print(stat(child)[0], os.WIFCONTINUED(os.waitpid(child, os.WCONTINUED)[1]))


@state
def child_that_was_continued():
    child = fork(pause_for_ever)
    os.kill(child, signal.SIGSTOP)
    os.waitpid(child, os.WUNTRACED)
    os.kill(child, signal.SIGCONT)
    until(lambda: stat(child)[0] == "S")
    yield
    print(os.WIFCONTINUED(os.waitpid(child, os.WCONTINUED | os.WNOHANG)[1]))


@state
def many_children():
    children = [fork(pause_for_ever) for _ in range(12)]
    yield
    for child in children:
        os.kill(child, signal.SIGKILL)
    print(sorted(os.waitpid(-1, 0)[0] for _ in children) == sorted(children), attempt(os.wait))


@state
def grandchild_of_a_subreaper():
    print(c(libc.prctl, 36, 1, 0, 0, 0))
    read, write = os.pipe()

    def child():
        grandchild = fork(pause_for_ever)
        os.write(write, str(grandchild).encode())

    os.waitpid(fork(child), 0)
    grandchild = int(os.read(read, 10))
    print(int(stat(grandchild)[1]) == os.getpid())
    yield
    print(int(stat(grandchild)[1]) == os.getpid())
    another = os.waitpid(fork(child), 0)
    another = int(os.read(read, 10))
    print(until(lambda: int(stat(another)[1]) == os.getpid()))


@state
def pidfd_of_a_child():
    child = fork(pause_for_ever)
    file = os.pidfd_open(child)
    yield
    signal.pidfd_send_signal(file, signal.SIGTERM)
    print(os.waitid(P_PIDFD, file, os.WEXITED).si_status)


@state
def inode_number_of_a_pidfd():
    file = os.pidfd_open(os.getpid())
    before = os.fstat(file).st_ino
    yield
    print(os.fstat(file).st_ino == before, os.path.sameopenfile(file, os.pidfd_open(os.getpid())))


@state
def pidfd_of_itself():
    file = os.pidfd_open(os.getpid())
    yield
    print(signal.pidfd_send_signal(file, 0))


@state
def pidfd_of_an_ended_child():
    child = fork(os._exit, 3)
    file = os.pidfd_open(child)
    ended(child)
    yield
    import select
    print(select.select([file], [], [], 0)[0] == [file], os.waitid(P_PIDFD, file, os.WEXITED).si_status)
    print(attempt(signal.pidfd_send_signal, file, 0))


@state
def pidfd_of_a_reaped_child():
    import select
    child = fork(os._exit, 3)
    file = os.pidfd_open(child)
    os.waitpid(child, 0)

    def look():
        poll = select.poll()
        poll.register(file, select.POLLIN)
        print([hex(event) for _, event in poll.poll(0)], attempt(signal.pidfd_send_signal, file, 0))
        print(attempt(os.waitid, P_PIDFD, file, os.WEXITED | os.WNOHANG))
        print([line for line in open(f"/proc/self/fdinfo/{file}") if line.startswith("Pid")])

    look()
    yield
    look()


@state
def pidfd_of_a_thread():
    stop = threading.Event()
    thread = threading.Thread(target=stop.wait)
    thread.start()
    file = call(PIDFD_OPEN, thread.native_id, os.O_EXCL)
    if isinstance(file, str):
        file = os.pidfd_open(os.getpid())
    print(call(PIDFD_SEND, file, 0, 0, 0))
    yield
    print(call(PIDFD_SEND, file, 0, 0, 0))
    stop.set()
    thread.join()
    print(until(lambda: call(PIDFD_SEND, file, 0, 0, 0) != 0, 1))


@state
def pidfd_in_an_epoll():
    import select
    child = fork(pause_for_ever)
    file = os.pidfd_open(child)
    epoll = select.epoll()
    epoll.register(file, select.EPOLLIN)
    print(epoll.poll(0))
    yield
    print(epoll.poll(0))
    os.kill(child, signal.SIGKILL)
    print(len(epoll.poll(5)))


@state
def pidfd_that_does_not_block():
    child = fork(pause_for_ever)
    file = os.pidfd_open(child, os.O_NONBLOCK)
    print(attempt(os.waitid, P_PIDFD, file, os.WEXITED))
    yield
    print(attempt(os.waitid, P_PIDFD, file, os.WEXITED))


@state
def names_of_threads():
    stop = threading.Event()
    threads = [threading.Thread(target=stop.wait) for _ in range(3)]
    for number, thread in enumerate(threads):
        thread.start()
        with open(f"/proc/self/task/{thread.native_id}/comm", "w") as file:
            file.write(f"worker {number}")
    with open("/proc/self/comm", "w") as file:
        file.write("the state")

    def look():
        for thread in [None, *threads]:
            number = thread.native_id if thread else os.getpid()
            print(open(f"/proc/self/task/{number}/comm").read().strip())

    look()
    yield
    look()
    stop.set()


@state
def many_threads():
    barrier = threading.Barrier(51)
    found = []

    def work(number):
        barrier.wait()
        found.append(number)

    for number in range(50):
        threading.Thread(target=work, args=(number,)).start()
    yield
    print(len(os.listdir("/proc/self/task")))
    barrier.wait()
    print(until(lambda: sorted(found) == list(range(50))))


@state
def limits():
    resource.setrlimit(resource.RLIMIT_NOFILE, (321, 654))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_STACK, (4 << 20, 16 << 20))
    look = lambda: print([resource.getrlimit(limit) for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_CORE, resource.RLIMIT_STACK)])
    look()
    yield
    look()


@state
def umask():
    os.umask(0o137)
    yield
    os.close(os.open("new", os.O_CREAT, 0o777))
    print(oct(os.stat("new").st_mode), oct(os.umask(0)))


@state
def nice_value():
    os.nice(7)
    yield
    print(os.getpriority(os.PRIO_PROCESS, 0))


@state
def batch_scheduling():
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    yield
    print(os.sched_getscheduler(0))


@state
def real_time_thread():
    print(attempt(os.sched_setscheduler, 0, os.SCHED_RR, os.sched_param(3)))
    yield
    print(os.sched_getscheduler(0), os.sched_getparam(0).sched_priority)


@state
def cpu_affinity():
    os.sched_setaffinity(0, {1})
    yield
    print(os.sched_getaffinity(0))


@state
def io_priority():
    print(call(251, 1, 0, 2 << 13 | 5))
    yield
    print(call(252, 1, 0))


@state
def another_user():
    os.setgroups([4, 24])
    os.setresgid(1000, 1001, 1002)
    os.setresuid(1000, 1001, 1002)
    look = lambda: print(os.getresuid(), os.getresgid(), os.getgroups(), status("CapEff"), status("CapPrm"))
    look()
    yield
    look()


@state
def user_with_a_capability():
    # PR_SET_KEEPCAPS, then CAP_NET_BIND_SERVICE alone, also ambient.
    libc.prctl(8, 1, 0, 0, 0)
    os.setresuid(1000, 1000, 1000)
    header = (ctypes.c_uint32 * 2)(0x20080522, 0)
    sets = (ctypes.c_uint32 * 6)(1 << 10, 1 << 10, 1 << 10, 0, 0, 0)
    print(c(libc.capset, header, sets), c(libc.prctl, 47, 2, 10, 0, 0))
    look = lambda: print([status(field) for field in ("CapInh", "CapPrm", "CapEff", "CapAmb", "CapBnd")], libc.prctl(7, 0, 0, 0, 0))
    look()
    yield
    look()


@state
def bounding_set():
    print([c(libc.prctl, 24, capability, 0, 0, 0) for capability in (12, 13, 21)])
    yield
    print(status("CapBnd"))


@state
def secure_bits():
    print(c(libc.prctl, 28, 0x2f, 0, 0, 0))
    yield
    print(c(libc.prctl, 27, 0, 0, 0, 0))


@state
def no_new_privileges():
    print(c(libc.prctl, 38, 1, 0, 0, 0))
    yield
    print(c(libc.prctl, 39, 0, 0, 0, 0), status("NoNewPrivs"))


@state
def parent_death_signal():
    read, write = os.pipe()

    def parent():
        def child():
            libc.prctl(1, signal.SIGUSR1, 0, 0, 0)
            signal.signal(signal.SIGUSR1, lambda *_: (os.write(write, b"it ended"), os._exit(0)))
            os.write(write, b"ready")
            pause_for_ever()
        fork(child)
        pause_for_ever()

    parent = fork(parent)
    print(os.read(read, 10))
    yield
    os.kill(parent, signal.SIGKILL)
    print(os.read(read, 10))


@state
def settings_by_prctl():
    # Dumpable, timer slack, transparent huge pages.
    print(libc.prctl(4, 0, 0, 0, 0), libc.prctl(29, 123456, 0, 0, 0), libc.prctl(41, 1, 0, 0, 0))
    look = lambda: print(libc.prctl(3, 0, 0, 0, 0), libc.prctl(30, 0, 0, 0, 0), libc.prctl(42, 0, 0, 0, 0))
    look()
    yield
    look()


@state
def personality():
    print(libc.personality(0x0040000))
    yield
    print(hex(libc.personality(0xffffffff)))


@state
def oom_score_adjustment():
    with open("/proc/self/oom_score_adj", "w") as file:
        file.write("321")
    with open("/proc/self/coredump_filter", "w") as file:
        file.write("0x1f")
    look = lambda: print(open("/proc/self/oom_score_adj").read(), open("/proc/self/coredump_filter").read())
    look()
    yield
    look()


@state
def arguments_and_environment():
    program = "import sys; sys.stdin.read(); print(open('/proc/self/cmdline').read().split('\\0')[2:], open('/proc/self/environ').read())"
    child = subprocess.Popen([sys.executable, "-c", program, "one", "two words"], env={"A": "b", "C": ""}, stdin=subprocess.PIPE,
                             stdout=subprocess.PIPE, text=True)
    sleeps(child.pid)
    yield
    print(child.communicate("")[0])


@state
def seccomp_filter():
    # Makes getppid fail with EPERM.
    code = [(0x20, 0, 0, 0), (0x15, 0, 1, 110), (0x06, 0, 0, 0x50001), (0x06, 0, 0, 0x7fff0000)]
    words = b"".join(code.to_bytes(2, "little") + bytes([yes, no]) + k.to_bytes(4, "little") for code, yes, no, k in code)
    buffer = ctypes.create_string_buffer(words)

    class Program(ctypes.Structure):
        _fields_ = [("length", ctypes.c_ushort), ("code", ctypes.c_void_p)]

    program = Program(len(code), ctypes.addressof(buffer))
    libc.prctl(38, 1, 0, 0, 0)
    print(c(libc.prctl, 22, 2, ctypes.byref(program), 0, 0), call(110))
    yield
    print(call(110), status("Seccomp"))


@state
def traced_child():
    child = fork(pause_for_ever)
    # PTRACE_ATTACH
    print(c(libc.ptrace, 16, child, None, None), os.WSTOPSIG(os.waitpid(child, 0)[1]))
    yield
    print(stat(child)[0], status("TracerPid", child) == [str(os.getpid())])
    word = ctypes.c_long()
    print(c(libc.ptrace, 0x4200, child, None, None), c(libc.ptrace, 7, child, None, None), stat(child)[0] in "SR")
    os.kill(child, signal.SIGUSR1)
    print(os.WSTOPSIG(os.waitpid(child, 0)[1]))
    print(c(libc.ptrace, 17, child, None, None), until(lambda: status("TracerPid", child) == ["0"]))


@state
def traced_child_that_runs():
    child = fork(pause_for_ever)
    # PTRACE_SEIZE with PTRACE_O_TRACEEXIT
    print(c(libc.ptrace, 0x4206, child, None, ctypes.c_void_p(0x40)))
    sleeps(child)
    yield
    print(stat(child)[0], status("TracerPid", child) == [str(os.getpid())])
    os.kill(child, signal.SIGTERM)
    print(os.WSTOPSIG(os.waitpid(child, 0)[1]), c(libc.ptrace, 7, child, None, ctypes.c_void_p(15)))
    print(hex(os.waitpid(child, 0)[1]), c(libc.ptrace, 7, child, None, None), os.waitpid(child, 0)[1])


@state
def debugger():
    child = fork(pause_for_ever)
    read, write = os.pipe()
    # gdb inspects its standard streams, so it gets its own.
    gdb = subprocess.Popen(["gdb", "-nx", "-q", "-p", str(child)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                           text=True)
    gdb.stdin.write("set confirm off\nset pagination off\necho \\nattached\\n\n")
    gdb.stdin.flush()
    while "attached" not in gdb.stdout.readline():
        pass
    yield
    gdb.stdin.write("print 6 * 7\nprint (int)getpid() == %d\ndetach\nquit\n" % child)
    gdb.stdin.flush()
    print([line.split("$")[1] for line in gdb.stdout.read().splitlines() if "$" in line])
    print(status("TracerPid", child))


@state
def child_with_another_exit_signal():
    # struct clone_args: flags, pidfd, child_tid, parent_tid, exit_signal...
    got = []
    signal.signal(signal.SIGUSR2, lambda *_: got.append("SIGUSR2"))
    sys.stdout.flush()
    arguments = (ctypes.c_uint64 * 8)(0, 0, 0, 0, signal.SIGUSR2, 0, 0, 0)
    child = libc.syscall(CLONE3, arguments, 64)
    if child == 0:
        pause_for_ever()
    yield
    os.kill(child, signal.SIGKILL)
    print(until(lambda: got), got, os.waitpid(child, 0x40000000)[1])


@state
def memory_deny_write_execute():
    child = fork(pause_for_ever)
    os.kill(child, signal.SIGKILL)
    print(c(libc.prctl, 65, 1, 0, 0, 0))
    yield
    print(c(libc.prctl, 66, 0, 0, 0, 0))


@state
def program_that_was_replaced():
    import shutil
    shutil.copy("/bin/sleep", "program")
    child = subprocess.Popen(["./program", "1000"])
    sleeps(child.pid)
    shutil.copy("/bin/sleep", "new")
    os.rename("new", "program")
    yield
    print(child.poll())
    child.terminate()
    print(child.wait())


@state
def program_that_was_deleted():
    import shutil
    shutil.copy("/bin/sleep", "program")
    child = subprocess.Popen(["./program", "1000"])
    sleeps(child.pid)
    os.unlink("program")
    yield
    print(child.poll())
    child.terminate()
    print(child.wait())


@state
def keyring():
    # KEYCTL_JOIN_SESSION_KEYRING, then a key in it.
    print(call(250, 1, b"own") != -1)
    key = call(248, b"user", b"name", b"secret", 6, -3)
    yield
    buffer = ctypes.create_string_buffer(10)
    print(call(250, 11, key, buffer, 10), buffer.value)


@state
def keyring_without_keys():
    # As after pam_keyinit: a new session keyring that links to the user's.
    print(call(250, 1, None) != -1, call(250, 8, -4, -3))
    yield
    print(isinstance(call(248, b"user", b"name", b"secret", 6, -3), int))


@state
def family_of_which_some_are_stopped():
    def generation(left):
        if left:
            fork(generation, left - 1)
        pause_for_ever()

    children = lambda process: open(f"/proc/{process}/task/{process}/children").read().split()
    family = [fork(generation, 4)]
    while len(family) < 5:
        until(lambda: children(family[-1]))
        family.append(int(children(family[-1])[0]))
    for process in (family[0], family[1], family[3]):
        os.kill(process, signal.SIGSTOP)
        until(lambda: stat(process)[0] == "T")
    yield
    sleeps(family[2]), sleeps(family[4])
    print([stat(process)[0] for process in family], os.WSTOPSIG(os.waitpid(family[0], os.WUNTRACED)[1]))


@state
def threads_that_differ():
    SET_NAME, GET_NAME, SET_SLACK, GET_SLACK = 15, 16, 29, 30
    barrier = threading.Barrier(121)
    found = []

    def work(number):
        libc.prctl(SET_NAME, b"worker %d" % number)
        libc.prctl(SET_SLACK, 1000 + number)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGRTMIN + number % 20})
        barrier.wait()
        barrier.wait(1000 if number % 2 else None)
        name = ctypes.create_string_buffer(16)
        libc.prctl(GET_NAME, name)
        own = (name.value, libc.prctl(GET_SLACK), signal.pthread_sigmask(signal.SIG_BLOCK, ()))
        found.append(own == (b"worker %d" % number, 1000 + number, {signal.SIGRTMIN + number % 20}))

    for number in range(120):
        threading.Thread(target=work, args=(number,)).start()
    barrier.wait()
    yield
    barrier.wait()
    print(until(lambda: len(found) == 120), all(found))


@state
def limits_that_leave_nothing():
    limits = (resource.RLIMIT_NPROC, resource.RLIMIT_SIGPENDING, resource.RLIMIT_MEMLOCK, resource.RLIMIT_MSGQUEUE)
    thread = threading.Thread(target=pause_for_ever)
    thread.start()
    os.setuid(4711)
    for limit in limits:
        resource.setrlimit(limit, (0, 0))
    yield
    print([resource.getrlimit(limit) for limit in limits], thread.is_alive())


@state
def as_many_groups_as_there_can_be():
    os.setgroups(range(65536))
    yield
    print(os.getgroups() == list(range(65536)))


@state
def thread_of_another_user():
    go = threading.Event()
    found = []

    def work():
        call(117, 12, 13, 0)
        call(122, 12)
        go.wait()
        found.append(status("Uid", f"self/task/{threading.get_native_id()}"))

    thread = threading.Thread(target=work)
    thread.start()
    sleeps(os.getpid(), thread.native_id)
    yield
    go.set()
    thread.join()
    print(found, status("Uid"))


@state
def settings_of_one_thread():
    NO_RANDOM_ADDRESSES, KILL_AT_MEMORY_ERRORS, ASK_FOR_THAT = 0x40000, 33, 34
    look = lambda: (hex(libc.personality(0xffffffff)), libc.prctl(ASK_FOR_THAT, 0, 0, 0, 0), os.sched_getscheduler(0))
    go = threading.Event()
    found = []

    def work():
        libc.personality(NO_RANDOM_ADDRESSES)
        libc.prctl(KILL_AT_MEMORY_ERRORS, 1, 1, 0, 0)
        os.sched_setscheduler(0, os.SCHED_IDLE | os.SCHED_RESET_ON_FORK, os.sched_param(0))
        go.wait()
        found.append(look())

    thread = threading.Thread(target=work)
    thread.start()
    sleeps(os.getpid(), thread.native_id)
    yield
    go.set()
    thread.join()
    print(found, look())


@state
def child_that_ends_with_the_thread_that_made_it():
    go = threading.Event()
    children = []

    def child():
        libc.prctl(1, signal.SIGKILL)
        pause_for_ever()

    thread = threading.Thread(target=lambda: (children.append(fork(child)), go.wait()))
    thread.start()
    until(lambda: children)
    sleeps(children[0])
    yield
    go.set()
    print(until(lambda: stat(children[0])[0] == "Z", 2))


@state
def pids_that_have_wrapped_around():
    def next_is(number):
        with open("/proc/sys/kernel/ns_last_pid", "w") as file:
            file.write(str(number - 1))

    def parent():
        next_is(400)
        threading.Thread(target=pause_for_ever).start()
        fork(pause_for_ever)
        pause_for_ever()

    next_is(32000)
    child = fork(parent)
    until(lambda: os.path.exists("/proc/401"))
    yield
    print(child, sorted(os.listdir(f"/proc/{child}/task")), stat(401)[1], stat(child)[0] != "Z")


@state
def non_utf8_name():
    libc.prctl(15, b"a) \xff\n(b")
    yield
    print(open("/proc/self/comm", "rb").read())


@state
def continued_child_gets_no_second_signal():
    read, write = os.pipe()

    def child():
        signal.signal(signal.SIGCONT, lambda *_: os.write(write, b"c"))
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCONT})
        threading.Thread(target=pause_for_ever).start()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCONT})
        os.write(write, b"r")
        pause_for_ever()
    children = [fork(child), fork(pause_for_ever)]
    os.read(read, 1)
    for own in children:
        os.kill(own, signal.SIGSTOP)
        os.waitpid(own, os.WUNTRACED)
        os.kill(own, signal.SIGCONT)
        sleeps(own)
    os.read(read, 1)
    os.set_blocking(read, False)
    os.waitpid(children[1], os.WCONTINUED)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    yield
    print([os.waitpid(own, os.WCONTINUED | os.WUNTRACED | os.WNOHANG)[1] for own in children], signal.sigpending())
    print(sleeps(children[0]), attempt(os.read, read, 10))


@state
def children_of_several_threads():
    NO_THREAD, go, together = 0x20000000, threading.Event(), threading.Barrier(2)
    children = [fork(pause_for_ever)]

    def work():
        children.append(fork(pause_for_ever))
        go.wait()
        return own_children(), together.wait()

    def own_children():
        return [attempt(os.waitpid, child, os.WNOHANG | NO_THREAD) for child in children]
    threads = [Waits(work), Waits(work), Waits(pause_for_ever)]
    until(lambda: len(children) == 3)
    os.setuid(1000)
    yield
    print(own_children(), [status("Uid", own.native_id) for own in threads])
    go.set()
    print([own.end()[0].count((0, 0)) for own in threads[:2]])


@state
def time_slice():
    SET, GET = 314, 315
    attributes = ctypes.create_string_buffer(struct.pack("IIQiI3Q", 48, 0, 0, 0, 0, 7_000_000, 0, 0))
    print(call(SET, 0, attributes, 0))
    yield
    print(call(GET, 0, attributes, 48, 0), struct.unpack_from("Q", attributes, 24))


@state
def numa_policies_of_threads():
    SET, GET, BIND, INTERLEAVE, go = 238, 239, 2, 3, threading.Event()

    def policy():
        mode, nodes = ctypes.c_int(), ctypes.create_string_buffer(128)
        return call(GET, ctypes.byref(mode), nodes, 1024, 0, 0), mode.value, nodes.raw[0]

    def work(mode):
        return mode and call(SET, mode, struct.pack("Q", 1), 2), go.wait(), policy()
    # So many threads are dumped before the pause.
    threads = [Waits(work, mode) for mode in [BIND, 0] * 20]
    print(call(SET, INTERLEAVE, struct.pack("Q", 1), 2))
    yield
    go.set()
    print(policy(), [own.end() for own in threads])


@state
def dumpable_after_a_change_of_user():
    # This is the value of fs.suid_dumpable.
    os.seteuid(1000)
    os.seteuid(0)
    yield
    print(libc.prctl(3, 0, 0, 0, 0))
