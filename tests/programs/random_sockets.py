"""Random programs of socket calls, whose results don't depend on timing or buffer sizes.

Each seed is one program with its own listener and epoll instance. `Programs.step` advances all of them, and leaves
writers blocked, data unread and connections unaccepted for a migration to find. A program reads or writes only after an
event, so a lost wake-up shows as a stall. Spurious events are allowed.
"""
import errno
import fcntl
import os
import random
import resource
import select
import socket
import struct
from socket import IPPROTO_IP, IPPROTO_TCP, SOL_SOCKET

IP_BIND_ADDRESS_NO_PORT = 24
STALL_SECONDS = 30
CALLS_PER_STEP = 8
# Enough descriptors for the early restore.
IDLE_CONNECTIONS = 70
PERIOD = 65521
PATTERN = memoryview(2 * random.Random(0).randbytes(PERIOD))
OPTIONS = [
    (SOL_SOCKET, socket.SO_KEEPALIVE, [0, 1]),
    (SOL_SOCKET, socket.SO_REUSEADDR, [0, 1]),
    (SOL_SOCKET, socket.SO_REUSEPORT, [0, 1]),
    (SOL_SOCKET, socket.SO_OOBINLINE, [0, 1]),
    (SOL_SOCKET, socket.SO_SNDBUF, [100_000, 200_000]),
    (SOL_SOCKET, socket.SO_RCVBUF, [150_000, 200_000]),
    (SOL_SOCKET, socket.SO_PRIORITY, [0, 5]),
    (SOL_SOCKET, socket.SO_RCVTIMEO, [struct.pack("ll", seconds, 0) for seconds in (0, 7)]),
    (IPPROTO_IP, socket.IP_TTL, [9, 200]),
    (IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, [0, 1]),
    (IPPROTO_TCP, socket.TCP_NODELAY, [0, 1]),
    (IPPROTO_TCP, socket.TCP_CORK, [0, 1]),
    (IPPROTO_TCP, socket.TCP_KEEPIDLE, [0, 100]),
    (IPPROTO_TCP, socket.TCP_KEEPINTVL, [30]),
    (IPPROTO_TCP, socket.TCP_KEEPCNT, [4, 1000]),
    (IPPROTO_TCP, socket.TCP_USER_TIMEOUT, [0, 900_000]),
    (IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, [16384, 1 << 20]),
    (IPPROTO_TCP, socket.TCP_LINGER2, [100]),
]
SYSCTLS = {
    "core/somaxconn": ["100", "4096", "9000"],
    "ipv4/ip_local_port_range": ["32768 60999", "20000 40000"],
    "ipv4/ip_nonlocal_bind": ["0", "1"],
    "ipv4/tcp_wmem": ["4096 16384 262144", "4096 32768 524288"],
    "ipv4/conf/all/log_martians": ["0", "1"],
    "ipv4/neigh/lo/ucast_solicit": ["3", "5"],
    "ipv6/conf/lo/dad_transmits": ["1", "2"],
}


class End:
    def __init__(self, sock, is_edge_triggered):
        sock.setblocking(False)
        self.sock, self.is_edge_triggered, self.peer = sock, is_edge_triggered, None
        self.wanted = self.sent = self.received = self.flags = 0
        self.can_read = self.can_write = self.is_shut = self.has_ended = False
        self.options, self.watched = set(), self.interest()

    def write(self):
        while self.can_write and self.sent < self.wanted:
            try:
                self.sent += self.sock.send(PATTERN[self.sent % PERIOD:][:min(PERIOD, self.wanted - self.sent)], self.flags)
            except BlockingIOError:
                self.can_write = False

    def read(self):
        while self.can_read and not self.has_ended:
            try:
                data = self.sock.recv(PERIOD)
            except BlockingIOError:
                self.can_read = False
                return
            assert data == bytes(PATTERN[self.received % PERIOD:][:len(data)]), f"wrong data at {self.received}"
            self.received, self.has_ended = self.received + len(data), not data

    def interest(self):
        if self.is_edge_triggered:
            return select.EPOLLIN | select.EPOLLOUT | select.EPOLLET
        # A hang-up is reported whatever the interest.
        return select.EPOLLIN * (not self.can_read) | select.EPOLLOUT * (not self.can_write) or select.EPOLLET


