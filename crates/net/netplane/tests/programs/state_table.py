"""Prints the result of every call on a TCP socket in every socket state: one line for each state and call.

    state_table.py WORD...

Words: `v4`, `v6`; `blocking`, `nonblocking`; `epoll`, to keep an epoll instance open; names of states and of calls.
An omitted category selects all of its values.

With NETPLANE_SWAP set, all sockets are frozen and thawed between coming into their state and the call: see `examples/netplane.rs`.

A line has the state, the call, the result (a number or the errno's name), `waits` when the call was still waiting after a while, `SIGPIPE`
when it raised that, and the events that poll(2) shows afterwards. The program runs natively and in a job, and both must print the same.
Everything happens on the loopback interface, so both runs have the same peer: themselves.
"""
import ctypes
import errno
import fcntl
import json
import os
import resource
import select
import signal
import socket
import struct
import sys
import threading
import time

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.recvfrom.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p]
LIBC.sendto.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_void_p, ctypes.c_uint]
# A call that is still waiting when no other has returned for this long counts as blocked.
TIMEOUT_SECONDS = 0.6
SETTLE_SECONDS = 0.15
# Time until a connect with a 300 ms timeout fails: the kernel checks the timeout when it sends the third SYN.
TIME_OUT_SECONDS = 3.5
# Number of table cells whose sockets are open at once.
BATCH = 400
SWAP = "NETPLANE_SWAP" in os.environ
if SWAP:
    # All new fds must fit in one SCM_RIGHTS message.
    BATCH = 60
RESET = struct.pack("ii", 1, 0)
TCP_INQ, SIOCOUTQ, SIOCOUTQNSD, SIOCATMARK, FIONREAD = 36, 0x5411, 0x894B, 0x8905, 0x541B


class Place:
    """One family's loopback address, with the listeners that the states need."""

    def __init__(self, family):
        self.family = family
        self.host = "127.0.0.1" if family == socket.AF_INET else "::1"
        self.server = self.listener(4096)
        # The destination of connect calls. Its connections are never accepted.
        self.target = self.listener(4096)
        # A port that refuses connections: bound, so that no connection takes it as its own.
        self.closed = self.bound()
        self.full = self.listener(0)
        self.crowd = []
        while True:
            sock = self.new()
            sock.setblocking(False)
            sock.connect_ex(self.full.getsockname())
            self.crowd.append(sock)
            if not events(sock, select.POLLOUT, 200):
                break

    def new(self):
        return socket.socket(self.family)

    def bound(self):
        sock = self.new()
        sock.bind((self.host, 0))
        return sock

    def listener(self, backlog=16):
        sock = self.bound()
        sock.listen(backlog)
        return sock

    def connected(self):
        client = self.new()
        client.connect(self.server.getsockname())
        return client, self.server.accept()[0]


def events(sock, wanted=select.POLLIN | select.POLLOUT | select.POLLRDHUP | select.POLLPRI, timeout=0):
    poll = select.poll()
    poll.register(sock, wanted)
    return dict(poll.poll(timeout)).get(sock.fileno(), 0)


def names_of(found, prefix="POLL"):
    names = ["IN", "PRI", "OUT", "ERR", "HUP", "RDHUP"]
    return "|".join(name for name in names if found & getattr(select, prefix + name)) or "0"


# The states. Each function returns the socket, and what has to stay open beside it.
STATES = {}


def state(function):
    STATES[function.__name__] = function
    return function


@state
def new(place):
    return [place.new()]


@state
def bound(place):
    return [place.bound()]


@state
def listening(place):
    return [place.listener()]


@state
def listening_with_a_connection(place):
    server, client = place.listener(), place.new()
    client.connect(server.getsockname())
    return [server, client]


@state
def stopped_listening(place):
    server = place.listener()
    server.shutdown(socket.SHUT_RD)
    return [server]


@state
def connecting(place):
    sock = place.new()
    sock.setblocking(False)
    sock.connect_ex(place.full.getsockname())
    return [sock]


