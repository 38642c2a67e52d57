"""Kernel sockets in the job's network namespace, and connections within a job."""

import ctypes
import mmap
import os
import select
import socket
import struct
import subprocess

from frame import Waits, attempt, c, fork, libc, sleeps, state, until

UDP = (socket.AF_INET, socket.SOCK_DGRAM)


def datagram(address="127.0.0.1"):
    own = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
    own.bind((address, 0))
    own.settimeout(5)
    return own


@state
def queued_datagrams():
    server, client = datagram(), datagram()
    for number in range(5):
        client.sendto(b"%d" % number * number, server.getsockname())
    yield
    print([server.recvfrom(100) == (b"%d" % number * number, client.getsockname()) for number in range(5)])


@state
def datagrams_by_ipv6():
    server, client = datagram("::1"), datagram("::1")
    client.sendto(b"waits", server.getsockname())
    yield
    data, sender = server.recvfrom(100)
    print(data, sender == client.getsockname())


@state
def connected_datagram_socket():
    server, client = datagram(), datagram()
    client.connect(server.getsockname())
    yield
    client.send(b"x")
    print(server.recv(10), client.getpeername() == server.getsockname())


@state
def datagram_socket_shut_for_writing():
    server, client = datagram(), datagram()
    client.connect(server.getsockname())
    client.shutdown(socket.SHUT_WR)
    look = lambda: print(attempt(client.send, b"x"))
    look()
    yield
    look()
    server.sendto(b"back", client.getsockname())
    print(client.recv(10))


@state
def datagram_socket_shut_for_reading():
    server, client = datagram(), datagram()
    client.connect(server.getsockname())
    client.shutdown(socket.SHUT_RD)
    client.settimeout(0.2)
    look = lambda: print(attempt(client.recv, 10), attempt(client.send, b"x"))
    look()
    yield
    look()


@state
def half_a_datagram():
    server, client = datagram(), datagram()
    client.connect(server.getsockname())
    client.send(b"first ", socket.MSG_MORE)
    yield
    client.send(b"second")
    print(server.recv(100))


@state
def options_of_a_datagram_socket():
    own = datagram()
    level = socket.SOL_SOCKET
    options = [(level, socket.SO_REUSEADDR, 1), (level, socket.SO_BROADCAST, 1), (level, socket.SO_PRIORITY, 3), (level, socket.SO_MARK, 77),
               (level, socket.SO_RCVBUF, 50000), (level, 72, 3), (level, socket.SO_RCVLOWAT, 9), (level, 29, 1), (level, 46, 20),
               (level, 47, 1000000), (level, 69, 1), (level, 70, 8), (socket.IPPROTO_IP, socket.IP_TTL, 9), (socket.IPPROTO_IP, socket.IP_TOS, 16),
               (socket.IPPROTO_IP, 8, 1), (socket.IPPROTO_IP, 10, 3), (socket.IPPROTO_IP, 19, 1), (socket.IPPROTO_IP, 15, 1),
               (socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 5), (socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0), (17, 102, 0), (17, 103, 500)]
    print([attempt(own.setsockopt, *option) for option in options])
    look = lambda: print([(level, name, attempt(own.getsockopt, level, name)) for level, name, _ in options])
    look()
    yield
    look()


@state
def options_of_an_ipv6_socket():
    own = datagram("::1")
    level = socket.IPPROTO_IPV6
    options = [(level, 16, 9), (level, 18, 5), (level, 19, 0), (level, 49, 1), (level, 51, 1), (level, 66, 1), (level, 67, 32), (level, 62, 1),
               (level, 72, 2), (level, 25, 1), (level, 23, 3)]
    print([attempt(own.setsockopt, *option) for option in options])
    look = lambda: print([(name, attempt(own.getsockopt, level, name)) for _, name, _ in options])
    look()
    yield
    look()