class Program:
    def __init__(self, seed):
        self.seed, self.random, self.epoll = seed, random.Random(seed), select.epoll()
        family, host = self.random.choice([(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
        self.listener = socket.create_server((host, self.random.choice([0, 8000 + seed % 1000])), family=family)
        self.listener.settimeout(STALL_SECONDS)
        self.ends, self.unaccepted = [], []

    def call(self):
        calls = [self.connect, self.accept, self.shut_down, self.close, self.own]
        calls += 2 * [self.deliver, self.set_option, self.describe] + 3 * [self.send]
        if not self.ends:
            self.connect(None)
        return self.run(self.random.choice(calls), self.random.choice(self.ends))

    def finish(self):
        return [self.run(call, end) for end in self.ends for call in (self.deliver, self.describe)]

    def run(self, call, end):
        name = f"{self.seed}: {call.__name__} {self.ends.index(end)}"
        try:
            return f"{name}: {call(end)}"
        except OSError as error:
            return f"{name}: {errno.errorcode.get(error.errno, error)}"

    def add(self, sock):
        self.ends.append(End(sock, self.random.random() < 0.7))
        self.epoll.register(sock, self.ends[-1].interest())
        return self.ends[-1]

    def wait(self, seconds):
        for end in self.ends:
            if end.watched != end.interest():
                end.watched = end.interest()
                self.epoll.modify(end.sock, end.watched)
        events = dict(self.epoll.poll(seconds))
        for end in self.ends:
            end.can_read |= bool(events.get(end.sock.fileno(), 0) & select.EPOLLIN)
            end.can_write |= bool(events.get(end.sock.fileno(), 0) & select.EPOLLOUT)
            end.write()
        return events

    def connect(self, _):
        self.unaccepted.append(self.add(socket.create_connection(self.listener.getsockname()[:2])))

    def accept(self, _):
        if self.unaccepted:
            (sock, address), client = self.listener.accept(), self.unaccepted.pop(0)
            client.peer = self.add(sock)
            client.peer.peer = client
            return address == client.sock.getsockname()

    def send(self, end):
        if not end.is_shut:
            end.wanted += self.random.choice([1, 1, 300, 300, 5000, 70_000, 400_000, 2_000_000])
            end.flags = socket.MSG_MORE if self.random.random() < 0.05 else 0
            self.wait(0)
        return end.wanted

    def deliver(self, end):
        """Lets the peer read all that this end has to send."""
        while not end.peer:
            self.accept(None)
        while True:
            end.peer.read()
            if (end.peer.received, end.peer.has_ended) == (end.wanted, end.is_shut):
                return end.wanted, end.is_shut
            if not self.wait(STALL_SECONDS):
                raise TimeoutError(f"stalled: {vars(end)} to {vars(end.peer)}")

    def shut_down(self, end):
        if not end.is_shut:
            # Any buffer takes this much.
            if end.wanted > 1000:
                self.deliver(end)
            self.wait(0)
            end.sock.shutdown(socket.SHUT_WR)
            end.is_shut = True

    def close(self, end):
        """Closes a quiet connection or resets it, and returns what the peer sees."""
        self.deliver(end), self.deliver(end.peer)
        self.ends.remove(end), self.ends.remove(end.peer)
        if self.random.random() < 0.5 and not (end.is_shut or end.peer.is_shut):
            end.sock.setsockopt(SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        end.sock.close()
        with end.peer.sock as peer:
            peer.settimeout(STALL_SECONDS)
            return peer.recv(1)

    def own(self, end):
        return fcntl.fcntl(end.sock, fcntl.F_SETOWN, self.random.choice([0, os.getpid()]))

    def set_option(self, end):
        level, name, values = self.random.choice(OPTIONS)
        end.sock.setsockopt(level, name, value := self.random.choice(values))
        end.options.add((level, name))
        return level, name, value

    def describe(self, end):
        options = [(option, end.sock.getsockopt(*option, 16).hex()) for option in sorted(end.options)]
        return options, fcntl.fcntl(end.sock, fcntl.F_GETOWN) == os.getpid(), end.sock.getsockopt(SOL_SOCKET, socket.SO_ERROR)


class Programs:
    def __init__(self, first, count):
        resource.setrlimit(resource.RLIMIT_NOFILE, 2 * resource.getrlimit(resource.RLIMIT_NOFILE)[1:])
        self.random = random.Random(first)
        self.set_sysctls(SYSCTLS)
        self.all = [Program(seed) for seed in range(first, first + count)]
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.idle = [(socket.create_connection(listener.getsockname()), listener.accept()) for _ in range(IDLE_CONNECTIONS)]

    def set_sysctls(self, names):
        for name in names:
            with open(f"/proc/sys/net/{name}", "w") as file:
                file.write(self.random.choice(SYSCTLS[name]))

    def step(self):
        sysctls = [f"{name}: {open(f'/proc/sys/net/{name}').read().split()}" for name in SYSCTLS]
        self.set_sysctls(self.random.sample(sorted(SYSCTLS), 2))
        results = [program.call() for program in self.all for _ in range(program.random.randrange(CALLS_PER_STEP))]
        # Most programs have consumed their events when the migration begins.
        for program in self.all:
            if program.random.random() < 0.7:
                while program.wait(0):
                    pass
        return "\n".join(sysctls + results)

    def finish(self):
        return "\n".join(result for program in self.all for result in program.finish())
