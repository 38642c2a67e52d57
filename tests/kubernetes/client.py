"""`client.py HOST PORT PAUSE_SECONDS` increments a counter of a redis over one connection, until a line arrives on standard input."""

import select
import socket
import sys
import time

host, port, pause = sys.argv[1:]
deadline = time.monotonic() + 30
while True:
    try:
        connection = socket.create_connection((host, port), timeout=20)
        break
    except ConnectionRefusedError:  # kube-proxy doesn't know the endpoint yet.
        if time.monotonic() > deadline:
            raise
        time.sleep(0.2)
stream = connection.makefile("rwb", buffering=0)
print(f"A client is connected to the Service at {host}:{port}, and increments a counter.")

waits = []
while not select.select([sys.stdin], [], [], float(pause))[0]:
    start = time.monotonic()
    stream.write(b"INCR counter\r\n")
    reply = stream.readline()
    waits.append((time.monotonic() - start) * 1000)
    if reply != b":%d\r\n" % len(waits):
        sys.exit(f"Request {len(waits)} got the response {reply}.")
waits.sort()
print(f"{len(waits)} requests over one connection. None failed, and the counter never lost a step.")
print(f"The median response took {waits[len(waits) // 2]:.1f} ms, and the slowest {waits[-1]:.0f} ms.")