@state
def refused(place):
    """The program hasn't seen the error yet."""
    sock = place.new()
    sock.setblocking(False)
    sock.connect_ex(place.closed.getsockname())
    events(sock, select.POLLOUT, 2000)
    return [sock]


@state
def refused_and_told(place):
    sock, = refused(place)
    sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return [sock]


@state
def refused_while_waiting(place):
    sock = place.new()
    sock.connect_ex(place.closed.getsockname())
    return [sock]


@state
def connected(place):
    return place.connected()


@state
def accepted(place):
    client, peer = place.connected()
    return peer, client


@state
def connected_after_a_failure(place):
    sock, = refused_while_waiting(place)
    sock.connect(place.server.getsockname())
    return sock, place.server.accept()[0]


@state
def connected_without_waiting(place):
    sock = place.new()
    sock.setblocking(False)
    sock.connect_ex(place.server.getsockname())
    events(sock, select.POLLOUT, 2000)
    return sock, place.server.accept()[0]


@state
def data_unread(place):
    client, peer = place.connected()
    peer.sendall(b"hello")
    return client, peer


@state
def write_shut(place):
    client, peer = place.connected()
    client.shutdown(socket.SHUT_WR)
    return client, peer


@state
def write_shut_data_unread(place):
    client, peer = write_shut(place)
    peer.sendall(b"hello")
    return client, peer


@state
def read_shut(place):
    client, peer = place.connected()
    client.shutdown(socket.SHUT_RD)
    return client, peer


@state
def read_shut_then_data(place):
    client, peer = read_shut(place)
    peer.sendall(b"hello")
    return client, peer


@state
def both_shut(place):
    client, peer = place.connected()
    client.shutdown(socket.SHUT_RDWR)
    return client, peer


@state
def peer_shut(place):
    client, peer = place.connected()
    peer.shutdown(socket.SHUT_WR)
    return client, peer


@state
def peer_shut_data_unread(place):
    client, peer = place.connected()
    peer.sendall(b"hello")
    peer.shutdown(socket.SHUT_WR)
    return client, peer


@state
def both_ended(place):
    client, peer = peer_shut(place)
    events(client, select.POLLRDHUP, 2000)
    client.shutdown(socket.SHUT_WR)
    return client, peer


@state
def peer_closed(place):
    client, peer = place.connected()
    peer.close()
    return [client]


@state
def written_after_peer_closed(place):
    client, = peer_closed(place)
    events(client, select.POLLRDHUP, 2000)
    client.send(b"x")
    return [client]


@state
def reset(place):
    client, peer = place.connected()
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    peer.close()
    return [client]


@state
def reset_data_unread(place):
    client, peer = data_unread(place)
    events(client, select.POLLIN, 2000)
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    peer.close()
    return [client]


@state
def reset_and_told(place):
    client, = reset(place)
    events(client, select.POLLRDHUP, 2000)
    client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return [client]


@state
def reset_and_read(place):
    client, = reset(place)
    events(client, select.POLLRDHUP, 2000)
    LIBC.recvfrom(client.fileno(), ctypes.create_string_buffer(1), 1, 0, None, None)
    return [client]


@state
def dissolved(place):
    """With connect(AF_UNSPEC); the peer got a reset."""
    client, peer = place.connected()
    LIBC.connect(client.fileno(), bytes(16), 16)
    client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return client, peer


@state
def timed_out(place):
    """A connection attempt timed out."""
    sock = place.new()
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 300)
    sock.connect_ex(place.full.getsockname())
    return [sock]


# The calls. Each function gets the socket and its `Place`.
CALLS = {}


def call(function):
    CALLS[function.__name__] = function
    return function


def result_of(function, *arguments):
    """The C function's return value, or the errno's name."""
    result = function(*arguments)
    return str(result) if result >= 0 else errno.errorcode[ctypes.get_errno()]


def receive(sock, flags=0, length=10):
    buffer = ctypes.create_string_buffer(max(length, 1))
    result = result_of(LIBC.recvfrom, sock.fileno(), buffer, length, flags, None, None)
    return f"{result} {buffer.raw[:int(result)]}" if result.isdigit() else result


