"""A number is a player's account. Minetest has no client library, so this speaks the start of its protocol.

A connection can register only one player, so each write has its own.
"""

import socket
import time
from contextlib import closing
from itertools import count, takewhile
from struct import pack, unpack_from

from . import TIMEOUT

PROTOCOL, FIRST_SEQUENCE = 0x4F457403, 65500
ACK, SET_PEER_ID, DISCONNECT, RELIABLE = b"\0\0", b"\0\1", b"\0\3", b"\3"
NOTHING, INIT, HELLO, FIRST_SRP, AUTH_ACCEPT = (pack(">BH", 1, command) for command in (0, 2, 2, 0x50, 3))
# The authentication mechanism that the server offers to a known player.
SRP = 2


def string(data):
    return pack(">H", len(data)) + data


class Login:
    def __init__(self, address, number):
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.connect((address, 30000))
        self.socket.settimeout(0.2)
        self.peer, self.sequence = 0, count(FIRST_SEQUENCE)
        (self.peer,) = unpack_from(">H", self.request(self.reliable(NOTHING), SET_PEER_ID))
        # The server ignores this until its next step, so it is repeated rather than retransmitted.
        hello = self.request(INIT + pack(">BHHH", 29, 0, 37, 41) + string(b"player%d" % number), HELLO)
        self.is_known = bool(unpack_from(">BHHI", hello)[3] & SRP)

    def send(self, packet, channel=0):
        self.socket.send(pack(">IHB", PROTOCOL, self.peer, channel) + packet)

    def reliable(self, message):
        return RELIABLE + pack(">H", next(self.sequence)) + message

    def request(self, message, expected):
        deadline = time.monotonic() + TIMEOUT
        self.send(message)
        while time.monotonic() < deadline:
            try:
                packet = self.socket.recv(2048)
            except TimeoutError:
                self.send(message)
                continue
            channel, packet = packet[6], packet[7:]
            if packet.startswith(RELIABLE):
                self.send(ACK + packet[1:3], channel)
                packet = packet[3:]
            if packet.startswith(expected):
                return packet[len(expected):]
        raise TimeoutError(f"no response to {message}")

    def close(self):
        self.send(DISCONNECT)
        self.socket.close()


class Client:
    def __init__(self, address):
        self.address = address

    def write(self, number):
        with closing(Login(self.address, number)) as login:
            login.request(login.reliable(FIRST_SRP + string(b"salt") + string(b"verifier") + b"\0"), AUTH_ACCEPT)

    def has(self, number):
        with closing(Login(self.address, number)) as login:
            return login.is_known

    def read(self):
        return list(takewhile(self.has, count(1)))

    def close(self):
        pass
