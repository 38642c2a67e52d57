"""Namespaces that a program creates, and its changes to the job's namespaces."""

import ctypes
import fcntl
import os
import signal
import socket
import subprocess
import threading

from files import write
from frame import attempt, c, call, fork, libc, pause_for_ever, sleeps, state, until

UTS, IPC, USER, PID, NET, MOUNT, CGROUP, TIME = 0x4000000, 0x8000000, 0x10000000, 0x20000000, 0x40000000, 0x20000, 0x2000000, 0x80
PRIVATE = 1 << 18 | 1 << 14
BIND = 1 << 12


def asked(prepare, respond):
    """Forks a child that runs `prepare`. Returns a function that has the child run `respond` and returns the result."""
    there, back = os.pipe(), os.pipe()

    def child():
        prepare()
        os.write(back[1], b"ready")
        os.read(there[0], 1)
        os.write(back[1], repr(respond()).encode())
        pause_for_ever()
    fork(child)
    os.read(back[0], 5)

    def ask():
        os.write(there[1], b"x")
        return os.read(back[0], 4096).decode()
    return ask


@state
def host_name():
    socket.sethostname("changed")
    yield
    print(socket.gethostname(), open("/proc/sys/kernel/hostname").read())


@state
def domain_name():
    print(c(libc.setdomainname, b"example.org", 11))
    yield
    print(open("/proc/sys/kernel/domainname").read())


@state
def host_name_of_its_own():
    def prepare():
        print(c(libc.unshare, UTS), flush=True)
        socket.sethostname("inner")
    ask = asked(prepare, socket.gethostname)
    before = socket.gethostname()
    yield
    print(ask(), socket.gethostname() == before)


@state
def mounts_of_its_own():
    # A service with PrivateTmp and ReadOnlyPaths.
    os.mkdir("place")
    os.mkdir("other")
    write("other/file")

    def prepare():
        libc.unshare(MOUNT)
        print(c(libc.mount, None, b"/", None, PRIVATE, None))
        print(c(libc.mount, b"tmpfs", b"place", b"tmpfs", 0, b"size=1m"), flush=True)
        write("place/inner", b"in a tmpfs")
        libc.mount(b"other", b"other", None, BIND, None)
        libc.mount(None, b"other", None, BIND | 32 | 1, None)
    ask = asked(prepare, lambda: (open("place/inner").read(), attempt(os.unlink, "other/file"), open("other/file").read()))
    yield
    print(ask(), os.listdir("place"))


@state
def pid_namespace():
    there, back = os.pipe(), os.pipe()

    def child():
        libc.unshare(PID)

        def first():
            inner = fork(pause_for_ever)
            os.write(back[1], b"ready")
            os.read(there[0], 1)
            os.write(back[1], repr((os.getpid(), os.getppid(), inner)).encode())
            pause_for_ever()
        fork(first)
        pause_for_ever()
    fork(child)
    os.read(back[0], 5)
    yield
    os.write(there[1], b"x")
    print(os.read(back[0], 100))


@state
def owner_of_a_pid_namespace():
    NS_GET_USERNS = 0xB701

    def is_owned_by_its_creator():
        owner = fcntl.ioctl(os.open("/proc/self/ns/pid_for_children", os.O_RDONLY), NS_GET_USERNS)
        return os.path.samestat(os.fstat(owner), os.stat("/proc/self/ns/user"))
    ask = asked(lambda: (libc.unshare(USER | PID), fork(pause_for_ever)), lambda: attempt(is_owned_by_its_creator))
    yield
    print(ask())


@state
def user_namespace_without_maps():
    def write_maps():
        before = os.getuid()
        for name, text in ("setgroups", "deny"), ("uid_map", "7 0 1"), ("gid_map", "8 0 1"):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)
        return before, os.getuid(), os.getgid(), attempt(socket.sethostname, "inner")
    ask = asked(lambda: libc.unshare(USER | UTS | MOUNT), lambda: attempt(write_maps))
    yield
    print(ask())


@state
def user_namespace():
    def prepare():
        user, group = os.getuid(), os.getgid()
        print(c(libc.unshare, USER))
        with open("/proc/self/setgroups", "w") as file:
            file.write("deny")
        with open("/proc/self/uid_map", "w") as file:
            file.write(f"1000 {user} 1")
        with open("/proc/self/gid_map", "w") as file:
            file.write(f"1000 {group} 1")
        print(os.getuid(), flush=True)
    ask = asked(prepare, lambda: (os.getuid(), os.getgid(), open("/proc/self/uid_map").read().split()))
    yield
    print(ask())