def send(sock, flags=0, data=b"x", address=None):
    return result_of(LIBC.sendto, sock.fileno(), data, len(data), flags, address, len(address) if address else 0)


def sockaddr(sock):
    host, port = sock.getsockname()[:2]
    head = struct.pack("=H", sock.family) + struct.pack("!H", port)
    packed = socket.inet_pton(sock.family, host)
    return head + packed + bytes(8) if sock.family == socket.AF_INET else head + bytes(4) + packed + bytes(4)


def ioctl_int(sock, request):
    number = ctypes.c_int(-7)
    result = result_of(LIBC.ioctl, sock.fileno(), ctypes.c_ulong(request), ctypes.byref(number))
    return f"{result} {number.value}"


def option(sock, level, name, length=4):
    buffer, size = ctypes.create_string_buffer(256), ctypes.c_uint(length)
    result = result_of(LIBC.getsockopt, sock.fileno(), level, name, buffer, ctypes.byref(size))
    return f"{result} {size.value} {buffer.raw[:size.value].hex()}" if result == "0" else result


def set_option(sock, level, name, value):
    packed = ctypes.c_int(value)
    return result_of(LIBC.setsockopt, sock.fileno(), level, name, ctypes.byref(packed), 4)


def name_of(function, sock):
    buffer, size = ctypes.create_string_buffer(64), ctypes.c_uint(64)
    result = result_of(function, sock.fileno(), buffer, ctypes.byref(size))
    if result != "0":
        return result
    start, length = (4, 4) if sock.family == socket.AF_INET else (8, 16)
    port = "no port" if buffer.raw[2:4] == bytes(2) else "a port"
    return f"{size.value} {socket.inet_ntop(sock.family, buffer.raw[start:start + length])} {port}"


