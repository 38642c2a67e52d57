"""Every socket option that the kernel accepts, on every kind of socket."""

import ctypes
import errno
import socket
import struct
from socket import AF_INET, AF_INET6, AF_PACKET, AF_UNIX, IPPROTO_IP, IPPROTO_IPV6, IPPROTO_UDP, SOCK_DGRAM, SOCK_RAW, SOL_SOCKET

from frame import attempt, libc, state

SOL_RAW, SOL_PACKET, SOL_NETLINK, SOCK_PACKET = 255, 263, 270, 10
SO_PEERNAME, SO_PEEK_OFF, SO_LOCK_FILTER, SO_BUF_LOCK = 28, 42, 44, 72
NAMES = range(1, 105)
# Reading these has a side effect or takes a pointer, or their value identifies one kernel object: SO_ERROR, SO_PEERCRED,
# SO_GET_FILTER, SO_MEMINFO, SO_COOKIE, SO_NETNS_COOKIE, SO_PEERPIDFD; PACKET_STATISTICS.
UNREAD = {(SOL_SOCKET, name) for name in (4, 17, 26, 55, 57, 71, 77)} | {(SOL_PACKET, 6)}
# Setting these takes a pointer or a descriptor, or changes more than the socket: socket filters; netfilter; IP_ROUTER_ALERT,
# IPV6_ADDRFORM, IPV6_ROUTER_ALERT; PACKET_FANOUT.
UNSET = {(SOL_SOCKET, name) for name in (26, 50, 51, 52)} | {(IPPROTO_IP, name) for name in (5, *range(64, 105))}
UNSET |= {(IPPROTO_IPV6, name) for name in (1, 22, 64, 65)} | {(SOL_PACKET, 18)}
# Each value is tried until one changes what the socket reports. The long ones are a time-out, IP options and an IPv6 options header.
VALUES = [struct.pack("i", number) for number in (1, 0, 2, 1400)]
VALUES += [struct.pack("ll", 7, 0), struct.pack("ii", 1, 1), b"lo\0", bytes([0, 0, 1, 4, 0, 0, 0, 0])]


def get(own, level, name, room=64):
    value, length = ctypes.create_string_buffer(room), ctypes.c_int(room)
    if libc.getsockopt(own.fileno(), level, name, value, ctypes.byref(length)) == -1:
        return errno.errorcode[ctypes.get_errno()]
    return value.raw[: length.value].hex()


def with_each_option(make, levels, without=()):
    """Returns one socket for each option that can be changed, keyed by option."""
    sockets = {}
    for level in levels:
        for name in NAMES:
            if (level, name) in UNSET or (level, name) in UNREAD or (level, name) in without:
                continue
            own = make()
            fresh = get(own, level, name)
            is_set = lambda value: attempt(own.setsockopt, level, name, value) is None and get(own, level, name) != fresh
            if any(map(is_set, VALUES)):
                sockets[level, name] = own
    return sockets


def unchanged(levels, *makers):
    sockets = [(index, *item) for index, make in enumerate(makers) for item in with_each_option(make, levels).items()]
    changeable = {option for _, option, _ in sockets}
    # Options of one level can depend on each other.
    read_level = lambda own, level: {other: get(own, *other) for other in changeable if other[0] == level}
    before = [read_level(own, level) for _, (level, _), own in sockets]
    print(len(sockets) > 20 * len(makers))
    yield
    for (index, option, own), old in zip(sockets, before):
        for read, new in read_level(own, option[0]).items():
            if new != old[read]:
                print(f"socket {index} with {option}: {read} was {old[read]} and is {new}")


def of(*arguments):
    return lambda: socket.socket(*arguments)


@state
def udp():
    yield from unchanged([SOL_SOCKET, IPPROTO_IP, IPPROTO_UDP], of(AF_INET, SOCK_DGRAM))


@state
def udp_over_ipv6():
    yield from unchanged([SOL_SOCKET, IPPROTO_IP, IPPROTO_IPV6, IPPROTO_UDP], of(AF_INET6, SOCK_DGRAM))


@state
def raw_ip():
    yield from unchanged([IPPROTO_IP, SOL_RAW], *(of(AF_INET, SOCK_RAW, protocol) for protocol in (1, 17, 255)))


@state
def raw_ipv6():
    yield from unchanged([IPPROTO_IPV6, SOL_RAW], *(of(AF_INET6, SOCK_RAW, protocol) for protocol in (17, 58)))


@state
def packet():
    yield from unchanged([SOL_SOCKET, SOL_PACKET], of(AF_PACKET, SOCK_RAW, 0))


@state
def netlink():
    yield from unchanged([SOL_SOCKET, SOL_NETLINK], of(socket.AF_NETLINK, SOCK_RAW, 0))


@state
def unix():
    yield from unchanged([SOL_SOCKET], of(AF_UNIX, SOCK_DGRAM), lambda: socket.socketpair()[0])


@state
def ip_options_are_sent():
    sender, receiver = socket.socket(AF_INET, SOCK_RAW, 253), socket.socket(AF_INET, SOCK_RAW, 253)
    receiver.settimeout(5)
    # Record route, with room for one address.
    sender.setsockopt(IPPROTO_IP, socket.IP_OPTIONS, bytes([7, 7, 4, 0, 0, 0, 0, 0]))
    yield
    sender.sendto(b"data", ("127.0.0.1", 0))
    print(receiver.recv(100)[20:])