@state
def filter_of_a_socket():
    server, client = datagram(), datagram()
    # Accepts datagrams whose first payload byte, after the UDP header, is 'a'.
    code = [(0x30, 0, 0, 8), (0x15, 0, 1, 97), (0x06, 0, 0, 0xffff), (0x06, 0, 0, 0)]
    words = b"".join(code.to_bytes(2, "little") + bytes([yes, no]) + k.to_bytes(4, "little") for code, yes, no, k in code)
    buffer = ctypes.create_string_buffer(words)
    server.setsockopt(socket.SOL_SOCKET, 26, struct.pack("HxxxxxxQ", len(code), ctypes.addressof(buffer)))
    yield
    client.sendto(b"bad", server.getsockname())
    client.sendto(b"a good one", server.getsockname())
    print(server.recv(100))


@state
def closed_port():
    # A datagram to a closed port leaves a pending error.
    client = datagram()
    unused = datagram()
    address = unused.getsockname()
    unused.close()
    client.connect(address)
    client.send(b"x")
    yield
    client.settimeout(0.5)
    print(attempt(client.recv, 10))


@state
def connection_with_itself():
    server = socket.create_server(("127.0.0.1", 0))
    client = socket.create_connection(server.getsockname())
    accepted, _ = server.accept()
    client.send(b"waits")
    yield
    print(accepted.recv(100))
    accepted.send(b"back")
    print(client.recv(100))
    client.close()
    print(accepted.recv(100))


@state
def connection_between_processes():
    server = socket.create_server(("127.0.0.1", 0))

    def child():
        peer = socket.create_connection(server.getsockname())
        peer.send(peer.recv(100).upper())
    child = fork(child)
    accepted, _ = server.accept()
    sleeps(child)
    yield
    accepted.send(b"question")
    print(accepted.recv(100))


@state
def netlink_socket():
    own = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0)
    own.bind((0, 0))
    yield
    own.send(struct.pack("IHHII", 17, 18, 0x301, 1, 0) + bytes(4))
    print(struct.unpack_from("IH", own.recv(65536))[1])


@state
def queued_netlink_response():
    own = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0)
    own.bind((0, 0))
    own.send(struct.pack("IHHII", 17, 18, 0x301, 5, 0) + bytes(4))
    yield
    own.settimeout(1)
    kind, _, sequence = struct.unpack_from("HHI", attempt(own.recv, 65536), 4)
    print(kind, sequence)


@state
def netlink_subscription():
    own = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0)
    own.bind((0, 1))
    yield
    own.setblocking(False)
    print(own.getsockname()[1], attempt(own.recv, 10))


@state
def kernel_events():
    # The socket that libudev opens.
    own = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 15)
    own.bind((0, 2))
    yield
    print(own.getsockname()[1])


@state
def af_alg_socket():
    own = attempt(socket.socket, socket.AF_ALG, socket.SOCK_SEQPACKET)
    if isinstance(own, str):
        print(own)
    else:
        print(attempt(own.bind, ("hash", "sha256")))
    yield
    if not isinstance(own, str):
        operation, _ = own.accept()
        operation.send(b"abc")
        print(operation.recv(100).hex())


@state
def ping_socket():
    # Outside a job, the host's ping_group_range decides who may open one.
    own = attempt(socket.socket, socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP)
    yield
    print(isinstance(own, str) or own.sendto(struct.pack("BBHHH", 8, 0, 0, 0, 1), ("127.0.0.1", 0)) == 8)


