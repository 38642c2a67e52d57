//! Unusual sockets and settings either migrate with their behavior, or are refused by the dry run.

use std::io::ErrorKind;
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use sys::libc::{AF_INET, IPPROTO_TCP, SOCK_RAW};
use sys::socket::socket;
use tests::Fixture;
use tests::cli::assert_says;
use tests::python::Python;
use tests::wait::wait_until;

use super::{KERNEL, USER, migd, refused};

const HELPERS: &str = "import contextlib, select, signal, struct, threading
def pair(host='127.0.0.1', **options):
    with socket.create_server((host, 80), **options) as listener:
        return socket.create_connection((host, 80), 10), listener.accept()[0]
def fill(sock):
    sock.settimeout(0.5)
    with contextlib.suppress(TimeoutError): sock.sendall(bytes(50 << 20))
def sysctl(name, value):
    with open('/proc/sys/net/' + name, 'w') as file: file.write(value)";

#[test]
fn each_is_kept_or_refused() {
    tests::cases!(&Fixture::new(); shared_ports, added_addresses, closed_connections, owner, sysctls, refusals, send_options, option_effects, routing_options, refused_options, addressed_send);
}

#[test]
fn a_sysctl_that_the_target_rejects_prevents_a_migration() {
    let fixture = Fixture::new();
    let mut job = start(&fixture, USER);
    job.run("default = open('/proc/sys/kernel/msgmax').read()");
    job.run("sysctl('../kernel/msgmax', '999'); sysctl('ipv4/ip_unprivileged_port_start', '9')");
    job.run("sysctl('ipv4/ip_local_port_range', '200 300')");
    fixture.sh("B", "mount --bind -o ro /proc/sys/kernel /proc/sys/kernel");
    for command in ["move job B --dry-run", "move job B"] {
        let said = refused(&fixture, command, 3);
        assert_says(&said, &["node B rejects the job's sysctl kernel.msgmax=999"]);
        assert_eq!(said.matches("rejects").count(), 1, "{said}");
    }
    job.run("sysctl('../kernel/msgmax', default)");
    migd(&fixture, "move job B");
    assert_eq!(job.run("open('/proc/sys/net/ipv4/ip_local_port_range').read().split()"), "['200', '300']");
}

fn start(fixture: &Fixture, engine: &str) -> Python {
    let mut job = Python::start(fixture, "A", "job", &["--tcp", engine]);
    job.run(HELPERS);
    job
}

fn assert_refused(fixture: &Fixture, engine: &str, cause: &str) {
    assert_says(&refused(fixture, &format!("move job B --dry-run --tcp {engine}"), 3), &[cause]);
}

fn shared_ports(fixture: &Fixture) {
    let mut job = start(fixture, KERNEL);
    job.run("sysctl('ipv4/ip_local_port_range', '40000 40039'); held = []");
    job.run(
        "def use_all(port):
    listener = socket.create_server(('127.0.0.1', port))
    held.extend((socket.create_connection(('127.0.0.1', port)), listener.accept()[0]) for _ in range(40))
    held[-1][0].send(b'unread')",
    );
    job.run("use_all(81); use_all(82)");
    for (node, port) in [("B", 83), ("A", 84)] {
        migd(fixture, &format!("move job {node}"));
        job.run(&format!("use_all({port}); assert all(a.getsockname() == b.getpeername() for a, b in held)"));
    }
}

fn added_addresses(fixture: &Fixture) {
    let mut job = start(fixture, KERNEL);
    job.run("os.system('ip addr add 10.77.9.9/32 dev lo'); a, b = pair('10.77.9.9')");
    job.run("sysctl('ipv4/ip_nonlocal_bind', '1'); absent = socket.create_server(('10.77.9.8', 81))");
    assert_refused(fixture, USER, "10.77.9.");
    for node in ["B", "A"] {
        migd(fixture, &format!("move job {node}"));
        assert_eq!(job.run("a.send(b'x'); b.recv(1), absent.getsockname()"), "(b'x', ('10.77.9.8', 81))");
        job.run("sysctl('ipv4/ip_nonlocal_bind', '0')");
    }
}