@state
def network_of_its_own():
    def prepare():
        print(c(libc.unshare, NET), flush=True)
        subprocess.run(["ip", "link", "set", "lo", "up"])

    def respond():
        server = socket.create_server(("127.0.0.1", 80))
        client = socket.create_connection(("127.0.0.1", 80), 2)
        return [name for _, name in socket.if_nameindex()], server.accept()[0].getsockname()
    ask = asked(prepare, respond)
    yield
    print(ask())


@state
def empty_network_namespace():
    # As with systemd's PrivateNetwork: a namespace in which no interface is up.
    ask = asked(lambda: libc.unshare(NET), lambda: [name for _, name in socket.if_nameindex()])
    yield
    print(ask())


@state
def ipc_of_its_own():
    def prepare():
        print(c(libc.unshare, IPC), flush=True)
        libc.semctl(libc.semget(11, 1, 0o1600), 0, 16, 3)
    ask = asked(prepare, lambda: libc.semctl(libc.semget(11, 0, 0), 0, 12))
    yield
    print(ask(), c(libc.semget, 11, 0, 0))


@state
def cgroup_namespace():
    ask = asked(lambda: libc.unshare(CGROUP), lambda: os.path.exists("/proc/self/ns/cgroup"))
    yield
    print(ask())


@state
def time_namespace():
    import time

    def prepare():
        libc.unshare(TIME)
    ask = asked(prepare, lambda: time.clock_gettime(1) > 0)
    yield
    print(ask())


@state
def descriptor_of_a_namespace():
    file = os.open("/proc/self/ns/uts", os.O_RDONLY)
    yield
    print(os.fstat(file).st_ino == os.stat("/proc/self/ns/uts").st_ino, c(libc.setns, file, UTS))


@state
def descriptor_of_another_namespace():
    def prepare():
        libc.unshare(UTS)
        socket.sethostname("inner")
    there, back = os.pipe(), os.pipe()

    def child():
        prepare()
        os.write(back[1], b"x")
        os.read(there[0], 1)
    child = fork(child)
    os.read(back[0], 1)
    file = os.open(f"/proc/{child}/ns/uts", os.O_RDONLY)
    os.write(there[1], b"x")
    os.waitpid(child, 0)
    yield
    print(c(libc.setns, file, UTS), socket.gethostname())