@state
def raw_socket():
    own = attempt(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    print(own if isinstance(own, str) else "there")
    yield
    print(isinstance(own, str) or own.sendto(struct.pack("BBHHH", 8, 0, 0, 0, 1), ("127.0.0.1", 0)))


@state
def setting_of_the_network():
    with open("/proc/sys/net/ipv4/ip_unprivileged_port_start", "w") as file:
        file.write("80")
    with open("/proc/sys/net/ipv4/ping_group_range", "w") as file:
        file.write("0 100")
    look = lambda: print([open(f"/proc/sys/net/ipv4/{name}").read() for name in ("ip_unprivileged_port_start", "ping_group_range")])
    look()
    yield
    look()


@state
def long_setting_of_the_network():
    path = "/proc/sys/net/ipv4/ip_local_reserved_ports"
    with open(path, "w") as file:
        file.write(",".join(str(port) for port in range(20000, 20400, 2)))
    yield
    print(os.read(os.open(path, os.O_RDONLY), 4096))


class Ring:
    """Captures numbered frames on the loopback device through a ring of eight slots."""

    KIND = 0x88B6

    def __init__(self, version, timeout_ms=1):
        self.version, self.slot, self.sent = version, 0, 0
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        # PACKET_VERSION, PACKET_RX_RING
        self.socket.setsockopt(263, 10, version - 1)
        self.socket.setsockopt(263, 5, struct.pack("7I", 4096, 8, 4096, 8, timeout_ms, 0, 0))
        self.memory = (ctypes.c_char * 32768).from_address(libc.mmap(None, 32768, 3, mmap.MAP_SHARED, self.socket.fileno(), 0))
        self.socket.bind(("lo", self.KIND))

    def send(self, count, size=3000):
        """Sends frames. At the default size, only one fits in a slot."""
        for self.sent in range(self.sent + 1, self.sent + 1 + count):
            self.socket.send(struct.pack("!12xHI", self.KIND, self.sent).ljust(size))

    def read(self, count):
        field = lambda kind, at: struct.unpack_from(kind, self.memory, at)[0]
        numbers = []
        while len(numbers) < count:
            at = self.slot * 4096
            status = at + (8 if self.version == 3 else 0)
            if not until(lambda: field("I", status) & 1):
                break
            packets, at = (field("I", at + 12), at + field("I", at + 16)) if self.version == 3 else (1, at)
            for _ in range(packets):
                numbers.append(field("!I", at + field("H", at + {1: 16, 2: 12, 3: 24}[self.version]) + 14))
                at += field("I", at)
            struct.pack_into("I", self.memory, status, 0)
            self.slot = (self.slot + 1) % 8
        print(numbers)


def ring_at(version, read, unread):
    ring = Ring(version)
    ring.send(read)
    ring.read(read)
    ring.send(unread)
    yield
    ring.read(min(unread, 8))
    for _ in range(3):
        ring.send(5)
        ring.read(5)


@state
def ring_of_frames_that_were_read():
    yield from ring_at(1, read=3, unread=0)


@state
def ring_of_frames():
    yield from ring_at(2, read=6, unread=4)


@state
def full_ring_of_frames():
    yield from ring_at(2, read=3, unread=10)


@state
def new_ring_of_blocks():
    yield from ring_at(3, read=0, unread=0)


@state
def ring_of_blocks():
    yield from ring_at(3, read=6, unread=4)


@state
def full_ring_of_blocks():
    yield from ring_at(3, read=3, unread=10)


@state
def ring_of_blocks_that_was_never_read():
    yield from ring_at(3, read=0, unread=10)


@state
def ring_with_half_a_block():
    ring = Ring(3, timeout_ms=60000)
    ring.send(3, size=500)
    yield
    ring.send(2)
    ring.read(4)


@state
def empty_datagram_that_was_peeked_at():
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    udp.bind(("127.0.0.1", 4711))
    for message in (b"", b"a", b""):
        udp.sendto(message, ("127.0.0.1", 4711))
    print(udp.recv(9, socket.MSG_PEEK))
    yield
    print([attempt(udp.recv, 9, socket.MSG_DONTWAIT) for _ in range(4)])


@state
def datagram_sockets_with_unusual_binds():
    FREEBIND = 15
    free, device, undone = (socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(3))
    free.setsockopt(socket.IPPROTO_IP, FREEBIND, 1)
    free.bind(("192.0.2.7", 4711))
    free.setsockopt(socket.IPPROTO_IP, FREEBIND, 0)
    device.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    device.bind(("", 4712))
    undone.connect(("127.0.0.1", 4712))
    libc.connect(undone.fileno(), bytes(16), 16)
    yield
    print(free.getsockname(), device.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16), undone.getsockname(), attempt(undone.getpeername))


@state
def port_that_was_shared_and_is_no_longer():
    ends = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(3)]
    for end in ends:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        end.bind(("127.0.0.1", 4711))
    for end in ends:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    yield
    print([(end.getsockname(), end.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)) for end in ends])