fn closed_connections(fixture: &Fixture) {
    let mut job = start(fixture, USER);
    job.run("a, b = pair(reuse_port=True); b.setsockopt(1, socket.SO_LINGER, struct.pack('ii', 1, 100)); fill(b); b.close()");
    for (node, engine) in [("B", KERNEL), ("A", KERNEL), ("B", USER)] {
        migd(fixture, &format!("move job {node} --tcp {engine}"));
        job.run(
            "with socket.socket() as new: new.setsockopt(1, socket.SO_REUSEPORT, 1); new.bind(('', 80)); new.listen()",
        );
    }
    job.run("while a.recv(1 << 20): pass");
}

fn owner(fixture: &Fixture) {
    let mut job = start(fixture, USER);
    job.run("signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGURG]); a, b = pair(); fcntl.fcntl(b, fcntl.F_SETOWN, os.getpid())");
    for (node, engine) in [("B", USER), ("A", KERNEL)] {
        migd(fixture, &format!("move job {node} --tcp {engine}"));
        job.run(
            "a.send(b'!', socket.MSG_OOB); assert signal.sigtimedwait([signal.SIGURG], 10); b.recv(1, socket.MSG_OOB)",
        );
    }
}

fn sysctls(fixture: &Fixture) {
    let mut job = start(fixture, USER);
    job.run(
        "for name in 'ipv6/conf/all/disable_ipv6', 'ipv4/ip_forward', 'ipv4/conf/eth0/arp_ignore': sysctl(name, '1')",
    );
    job.run("sysctl('ipv6/conf/lo/disable_ipv6', '0'); sysctl('ipv4/route/min_pmtu', '600')");
    let list = "os.popen('cd /proc/sys/net; grep -rs . ipv?/conf ipv?/neigh ipv?/route').read()";
    let before = job.run(list);
    for node in ["B", "A"] {
        migd(fixture, &format!("move job {node}"));
        assert_eq!(job.run(list).lines().zip(before.lines()).find(|(now, then)| now != then), None);
    }
    job.run("ctypes.CDLL(None).unshare(0x40000000); sysctl('core/somaxconn', '77')");
    for node in ["B", "A"] {
        migd(fixture, &format!("move job {node}"));
        assert_eq!(job.run("int(open('/proc/sys/net/core/somaxconn').read())"), "77");
    }
    job.run("os.system('ip link set lo up'); held = pair()");
    assert_refused(fixture, KERNEL, "its own network namespace");
}

fn refusals(fixture: &Fixture) {
    let mut job = start(fixture, KERNEL);
    job.run("sysctl('ipv4/tcp_fastopen', '5')");
    assert_refused(fixture, KERNEL, "net.ipv4.tcp_fastopen");
    job.run("at = '127.0.0.1', 80; full = socket.create_server(at, backlog=0); first = socket.create_connection(at)");
    job.run("early = socket.socket(); early.setblocking(False); early.sendto(b'data', socket.MSG_FASTOPEN, at)");
    job.run("sysctl('ipv4/tcp_fastopen', '0')");
    assert_refused(fixture, KERNEL, "uses TCP Fast Open");
    job.run("early.close(); a, b = socket.socketpair(); full.setsockopt(0, socket.IP_TTL, 7)");
    job.run("socket.send_fds(a, [b'x'], [full.fileno()]); full.close()");
    assert_refused(fixture, KERNEL, "in transit");
    job.run("socket.recv_fds(b, 1, 1)");
    migd(fixture, "move job B");
}

/// The options and flags that a socket pair lacks.
fn send_options(fixture: &Fixture) {
    let mut job = start(fixture, USER);
    job.run("a, b = pair(); a.setsockopt(6, socket.TCP_NODELAY, 1); import time");
    for send in ["a.send(b'head', socket.MSG_MORE)", "a.sendmsg([b'he', b'ad'], [], socket.MSG_MORE)"] {
        job.run(&format!("begun = time.monotonic(); {send}; b.recv(9); assert time.monotonic() - begun > 0.15"));
    }
    job.run("a.setsockopt(6, socket.TCP_NOTSENT_LOWAT, 16384); fill(a)");
    // The loopback's segments have 64 KiB.
    job.run("SIOCOUTQNSD = 0x894b; assert struct.unpack('i', fcntl.ioctl(a, SIOCOUTQNSD, bytes(4)))[0] < 128 << 10");
}