call_names = {
    "read": lambda sock, place: result_of(LIBC.read, sock.fileno(), ctypes.create_string_buffer(10), 10),
    "write": lambda sock, place: result_of(LIBC.write, sock.fileno(), b"x", 1),
    "recv": lambda sock, place: receive(sock),
    "recv_nothing": lambda sock, place: receive(sock, 0, 0),
    "recv_peek": lambda sock, place: receive(sock, socket.MSG_PEEK),
    "recv_dontwait": lambda sock, place: receive(sock, socket.MSG_DONTWAIT),
    "recv_waitall": lambda sock, place: receive(sock, socket.MSG_WAITALL),
    "recv_peek_waitall": lambda sock, place: receive(sock, socket.MSG_PEEK | socket.MSG_WAITALL),
    "recv_trunc": lambda sock, place: receive(sock, socket.MSG_TRUNC, 3).split()[0],
    "recv_oob": lambda sock, place: receive(sock, socket.MSG_OOB),
    "recv_errqueue": lambda sock, place: receive(sock, socket.MSG_ERRQUEUE),
    "send": lambda sock, place: send(sock),
    "send_nothing": lambda sock, place: send(sock, 0, b""),
    "send_nosignal": lambda sock, place: send(sock, socket.MSG_NOSIGNAL),
    "send_dontwait": lambda sock, place: send(sock, socket.MSG_DONTWAIT),
    "send_more": lambda sock, place: send(sock, socket.MSG_MORE),
    "send_oob": lambda sock, place: send(sock, socket.MSG_OOB),
    "sendto": lambda sock, place: send(sock, 0, b"x", sockaddr(place.target)),
    "connect": lambda sock, place: result_of(LIBC.connect, sock.fileno(), *with_length(sockaddr(place.target))),
    "connect_refused": lambda sock, place: result_of(LIBC.connect, sock.fileno(), *with_length(sockaddr(place.closed))),
    "connect_unspec": lambda sock, place: result_of(LIBC.connect, sock.fileno(), bytes(16), 16),
    "bind": lambda sock, place: result_of(LIBC.bind, sock.fileno(), *with_length(any_port(place))),
    "listen": lambda sock, place: result_of(LIBC.listen, sock.fileno(), 5),
    "shutdown_read": lambda sock, place: result_of(LIBC.shutdown, sock.fileno(), socket.SHUT_RD),
    "shutdown_write": lambda sock, place: result_of(LIBC.shutdown, sock.fileno(), socket.SHUT_WR),
    "shutdown_both": lambda sock, place: result_of(LIBC.shutdown, sock.fileno(), socket.SHUT_RDWR),
    "shutdown_wrong": lambda sock, place: result_of(LIBC.shutdown, sock.fileno(), 7),
    "getsockname": lambda sock, place: name_of(LIBC.getsockname, sock),
    "getpeername": lambda sock, place: name_of(LIBC.getpeername, sock),
    "get_error": lambda sock, place: option(sock, socket.SOL_SOCKET, socket.SO_ERROR),
    "get_acceptconn": lambda sock, place: option(sock, socket.SOL_SOCKET, socket.SO_ACCEPTCONN),
    "get_type": lambda sock, place: option(sock, socket.SOL_SOCKET, socket.SO_TYPE),
    "get_linger": lambda sock, place: option(sock, socket.SOL_SOCKET, socket.SO_LINGER, 8),
    "get_lowat": lambda sock, place: option(sock, socket.SOL_SOCKET, socket.SO_RCVLOWAT),
    "get_nodelay": lambda sock, place: option(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY),
    "get_state": lambda sock, place: option(sock, socket.IPPROTO_TCP, socket.TCP_INFO, 1),
    "get_mtu": lambda sock, place: option(sock, socket.IPPROTO_IP, 14),
    "set_nodelay": lambda sock, place: set_option(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    "set_keepalive": lambda sock, place: set_option(sock, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    "set_reuseaddr": lambda sock, place: set_option(sock, socket.SOL_SOCKET, socket.SO_REUSEADDR, 1),
    "set_lowat": lambda sock, place: set_option(sock, socket.SOL_SOCKET, socket.SO_RCVLOWAT, 6),
    "set_v6only": lambda sock, place: set_option(sock, socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1),
    "set_unknown": lambda sock, place: set_option(sock, socket.IPPROTO_TCP, 250, 1),
    "fionread": lambda sock, place: ioctl_int(sock, FIONREAD),
    "siocoutq": lambda sock, place: ioctl_int(sock, SIOCOUTQ),
    "siocoutqnsd": lambda sock, place: ioctl_int(sock, SIOCOUTQNSD),
    "siocatmark": lambda sock, place: ioctl_int(sock, SIOCATMARK),
    "lseek": lambda sock, place: result_of(LIBC.lseek, sock.fileno(), 0, 1),
    "poll": lambda sock, place: names_of(events(sock)),
    "poll_read_only": lambda sock, place: names_of(events(sock, select.POLLIN)),
}
CALLS.update(call_names)


def with_length(address):
    return address, len(address)


def any_port(place):
    address = sockaddr(place.target)
    return address[:2] + bytes(2) + address[4:]


@call
def accept(sock, place):
    result = result_of(LIBC.accept4, sock.fileno(), None, None, 0)
    if result.isdigit():
        os.close(int(result))
        return "a descriptor"
    return result


@call
def select_all(sock, place):
    return " ".join("yes" if found else "no" for found in select.select([sock], [sock], [sock], 0))


@call
def epoll_level(sock, place):
    with select.epoll() as epoll:
        epoll.register(sock, select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP)
        return ", ".join(names_of(dict(epoll.poll(0)).get(sock.fileno(), 0), "EPOLL") for _ in range(2))


@call
def epoll_edge(sock, place):
    with select.epoll() as epoll:
        epoll.register(sock, select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP | select.EPOLLET)
        return ", ".join(names_of(dict(epoll.poll(0)).get(sock.fileno(), 0), "EPOLL") for _ in range(2))


@call
def send_twice(sock, place):
    """Shows how the first call affects the second."""
    return f"{send(sock, socket.MSG_DONTWAIT)}, {send(sock, socket.MSG_DONTWAIT)}"


@call
def recv_then_send(sock, place):
    return f"{receive(sock, socket.MSG_DONTWAIT)}, {send(sock, socket.MSG_DONTWAIT)}"


@call
def recv_three_times(sock, place):
    return ", ".join(receive(sock, socket.MSG_DONTWAIT, 4) for _ in range(3))


@call
def connect_twice(sock, place):
    address = with_length(sockaddr(place.target))
    return ", ".join(result_of(LIBC.connect, sock.fileno(), *address) for _ in range(2))


@call
def duplicate_and_close(sock, place):
    again = os.dup(sock.fileno())
    result = f"{result_of(LIBC.write, again, b'x', 1)}"
    os.close(again)
    return result


class Cell:
    """One call in one state."""

    def __init__(self, place, state, call):
        self.place, self.state, self.call = place, state, call
        self.result, self.waited, self.signalled = "", False, False

    def prepare(self, blocking):
        self.socket, *self.beside = STATES[self.state](self.place)
        self.socket.setblocking(blocking)

    def run(self):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])
        self.result = CALLS[self.call](self.socket, self.place)
        self.signalled = signal.sigtimedwait([signal.SIGPIPE], 0) is not None

    def finish(self):
        after = names_of(events(self.socket))
        notes = "".join([" waits" if self.waited else "", " SIGPIPE" if self.signalled else ""])
        print(f"{self.state:28} {self.call:20} {self.result}{notes}; {after}", flush=True)
        for sock in (self.socket, *self.beside):
            sock.close()


