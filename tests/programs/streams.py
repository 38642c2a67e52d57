"""Sends and verifies parts of a file, at the pace that each client asks for. tests/src/streams.rs is the client.

A connection begins with a line of JSON: the name of a function and its arguments. Failures go to standard error.
"""
import functools
import json
import mmap
import socket
import subprocess
import sys
import threading
import time

with open(sys.argv[1], "rb") as file:
    content = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
hurried = threading.Event()
verified: dict[int, threading.Event] = {}
sent: dict[int, int] = {}
received: dict[int, int] = {}
longest_gap = 0.0

# Responds to each line with its longest gap in microseconds. All nodes of a lab share the wall clock.
CLOCK = """
import os, select, time
last, longest = time.time(), 0.0
while True:
    is_asked = select.select([0], [], [], 0.002)[0]
    now = time.time()
    last, longest = now, max(longest, now - last)
    if is_asked:
        os.read(0, 1) or os._exit(0)
        os.write(1, b"%d" % (longest * 1e6))
        longest = 0.0
"""


def send(client: socket.socket, number: int, start: int, end: int) -> None:
    while start + sent[number] < end:
        count = client.send(memoryview(content)[start + sent[number] : end][:16384])
        sent[number] += count
    client.shutdown(socket.SHUT_WR)


def transfer(client: socket.socket, number: int, download: list[int], upload: list[int], rate: int, seconds: float) -> None:
    sent[number] = received[number] = 0
    sender = threading.Thread(target=send, args=(client, number, *download))
    sender.start()
    (position, end), slow_until = upload, time.monotonic() + seconds
    while True:
        is_slow = time.monotonic() < slow_until and not hurried.wait(0.02 if rate else seconds)
        data = client.recv(rate // 50 if is_slow and rate else 65536)
        if not data:
            break
        assert data == content[position : position + len(data)], f"upload {number} is wrong after byte {received[number]}"
        position += len(data)
        received[number] += len(data)
    assert position == end, f"upload {number} lacks {end - position} bytes"
    sender.join()
    verified.setdefault(number, threading.Event()).set()


def await_upload(client: socket.socket, number: int) -> None:
    verified.setdefault(number, threading.Event()).wait()
    del verified[number]
    client.sendall(b"%d" % received[number])


def hurry(client: socket.socket) -> None:
    hurried.set()
    client.sendall(b"0")


def balance(client: socket.socket) -> None:
    client.sendall(b"%d" % (sum(sent.values()) - sum(received.values())))


@functools.cache
def clock() -> subprocess.Popen:
    """A process of its own, because any thread of this one waits while a throttled thread has the interpreter's lock."""
    return subprocess.Popen([sys.executable, "-Sc", CLOCK], bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def longest_pause(client: socket.socket) -> None:
    clock().stdin.write(b"\n")
    client.sendall(clock().stdout.read(64))


def longest_stall(client: socket.socket) -> None:
    global longest_gap
    gap, longest_gap = max(longest_gap, time.time() - last_tick), 0.0
    client.sendall(b"%d" % (gap * 1e6))


def serve(client: socket.socket) -> None:
    with client:
        with client.makefile("rb", buffering=0) as reader:
            line = reader.readline()
        if line:
            name, *arguments = json.loads(line)
            globals()[name](client, *arguments)


def accept() -> None:
    listener = socket.create_server(("", 7000))
    while True:
        threading.Thread(target=serve, args=(listener.accept()[0],)).start()


last_tick = time.time()
threading.Thread(target=accept).start()
while True:
    time.sleep(0.002)
    now = time.time()
    longest_gap, last_tick = max(longest_gap, now - last_tick), now
