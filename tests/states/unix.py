"""Unix sockets: connections in every state, and the data and fds in flight on them."""

import array
import fcntl
import os
import select
import signal
import socket
import struct

from files import write
from frame import Waits, attempt, fork, pause_for_ever, sleeps, state, until

STREAM, DATAGRAM, PACKET = socket.SOCK_STREAM, socket.SOCK_DGRAM, socket.SOCK_SEQPACKET


def listener(name="socket", kind=STREAM, backlog=8):
    server = socket.socket(socket.AF_UNIX, kind)
    server.bind(name)
    server.listen(backlog)
    return server


def client(name="socket", kind=STREAM):
    socket_ = socket.socket(socket.AF_UNIX, kind)
    socket_.connect(name)
    return socket_


@state
def pair_with_data():
    one, other = socket.socketpair()
    one.send(b"there")
    other.send(b"back")
    yield
    print(other.recv(100), one.recv(100))
    one.send(b"again")
    print(other.recv(100))


@state
def pair_of_datagrams():
    one, other = socket.socketpair(type=DATAGRAM)
    for message in (b"one", b"", b"three"):
        one.send(message)
    yield
    print([other.recv(100) for _ in range(3)])


@state
def pair_of_packets():
    one, other = socket.socketpair(type=PACKET)
    for message in (b"one", b"two"):
        one.send(message)
    yield
    print(other.recv(2), other.recv(100))
    one.close()
    print(other.recv(100))


@state
def full_pair():
    one, other = socket.socketpair()
    one.setblocking(False)
    sent = 0
    while isinstance(length := attempt(one.send, b"x" * 1000), int):
        sent += length
    yield
    other.setblocking(False)
    received = 0
    while isinstance(data := attempt(other.recv, 10000), bytes):
        received += len(data)
    print(received == sent, attempt(one.send, b"x"))


@state
def half_closed():
    one, other = socket.socketpair()
    one.send(b"last")
    one.shutdown(socket.SHUT_WR)
    yield
    print(other.recv(100), other.recv(100), other.send(b"still"), one.recv(100), attempt(one.send, b"x"))


@state
def peer_closed():
    one, other = socket.socketpair()
    one.send(b"last")
    one.close()
    yield
    print(other.recv(100), other.recv(100), attempt(other.send, b"x"))


@state
def peer_closed_with_unread_data():
    one, other = socket.socketpair()
    other.send(b"never read")
    one.close()
    yield
    print(attempt(other.recv, 100), attempt(other.recv, 100))


@state
def listening():
    server = listener()
    yield
    peer = client()
    accepted, _ = server.accept()
    peer.send(b"hello")
    print(accepted.recv(100), server.getsockname(), peer.getpeername())


@state
def connected_by_name():
    server = listener()
    peer = client()
    accepted, _ = server.accept()
    look = lambda: print(accepted.getsockname(), peer.getpeername(), peer.getsockname())
    look()
    yield
    look()
    accepted.send(b"x")
    print(peer.recv(1))


@state
def abstract_name():
    server = listener("\0abstract")
    peer = client("\0abstract")
    yield
    accepted, _ = server.accept()
    peer.send(b"x")
    print(accepted.recv(1), server.getsockname())


@state
def autobound_name():
    one = socket.socket(socket.AF_UNIX, DATAGRAM)
    one.bind("")
    name = one.getsockname()
    yield
    other = socket.socket(socket.AF_UNIX, DATAGRAM)
    other.sendto(b"x", name)
    print(one.recv(1), one.getsockname() == name)


@state
def waiting_to_be_accepted():
    server = listener()
    clients = [client() for _ in range(3)]
    yield
    for number, peer in enumerate(clients):
        peer.send(b"%d" % number)
    print([server.accept()[0].recv(10) for _ in clients])


@state
def waiting_to_be_accepted_with_data():
    # A busy server: its clients have written, and some have closed, before it accepts.
    server = listener()
    clients = [client() for _ in range(4)]
    for number, peer in enumerate(clients):
        peer.send(b"request %d" % number)
    clients[1].shutdown(socket.SHUT_WR)
    clients[2].close()
    yield
    accepted = [server.accept()[0] for _ in clients]
    print([peer.recv(100) for peer in accepted])
    print(accepted[1].recv(10), accepted[2].recv(10))
    accepted[0].send(b"answer")
    print(clients[0].recv(100), attempt(accepted[2].send, b"x"))