@state
def sandbox():
    # The core of what bubblewrap, browsers and unprivileged containers do, with unshare(1).
    program = ("mount -t tmpfs tmpfs place && echo inner > place/file && hostname inner && echo ready && read line && cat place/file && hostname "
               "&& echo $$ && id -u")
    os.mkdir("place")
    shell = subprocess.Popen(["unshare", "--user", "--map-root-user", "--mount", "--uts", "--ipc", "--net", "--pid", "--fork", "--mount-proc",
                              "sh", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    print(shell.stdout.readline())
    yield
    print(shell.communicate("go\n")[0])


def mount(what, where, kind=None, flags=0, options=None):
    text = lambda value: value and value.encode()
    made = c(libc.mount, text(what), text(where), text(kind), flags, text(options))
    if made != 0:
        print("mount", where, made, flush=True)


def table():
    """Yields this process's mounts: mount point, file system type, root, options and propagation."""
    groups = {}
    for line in open("/proc/self/mountinfo"):
        before, after = line.split(" - ")
        root, place, options, *sharing = before.split()[3:]
        sharing = [f"{how}:{groups.setdefault(number, len(groups))}" for how, _, number in (word.partition(":") for word in sharing)]
        # The mounts that keep the start times are in every migrated job.
        if "/run/" not in place and "/tmp/migd" not in place and after.split()[1] != "migd-proc":
            yield place, after.split()[0], root.rsplit("/", 1)[-1], options, sharing


def new_root(*others):
    """Pivots to a new root with parts of the old one bind-mounted, as containers and bubblewrap do."""
    libc.unshare(MOUNT)
    mount(None, "/", flags=PRIVATE)
    mount("tmpfs", "place", "tmpfs", 2 | 4, "size=8m,mode=750")
    for name in ("usr", "dev", "proc", "files", "old", "etc/inner"):
        os.makedirs(f"place/{name}")
    for name in ("lib", "lib64", "bin"):
        os.symlink(f"usr/{name}", f"place/{name}")
    mount("/usr", "place/usr", flags=BIND)
    mount(None, "place/usr", flags=BIND | 32 | 1 | 2)
    mount("tmpfs", "place/dev", "tmpfs", 2, "mode=755")
    for name in ("null", "zero"):
        write(f"place/dev/{name}", b"")
        mount(f"/dev/{name}", f"place/dev/{name}", flags=BIND)
    mount("files", "place/files", flags=BIND)
    for other in others:
        other()
    os.chdir("place")
    print(c(libc.syscall, 155, b".", b"old"), flush=True)
    os.chdir("/")
    libc.umount2(b"/old", 2)
    os.rmdir("/old")


@state
def root_of_its_own():
    os.mkdir("place")
    os.mkdir("files")
    write("files/file")

    def prepare():
        new_root(lambda: mount("proc", "place/proc", "proc"))
        write("/etc/inner/settings", b"made in it")
        os.chmod("/etc/inner/settings", 0o640)

    def respond():
        write("/dev/null", b"x")
        look = lambda path: (lambda status: (oct(status.st_mode), status.st_uid, status.st_nlink))(os.stat(path))
        return (sorted(os.listdir("/")), open("/etc/inner/settings").read(), look("/etc/inner/settings"), look("/"), attempt(os.mkdir, "/usr/x"),
                open("/files/file").read(), [(place, kind, options) for place, kind, _, options, _ in sorted(table())])
    ask = asked(prepare, respond)
    yield
    print(ask())


@state
def files_on_a_private_tmpfs():
    import mmap
    import select
    os.mkdir("place")
    kept = []

    def prepare():
        libc.unshare(MOUNT)
        mount(None, "/", flags=PRIVATE)
        mount("tmpfs", "place", "tmpfs")
        os.chdir("place")
        write("mapped", bytes(8192))
        file = open("mapped", "r+b")
        shared = mmap.mmap(file.fileno(), 8192)
        shared[5000:5004] = b"deep"
        open_file = open("open", "w+")
        open_file.write("line one")
        open_file.flush()
        server = socket.socket(socket.AF_UNIX)
        server.bind("socket")
        server.listen()
        os.mkfifo("pipe")
        pipe = os.open("pipe", os.O_RDWR)
        os.write(pipe, b"in the pipe")
        client = socket.socket(socket.AF_UNIX)
        client.connect("socket")
        kept.extend([shared, open_file, server, pipe, client, server.accept()[0]])

    def respond():
        shared, open_file, server, pipe, client, accepted = kept
        shared[0:4] = b"next"
        open_file.write(", line two")
        open_file.flush()
        another = socket.socket(socket.AF_UNIX)
        another.connect("socket")
        client.send(b"to the server")
        with open("mapped", "rb") as file:
            content = file.read()
        os.write(os.open("pipe", os.O_RDWR | os.O_NONBLOCK), b" and more")
        return (content[:4], content[5000:5004], open("open").read(), os.read(pipe, 100), accepted.recv(100), server.getsockname(),
                select.select([server], [], [], 1)[0] == [server], sorted(os.listdir(".")), os.listdir("/proc/self/fd") != [])
    ask = asked(prepare, respond)
    yield
    print(ask(), os.listdir("place"))


@state
def mounts_that_are_shared():
    os.mkdir("place")
    os.mkdir("files")

    def prepare():
        libc.unshare(MOUNT)
        mount(None, "/", flags=PRIVATE)
        mount("tmpfs", "place", "tmpfs")
        mount(None, "place", flags=1 << 20)
        os.mkdir("place/one")
        mount("place", "files", flags=BIND)

    def respond():
        mount("tmpfs", "place/one", "tmpfs")
        write("place/one/file")
        return os.listdir("files/one")
    ask = asked(prepare, respond)
    yield
    print(ask())


@state
def family_in_a_namespace():
    """A PID namespace's init has an orphan, a child with threads and a timer, a zombie, and its own process groups."""
    import threading
    import time
    there, back = os.pipe(), os.pipe()
    report = lambda value: os.write(back[1], repr(value).encode() + b"\n")

    def child():
        libc.unshare(PID)

        def first():
            os.setsid()

            def middle():
                fork(lambda: (os.setpgid(0, 0), pause_for_ever()))
                os._exit(0)
            passing = fork(middle)
            os.waitpid(passing, 0)
            ended = fork(lambda: os._exit(7))

            def worker():
                thread = threading.Thread(target=pause_for_ever, daemon=True)
                thread.start()
                signal.signal(signal.SIGALRM, lambda *_: report(("alarm", os.getpid(), os.getppid(), thread.native_id)))
                signal.signal(signal.SIGUSR1, lambda *_: signal.setitimer(signal.ITIMER_REAL, 0.05))
                os.write(back[1], b"ready\n")
                while True:
                    time.sleep(0.01)
            working = fork(worker)
            os.read(there[0], 1)
            os.kill(working, signal.SIGUSR1)
            time.sleep(0.3)
            numbers = sorted(int(name) for name in os.listdir("/proc") if name.isdigit())
            known = [(number, attempt(os.getpgid, number), attempt(os.getsid, number)) for number in range(1, 9)]
            report((os.getpid(), os.getppid(), working, os.waitstatus_to_exitcode(os.waitpid(ended, 0)[1]), known, len(numbers) > 0))
            report(fork(lambda: os._exit(0)) > working)
            pause_for_ever()
        fork(first)
        pause_for_ever()
    fork(child)
    responses = os.fdopen(back[0])
    responses.readline()
    yield
    os.write(there[1], b"x")
    print(responses.readline(), responses.readline(), responses.readline())


@state
def child_in_another_namespace():
    # A process that has joined a PID namespace from outside, as with nsenter and "podman exec".
    there, more, back = os.pipe(), os.pipe(), os.pipe()
    first = []

    def child():
        libc.unshare(PID)
        first.append(fork(pause_for_ever))

        def second():
            os.write(back[1], b"ready")
            os.read(there[0], 1)
            inner = fork(lambda: os._exit(3))
            os.write(back[1], repr((os.getpid(), os.getppid(), inner, os.waitstatus_to_exitcode(os.waitpid(inner, 0)[1]))).encode())
            pause_for_ever()
        joined = fork(second)
        os.read(more[0], 1)
        third = fork(lambda: os.write(back[1], repr(os.getpid()).encode()))
        os.write(back[1], repr((joined - first[0], os.waitpid(third, 0)[0] == third)).encode())
        pause_for_ever()
    fork(child)
    os.read(back[0], 5)
    yield
    os.write(there[1], b"x")
    print(os.read(back[0], 100))
    os.write(more[1], b"x")
    print(os.read(back[0], 1))


@state
def users_of_a_container():
    """A user namespace with a range of UIDs and a nested one, with processes that run as different users."""
    os.mkdir("place")
    os.chmod("place", 0o777)

    def inner(user, switch):
        def run():
            os.setgroups([user + 1])
            os.setresgid(user, user, user)
            os.setresuid(user, user, user)
        return run if switch else lambda: None

    def maps(process, users):
        for name in ("uid_map", "gid_map"):
            with open(f"/proc/{process}/{name}", "w") as file:
                file.write(users)

    def into(users, work):
        """Runs `work` in a child in a new user namespace, whose ID maps the parent writes."""
        ready, go = os.pipe(), os.pipe()

        def child():
            libc.unshare(USER)
            # PR_SET_DUMPABLE: otherwise root would own its uid_map and gid_map.
            libc.prctl(4, 1, 0, 0, 0)
            os.write(ready[1], b"x")
            os.read(go[0], 1)
            os.setresgid(0, 0, 0)
            os.setresuid(0, 0, 0)
            work()
        process = fork(child)
        os.read(ready[0], 1)
        maps(process, users)
        os.write(go[1], b"x")
        return process

    there, back = os.pipe(), os.pipe()

    def member(user):
        def run():
            inner(user, True)()
            os.write(back[1], b"ready\n")
            os.read(there[0], 1)
            path = f"place/{user}"
            write(path)
            status = open("/proc/self/status").read()
            capabilities = [line.split()[1] for line in status.splitlines() if line.startswith("Cap")]
            response = (os.getresuid(), os.getresgid(), os.getgroups(), os.stat(path).st_uid, capabilities, open("/proc/self/uid_map").read().split(),
                        attempt(os.setuid, 0), attempt(os.chown, path, 0, 0))
            os.write(back[1], repr(response).encode() + b"\n")
            pause_for_ever()
        return run

    def outer():
        fork(member(0))
        fork(member(33))
        into("0 1000 10", member(5))
        pause_for_ever()
    into("0 100000 65536", outer)
    responses = os.fdopen(back[0])
    for _ in range(3):
        responses.readline()
    yield
    os.write(there[1], b"xxx")
    print("".join(sorted(responses.readline() for _ in range(3))))
    print(sorted((name, os.stat(f"place/{name}").st_uid) for name in os.listdir("place")))


@state
def connections_in_a_network_of_its_own():
    kept = []

    def prepare():
        libc.unshare(NET)
        subprocess.run(["ip", "link", "set", "lo", "up"])
        server = socket.create_server(("127.0.0.1", 80))
        client = socket.create_connection(("127.0.0.1", 80), 2)
        datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        datagrams.bind(("127.0.0.1", 53))
        kept.extend([server, client, server.accept()[0], datagrams])

    def respond():
        server, client, accepted, datagrams = kept
        client.send(b"stream")
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b"datagram", ("127.0.0.1", 53))
        datagrams.settimeout(2)
        return accepted.recv(100), attempt(datagrams.recv, 100), socket.create_connection(("127.0.0.1", 80), 2).getpeername()
    ask = asked(prepare, respond)
    yield
    print(ask())


@state
def bubblewrap():
    os.mkdir("place")
    write("place/file")
    program = ("import os, sys; open('/tmp/x', 'w').write('inner'); print('ready', flush=True); sys.stdin.readline(); "
               "print(os.getpid(), os.getuid(), open('/tmp/x').read(), open('/place/file').read(), sorted(os.listdir('/')), "
               "sorted(os.listdir('/dev')), os.path.exists('/proc/1/status'))")
    shell = subprocess.Popen(["bwrap", "--ro-bind", "/usr", "/usr", "--symlink", "usr/lib", "/lib", "--symlink", "usr/lib64", "/lib64",
                              "--proc", "/proc", "--dev", "/dev", "--tmpfs", "/tmp", "--bind", "place", "/place", "--unshare-all", "--uid", "7",
                              "--die-with-parent", "/usr/bin/python3", "-c", program],
                             stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    print(shell.stdout.readline())
    yield
    print(shell.communicate("go\n")[0])


@state
def mount_made_by_the_job():
    os.mkdir("place")
    print(c(libc.mount, b"tmpfs", b"place", b"tmpfs", 0, None))
    write("place/file", b"content")
    file = os.open("place/file", os.O_RDWR)
    yield
    print(open("place/file").read(), os.read(file, 20))


@state
def sysctls():
    names = {"kernel/msgmax": "9000", "kernel/shmmni": "1234", "kernel/sem": "100\t3000\t50\t60", "fs/mqueue/msg_max": "20"}
    for name, value in names.items():
        attempt(write, f"/proc/sys/{name}", value.encode())
    look = lambda: print([open(f"/proc/sys/{name}").read() for name in names])
    look()
    yield
    look()


@state
def addresses_routes_and_rules():
    # As keepalived does when it takes over an address, and as routing daemons do.
    for change in ["addr add 10.1.2.3/24 dev lo label lo:one", "addr add 10.9.9.9/32 dev lo", "-6 addr add fd01::5/64 dev lo nodad",
                   "route add 10.8.0.0/16 via 10.1.2.9 dev lo metric 5", "route add blackhole 10.7.0.0/16", "route add 10.6.0.0/16 dev lo table 77",
                   "rule add from 10.9.9.9 table 77 priority 100", "-6 rule del priority 32766"]:
        subprocess.run(["ip", *change.split()], check=True)
    bound = [socket.socket(family, socket.SOCK_DGRAM) for family in (socket.AF_INET, socket.AF_INET6)]
    attempt(bound[0].bind, ("10.9.9.9", 53))
    attempt(bound[1].bind, ("fd01::5", 53))

    def look():
        for what in ["-o addr show dev lo", "route show table 77", "rule", "-6 rule"]:
            print(subprocess.run(["ip", *what.split()], capture_output=True, text=True).stdout)
        print([line for line in subprocess.run(["ip", "route"], capture_output=True, text=True).stdout.splitlines() if "eth0" not in line])
        print([own.getsockname()[:2] for own in bound])
    look()
    yield
    look()


@state
def outside_of_a_network_of_its_own():
    server = socket.create_server(("127.0.0.1", 0))
    look = lambda: [attempt(socket.create_connection, peer, 2) for peer in (("10.99.0.101", 80), ("fd99::65", 80), server.getsockname())]

    def prepare():
        libc.unshare(NET)
        subprocess.run(["ip", "link", "set", "lo", "up"])
        print(look(), flush=True)
    ask = asked(prepare, look)
    yield
    print(ask())


@state
def children_that_come_and_go_in_a_sandbox():
    # As in a server that forks for each client, processes exit while their namespaces are being inspected.
    program = ("import os, select, signal, sys, time; signal.signal(signal.SIGCHLD, signal.SIG_IGN); print('ready', flush=True)\n"
               "while not select.select([0], [], [], 0.001)[0]:\n"
               "    if os.fork() == 0: time.sleep(0.002); os._exit(0)\n"
               "print(os.getpid(), os.getuid(), os.readlink('/proc/self'))")
    shell = subprocess.Popen(["unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc", "/usr/bin/python3", "-c", program],
                             stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    print(shell.stdout.readline())
    yield
    print(shell.communicate("go\n")[0])


def in_a_thread(change, look):
    """Only one thread is in another namespace."""
    changed, go = threading.Event(), threading.Event()
    thread = threading.Thread(target=lambda: (change(), changed.set(), go.wait(), print(look())))
    thread.start()
    changed.wait()
    yield
    go.set()
    thread.join()


@state
def thread_with_a_host_name_of_its_own():
    yield from in_a_thread(lambda: (libc.unshare(0x04000000), socket.sethostname("thread")), socket.gethostname)


@state
def thread_with_a_network_of_its_own():
    is_apart = lambda: os.readlink("/proc/thread-self/ns/net") != os.readlink("/proc/self/ns/net")
    yield from in_a_thread(lambda: libc.unshare(0x40000000), is_apart)


@state
def thread_with_mounts_of_its_own():
    is_apart = lambda: os.readlink("/proc/thread-self/ns/mnt") != os.readlink("/proc/self/ns/mnt")
    yield from in_a_thread(lambda: libc.unshare(0x20000), is_apart)


def sysctls_in(kinds):
    changes = {"net/core/somaxconn": "77", "net/ipv4/conf/lo/arp_ignore": "1", "kernel/msgmax": "999", "fs/mqueue/msg_max": "7"}

    def prepare():
        if kinds & USER:
            os.setresgid(8, 8, 8)
            os.setresuid(8, 8, 8)
            # PR_SET_DUMPABLE, without which the maps belong to root.
            libc.prctl(4, 1)
        libc.unshare(kinds)
        if kinds & USER:
            write("/proc/self/uid_map", b"0 8 1")
        for path, value in changes.items():
            with open("/proc/sys/" + path, "w") as file:
                file.write(value)

    def look():
        return [subprocess.getoutput(f"cat /proc/sys/{path}") for path in changes]
    ask = asked(prepare, look)
    yield
    print(ask(), look())


@state
def sysctls_of_its_own_namespaces():
    yield from sysctls_in(NET | IPC)


@state
def sysctls_in_a_user_namespace():
    yield from sysctls_in(USER | NET | IPC)


def named_network(has_process):
    libc.unshare(MOUNT)
    mount("none", "/", flags=PRIVATE)
    mount("tmpfs", "/run", "tmpfs")
    subprocess.run("ip netns add blue && ip -n blue link set lo up && ip -n blue address add 10.7.7.7/32 dev lo", shell=True, check=True)
    subprocess.run(["ip", "netns", "attach", "jobs", str(os.getpid())], check=True)
    if has_process:
        member = subprocess.Popen(["ip", "netns", "exec", "blue", "sh", "-c", "echo; exec sleep 1000"], stdout=subprocess.PIPE)
        member.stdout.readline()
    yield
    for name in ("blue", "jobs"):
        print("10.7.7.7" in subprocess.getoutput(f"ip -n {name} address"))
    print(os.stat("/run/netns/jobs").st_ino == os.stat("/proc/self/ns/net").st_ino)
    print(subprocess.getoutput("ip netns delete blue; ip netns list"))


@state
def named_network_with_a_process():
    yield from named_network(has_process=True)


@state
def named_network_without_a_process():
    yield from named_network(has_process=False)
