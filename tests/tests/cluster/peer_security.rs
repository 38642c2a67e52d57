//! Connections between nodes: which peers are admitted, and what a packet capture reveals.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use identity::Credentials;
use identity::ca::CertificateAuthority;
use lab::{Layout, Spec};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use serde_json::{Value, json};
use socket2::{Domain, Protocol, Socket, Type};
use sys::libc::{SO_RCVBUFFORCE, SOL_SOCKET};
use tests::signals::uninterrupted;
use tests::wait::TIMEOUT;
use tests::{Fixture, Setup};

/// A string that occurs many times in a job's memory, and nowhere else.
const SECRET: &[u8] = b"wjtjcmf!up!opcpez!cvu!uif!kpc";
/// Computes the secret at run time, so that the command line doesn't contain it. The memory around it is random,
/// because a migration may compress it.
const KEEPER: &str = "secret = bytes(b + 1 for b in b'visible to nobody but the job')\n\
    import os\n\
    memory = b''.join(secret + os.urandom(4096) for _ in range(2000))\n\
    print('ready', flush=True)\n\
    import time\n\
    while True: time.sleep(1)";

/// A capture of all packets on a node's link to the switch.
struct Wire {
    stop: Arc<AtomicBool>,
    reader: std::thread::JoinHandle<(u64, bool)>,
}

impl Wire {
    fn tap(fixture: &Fixture, node: &str) -> Wire {
        let every = u16::to_be(0x0003);
        let open = || Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(i32::from(every))));
        let mut socket = fixture.lab.namespace(node).expect("the node").run(open).expect("a packet socket");
        // SO_RCVBUF is limited to net.core.rmem_max, and a reader that falls behind would miss packets.
        sys::socket::set_int_option(socket.as_fd(), SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20).expect("root may");
        socket.set_read_timeout(Some(Duration::from_millis(50))).expect("a limit");
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let reader = std::thread::spawn(move || {
            let (mut bytes, mut found, mut packet) = (0, false, vec![0; 1 << 17]);
            loop {
                match uninterrupted(|| socket.read(&mut packet)) {
                    Ok(length) => {
                        bytes += length as u64;
                        found = found || packet[..length].windows(SECRET.len()).any(|window| window == SECRET);
                    }
                    Err(_) if stopped.load(Ordering::Relaxed) => return (bytes, found),
                    Err(_) => {}
                }
            }
        });
        Wire { stop, reader }
    }

    /// Bytes seen, and whether the secret was among them.
    fn finish(self) -> (u64, bool) {
        self.stop.store(true, Ordering::Relaxed);
        self.reader.join().expect("the reader")
    }
}

/// Migrates the job with the secret from A to B, and searches both nodes' packets for the secret.
fn secret_is_seen(plain: bool) -> bool {
    let fixture = Setup::of(Spec { plain, ..Spec::new("links").expect("a path") }).up();
    let _ = fixture.run("A", "keeper", &["python3", "-c", KEEPER]);
    fixture.wait_for_log("A", "keeper", "ready");
    let wires = ["A", "B"].map(|node| Wire::tap(&fixture, node));
    let _ = fixture.move_job("keeper", "A", "B");
    let seen = wires.map(Wire::finish);
    let least = 2000 * 4096;
    assert!(seen.iter().any(|(bytes, _)| *bytes >= least), "the memory did not pass: {seen:?}");
    seen.iter().any(|(_, found)| *found)
}

#[test]
fn a_jobs_memory_is_encrypted_in_a_migration() {
    assert!(!secret_is_seen(false));
}

#[test]
fn a_jobs_memory_is_unencrypted_in_a_cluster_without_certificates() {
    assert!(secret_is_seen(true), "the other test proves nothing if this can't find the secret");
}

/// A peer in the client's namespace that speaks the daemons' protocol.
struct Peer<S>(S);

impl<S: Read + Write> Peer<S> {
    /// Sends a hello with this node name. Returns the response, or `None` if the connection is closed.
    fn greet(&mut self, node: &str) -> Option<Value> {
        self.ask(&json!({"magic": "migd-peer", "protocol": 1, "cluster": null, "node": node}))
    }

    fn ask(&mut self, message: &Value) -> Option<Value> {
        let body = rmp_serde::to_vec_named(message).expect("plain data");
        let length = u32::try_from(body.len()).expect("short").to_be_bytes();
        self.0.write_all(&[&length[..], &body].concat()).ok()?;
        let mut length = [0; 4];
        self.0.read_exact(&mut length).ok()?;
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut body).ok()?;
        Some(rmp_serde::from_slice(&body).expect("a response"))
    }
}

fn connect(fixture: &Fixture) -> TcpStream {
    let node = fixture.lab.layout().member("A").expect("node A");
    fixture.connect(Layout::peer(node)).expect("the port is open")
}

fn connect_with(fixture: &Fixture, credentials: &Credentials) -> Peer<StreamOwned<ClientConnection, TcpStream>> {
    let name = ServerName::from(std::net::IpAddr::from([10, 99, 0, 1]));
    let session = ClientConnection::new(credentials.client_config(None), name).expect("a session");
    Peer(StreamOwned::new(session, connect(fixture)))
}

