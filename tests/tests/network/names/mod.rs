//! Jobs resolve each other's names and those that their node resolves, and `migd port-forward` reaches their loopback.

mod name_server;
mod port_forward;
mod stack;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use name_server::NameServer;
use tests::cli::{assert_says, expect};
use tests::python::Python;
use tests::{Fixture, Setup};

/// The addresses that the nodes' name servers return for every outside name.
const FROM_A: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const FROM_B: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// `lookup` uses glibc. `send` sends a query of its own and returns the socket, and `answer` reads the response.
const CLIENT: &str = "
import struct, time
def lookup(name, family=socket.AF_INET):
    try:
        return socket.getaddrinfo(name, None, family)[0][4][0]
    except socket.gaierror as error:
        return 'missing' if error.errno == socket.EAI_NONAME else repr(error)
def send(name, tcp, server=('169.254.70.53', 53), count=1):
    labels = b''.join(bytes([len(label)]) + label.encode() for label in name.split('.'))
    query = struct.pack('!6H', 7, 0x100, 1, 0, 0, 0) + labels + struct.pack('!B2H', 0, 1, 1)
    s = socket.socket(type=socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM)
    s.connect(server)
    s.send((struct.pack('!H', len(query)) + query) * count if tcp else query)
    return s
def answer(s):
    tcp = s.type == socket.SOCK_STREAM
    response = s.recv(struct.unpack('!H', s.recv(2, socket.MSG_WAITALL))[0], socket.MSG_WAITALL) if tcp else s.recv(512)
    return socket.inet_ntoa(response[-4:]) if response[7] else f'code {response[3] & 15}'
def both(name, **options):
    return ' '.join({answer(send(name, tcp, **options)) for tcp in (False, True)})
";

/// Gives a node an `/etc` of its own, with a `resolv.conf` like that of systemd-resolved.
fn use_stub_resolver(fixture: &Fixture, node: &str, search: &str) {
    let own = std::fs::read_link("/proc/self/ns/mnt").expect("the test's mount namespace");
    let script = format!(
        "[ $(readlink /proc/self/ns/mnt) != '{}' ]
         mkdir /srv/etc /srv/work /srv/resolve
         mount -t overlay -o lowerdir=/etc,upperdir=/srv/etc,workdir=/srv/work etc /etc
         printf 'nameserver 127.0.0.53\\nsearch {search}\\noptions timeout:30 attempts:1\\n' > /srv/resolve/stub.conf
         echo 'hosts: files dns' > /etc/nsswitch.conf
         ln -sfn ../srv/resolve/stub.conf /etc/resolv.conf",
        own.display()
    );
    fixture.sh(node, &script);
}

fn client(fixture: &Fixture, node: &str, name: &str) -> Python {
    let mut job = Python::start(fixture, node, name, &[]);
    job.run(CLIENT);
    job
}