@state
def client_that_has_gone_before_it_is_accepted():
    servers = [listener(f"socket{kind}", kind) for kind in (STREAM, PACKET)]
    for server in servers:
        with client(server.getsockname(), server.type) as peer:
            peer.send(b"last words")
    yield
    for server in servers:
        server.settimeout(2)
        accepted, _ = server.accept()
        print(accepted.recv(100), accepted.recv(100))


@state
def users_waiting_to_be_accepted():
    # The client has access through a supplementary group.
    os.chmod(".", 0o777)
    os.seteuid(5)
    server = listener()
    os.seteuid(0)
    os.chown("socket", 5, 9)
    os.chmod("socket", 0o660)
    os.setgroups([9])
    os.setegid(7)
    os.seteuid(8)
    peer = client()
    os.seteuid(0)
    yield
    for end in (server.accept()[0], peer, client()):
        print(struct.unpack("iII", end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1:])


@state
def proxy_waiting_to_be_accepted():
    # Clients with bound names, duplicated fds and epoll watches. There are more than the current backlog allows.
    server = listener("\0upstream")
    poll = select.epoll()
    clients = [socket.socket(socket.AF_UNIX) for _ in range(3)]
    for peer, name in zip(clients, ("\0one", "two", "\0three")):
        peer.bind(name)
        peer.connect("\0upstream")
        peer.sendall(name.encode() * 20000)
        peer.setblocking(False)
        poll.register(peer, select.EPOLLIN | select.EPOLLET)
    server.listen(1)
    copy = os.dup2(clients[0].fileno(), 50)
    cue, into = os.pipe()
    child = fork(lambda: os.write(copy, os.read(cue, 10)))
    yield
    print(poll.poll(0), os.get_inheritable(copy), os.get_blocking(copy), clients[0].get_inheritable())
    os.write(into, b"child")
    os.waitpid(child, 0)
    accepted = [server.accept() for _ in clients]
    for peer, (end, name) in zip(clients, accepted):
        request = end.recv(1 << 20)
        end.send(b"answer")
        print(name, len(request), request[-9:], poll.poll(1) == [(peer.fileno(), select.EPOLLIN)], peer.recv(10))


@state
def packets_waiting_to_be_accepted():
    server = listener(kind=PACKET)
    peer = client(kind=PACKET)
    peer.send(b"one")
    peer.send(b"two")
    yield
    accepted, _ = server.accept()
    print(accepted.recv(100), accepted.recv(100))


@state
def descriptors_waiting_to_be_accepted():
    server = listener()
    peer = client()
    file = os.open(write("file"), os.O_RDONLY)
    socket.send_fds(peer, [b"take"], [file])
    os.close(file)
    yield
    accepted, _ = server.accept()
    data, files, _, _ = socket.recv_fds(accepted, 100, 5)
    print(data, os.read(files[0], 4))


@state
def full_backlog():
    server = listener(backlog=1)
    clients = [client() for _ in range(2)]
    waits = Waits(client)
    yield
    print(waits.result)
    accepted = [server.accept()[0] for _ in range(3)]
    waits.end().send(b"in the end")
    print(accepted[2].recv(100))


@state
def file_in_flight():
    one, other = socket.socketpair()
    file = os.open(write("file"), os.O_RDONLY)
    os.read(file, 2)
    socket.send_fds(one, [b"take"], [file])
    os.close(file)
    yield
    data, files, _, _ = socket.recv_fds(other, 100, 5)
    print(data, os.read(files[0], 4))


@state
def file_in_flight_that_is_still_open():
    one, other = socket.socketpair()
    file = os.open(write("file"), os.O_RDONLY)
    socket.send_fds(one, [b"take"], [file, file])
    yield
    _, files, _, _ = socket.recv_fds(other, 100, 5)
    print(os.read(files[0], 2), os.read(file, 2), os.read(files[1], 2))