/// Asserts that node A has logged exactly one refusal of the client's address, with this reason.
fn assert_refused_once(fixture: &Fixture, reason: &str) {
    let path = fixture.lab.names().state("A").join("daemon.log");
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let log = std::fs::read_to_string(&path).expect("a log");
        // Node B may have been refused too, before node A learned that it had joined.
        let client = format!("from={} ", fixture.client_address());
        let is_clients = |line: &&str| line.contains("refused a connection") && line.contains(&client);
        let lines: Vec<_> = log.lines().filter(is_clients).collect();
        if let [line] = lines[..] {
            assert!(line.contains(reason), "{line}");
            return;
        }
        assert!(lines.is_empty() && Instant::now() < deadline, "{lines:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The message of an error response.
fn refusal(response: Option<Value>) -> String {
    let response = response.expect("an error response");
    response["error"]["message"].as_str().unwrap_or_else(|| panic!("no refusal: {response}")).to_owned()
}

#[test]
fn a_peer_without_a_certificate_is_refused() {
    let fixture = Fixture::new();
    let mut peer = Peer(connect(&fixture));
    // An old daemon, or one of an unencrypted cluster, prints this message.
    assert!(refusal(peer.greet("old")).contains("requires a certificate"));
    assert_eq!(peer.ask(&json!("local_jobs")), None);
    assert_refused_once(&fixture, "node old presented none");
}

#[test]
fn a_certificate_of_another_cluster_is_refused() {
    let fixture = Fixture::new();
    let other = CertificateAuthority::create(fixture.lab.names().lab()).expect("a CA");
    let foreign = other.issue("B").expect("a certificate");
    // The peer trusts the lab's CA, so that the handshake gets as far as sending the foreign certificate.
    let trusted = fixture.lab.authority().expect("the lab has a CA").issue("C").expect("a certificate");
    let (certificate, key) = (foreign.certificate().clone(), foreign.private_key().clone_key());
    let mixed = Credentials::new(certificate, key, trusted.ca_certificate().clone()).expect("they fit");
    let mut peer = connect_with(&fixture, &mixed);
    assert_eq!(peer.greet("B"), None);
    assert_refused_once(&fixture, "was not issued by this cluster's CA");
}

#[test]
fn an_expired_certificate_is_refused() {
    let fixture = Fixture::new();
    let yesterday = SystemTime::now() - Duration::from_secs(86_400);
    let ca = fixture.lab.authority().expect("the lab has a CA");
    let mut peer = connect_with(&fixture, &ca.issue_until("B", yesterday).expect("a certificate"));
    assert_eq!(peer.greet("B"), None);
    assert_refused_once(&fixture, "the certificate of node B has expired");
}

#[test]
fn an_expelled_node_is_refused() {
    let mut fixture = Fixture::new();
    let gone = fixture.lab.authority().expect("the lab has a CA").issue("C").expect("a certificate");
    assert!(connect_with(&fixture, &gone).greet("C").is_some_and(|response| response.get("ok").is_some()));
    let list = fixture.lab.names().state("A").join("identity/expelled.json");
    std::fs::write(list, json!([gone.key().to_string()]).to_string()).expect("the lab's files are ours");
    fixture.lab.kill_daemon("A").expect("it was running");
    fixture.lab.restart_daemon("A").expect("it starts");
    assert_eq!(connect_with(&fixture, &gone).greet("C"), None);
    assert_refused_once(&fixture, "node C was expelled");
}

#[test]
fn a_node_cannot_impersonate_another() {
    let fixture = Fixture::new();
    let honest = fixture.lab.authority().expect("the lab has a CA").issue("C").expect("a certificate");
    let mut peer = connect_with(&fixture, &honest);
    assert!(refusal(peer.greet("B")).contains("certificate of node C"));
    assert_eq!(peer.ask(&json!("local_jobs")), None);
    assert_refused_once(&fixture, "doesn't allow it to act as node B");
    // Nor can it use another name in a later request.
    let mut peer = connect_with(&fixture, &honest);
    assert!(peer.greet("C").is_some_and(|response| response.get("ok").is_some()));
    let line = json!({"line": {"id": "0".repeat(24), "from": {"name": "B", "peer": "10.99.0.2:7700", "hops": []}, "epoch": 1}});
    assert!(refusal(peer.ask(&line)).contains("act as node B"));
    // The store's backup has the CA key. A certificate alone doesn't get it.
    let backup = |from| json!({"store_backup": {"from": from, "is_willing": true, "held": null, "problem": null}});
    assert!(refusal(peer.ask(&backup("B"))).contains("act as node B"));
    assert!(refusal(peer.ask(&backup("C"))).contains("there is no node C"));
}

#[test]
fn unauthenticated_peers_use_little_memory_and_block_no_node() {
    let fixture = Fixture::new();
    let daemon = fixture.daemon("A");
    let peak = || {
        let text = std::fs::read_to_string(format!("/proc/{daemon}/status")).expect("the daemon runs");
        let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") / 1024
    };
    let before = peak();
    // Each announces a frame of the maximum size, and sends as much as the daemon accepts.
    let mut peers: Vec<_> = (0..300).map(|_| connect(&fixture)).collect();
    let mut taken = 0;
    for peer in &mut peers {
        peer.set_write_timeout(Some(Duration::from_millis(100))).expect("a limit");
        let sent = peer.write_all(&(64_u32 << 20).to_be_bytes()).and_then(|()| peer.write_all(&[0; 1 << 20]));
        taken += u32::from(sent.is_ok());
    }
    let after = peak();
    assert!(after - before < 64, "{before} MiB before, {after} MiB after {taken} peers");
    // Node B can still connect and start a job.
    let _ = fixture.run("B", "web", &["sleep", "100"]);
    // All are refused, quickly.
    for peer in &mut peers {
        let ended = uninterrupted(|| peer.read(&mut [0; 1]));
        assert!(!ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "a peer is still connected");
    }
}
