"""Prints every option of a TCP socket in every state of state_table.py, and the result of setting it.

A line has the family, the state, the option's level and number, and the results. Linux and a job must print the same.
With NETPLANE_SWAP set, the sockets are frozen and thawed before they are read.
"""
import ctypes
import socket
import struct
import sys
import time

sys.dont_write_bytecode = True
from state_table import LIBC, SETTLE_SECONDS, STATES, SWAP, Place, events, result_of, set_option, swap

SOCKET, IP, IPV6, TCP = socket.SOL_SOCKET, socket.IPPROTO_IP, socket.IPPROTO_IPV6, socket.IPPROTO_TCP
# Numbers that are requests with an argument rather than options, or that depend on the kernel's configuration: security
# labels, multicast filters, netfilter, flow labels, IPV6_ADDRFORM, TCP repair, zero-copy receive and TCP-AO.
OMITTED = {SOCKET: {31}, IP: {41, 48}, IPV6: {1, 32, 48, 64, 65, 68, 69}, TCP: {20, 21, 29, 35, 38, 39, 40, 41, 42}}
LAST = {SOCKET: 83, IP: 52, IPV6: 78, TCP: 46}
OPTIONS = [(level, name) for level in LAST for name in range(1, LAST[level] + 1) if name not in OMITTED[level]]
# Values that the stack measures or chooses, and that differ between kernels too. Only zero is told from the rest.
MEASURED = {(SOCKET, socket.SO_SNDBUF), (SOCKET, socket.SO_RCVBUF), (IP, 52), (TCP, socket.TCP_MAXSEG), (TCP, socket.TCP_WINDOW_CLAMP)}
# SO_INCOMING_CPU, SO_MEMINFO, SO_COOKIE, the interface and hop limit of the SYN, TCP_INFO, the delayed ACK mode, the
# machine's congestion control and its state, and TCP_TIMESTAMP.
ARBITRARY = {(SOCKET, 49), (SOCKET, 55), (SOCKET, 57), (IP, 33), (IPV6, 17), (IPV6, 18), (TCP, 11), (TCP, 12), (TCP, 13), (TCP, 26), (TCP, 24)}
# A job accepts only their defaults: IPV6_MINHOPCOUNT, TCP_REPAIR, TCP_TIMESTAMP, TCP_INQ, TCP_TX_DELAY and the timers' bounds.
FIXED = {(IPV6, 73), (TCP, 19), (TCP, 24), (TCP, 36), (TCP, 37), (TCP, 44), (TCP, 45), (TCP, 46)}
# IP_MULTICAST_IF has the size of an int, but is an address.
ADDRESS = (IP, 32)
# The differences that state_table.rs lists too: a job keeps the ephemeral port of a stopped listener, and the path MTU
# after a timeout.
DIFFERENT = {"stopped_listening": {(IP, 52), (IPV6, socket.IPV6_V6ONLY)}, "timed_out": {(IP, 14), (IPV6, 24), (IPV6, 61)}}
VALUES = [1, 0, -1, 2, 5, 43, 200, 5000, 100_000]


def get(sock, option, room=256):
    """The value, or the errno's name."""
    buffer, size = ctypes.create_string_buffer(256), ctypes.c_uint(room)
    result = result_of(LIBC.getsockopt, sock.fileno(), *option, buffer, ctypes.byref(size))
    return buffer.raw[:size.value] if result == "0" else result


def shown(value):
    if isinstance(value, str):
        return value
    return struct.unpack("i", value)[0] if len(value) == 4 else f"[{value.hex()}]"


def round_trips(label, sock, state):
    # Setting one option can change another, so all are read first.
    for option, value in [(option, get(sock, option)) for option in OPTIONS if option not in DIFFERENT.get(state, ())]:
        if isinstance(value, str):
            print(label, *option, value)
            continue
        result = result_of(LIBC.setsockopt, sock.fileno(), *option, value, len(value))
        text = "any" if option in ARBITRARY else any(value) if option in MEASURED and state != "new" else shown(value)
        print(label, *option, text, "accepted" if result == "0" else "rejected")


def changes(label, sock):
    ints = [option for option in OPTIONS if option[0] != SOCKET and option not in {ADDRESS, *FIXED} and isinstance(shown(get(sock, option)), int)]
    for option in ints:
        print(label, *option, *(f"{set_option(sock, *option, value)}:{shown(get(sock, option))}" for value in VALUES))
    if SWAP:
        swap()
    for option in ints:
        print(label, *option, "finally", shown(get(sock, option)), shown(get(sock, option, 2)))


for family in socket.AF_INET, socket.AF_INET6:
    place = Place(family)
    sockets = {state: enter(place) for state, enter in STATES.items()}
    events(sockets["timed_out"][0], timeout=60_000)
    time.sleep(SETTLE_SECONDS)
    if SWAP:
        swap()
    for state, (sock, *_) in sockets.items():
        round_trips(f"{family.name} {state}", sock, state)
    changes(f"{family.name} changed", place.new())