@state
def many_descriptors_in_flight():
    one, other = socket.socketpair()
    read, into = os.pipe()
    deleted = os.open(write("file"), os.O_RDWR)
    os.unlink("file")
    event = os.eventfd(5)
    memory = os.memfd_create("memory")
    os.write(memory, b"memory")
    one.send(b"before")
    socket.send_fds(one, [b"first"], [read, deleted])
    socket.send_fds(one, [b"second"], [event, memory])
    one.send(b"after")
    for file in (read, deleted, event, memory):
        os.close(file)
    yield
    os.write(into, b"pipe")
    # A read on the stream stops early only after a message that carries fds.
    for _ in range(3):
        data, files, _, _ = socket.recv_fds(other, 100, 5)
        print(data, len(files))
        if data.endswith(b"first"):
            print(os.read(files[0], 10), os.read(files[1], 3))
        if data == b"second":
            print(os.eventfd_read(files[0]), os.pread(files[1], 10, 0))


@state
def socket_in_flight():
    one, other = socket.socketpair()
    inner, peer = socket.socketpair()
    inner.send(b"inner")
    socket.send_fds(one, [b"take"], [peer.fileno()])
    peer.close()
    yield
    _, files, _, _ = socket.recv_fds(other, 100, 5)
    peer = socket.socket(fileno=files[0])
    print(peer.recv(100))
    peer.send(b"back")
    print(inner.recv(100))


@state
def sockets_in_flight_in_each_other():
    file = os.open(write("file"), os.O_RDONLY)
    pairs = [socket.socketpair() for _ in range(3)]
    socket.send_fds(pairs[0][0], [b"0"], [file])
    socket.send_fds(pairs[1][0], [b"1"], [pairs[0][1].fileno()])
    socket.send_fds(pairs[2][0], [b"2"], [pairs[1][1].fileno()])
    os.close(file)
    pairs[0][1].close()
    pairs[1][1].close()
    yield
    current = pairs[2][1]
    for _ in range(3):
        data, files, _, _ = socket.recv_fds(current, 100, 5)
        print(data)
        last = files[0]
        current = socket.socket(fileno=os.dup(last)) if data != b"0" else None
    print(os.read(last, 4))


@state
def socket_in_flight_to_itself():
    one, other = socket.socketpair()
    socket.send_fds(one, [b"you"], [other.fileno()])
    yield
    _, files, _, _ = socket.recv_fds(other, 100, 5)
    one.send(b"twice")
    print(socket.socket(fileno=files[0]).recv(100))


@state
def network_socket_in_flight():
    one, other = socket.socketpair()
    server = socket.socket()
    server.bind(("127.0.0.1", 0))
    server.listen()
    address = server.getsockname()
    peer = socket.create_connection(address)
    accepted, _ = server.accept()
    socket.send_fds(one, [b"take"], [server.fileno(), accepted.fileno()])
    server.close()
    accepted.close()
    yield
    _, files, _, _ = socket.recv_fds(other, 100, 5)
    server, accepted = [socket.socket(fileno=file) for file in files]
    peer.send(b"data")
    print(accepted.recv(100))
    another = socket.create_connection(address)
    print(server.accept()[0].getpeername() == another.getsockname())


@state
def datagram_with_a_descriptor():
    one, other = socket.socketpair(type=DATAGRAM)
    file = os.open(write("file"), os.O_RDONLY)
    socket.send_fds(one, [b"first"], [file])
    one.send(b"second")
    os.close(file)
    yield
    data, files, _, _ = socket.recv_fds(other, 100, 5)
    print(data, os.read(files[0], 4), other.recv(100))


@state
def credentials_in_flight():
    one, other = socket.socketpair()
    other.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    one.send(b"who")
    yield
    data, control, _, _ = other.recvmsg(100, 100)
    process, user, group = struct.unpack("iII", control[0][2])
    print(data, process == os.getpid(), user, group)


@state
def credentials_of_a_peer():
    one, other = socket.socketpair()
    look = lambda: print(struct.unpack("iII", one.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0] == os.getpid())
    look()
    yield
    look()