/// Evaluates an expression until it has the expected value.
#[track_caller]
fn eventually(job: &mut Python, expression: &str, expected: &str) {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let found = job.run(expression);
        if found == expected {
            return;
        }
        assert!(Instant::now() < deadline, "{expression} is {found}, not {expected}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_job_resolves_what_its_current_node_resolves() {
    let fixture = Fixture::new();
    use_stub_resolver(&fixture, "A", "a.test");
    use_stub_resolver(&fixture, "B", "longer.b.test");
    let on_a = NameServer::start(&fixture, "A", FROM_A, Some("held"));
    assert_says(&expect(&fixture, "B", &["doctor"], 3), &["no name server of node B", "restart systemd-resolved"]);
    let _on_b = NameServer::start(&fixture, "B", FROM_B, None);
    let (a, b) = (FROM_A.to_string(), FROM_B.to_string());

    let mut job = client(&fixture, "A", "app");
    job.run("own = socket.create_server(('', 53)), socket.socket(type=socket.SOCK_DGRAM); own[1].bind(('', 53))");
    for name in ["outside.test", "short", "truncated.test"] {
        assert_eq!(job.run(&format!("lookup('{name}')")), a, "{name}");
    }
    assert_eq!(job.run("lookup('other.migd.internal.')"), "missing");

    // The node replaces both files, which detaches the job's.
    job.run("held = open('/etc/resolv.conf'), open('/etc/hosts')");
    for round in 0..5 {
        let script = format!(
            "(cat /etc/hosts; echo 192.0.2.9 added{round}) > /etc/new; mv /etc/new /etc/hosts; rm /etc/resolv.conf
             (cat /srv/resolve/stub.conf; echo search new{round}.test) > /etc/new; mv /etc/new /etc/resolv.conf"
        );
        fixture.sh("A", &script);
        eventually(
            &mut job,
            "open('/etc/resolv.conf').readlines()[2].strip()",
            &format!("search migd.internal new{round}.test"),
        );
        eventually(&mut job, "open('/etc/hosts').read().split()[-1]", "app");
        assert_eq!(
            job.run(&format!("lookup('added{round}'), lookup('outside.test')")),
            format!("('192.0.2.9', '{a}')")
        );
    }

    // Node A's name server never responds to these, and the job doesn't repeat them.
    job.run("pending = send('held.test', False), send('held.test', True, count=2)");
    on_a.wait_until_it_holds(2);
    fixture.move_job("app", "A", "B");
    assert_eq!(job.run("' '.join({answer(s) for s in (*pending, pending[1])})"), b);
    assert_eq!(job.run("held[0].readlines()[2].strip()"), "search migd.internal longer.b.test");
    assert_eq!(job.run("lookup('short')"), b);

    fixture.move_process("app", "B", "A");
    assert_eq!(job.run("both('outside.test')"), a, "the process's node resolves, not the home node");
    job.run("pending = send('held.test', False), send('held.test', True)");
    on_a.wait_until_it_holds(2);
    fixture.move_job("app", "A", "B");
    assert_eq!(job.run("' '.join({answer(s) for s in pending})"), b);
}

#[test]
fn jobs_resolve_each_other_without_a_daemon_and_nodes_serve_the_zone() {
    let mut fixture = Setup::default().daemon_arguments("--dns-listen 0.0.0.0:5353").up();
    use_stub_resolver(&fixture, "B", ".");
    let mut job = client(&fixture, "B", "app");
    assert_eq!(job.run("both('db.migd.internal')"), "code 3");
    let db = fixture.run("A", "db", &["sleep", "1000"]);
    let (address, address6) = (db.address.to_string(), db.address6.expect("a lab has IPv6").to_string());
    eventually(&mut job, "lookup('db')", &address);
    assert_eq!(job.run("both('outside.test')"), "code 2", "node B has no name server");

    let node = fixture.lab.layout().member("B").expect("the lab has this node").address;
    assert_eq!(job.run(&format!("both('db.migd.internal', server=('{node}', 5353))")), address);
    assert_eq!(job.run(&format!("both('outside.test', server=('{node}', 5353))")), "code 5");

    let _ = fixture.run("A", "gone", &["sleep", "1000"]);
    eventually(&mut job, "lookup('gone.migd.internal.') == 'missing'", "False");
    expect(&fixture, "A", &["kill", "-s", "KILL", "gone"], 0);
    eventually(&mut job, "lookup('gone.migd.internal.')", "missing");

    // Node A has the store.
    for node in ["A", "B"] {
        fixture.lab.kill_daemon(node).expect("it runs");
    }
    job.run("for junk in (b'', b'x', bytes(600), b'\\xff' * 3000): send('db', False).send(junk); send('db', True).send(junk)");
    assert_eq!(job.run("both('DB')"), address);
    assert_eq!(job.run("lookup('db.migd.internal', socket.AF_INET6)"), address6);
    assert_eq!(job.run(&format!("socket.gethostbyaddr('{address6}')[0]")), "db.migd.internal");
}

#[test]
#[ignore = "benchmark: make stack"]
fn bench_lookup() {
    const MEASURE: &str = "
def measure(call):
    def once():
        began = time.perf_counter()
        call()
        return (time.perf_counter() - began) * 1000
    times = sorted(once() for _ in range(2000))
    return f'median {times[1000]:.3f} ms, 99th percentile {times[1980]:.3f} ms'";
    let fixture = Fixture::new();
    use_stub_resolver(&fixture, "A", ".");
    let db = fixture.run("B", "db", &["sleep", "1000"]);
    let mut job = client(&fixture, "A", "app");
    eventually(&mut job, "lookup('db')", &db.address.to_string());
    job.run(MEASURE);
    for call in ["lookup('db', socket.AF_UNSPEC)", "answer(send('db', False))", "answer(send('db', True))"] {
        println!("{call}: {}", job.run(&format!("measure(lambda: {call})")));
    }
}
