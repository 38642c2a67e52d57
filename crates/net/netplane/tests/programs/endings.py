"""Closes loopback connections by FIN and by reset, while their other ends change net threads.

Usage: endings.py ROUNDS. Prints the cases in which an end wasn't told of the close, or got other data than was sent.

Data makes the plane delegate a connection, and a socket call makes it recall one. So each round interleaves both with
the close, in a random order that its seed determines.
"""
import multiprocessing
import random
import select
import socket
import struct
import sys

PROCESSES = 2
CONNECTIONS = 30
TIMEOUT_MS = 30_000


def recall(sock):
    sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def wait(sock):
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    if not poll.poll(TIMEOUT_MS):
        raise TimeoutError("nothing arrives")


def connection(listener, dice):
    """The life of one connection. It yields between its steps."""
    ends = [socket.create_connection(listener.getsockname()), listener.accept()[0]]
    ending = dice.choice(["close", "shutdown"] + 3 * ["linger", "unread"])
    for end in ends:
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if ending == "linger":
        for end in ends:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    for _ in range(dice.randrange(1, 4)):
        dice.shuffle(ends)
        data = dice.randbytes(8)
        ends[0].sendall(data)
        if dice.random() < 0.3:
            recall(dice.choice(ends))
        yield
        wait(ends[1])
        assert ends[1].recv(100) == data, "other data arrives"
    dice.shuffle(ends)
    closing, other = ends
    if ending == "unread":
        other.sendall(b"unread")
        wait(closing)
    closing.shutdown(socket.SHUT_WR) if ending == "shutdown" else closing.close()
    for _ in range(dice.randrange(6)):
        recall(other)
    yield
    try:
        wait(other)
        found = other.recv(100)
    except OSError as error:
        found = error
    is_expected = isinstance(found, ConnectionResetError) if ending in ("linger", "unread") else found == b""
    assert is_expected, f"{found!r} after {ending}"
    closing.close()
    other.close()


def run(seed):
    dice = random.Random(seed)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        lives = [connection(listener, dice) for _ in range(CONNECTIONS)]
        try:
            while lives:
                life = dice.choice(lives)
                if next(life, "over") == "over":
                    lives.remove(life)
        except (AssertionError, OSError) as failure:
            print(f"seed {seed}: {failure!r}", flush=True)


with multiprocessing.get_context("fork").Pool(PROCESSES) as pool:
    pool.map(run, range(int(sys.argv[1])), chunksize=1)