@state
def credentials_of_a_client():
    server = listener()
    read, into = os.pipe()

    def child():
        os.setresgid(7, 7, 7)
        os.setresuid(8, 8, 8)
        peer = client(name)
        os.write(into, b"x")
        pause_for_ever()
    name = os.path.abspath("socket")
    os.chmod("socket", 0o777)
    child = fork(child)
    accepted, _ = server.accept()
    os.read(read, 1)

    def look():
        process, user, group = struct.unpack("iII", accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        print(process == child, user, group)
    look()
    yield
    look()


@state
def datagrams_from_several_senders():
    server = socket.socket(socket.AF_UNIX, DATAGRAM)
    server.bind("server")
    senders = [socket.socket(socket.AF_UNIX, DATAGRAM) for _ in range(3)]
    for number, sender in enumerate(senders):
        if number < 2:
            sender.bind(f"sender{number}")
        sender.sendto(b"from %d" % number, "server")
    yield
    print([server.recvfrom(100) for _ in senders])


@state
def datagram_whose_sender_closed():
    server = socket.socket(socket.AF_UNIX, DATAGRAM)
    server.bind("server")
    sender = socket.socket(socket.AF_UNIX, DATAGRAM)
    sender.bind("sender")
    sender.sendto(b"gone", "server")
    sender.close()
    yield
    print(server.recvfrom(100))


@state
def datagram_socket_connected_to_a_name():
    server = socket.socket(socket.AF_UNIX, DATAGRAM)
    server.bind("server")
    peers = [socket.socket(socket.AF_UNIX, DATAGRAM) for _ in range(2)]
    for peer in peers:
        peer.connect("server")
    yield
    print([peer.send(b"x") for peer in peers], peers[0].getpeername(), server.recv(1), server.recv(1))


@state
def bound_and_never_used():
    one = socket.socket(socket.AF_UNIX)
    one.bind("socket")
    two = socket.socket(socket.AF_UNIX)
    yield
    one.listen()
    two.connect("socket")
    print(one.accept()[1], two.getpeername())


@state
def urgent_byte():
    one, other = socket.socketpair()
    one.send(b"abc")
    print(attempt(one.send, b"!", socket.MSG_OOB))
    one.send(b"def")
    yield
    print(attempt(other.recv, 1, socket.MSG_OOB), attempt(other.recv, 100), attempt(other.recv, 100, socket.MSG_DONTWAIT))


def drain(own):
    """Reads a stream to its present end: whether each read starts at an urgent mark, its data, and its number of fds."""
    SIOCATMARK = 0x8905
    own.setblocking(False)
    while True:
        is_at_mark = fcntl.ioctl(own, SIOCATMARK, bytes(4)) != bytes(4)
        read = attempt(socket.recv_fds, own, 100, 5)
        if isinstance(read, str) or not read[0]:
            return
        yield is_at_mark, read[0], len(read[1])


@state
def urgent_bytes_in_every_position():
    # `!` is sent as urgent, `?` receives the urgent byte, `-` receives one byte, and `f` carries an fd.
    pairs = {}
    for steps in ("!", "!ab", "ab!", "ab!cd", "ab!?cd", "!?ab", "a!?b!?c!d", "a!b!c", "abc-!d", "f!f", "af!?bf"):
        for is_inline in (False, True):
            one, other = pairs[steps, is_inline] = socket.socketpair()
            for step in steps:
                if step in "?-":
                    other.recv(1, socket.MSG_OOB if step == "?" else 0)
                elif step == "f":
                    socket.send_fds(one, [b"f"], [0])
                else:
                    one.send(step.encode(), socket.MSG_OOB if step == "!" else 0)
            other.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, is_inline)
    yield
    for case, (_, other) in pairs.items():
        print(case, select.select([], [], [other], 0)[2] != [], list(drain(other)))


@state
def urgent_byte_waiting_to_be_accepted():
    server, peer = listener(), client()
    peer.send(b"ab")
    peer.send(b"!", socket.MSG_OOB)
    peer.send(b"cd")
    yield
    accepted, _ = server.accept()
    print(attempt(accepted.recv, 1, socket.MSG_OOB), list(drain(accepted)))


@state
def empty_message_that_was_peeked_at():
    SO_PEEK_OFF = 42
    one, other = socket.socketpair(type=DATAGRAM)
    for message in (b"one", b"", b"three"):
        one.send(message)
    other.setsockopt(socket.SOL_SOCKET, SO_PEEK_OFF, 3)
    print(other.recv(100, socket.MSG_PEEK))
    yield
    print([other.recv(100) for _ in range(3)])