@state
def netlink_sockets_with_numbers():
    GENERIC = 16
    ends = [socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, family) for family in (socket.NETLINK_ROUTE, socket.NETLINK_ROUTE, GENERIC)]
    for end, number in zip(ends, (0, 0, 4711)):
        end.bind((number, 0))
    before = [end.getsockname() for end in ends]
    yield
    print([end.getsockname() for end in ends] == before)


@state
def datagrams_to_several_addresses_of_a_shared_port():
    ends = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2)]
    for end in ends:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        end.bind(("", 4711))
    for address in ("127.0.0.1", "127.0.0.2"):
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(address.encode(), (address, 4711))
    yield
    print([[attempt(end.recv, 99, socket.MSG_DONTWAIT) for _ in range(2)] for end in ends])


@state
def write_only_options_of_ipv6():
    IPV6_MTU = 24
    server, client, astray = datagram("::1"), datagram("::"), datagram("::")
    client.setsockopt(socket.IPPROTO_IPV6, IPV6_MTU, 1300)
    client.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_DONTFRAG, 1)
    # No interface has this index.
    astray.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, bytes(16) + struct.pack("i", 999))
    yield
    print([attempt(client.sendto, bytes(length), server.getsockname()) for length in (1252, 1253)])
    print(attempt(astray.sendto, b"x", ("ff02::1", 9)) in ("ENODEV", "ENETUNREACH"))


@state
def empty_datagram_that_was_peeked_at():
    SO_PEEK_OFF = 42
    server, client = datagram(), datagram()
    for message in (b"one", b"", b"three"):
        client.sendto(message, server.getsockname())
    server.setsockopt(socket.SOL_SOCKET, SO_PEEK_OFF, 3)
    print(server.recv(100, socket.MSG_PEEK))
    yield
    print([server.recv(100) for _ in range(3)])


@state
def traffic_control():
    tc = lambda *words: subprocess.run(["/usr/sbin/tc", "qdisc", *words], check=True, capture_output=True).stdout
    tc("add", "dev", "lo", "root", "pfifo")
    yield
    print(b"pfifo" in tc("show", "dev", "lo"))


def workers(count=4):
    """Binds a SO_REUSEPORT group, in the reverse order of its fds."""
    group = [socket.socket(*UDP) for _ in range(count)][::-1]
    for own in group:
        own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        own.bind(("", 4433))
    return group


def receiver(group, message):
    """Sends a message from a new port, and returns the index of the socket that receives it."""
    with datagram() as client:
        client.sendto(message, ("127.0.0.1", 4433))
    own = select.select(group, [], [], 5)[0][0]
    own.recv(100)
    return group.index(own)


@state
def reuseport_group_with_queued_datagrams():
    group, clients = workers(), [datagram() for _ in range(100)]
    for client in clients:
        client.sendto(b"x", ("127.0.0.1", 4433))
    first = [own.recvfrom(1, socket.MSG_PEEK) for own in group]
    yield
    print([own.recvfrom(1, socket.MSG_PEEK) for own in group] == first)
    print(sum(attempt(own.recv, 1, socket.MSG_DONTWAIT) == b"x" for own in group for _ in clients))
    print(sorted({receiver(group, b"x") for _ in range(200)}))


@state
def reuseport_program():
    SO_ATTACH_REUSEPORT_CBPF = 51
    group = workers()
    # The first byte selects the socket, as a QUIC connection ID does: `ldb [0]`, `ret a`.
    code = ctypes.create_string_buffer(struct.pack("HBBIHBBI", 0x30, 0, 0, 0, 0x16, 0, 0, 0))
    group[0].setsockopt(socket.SOL_SOCKET, SO_ATTACH_REUSEPORT_CBPF, struct.pack("HP", 2, ctypes.addressof(code)))
    datagram().sendto(b"\2queued", ("127.0.0.1", 4433))
    yield
    print(attempt(group[2].recv, 100, socket.MSG_DONTWAIT), [receiver(group, bytes([index])) for index in (3, 1, 0, 2) * 3])