/// The kernel engine shows that the expected results are those of Linux.
fn option_effects(fixture: &Fixture) {
    let mut job = start(fixture, USER);
    job.run(include_str!("../../../programs/option_effects.py"));
    job.run("effects = Effects()");
    let expected =
        "('EAGAIN', 'connected', (('127.0.0.2', 0), ['connected', 'connected', 'EADDRNOTAVAIL'], True), True)";
    let address = fixture.lab.jobs("A").unwrap().iter().find(|it| it.exit.is_none()).unwrap().address;
    for (node, engine) in [("B", USER), ("A", KERNEL), ("B", USER)] {
        migd(fixture, &format!("move job {node} --tcp {engine}"));
        assert_eq!(job.run("effects.observe()"), expected, "{engine}");
        let outsider = fixture.client().run(|| TcpStream::connect((address, 81)));
        assert_eq!(outsider.unwrap_err().kind(), ErrorKind::ConnectionRefused, "{engine}");
    }
}

/// The client's raw socket shows the don't-fragment bit of each segment.
fn routing_options(fixture: &Fixture) {
    let mut job = start(fixture, USER);
    job.run(include_str!("../../../programs/option_effects.py"));
    job.run("IP_MTU_DISCOVER = 10; listeners = listen(80), listen(81, (0, IP_MTU_DISCOVER, 0))");
    let address = fixture.lab.jobs("A").unwrap().iter().find(|it| it.exit.is_none()).unwrap().address;
    let _clients = [80, 81].map(|port| fixture.client().run(|| TcpStream::connect((address, port))).unwrap());
    job.run("accepted = [listener.accept()[0] for listener in listeners]");
    for (node, engine) in [("B", USER), ("A", KERNEL), ("B", USER)] {
        migd(fixture, &format!("move job {node} --tcp {engine}"));
        let raw = fixture.client().run(|| socket(AF_INET, SOCK_RAW, IPPROTO_TCP)).map(UdpSocket::from).unwrap();
        raw.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let has_bit = [0, 1].map(|index| {
            job.run(&format!("accepted[{index}].send(b'mark {index}')"));
            let mut packet = [0; 256];
            loop {
                let length = raw.recv(&mut packet).unwrap();
                if packet[..length].ends_with(format!("mark {index}").as_bytes()) {
                    return packet[6] & 0x40 != 0;
                }
            }
        });
        assert_eq!(has_bit, [true, false], "{engine}");
        // The job's default route has no gateway either, so it is removed meanwhile.
        job.run(
            "default = os.popen('ip route show default').read()
assert os.system('ip route add 192.0.2.0/24 via 198.51.100.1 dev eth0 onlink && ip route del default') == 0
direct = [connect(new((1, socket.SO_DONTROUTE, 1)), (to, 80)) for to in ('127.0.0.1', '192.0.2.1')]
assert os.system('ip route del 192.0.2.0/24 && ip route add ' + default) == 0",
        );
        assert_eq!(job.run("direct"), "['connected', 'ENETUNREACH']", "{engine}");
    }
}

fn refused_options(fixture: &Fixture) {
    let mut job = start(fixture, KERNEL);
    job.run("a, b = pair(); FILTER, TIMESTAMPING, TX_DELAY = (1, 26), (1, 37), (6, 37); a.setsockopt(*TX_DELAY, 2)");
    assert_refused(fixture, USER, "TCP_TX_DELAY");
    job.run("a.setsockopt(*TX_DELAY, 0)");
    migd(fixture, "move job B --tcp user");
    job.run(
        "for option in FILTER, TIMESTAMPING, TX_DELAY:
    try: a.setsockopt(*option, 2); assert False, option
    except OSError as error: assert error.strerror == 'Protocol not available'",
    );
    assert_eq!(job.run("a.getsockopt(*TX_DELAY)"), "0");
}

fn addressed_send(fixture: &Fixture) {
    let (mut job, remedy) = (start(fixture, USER), "move job best --tcp kernel");
    job.run("a, b = pair(); send = lambda: a.sendmsg([b'x'], [], 0, a.getpeername())");
    wait_until("the job's log has the remedy", || {
        job.run("with contextlib.suppress(OSError): send()");
        refused(fixture, "logs job", 0).contains(remedy)
    });
    migd(fixture, remedy);
    assert_eq!(job.run("send()"), "1");
}
