"""Repeatedly uses one socket of each type other than TCP and Unix. Prints a line after each round, and exits on any failure.

    socket_types.py PEER_V4 PEER_V6 GROUP

The peers respond to pings. With a GROUP, this program responds to datagrams sent to that group at port 7001.
"""
import contextlib
import ctypes
import select
import socket
import struct
import sys
import time

PEER, PEER6, GROUP = sys.argv[1:4]
SO_ATTACH_FILTER, SOL_RAW, ICMP_FILTER, SOL_ICMPV6, ICMP6_FILTER, ETH_P_IP = 26, 255, 1, 58, 1, 0x0800


def exchange(send, sock, fits, what):
    """Retries, because a packet that is queued in such a socket during a migration is lost, even after select has reported it."""
    for _ in range(10):
        send()
        until = time.monotonic() + 1
        while select.select([sock], [], [], max(0, until - time.monotonic()))[0]:
            with contextlib.suppress(BlockingIOError):
                if fits(sock.recv(2048, socket.MSG_DONTWAIT)):
                    return
    raise SystemExit(f"{what}: nothing came")


ping = socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP)
ping.connect((PEER, 0))
ping6 = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM, socket.IPPROTO_ICMPV6)
ping6.connect((PEER6, 0))
names = ping.getsockname(), ping6.getsockname()
raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
raw.setsockopt(SOL_RAW, ICMP_FILTER, struct.pack("I", ~1 & 0xFFFFFFFF))
packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_IP))
packets.bind(("eth0", ETH_P_IP))
# Only TCP: ldb [23]; jeq #6, 0, 1; ret #65535; ret #0
steps = struct.pack("HBBI" * 4, 0x30, 0, 0, 23, 0x15, 0, 1, 6, 6, 0, 0, 65535, 6, 0, 0, 0)
program = ctypes.create_string_buffer(steps)
packets.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HxxxxxxQ", 4, ctypes.addressof(program)))
tcp = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
tcp.connect((PEER, 0))
# Reserve this port.
own = socket.socket()
own.bind((tcp.getsockname()[0], 0))


def syn(number):
    """Sends a SYN to the peer, as `traceroute -T` does."""
    def header(checksum):
        return struct.pack("!HHIIBBHHH", own.getsockname()[1], 9, number, 0, 5 << 4, 2, 1024, checksum, 0)
    around = socket.inet_aton(own.getsockname()[0]) + socket.inet_aton(PEER) + struct.pack("!HH", socket.IPPROTO_TCP, 20)
    total = sum(struct.unpack("!16H", around + header(0)))
    total = (total & 0xFFFF) + (total >> 16)
    return header(~(total + (total >> 16)) & 0xFFFF)


member = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
member.bind(("", 7001))
member.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(GROUP) + bytes(4))
member.setblocking(False)
for number in range(1, 1 << 16):
    echo = struct.pack("!BBHHH", 8, 0, 0, 0, number) + b"anybody there?"
    exchange(lambda: ping.send(echo), ping, lambda packet: packet[6:8] == echo[6:8], "ping socket")
    exchange(lambda: ping.send(echo), raw, lambda packet: packet[20] == 0 and packet[26:28] == echo[6:8], "raw socket")
    exchange(lambda: ping6.send(bytes([128]) + echo[1:]), ping6, lambda packet: packet[6:8] == echo[6:8], "IPv6 ping socket")
    # The peer refuses this connection; the packet socket sees that.
    exchange(lambda: socket.socket().connect_ex((PEER, 9)), packets, lambda packet: packet[23] == 6, "packet socket")
    refusal = struct.pack("!I", number + 1)
    exchange(lambda: tcp.send(syn(number)), tcp, lambda packet: packet[33] & 4 and packet[28:32] == refusal, "raw TCP socket")
    if names != (ping.getsockname(), ping6.getsockname()) or packets.getsockname()[0] != "eth0":
        raise SystemExit("a socket has another name")
    if socket.inet_aton(GROUP) not in [bytes.fromhex(line.split()[0])[::-1] for line in open("/proc/net/igmp") if line[0] == "\t"]:
        raise SystemExit("the group has no member")
    while select.select([member], [], [], 0.05)[0]:
        data, sender = member.recvfrom(100)
        member.sendto(b"answer to " + data, sender)
    print("round", number, flush=True)
