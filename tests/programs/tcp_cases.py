"""Puts sockets of a job that runs evaluate.py into every TCP state, prints "ready", and checks them after a line on stdin.

Usage: tcp_cases.py ENGINE ADDRESS ADDRESS6. Each case runs over IPv4, IPv6, IPv4 on an IPv6 socket, and the job's loopback.
`job` and `peer` execute code at the two ends. `l` is the case's listener there, and `s` its connection. A case yields for the migrations.
"""
import itertools, json, platform, socket, sys, time

PRELUDE = '''
import ctypes, errno, fcntl, random, select, struct, threading, time
from socket import *
BIG = random.Random(1).randbytes(400_000)
SMALL = BIG[-20_000:]
ESTABLISHED, SYN_SENT, FIN_WAIT1, FIN_WAIT2, CLOSE, CLOSE_WAIT, LAST_ACK, CLOSING = 1, 2, 4, 5, 7, 8, 9, 11
setdefaulttimeout(20)
def read(s, size=1 << 30):
    data = bytearray()
    while len(data) < size and (part := s.recv(min(size - len(data), 1 << 20))): data += part
    return data
def fill(s):
    s.settimeout(0.03)
    count = 0
    try:
        while count < len(BIG): count += s.send(BIG[count:])
    except TimeoutError: pass
    s.settimeout(30)
    return count
def state(s): return s.getsockopt(SOL_TCP, TCP_INFO, 1)[0]
def until(test):
    for _ in range(6000):
        if test(): return
        time.sleep(0.005)
    raise TimeoutError
def fails(call):
    try: call()
    except OSError as error: return errno.errorcode[error.errno]
def attach(s, *code):
    buffer = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in code))
    s.setsockopt(SOL_SOCKET, 26, struct.pack("HP", len(code), ctypes.addressof(buffer)))
def deafen(s): attach(s, (6, 0, 0, 0))
def only_syns_and_resets(s): attach(s, (0x30, 0, 0, 13), (0x45, 0, 1, 6), (6, 0, 0, 65535), (6, 0, 0, 0))
def hear(s): s.setsockopt(SOL_SOCKET, 27, 0)
def reset(s): s.setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0)), s.close()
def connect(to):
    s = socket(AF_INET6 if ":" in to[0] else AF_INET)
    s.connect(to)
    return s
scopes = {}
def run(scope, code):
    names = scopes.setdefault(scope, dict(globals()))
    exec(code, names)
    return names.pop("result", None)
'''
ENGINE, ADDRESS, ADDRESS6 = sys.argv[1:]
control = socket.create_connection((ADDRESS, 7200), 60).makefile("rw")
here = {}
exec(PRELUDE, here)


def in_job(code):
    print(json.dumps(code), file=control, flush=True)
    response = json.loads(control.readline())
    assert "ok" in response, (code, response)
    return eval(response["ok"])


def establish(job, peer):
    peer("s = connect(to)"), job("s = l.accept()[0]")


def exchange(job, peer):
    for one, other in (job, peer), (peer, job):
        one("s.sendall(SMALL)"), other("assert read(s, len(SMALL)) == SMALL")
    job("s.close()"), peer("assert read(s) == b''")


def idle_with_options(job, peer):
    establish(job, peer)
    job("""options = [(SOL_TCP, TCP_NODELAY, 1), (SOL_SOCKET, SO_KEEPALIVE, 1), (SOL_TCP, TCP_KEEPIDLE, 77), (SOL_IP, IP_TOS, 16),
        (SOL_SOCKET, SO_SNDBUF, 50000), (SOL_SOCKET, SO_RCVBUF, 60000), (SOL_TCP, TCP_USER_TIMEOUT, 99000), (SOL_SOCKET, SO_REUSEADDR, 0),
        (SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 9)), (SOL_TCP, TCP_CONGESTION, b"reno"), (SOL_SOCKET, SO_BROADCAST, 1)]
for option in options: s.setsockopt(*option)
look = lambda: [s.getsockopt(*option[:2], 8) for option in options] + [s.getsockname(), s.getpeername(), l.getsockname()]
before = look()""")
    yield
    job("assert look() == before, (look(), before); assert s.getsockopt(SOL_TCP, TCP_MAXSEG) > 1300"), exchange(job, peer)


def full_in_both_directions(job, peer):
    establish(job, peer)
    counts = job("result = fill(s)"), peer("result = fill(s)")
    job("e = select.epoll(); e.register(s, select.EPOLLIN)")
    yield
    job("assert e.poll(30)")
    for end, count in zip((peer, job), counts):
        end(f"assert read(s, {count}) == BIG[:{count}]")
    exchange(job, peer)