def run_all(cells, blocking):
    for number, cell in enumerate(cells):
        cell.prepare(blocking)
        if number % 16 == 15:
            # A high socket creation rate disables native sockets: see `bridge::native`.
            time.sleep(0.1)
    time.sleep(max(SETTLE_SECONDS, TIME_OUT_SECONDS if any(cell.state == "timed_out" for cell in cells) else 0))
    if SWAP:
        swap()
    if not blocking:
        for cell in cells:
            cell.run()
    else:
        wait_for_all(cells)
    time.sleep(SETTLE_SECONDS)
    for cell in cells:
        cell.finish()


def swap():
    """Puts the thawed sockets in place of all others."""
    control = socket.socket(fileno=os.dup(0))
    control.sendall(b"f")
    text, descriptors, _, _ = socket.recv_fds(control, 1 << 16, 250)
    for number, index in json.loads(text).items():
        fcntl.fcntl(descriptors[index], fcntl.F_SETFL, fcntl.fcntl(int(number), fcntl.F_GETFL))
        os.dup2(descriptors[index], int(number), inheritable=False)
    for descriptor in descriptors:
        os.close(descriptor)
    control.sendall(b"k")
    control.recv(1)
    control.close()


def wait_for_all(cells):
    """Each call has its own thread, and the calls that stay blocked are interrupted together."""
    threads = [(cell, threading.Thread(target=cell.run, daemon=True)) for cell in cells]
    for _, thread in threads:
        thread.start()
    left, since = len(threads), time.monotonic()
    while left and time.monotonic() < since + TIMEOUT_SECONDS:
        time.sleep(0.02)
        now = sum(thread.is_alive() for _, thread in threads)
        if now < left:
            left, since = now, time.monotonic()
    waiting = [(cell, thread) for cell, thread in threads if thread.is_alive()]
    for cell, thread in waiting:
        cell.waited = True
        # A call that is restarted after a signal is interrupted again.
        while thread.is_alive():
            signal.pthread_kill(thread.ident, signal.SIGUSR1)
            thread.join(0.02)


def chosen(words, known):
    return [name for name in known if name in words] or list(known)


def main(words):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    signal.signal(signal.SIGUSR1, lambda *_: None)
    signal.siginterrupt(signal.SIGUSR1, True)
    watcher = select.epoll() if "epoll" in words else None
    for family in chosen(words, ["v4", "v6"]):
        place = Place(socket.AF_INET if family == "v4" else socket.AF_INET6)
        for mode in chosen(words, ["nonblocking", "blocking"]):
            print(f"{family} {mode}")
            cells = [Cell(place, state, call) for state in chosen(words, STATES) for call in chosen(words, CALLS)]
            for at in range(0, len(cells), BATCH):
                run_all(cells[at:at + BATCH], mode == "blocking")
    if watcher:
        watcher.close()


if __name__ == "__main__":
    main(sys.argv[1:])