def peer_of(end):
    return struct.unpack("iII", end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))


def peers(is_pending):
    """Connects children of different users to a path and to an abstract name, and prints whom each end sees later."""
    os.chmod(".", 0o777)
    names = [os.path.abspath("socket"), "\0abstract"]
    servers = [listener(name) for name in names]
    os.chmod("socket", 0o777)
    parent, (ready, done), (cue, release) = os.getpid(), os.pipe(), os.pipe()

    def child(user):
        os.setresgid(user, user, user)
        os.setresuid(user, user, user)
        ends = [client(name) for name in names * 2]
        os.write(done, b"x")
        os.read(cue, 1)
        for end in ends:
            end.send(repr((peer_of(end)[0] == parent, os.getcwd() == os.path.dirname(names[0]))).encode())
        pause_for_ever()

    children = []
    for user in (0, 8):
        children.append(fork(child, user))
        os.read(ready, 1)
    accept = lambda: [server.accept()[0] for server in servers for _ in range(4)]
    accepted = [] if is_pending else accept()
    yield
    os.write(release, b"xx")
    for end in accepted or accept():
        process, user, group = peer_of(end)
        print(process in children and children.index(process), user, group, end.recv(100))
    print([peer_of(client(name))[0] == parent for name in names])


@state
def peers_of_named_connections():
    yield from peers(is_pending=False)


@state
def peers_waiting_to_be_accepted():
    yield from peers(is_pending=True)


@state
def peer_that_has_closed_its_end():
    one, other = socket.socketpair()
    one.close()
    yield
    print(peer_of(other)[0] == os.getpid())


@state
def both_ends_named():
    server = listener("\0server")
    peer = socket.socket(socket.AF_UNIX)
    peer.bind("\0client")
    peer.connect("\0server")
    accepted, _ = server.accept()
    yield
    print([(end.getsockname(), end.getpeername(), peer_of(end)[0] == os.getpid()) for end in (peer, accepted)])


@state
def named_client_that_has_gone_before_it_is_accepted():
    server = listener()
    for name in ("\0gone", "gone"):
        with socket.socket(socket.AF_UNIX) as peer:
            peer.bind(name)
            peer.connect("socket")
    yield
    print([server.accept()[1] for _ in range(2)])


@state
def options():
    one, other = socket.socketpair()
    one.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 70000)
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("qq", 3, 500000))
    one.setsockopt(socket.SOL_SOCKET, 42, 2)
    numbers = [socket.SO_SNDBUF, socket.SO_RCVBUF, socket.SO_PASSCRED, socket.SO_TYPE, 42]
    look = lambda: print([one.getsockopt(socket.SOL_SOCKET, number) for number in numbers], one.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16))
    look()
    yield
    look()


@state
def peek_from_the_middle():
    one, other = socket.socketpair()
    other.setsockopt(socket.SOL_SOCKET, 42, 0)
    one.send(b"abcdef")
    print(other.recv(2, socket.MSG_PEEK))
    yield
    print(other.recv(2, socket.MSG_PEEK), other.recv(100))


@state
def accept_that_waits():
    server = listener()
    waits = Waits(lambda: server.accept()[0].recv(100))
    yield
    client().send(b"in time")
    print(waits.end())


@state
def connected_to_each_other_by_processes():
    server = listener()

    def child():
        peer = client()
        peer.send(peer.recv(100).upper())
    child = fork(child)
    accepted, _ = server.accept()
    sleeps(child)
    yield
    accepted.send(b"question")
    print(accepted.recv(100))


@state
def socket_in_a_deleted_directory():
    os.mkdir("directory")
    server = listener("directory/socket")
    peer = client("directory/socket")
    os.unlink("directory/socket")
    os.rmdir("directory")
    yield
    accepted, _ = server.accept()
    peer.send(b"x")
    print(accepted.recv(1), server.getsockname())


