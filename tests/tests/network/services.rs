//! The service table, network policies and kube-proxy's NAT, without Kubernetes. Each job changes its TCP engine as it migrates.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use api::{LifecycleRequest, NetworkPolicy, PolicyRule, ServicePort, ServiceTable, Transport, request};
use lab::{Spec, unique_name};
use tests::cli::{assert_says, expect};
use tests::nodes::{harden, nft};
use tests::python::Python;
use tests::wait::{TIMEOUT, wait_until};
use tests::{Fixture, Setup};

/// The daemon's options on a Kubernetes node. Over IPv4, client1 stands for a pod.
const OPTIONS: &str = "--firewall respect --nat-through-firewall --direct-network 10.99.0.101/32 \
                       --kube-proxy-masquerade-bit 14 --service-table ${0%/*}/services";
/// Each migration's target and engine.
const MOVES: [(&str, &str); 3] = [("B", "kernel"), ("A", "kernel"), ("B", "user")];

const PROGRAM: &str = include_str!("../../programs/flows.py");

/// A lab whose clients echo TCP and UDP on port 9000, and a job on node A.
fn start(prepare: impl Fn(&Fixture, &str)) -> (Fixture, Python, SocketAddr) {
    let fixture =
        Setup::of(Spec { clients: 2, ..Spec::new(unique_name("services")).unwrap() }).daemon_arguments(OPTIONS).up();
    ["A", "B"].into_iter().for_each(|node| prepare(&fixture, node));
    for client in ["client1", "client2"] {
        let bind = || Ok((TcpListener::bind("[::]:9000")?, UdpSocket::bind("[::]:9000")?));
        let (listener, udp) = fixture.lab.namespace(client).unwrap().run(bind).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
            }
        });
        std::thread::spawn(move || {
            let mut buffer = [0; 4000];
            while let Ok((len, peer)) = udp.recv_from(&mut buffer) {
                drop(udp.send_to(&buffer[..len], peer));
            }
        });
    }
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", "user"]);
    job.run(PROGRAM);
    let server = SocketAddr::new(fixture.lab.jobs("A").unwrap()[0].address.into(), 7000);
    (fixture, job, server)
}

fn through_migrations(fixture: &Fixture, mut check: impl FnMut()) {
    check();
    for (target, engine) in MOVES {
        expect(fixture, "A", &["move", "job", target, "--tcp", engine], 0);
        check();
    }
}

fn address(fixture: &Fixture, member: &str) -> IpAddr {
    fixture.lab.layout().member(member).unwrap().address.into()
}

/// Makes TCP and UDP port 80 of an address lead to these endpoints.
fn set_service(fixture: &Fixture, address: &str, endpoints: &[SocketAddr]) {
    let ports = [Transport::Tcp, Transport::Udp].map(|transport| ServicePort::new(transport, 80, endpoints.to_vec()));
    ServiceTable::new(fixture.path("services").into()).write(address.parse().unwrap(), &ports).unwrap();
}

fn connect(fixture: &Fixture, from: &str, to: SocketAddr, timeout: Duration) -> std::io::Result<TcpStream> {
    let stream = fixture.lab.namespace(from)?.run(|| TcpStream::connect_timeout(&to, timeout))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn exchange(mut stream: &TcpStream) {
    stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).unwrap();
}

#[test]
fn flows_to_services_survive_migrations() {
    // The nodes forward nothing else, and check source addresses strictly.
    let (fixture, mut job, own) = start(|fixture, node| harden(fixture, node, ""));
    let [pod, outside] = ["client1", "client2"].map(|client| SocketAddr::new(address(&fixture, client), 9000));
    let outside6 = (fixture.lab.layout().member("client2").unwrap().address6, 9000).into();
    for (service, endpoint) in [("10.96.0.1", pod), ("10.96.0.2", outside), ("10.96.0.3", own), ("fd96::1", outside6)] {
        set_service(&fixture, service, &[endpoint]);
    }
    set_service(&fixture, "10.96.0.4", &[]);
    set_service(&fixture, "10.96.0.5", &[SocketAddr::new(pod.ip(), 9)]);
    // The lab's nodes have no default route, and need none for these.
    job.run("held, services = [], ['10.96.0.1', '10.96.0.2', '10.96.0.3', 'fd96::1']");
    through_migrations(&fixture, || {
        job.run("held += [connect(kind, host, 80) for host in services for kind in (TCP, UDP)]");
        job.run("for flow in held: exchange(flow)");
        let refused =
            job.run("{attempt(kind, host, 80) for host in ('10.96.0.4', '10.96.0.5') for kind in (TCP, UDP)}");
        assert_eq!(refused, "{'ConnectionRefusedError'}");
    });
    let peers = |client| fixture.sh(client, "ss -Htn sport = 9000");
    assert_eq!(peers("client1").matches(&own.ip().to_string()).count(), 1 + MOVES.len());
    assert!(!peers("client2").contains(&own.ip().to_string()), "connections to other networks are translated");

    // Connections keep an endpoint that has left its service, and UDP flows go to another.
    set_service(&fixture, "10.96.0.1", &[outside]);
    nft(
        &fixture,
        "client1",
        "table ip gone { chain input { type filter hook input priority 0; udp dport 9000 drop; }; }",
    );
    wait_until("the shim has the change", || job.run("attempt(UDP, '10.96.0.1', 80, 0.2)") == "works");
    job.run("for flow in held: exchange(flow)");
}

