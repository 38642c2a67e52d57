"""Shows the effects of socket options, which must be those on Linux. `Effects.observe` may be repeated after a migration."""
import errno
import socket
import struct
import threading
import time
from socket import IPPROTO_IP, SO_BINDTODEVICE, SOL_SOCKET

IP_MINTTL, IP_BIND_ADDRESS_NO_PORT, IP_LOCAL_PORT_RANGE, SO_MAX_PACING_RATE = 21, 24, 51, 47
LOOPBACK = "127.0.0.1"


def new(*options):
    sock = socket.socket()
    for option in options:
        sock.setsockopt(*option)
    return sock


def listen(port, *options):
    sock = new(*options)
    sock.bind(("", port))
    sock.listen()
    return sock


def connect(sock, address, seconds=30):
    sock.settimeout(seconds)
    return errno.errorcode.get(sock.connect_ex(address), "connected")


class Effects:
    def __init__(self):
        self.local_only = listen(81, (SOL_SOCKET, SO_BINDTODEVICE, b"lo"))
        self.neighbors_only = listen(82, (IPPROTO_IP, IP_MINTTL, 255))
        with listen(83, (SOL_SOCKET, SO_MAX_PACING_RATE, 2_000_000)) as listener:
            self.reader, self.paced = socket.create_connection((LOOPBACK, 83)), listener.accept()[0]
        self.port = 40000
        self.prepare_ports()

    def prepare_ports(self):
        self.port += 1
        one_port = IPPROTO_IP, IP_LOCAL_PORT_RANGE, struct.pack("HH", self.port, self.port)
        self.portless = [new((IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1), one_port) for _ in range(3)]
        for sock in self.portless:
            sock.bind(("127.0.0.2", 0))

    def ports(self):
        before = self.portless[0].getsockname()
        results = [connect(sock, (host, 81)) for sock, host in zip(self.portless, [LOOPBACK, "127.0.0.3", LOOPBACK])]
        assert [sock.getsockname() for sock in self.portless[:2]] == 2 * [("127.0.0.2", self.port)], self.portless
        self.prepare_ports()
        return before, results, listen(0, (IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)).getsockname()[1] > 0

    def is_paced(self):
        begun = time.monotonic()
        threading.Thread(target=self.paced.sendall, args=[bytes(2_000_000)]).start()
        with self.reader.makefile("rb") as stream:
            stream.read(2_000_000)
        return time.monotonic() - begun > 0.5

    def observe(self):
        far, near = connect(new(), (LOOPBACK, 82), 0.3), connect(new((IPPROTO_IP, socket.IP_TTL, 255)), (LOOPBACK, 82))
        return far, near, self.ports(), self.is_paced()