def accept_queue(job, peer):
    peer("all = [connect(to) for _ in range(5)]; all[1].sendall(SMALL); all[2].sendall(SMALL); all[2].shutdown(SHUT_WR)")
    ports, count = peer("result = [s.getsockname()[1] for s in all], fill(all[4]); reset(all[3])")
    yield
    job(f"all = [l.accept() for _ in range(5)]; assert [it[1][1] for it in all] == {ports}; all = [it[0] for it in all]")
    job(f"assert read(all[1], len(SMALL)) == SMALL == read(all[2]) and read(all[4], {count}) == BIG[:{count}]")
    job("assert fails(lambda: read(all[3])) == 'ECONNRESET'; s = all[0]"), peer("s = all[0]"), exchange(job, peer)


def syn_queue_with_connected_peer(job, peer):
    job("l.setsockopt(SOL_TCP, TCP_DEFER_ACCEPT, 100)"), peer("s = connect(to)")
    yield
    peer("s.send(b'x')"), job("s = l.accept()[0]; assert s.recv(1) == b'x'"), exchange(job, peer)


def syn_cookies(job, peer):
    # Both engines keep no state for a cookie whose ACK they ignore. The later handshakes stand for a flood.
    job("l.listen(1);" + ("only_syns_and_resets(l)" if ENGINE == "kernel" else "l.setsockopt(SOL_TCP, TCP_DEFER_ACCEPT, 100)"))
    peer("all = [connect(to) for _ in range(4)]\nfor _ in range(3000): reset(connect(to))")
    job("l.listen(8);" + "hear(l)" * (ENGINE == "kernel"))
    yield
    peer("for s in all: s.send(b'x')")
    job("all = {address[1]: s for s, address in (l.accept() for _ in range(4))}; assert {s.recv(1) for s in all.values()} == {b'x'}")
    job(f"s = all[{peer('result = s.getsockname()[1]')}]; assert s.getsockopt(SOL_TCP, TCP_MAXSEG) > 1300")
    # Each end knows the other's window scale. Before Linux 6.9, the job's own is translated.
    scales = [end("result = divmod(s.getsockopt(SOL_TCP, TCP_INFO, 7)[6], 16)") for end in (job, peer)]
    is_translated = [int(part) for part in platform.release().split(".")[:2]] < [6, 9]
    assert scales[0][1] == scales[1][0] != 0 and (scales[0][0] == scales[1][1] or is_translated), scales
    exchange(job, peer)


def blocked_in_connect(job, peer):
    establish(job, peer)
    to = peer("l = create_server((s.getsockname()[0], 0), family=s.family); deafen(l); result = l.getsockname()[:2]")
    job(f"s = socket({peer('result = int(s.family)')}); s.settimeout(None); done = []")
    job(f"threading.Thread(target=lambda: done.append(s.connect_ex({to}))).start(); until(lambda: state(s) == SYN_SENT)")
    yield lambda: peer("hear(l)")
    peer("s = l.accept()[0]"), job("until(lambda: done); assert done == [0], done"), exchange(job, peer)


def connected_but_not_reported(job, peer):
    establish(job, peer)
    to = peer("l = create_server((s.getsockname()[0], 0), family=s.family); result = l.getsockname()[:2]")
    job(f"s = socket({peer('result = int(s.family)')}); s.setblocking(False); assert s.connect_ex({to}) == errno.EINPROGRESS")
    peer("s = l.accept()[0]; s.send(b'x'); l.close()")
    job(f"refused = socket(s.family); refused.setblocking(False); refused.connect_ex({to}); select.select([], [refused], [])")
    yield
    job(f"assert s.connect_ex({to}) == 0 and refused.getsockopt(SOL_SOCKET, SO_ERROR) == errno.ECONNREFUSED")
    job("s.settimeout(30); assert s.recv(1) == b'x'"), exchange(job, peer)


def unconnected(job, peer):
    job("new = socket(l.family); name = l.getsockname(); l.close(); l = socket(l.family); l.bind(name)")
    yield
    job("assert new.getsockname()[1] == 0; l.listen()"), establish(job, peer), exchange(job, peer)


def close_wait(job, peer):
    establish(job, peer), peer("s.sendall(SMALL); s.shutdown(SHUT_WR)"), job("until(lambda: state(s) == CLOSE_WAIT)")
    yield
    job("assert state(s) == CLOSE_WAIT and read(s) == SMALL; s.sendall(SMALL); s.close()"), peer("assert read(s) == SMALL")


def fin_wait_2(job, peer):
    establish(job, peer), job("s.shutdown(SHUT_WR); until(lambda: state(s) == FIN_WAIT2)")
    yield
    job("assert state(s) == FIN_WAIT2"), peer("assert read(s) == b''; s.sendall(SMALL); s.close()"), job("assert read(s) == SMALL")