@state
def many_pairs():
    def make(count):
        pairs = [socket.socketpair() for _ in range(count)]
        for number, (one, _) in enumerate(pairs):
            one.send(b"%d" % number)
        return pairs

    def look(pairs):
        maker = lambda end: struct.unpack("3i", end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
        print(all(other.recv(9) == b"%d" % number and maker(other) == os.getpid() for number, (_, other) in enumerate(pairs)))

    def in_child():
        pairs = make(21)
        told.send(b"x")
        told.recv(1)
        look(pairs)

    tells, told = socket.socketpair()
    child = fork(in_child)
    tells.recv(1)
    pairs = make(300)
    yield
    tells.send(b"x")
    os.waitpid(child, 0)
    look(pairs)


@state
def empty_messages():
    pairs = [socket.socketpair(socket.AF_UNIX, kind) for kind in (socket.SOCK_DGRAM, socket.SOCK_SEQPACKET)]
    for one, _ in pairs:
        for message in (b"", b"a", b"", b""):
            one.send(message)
    yield
    print([[attempt(other.recv, 9, socket.MSG_DONTWAIT) for _ in range(5)] for _, other in pairs])


@state
def listener_that_was_renamed():
    listener, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
    listener.bind("first")
    listener.listen()
    os.mkdir("below")
    os.rename("first", "below/second")
    yield
    print(attempt(client.connect, "below/second"), listener.getsockname(), os.listdir("."))


@state
def empty_message_before_the_end():
    one, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for message in (b"first", b"", b"last"):
        one.send(message)
    one.close()
    yield
    print([other.recv(9) for _ in range(4)])


@state
def names_at_their_limits():
    names = ["n" * 107, b"\0with\0zeros\0", b"\0" + b"a" * 107]
    listeners = [socket.socket(socket.AF_UNIX) for _ in names]
    for listener, name in zip(listeners, names):
        listener.bind(name)
        listener.listen()
    yield
    print([(listener.getsockname() == name, socket.socket(socket.AF_UNIX).connect_ex(name)) for listener, name in zip(listeners, names)])


@state
def listener_that_was_shut():
    listener = socket.socket(socket.AF_UNIX)
    listener.bind("shut")
    listener.listen()
    listener.shutdown(socket.SHUT_RDWR)
    yield
    print(socket.socket(socket.AF_UNIX).connect_ex("shut"), attempt(listener.accept))


@state
def datagram_sockets_connected_in_a_row():
    first, second, third = ends = [socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(3)]
    for number, end in enumerate(ends):
        end.bind(f"end{number}")
    first.connect("end1")
    first.send(b"early")
    second.connect("end2")
    second.send(b"on")
    yield
    print(attempt(first.send, b"late"), attempt(second.recv, 9, socket.MSG_DONTWAIT), third.recvfrom(9), attempt(second.send, b"x"))


@state
def recreated_log_socket():
    old, client = (socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(2))
    old.bind("log")
    client.connect("log")
    old.close()
    os.unlink("log")
    new = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    new.bind("log")
    yield
    print(attempt(client.send, b"x"), attempt(client.send, b"x"), attempt(client.connect, "log"), client.send(b"y"), new.recv(9))


def in_flight(*files):
    """Sends descriptors and closes them; returns the function that receives them."""
    one, other = socket.socketpair()
    socket.send_fds(one, [b"x"], files)
    for file in files:
        os.close(file)
    return lambda: (one, socket.recv_fds(other, 1, len(files))[1])[1]


@state
def epoll_in_flight():
    epoll, pipes = select.epoll(), [os.pipe() for _ in range(2)]
    for read, into in pipes:
        epoll.register(read, select.EPOLLIN)
        os.write(into, b"x")
    # These watches use the fd numbers that the restore itself needs, and their file is in flight as well.
    event = os.eventfd(1)
    for number in range(event + 1, event + 8):
        epoll.register(os.dup2(event, number), select.EPOLLIN)
        os.close(number)
    receive = in_flight(os.dup(epoll.fileno()), event)
    epoll.close()
    yield
    epoll = select.epoll.fromfd(receive()[0])
    print(sorted(epoll.poll(0)))
    epoll.unregister(pipes[0][0])
    print(len(epoll.poll(0)))


@state
def locked_file_in_flight():
    file = os.open(write("file"), os.O_RDONLY)
    fcntl.flock(file, fcntl.LOCK_EX)
    receive = in_flight(file)
    yield
    print(attempt(fcntl.flock, os.open("file", os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB), len(receive()))
