"""Serves transfers over IPv4 and IPv6: transfers.py FILE

Port 7000 echoes until the client's FIN. Port 7001 reads an offset and a length, writes that part of FILE and closes at once,
so that the socket still has most of the data.
"""
import asyncio
import pathlib
import socket
import struct
import sys

content = memoryview(pathlib.Path(sys.argv[1]).read_bytes())
loop = asyncio.new_event_loop()
tasks = set()


async def echo(client):
    with client:
        while data := await loop.sock_recv(client, 65536):
            await loop.sock_sendall(client, data)


async def download(client):
    with client:
        offset, length = struct.unpack("!II", await loop.sock_recv(client, 8))
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, len(content))
        await loop.sock_sendall(client, content[offset : offset + length])


async def accept(listener, serve):
    listener.setblocking(False)
    while True:
        spawn(serve((await loop.sock_accept(listener))[0]))


def spawn(coroutine):
    task = loop.create_task(coroutine)
    tasks.add(task)
    task.add_done_callback(tasks.discard)


spawn(accept(socket.create_server(("", 7001)), download))
spawn(accept(socket.create_server(("", 7001), family=socket.AF_INET6), download))
spawn(accept(socket.create_server(("", 7000), family=socket.AF_INET6, dualstack_ipv6=True), echo))
loop.run_forever()