@state
def raw_udp_that_is_connected():
    own, server = socket.socket(AF_INET, SOCK_RAW, IPPROTO_UDP), socket.socket(AF_INET, SOCK_DGRAM)
    server.bind(("127.0.0.1", 4000))
    server.settimeout(5)
    own.connect(("127.0.0.1", 0))
    own.send(struct.pack("!HHHH", 9, 4000, 14, 0) + b"before")
    yield
    own.send(struct.pack("!HHHH", 9, 4000, 13, 0) + b"after")
    print(server.recv(10), server.recv(10))


@state
def obsolete_packet_socket():
    protocol = socket.htons(0x88B6)
    unbound, bound = (socket.socket(family, SOCK_PACKET, protocol) for family in (AF_INET, AF_PACKET))
    print(libc.bind(bound.fileno(), struct.pack("H14s", AF_PACKET, b"lo"), 16))
    yield
    name, length = ctypes.create_string_buffer(16), ctypes.c_int(16)
    libc.getsockname(bound.fileno(), name, ctypes.byref(length))
    print(name.raw)
    socket.socket(AF_PACKET, SOCK_RAW, 0).sendto(bytes(12) + b"\x88\xb6data", ("lo", 0x88B6))
    for own in (unbound, bound):
        own.settimeout(5)
        print(attempt(own.recv, 100))


@state
def filter_that_is_locked():
    own = socket.socket(AF_INET, SOCK_DGRAM)
    code = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 100))
    own.setsockopt(SOL_SOCKET, 26, struct.pack("HP", 1, ctypes.addressof(code)))
    own.setsockopt(SOL_SOCKET, SO_LOCK_FILTER, 1)
    yield
    print(attempt(own.setsockopt, SOL_SOCKET, 27, 0), get(own, SOL_SOCKET, SO_LOCK_FILTER))


@state
def descriptors_that_wait_where_no_more_are_wanted():
    SO_PASSRIGHTS = 83
    one, other = socket.socketpair()
    socket.send_fds(one, [b"x"], [1])
    attempt(other.setsockopt, SOL_SOCKET, SO_PASSRIGHTS, 0)
    yield
    print(len(socket.recv_fds(other, 1, 1)[1]), attempt(socket.send_fds, one, [b"x"], [1]))


# A job's TCP is migd's, so these states also compare the values with those of Linux. Left out, as docs/reference/limits.md says: the buffer sizes,
# which Linux tunes; SO_INCOMING_CPU, which Linux updates; SO_ZEROCOPY; SO_RESERVE_MEM, which depends on the cgroup.
NOT_OF_TCP = {(SOL_SOCKET, name) for name in (7, 8, 49, 60, 73)}


def read_all(own):
    options = [(SOL_SOCKET, name) for name in NAMES]
    return {option: get(own, *option) for option in options if option not in UNREAD and option not in NOT_OF_TCP}


def connection(listener):
    client = socket.create_connection(listener.getsockname())
    return client, listener.accept()[0]


def tcp_options(make, use=lambda own: own):
    sockets = with_each_option(make, [SOL_SOCKET], NOT_OF_TCP)
    fresh = read_all(use(make()))
    sockets = {option: use(own) for option, own in sockets.items()}
    print(*fresh.items(), sep="\n")
    yield
    for option, own in sockets.items():
        print(option, [item for item in read_all(own).items() if item not in fresh.items()])


@state
def tcp_that_is_connected():
    listener, peers = socket.create_server(("127.0.0.1", 0)), []

    def make():
        client, server = connection(listener)
        peers.append(server)
        return client

    yield from tcp_options(make)


@state
def tcp_that_inherits_from_its_listener():
    peers = []

    def accept(listener):
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        client, server = connection(listener)
        peers.append(client)
        return server

    yield from tcp_options(socket.socket, accept)


@state
def tcp_peer_name_and_buffer_locks():
    listener = socket.create_server(("127.0.0.1", 4000))
    client, server = connection(listener)
    server.setsockopt(SOL_SOCKET, socket.SO_RCVBUF, 8192)
    client.setsockopt(SOL_SOCKET, SO_BUF_LOCK, 2)
    client.setsockopt(SOL_SOCKET, socket.SO_SNDBUF, 8192)
    yield
    print([get(client, SOL_SOCKET, SO_PEERNAME, room) for room in (4, 16, 17)], get(listener, SOL_SOCKET, SO_PEERNAME, 16))
    print([get(own, SOL_SOCKET, SO_BUF_LOCK) for own in (listener, client, server)])


@state
def tcp_peek_offset():
    client, server = connection(socket.create_server(("127.0.0.1", 0)))
    # Linux supports this option for TCP since 6.9.
    is_set = attempt(server.setsockopt, SOL_SOCKET, SO_PEEK_OFF, 0) is None
    client.send(b"abcdef")
    server.recv(2, socket.MSG_PEEK)
    yield
    print(not is_set or server.recv(2, socket.MSG_PEEK) == b"cd", server.recv(6))
