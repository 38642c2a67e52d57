"""Responds to a line with its version and socket options: `listener.py VERSION HOST [deaf] [device] [exclusive] [group]`."""

import errno
import select
import sys
import threading
import time
from socket import *

version, host, *flags = sys.argv[1:]
family = AF_INET6 if ":" in host else AF_INET


def listen():
    listener = socket(family)
    listener.setsockopt(SOL_SOCKET, SO_REUSEADDR, "exclusive" not in flags)
    listener.setsockopt(SOL_SOCKET, SO_REUSEPORT, "group" in flags)
    listener.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
    # Silent clients stay in the SYN queue.
    listener.setsockopt(IPPROTO_TCP, TCP_DEFER_ACCEPT, 600)
    if "device" in flags:
        listener.setsockopt(SOL_SOCKET, SO_BINDTODEVICE, b"eth0")
    listener.bind((host, 8000))
    listener.listen()
    return listener


def accept():
    return select.select(listeners, [], [])[0][0].accept()[0]


listeners = [listen() for _ in range(4 if "group" in flags else 1)]
try:
    create_server(("", 8000))
    sys.exit("bound its port twice")
except OSError as error:
    assert error.errno == errno.EADDRINUSE

if "deaf" in flags:
    time.sleep(1000)

# Its connections to itself must not reach the other version.
for own in ["127.0.0.1", "127.0.0.2", gethostbyname("web")] + ["::1"] * (family == AF_INET6):
    with create_connection((own, 8000)) as client:
        client.send(b"self")
        while accept().recv(4) != b"self":
            pass


def serve(client):
    with client:
        if client.recv(100):
            reuses = listeners[0].getsockopt(SOL_SOCKET, SO_REUSEPORT)
            client.send(f"{version} nodelay={client.getsockopt(IPPROTO_TCP, TCP_NODELAY)} reuseport={reuses}\n".encode())


while True:
    threading.Thread(target=serve, args=[accept()]).start()