#[test]
fn a_policy_moves_with_its_job_and_changes_while_it_runs() {
    let (fixture, mut job, server) = start(|_, _| {});
    let [friend, stranger] = ["client1", "client2"].map(|client| address(&fixture, client));
    set_service(&fixture, "10.96.0.1", &[(friend, 9000).into()]);
    set_service(&fixture, "10.96.0.2", &[(stranger, 9000).into()]);
    let set_policy = |policy| {
        let request = request::Lifecycle::new("job".to_owned(), LifecycleRequest::SetNetworkPolicy(policy));
        lab::call(&fixture.lab.control("B"), &request).unwrap();
    };
    let only = |host: IpAddr, ports: std::ops::RangeInclusive<u16>| {
        Some(vec![PolicyRule::new(
            vec![host.into()],
            Some(vec![(Transport::Tcp, ports.clone()), (Transport::Udp, ports)]),
        )])
    };
    let earlier = connect(&fixture, "client2", server, TIMEOUT).unwrap();
    set_policy(NetworkPolicy::new(only(friend, 7000..=7200), only(friend, 9000..=9000)));
    let is_dropped = || {
        let attempt = connect(&fixture, "client2", server, Duration::from_millis(50));
        attempt.is_err_and(|error| error.kind() == ErrorKind::TimedOut)
    };
    let resolver = "('169.254.70.53', 53)";
    through_migrations(&fixture, || {
        exchange(&earlier);
        ["client1", "A", "B"].into_iter().for_each(|from| exchange(&connect(&fixture, from, server, TIMEOUT).unwrap()));
        assert!(is_dropped());
        assert_eq!(job.run("{attempt(kind, '10.96.0.1', 80) for kind in (TCP, UDP)}"), "{'works'}");
        let denied = format!("[('10.96.0.2', 80), ('{stranger}', 9000), ('{friend}', 9001), {resolver}]");
        let attempts = job.run(&format!("{{attempt(kind, *to, 0.03) for to in {denied} for kind in (TCP, UDP)}}"));
        assert_eq!(attempts, "{'TimeoutError'}");
    });
    assert_says(&expect(&fixture, "A", &["inspect", "job", "--json"], 0), &["network_policy"]);

    // The policy is part of the definition, and so is its removal.
    for is_open in [false, true] {
        if is_open {
            set_policy(NetworkPolicy::default());
            exchange(&connect(&fixture, "client2", server, TIMEOUT).unwrap());
        }
        expect(&fixture, "A", &["stop", "-t", "0", "job"], 0);
        expect(&fixture, "A", &["start", "job"], 0);
        Python::connect(&fixture, "A", "job").run(PROGRAM);
        assert!(if is_open { connect(&fixture, "client2", server, TIMEOUT).is_ok() } else { is_dropped() });
    }
}

#[test]
fn a_policy_that_only_the_shim_has_got_is_reverted_by_the_next_daemon() {
    let (mut fixture, _job, server) = start(|_, _| {});
    let id = fixture.lab.jobs("A").unwrap().remove(0).id;
    let directory = fixture.lab.control("A").with_file_name(format!("jobs/{id}"));
    fixture.lab.kill_daemon("A").unwrap();
    std::fs::File::create(directory.join("unsaved-policy")).unwrap();
    let closing = api::ShimRequest::SetNetworkPolicy(NetworkPolicy::new(Some(Vec::new()), None));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(api::Client::new(directory.join("shim.sock")).request_with::<_, ()>(&closing)).unwrap();
    let is_open = |fixture: &Fixture| connect(fixture, "client2", server, Duration::from_millis(200)).is_ok();
    assert!(!is_open(&fixture));

    fixture.rejoin("A");
    wait_until("the job has its saved policy", || is_open(&fixture));
}

#[test]
fn connections_through_kube_proxy_survive_migrations() {
    let (fixture, _job, server) = start(|_, _| {});
    // kube-proxy's rules for a NodePort, and a pod network that masquerades all other forwarded packets.
    let rules = format!(
        "table ip kube {{
            chain services {{ type nat hook prerouting priority dstnat; tcp dport 30000 meta mark set 0x4000 dnat to {server}; }}
            chain sources {{ type nat hook postrouting priority srcnat; fib saddr type != local masquerade; }}
            chain forward {{ type filter hook forward priority filter; ct state invalid drop; }}
        }}"
    );
    ["A", "B"].into_iter().for_each(|node| nft(&fixture, node, &rules));
    let node_ports = ["A", "B"].map(|node| SocketAddr::new(address(&fixture, node), 30000));
    // client2 keeps sending through A, which doesn't see the replies while the job is on B.
    fixture.sh("client2", "sysctl -w net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0");
    fixture.sh("client2", &format!("ip route add {} via {}", server.ip(), address(&fixture, "A")));
    let (mut held, mut idle) = (vec![connect(&fixture, "client2", server, TIMEOUT).unwrap()], None);
    through_migrations(&fixture, || {
        // The first packets that the job's new node sees of this connection are FINs.
        if let Some(mut stream) = idle.replace(connect(&fixture, "client1", server, TIMEOUT).unwrap()) {
            stream.shutdown(std::net::Shutdown::Write).unwrap();
            assert_eq!(stream.read(&mut [0]).unwrap(), 0);
        }
        held.extend(
            node_ports.into_iter().chain([server]).map(|to| connect(&fixture, "client1", to, TIMEOUT).unwrap()),
        );
        // The second request acknowledges data from the job's new node.
        held.iter().chain(&held).chain(&idle).for_each(exchange);
    });
}
