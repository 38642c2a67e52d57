# Idle connections, the ways in which they can change, and checks for after a migration.
import fcntl, os, select, signal, socket, struct
from select import EPOLLET, EPOLLIN, EPOLLONESHOT, EPOLLOUT

EDGES = EPOLLIN | EPOLLOUT | EPOLLET
acceptor = socket.create_server(('127.0.0.1', 0))
epoll, second_epoll = select.epoll(), select.epoll()
carrier = socket.socketpair()
kept = []
# The events that the next poll has to report, and the data that waits, by fd.
owed, unread = {}, {}


def connect(index):
    far = socket.create_connection(acceptor.getsockname())
    near = acceptor.accept()[0]
    near.setblocking(index % 2 == 1)
    near.set_inheritable(index % 2 == 1)
    epoll.register(near, EDGES)
    return near, far


def raise_edge(near, _):
    epoll.modify(near, EDGES)
    owed[near.fileno()] = EPOLLOUT


def receive(near, far):
    far.send(b'early')
    owed[near.fileno()], unread[near.fileno()] = EPOLLIN, b'early'


def close(near, far):
    pairs.remove((near, far))
    near.close(), far.close()


def replace(near, far):
    close(near, far)
    pairs.append(connect(0))
    owed[pairs[-1][0].fileno()] = EPOLLOUT


def replace_by_file(near, far):
    close(near, far)
    os.open('/dev/null', os.O_RDONLY)


def swap(near, far):
    """The watch stays with the socket, so its fd now refers to another file."""
    saved = os.dup(near.fileno())
    os.dup2(far.fileno(), near.fileno()), os.dup2(saved, far.fileno()), os.close(saved)


def lend_fd(near, _):
    """Leaves the socket as it was, but another file is watched under its fd."""
    saved, inheritable = os.dup(near.fileno()), near.get_inheritable()
    os.dup2(os.eventfd(0), near.fileno())
    epoll.register(near, EPOLLIN)
    os.dup2(saved, near.fileno(), inheritable), os.close(saved)


def half_close(near, far):
    pairs.remove((near, far)), kept.append((near, far))
    far.shutdown(socket.SHUT_WR)
    owed[near.fileno()], unread[near.fileno()] = EPOLLIN, b''


CHANGES = [
    lambda near, _: near.setblocking(not near.getblocking()),
    lambda near, _: near.set_inheritable(not near.get_inheritable()),
    lambda near, _: fcntl.fcntl(near, fcntl.F_SETFL, os.O_ASYNC),
    lambda near, _: os.dup(near.fileno()),
    lambda near, _: epoll.modify(near, EPOLLIN),
    lambda near, _: epoll.modify(near, EPOLLIN | EPOLLONESHOT),
    lambda near, _: epoll.unregister(near),
    lambda near, _: second_epoll.register(near, EDGES),
    lambda near, _: (epoll.unregister(near), second_epoll.register(near, EDGES)),
    lambda _, far: epoll.register(far, EPOLLIN),
    lambda near, _: near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 20000),
    lambda near, _: near.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 7)),
    lambda near, _: near.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 77),
    lambda near, far: (raise_edge(near, far), near.set_inheritable(not near.get_inheritable())),
    raise_edge, receive, swap, lend_fd, half_close, replace, replace_by_file, close,
]


def change_each():
    for index, pair in enumerate(pairs[:2 * len(CHANGES)]):
        CHANGES[index // 2](*pair)


def renumber_epoll():
    global epoll
    epoll = select.epoll.fromfd(os.dup(epoll.fileno()))


def fire_one_shot():
    epoll.modify(pairs[0][0], EPOLLOUT | EPOLLONESHOT)
    epoll.poll(0, 1000)
    raise_edge(*pairs[-1])


def fork():
    if os.fork() == 0:
        carrier[1].recv(1)
        pairs[0][0].send(b'child')
        signal.pause()


def describe(fd):
    with open(f'/proc/self/fdinfo/{fd}') as info:
        lines = sorted(line.split('pos:')[0] for line in info if line.startswith(('flags:', 'tfd:')))
    return lines, os.readlink(f'/proc/self/fd/{fd}').split(':')[0]


def snapshot():
    options = [(socket.SOL_SOCKET, socket.SO_LINGER, 8), (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)]
    state = {fd: describe(fd) for fd in range(3, 400) if os.path.lexists(f'/proc/self/fd/{fd}')}
    for near, _ in pairs:
        state[near.fileno()] += near.getpeername(), [near.getsockopt(*option) for option in options]
    return state


def check(before):
    """Returns the number of events that weren't pending on the source."""
    after, events = snapshot(), dict(epoll.poll(0, 1000))
    for fd in before | after:
        assert before.get(fd) == after.get(fd), (fd, before.get(fd), after.get(fd))
    assert all(events.get(fd, 0) & event for fd, event in owed.items()), (owed, events)
    assert all(os.read(fd, 9) == data for fd, data in unread.items())
    for near, far in pairs:
        for sender, receiver in (near, far), (far, near):
            sender.send(b'%d' % near.fileno())
            assert select.select([receiver], [], [], 30)[0]
            assert near not in pairs[-20] or receiver is far or dict(epoll.poll(0, 1000))[near.fileno()] & EPOLLIN
            assert receiver.recv(9) == b'%d' % near.fileno()
    return len(events.keys() - owed.keys())


pairs = [connect(index) for index in range(150)]
epoll.poll(0, 1000)
raise_edge(*pairs[-1])