def with_data(*steps):
    """The job writes more than the peer takes, and the ends close in the given way."""
    def case(job, peer):
        establish(job, peer)
        if "lost" in steps: peer("deafen(s)")
        count = job("result = s.send(BIG[:1000])" if "short" in steps else "result = fill(s)")
        for step in steps:
            if step == "fin": peer("s.shutdown(SHUT_WR)")
            if step == "shut": job("s.shutdown(SHUT_WR)")
            if step == "close": job("s.close()")
        yield lambda: "lost" in steps and peer("hear(s)")
        peer(f"data = read(s); assert data == BIG[:{count}], len(data)")
    case.__name__ = "_".join(("with_data",) + steps)
    return case


def orphan_in_fin_wait_2(job, peer):
    establish(job, peer), job("s.close()"), peer("assert read(s) == b''")
    yield
    peer("s.shutdown(SHUT_WR); until(lambda: state(s) == CLOSE); assert s.getsockopt(SOL_SOCKET, SO_ERROR) == 0")


def time_wait_with_lost_ack(job, peer):
    establish(job, peer), job("s.close()"), peer("assert read(s) == b''; deafen(s); s.shutdown(SHUT_WR)")
    yield lambda: peer("hear(s)")
    peer("until(lambda: state(s) == CLOSE); assert s.getsockopt(SOL_SOCKET, SO_ERROR) == 0")


def reset_with_unread_data(job, peer):
    establish(job, peer), peer("s.sendall(b'last'); reset(s)"), job("until(lambda: state(s) == CLOSE)")
    yield
    job("assert s.recv(9) == b'last' and fails(lambda: s.recv(1)) == 'ECONNRESET' and s.recv(1) == b''")


def finished_with_unread_data(job, peer):
    establish(job, peer), job("s.shutdown(SHUT_WR)"), peer("read(s); s.sendall(SMALL); s.close()")
    yield
    job("assert read(s) == SMALL")


def urgent_data(job, peer):
    establish(job, peer), peer("s.send(b'ab!', MSG_OOB); s.send(b'cd')"), job("select.select([], [], [s])")
    yield
    job("assert (s.recv(1, MSG_OOB), s.recv(9), s.recv(9)) == (b'!', b'ab', b'cd')"), exchange(job, peer)


def in_a_unix_message(job, peer):
    establish(job, peer), job("kept = s"), peer("kept = s"), establish(job, peer)
    job("a, b = socketpair(); send_fds(a, [b'x'], [s.fileno()]); s.close()")
    yield
    job("s = socket(fileno=recv_fds(b, 1, 1)[1][0])"), exchange(job, peer)


CLOSES = [("shut",), ("close",), ("fin", "shut"), ("shut", "fin"), ("fin", "close")]
CASES = [idle_with_options, full_in_both_directions, accept_queue, syn_queue_with_connected_peer, connected_but_not_reported,
         unconnected, close_wait, fin_wait_2, reset_with_unread_data, finished_with_unread_data, urgent_data,
         in_a_unix_message] + [with_data(*steps) for steps in CLOSES]
# These lose packets with a socket filter.
LOSSY = [with_data("lost", size, *steps) for size in ("short", "long") for steps in CLOSES]
REMOTE = [(ADDRESS, "AF_INET"), (ADDRESS6, "AF_INET6"), (ADDRESS, "AF_INET6")]
LOCAL = [("127.0.0.1", "AF_INET"), ("::1", "AF_INET6")]
LASTING = [*itertools.product(CASES, REMOTE + LOCAL), *itertools.product(LOSSY, REMOTE)]
# These states end after about a minute, so they are set up last and checked first.
EXPIRING = [*itertools.product([syn_cookies, blocked_in_connect, time_wait_with_lost_ack], REMOTE),
            *itertools.product([orphan_in_fin_wait_2], REMOTE + LOCAL)]

in_job(f"cases = {{}}; exec({PRELUDE!r}, cases)")
running, before_checks = {}, []
for port, (case, way) in enumerate(LASTING + EXPIRING, 10_000):
    job, peer = [lambda code, scope=scope: in_job(f"repr(cases['run']({scope}, {code!r}))") for scope in (port, -port)]
    if way in REMOTE:
        peer = lambda code, scope=port: here["run"](scope, code)
    job(f"l = socket({way[1]}); l.setsockopt(SOL_SOCKET, SO_REUSEADDR, 1); l.bind(('', {port})); l.listen(8)")
    peer(f"to = {way[0], port}")
    steps = running[f"{case.__name__} {way} {port}"] = case(job, peer)
    before_checks.append(next(steps))
print("ready", flush=True)
input()
for step in filter(None, before_checks):
    step()
failures = []
in_order = list(running.items())
for name, steps in in_order[len(LASTING):] + in_order[:len(LASTING)]:
    try:
        next(steps, None)
    except Exception as error:
        failures.append(f"{name}: {error!r}")
sys.exit("\n".join(failures) or None)
