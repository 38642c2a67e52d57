"""Uploads to a server that reads late. Usage: hoard.py serve PORT | hoard.py drive ADDRESS PORT

The client prints how many bytes per connection the server's side has acknowledged before the server reads.
"""
import fcntl
import random
import socket
import struct
import sys
import termios
import time
from concurrent.futures import ThreadPoolExecutor

COUNT = 60
DATA = random.Random(1).randbytes(1_000_000)


def serve(port):
    listener = socket.create_server(("", port))
    print("serving", flush=True)
    # One more connection is the signal to read.
    *uploads, _ = [listener.accept()[0] for _ in range(COUNT + 1)]
    check = lambda upload: upload.send(b"%d" % (upload.makefile("rb").read(len(DATA)) == DATA))
    list(ThreadPoolExecutor(COUNT).map(check, uploads))


def drive(address):
    uploads = [socket.create_connection(address) for _ in range(COUNT)]
    for upload in uploads:
        upload.setsockopt(socket.SOL_SOCKET, 32, 2 * len(DATA))  # SO_SNDBUFFORCE
        upload.sendall(DATA)
    waiting = lambda: sum(struct.unpack("i", fcntl.ioctl(upload, termios.TIOCOUTQ, bytes(4)))[0] for upload in uploads)
    before = None
    while before != (before := waiting()):
        time.sleep(0.5)
    print(len(DATA) - before // COUNT)
    socket.create_connection(address)
    assert all(upload.recv(1) == b"1" for upload in uploads)


serve(int(sys.argv[2])) if sys.argv[1] == "serve" else drive((sys.argv[2], int(sys.argv[3])))
