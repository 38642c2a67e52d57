//! The net plane with real programs, without the rest of migd: `examples/netplane.rs` runs each program in a network namespace made
//! for the test.

mod options;
mod state_table;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use sys::namespaces::netns::NetNamespace;

/// Two network namespaces joined by a veth pair: a node that runs jobs, and a client. Removed on drop.
struct Lab {
    node: String,
    client: String,
    /// The jobs' number of net threads, if more than one. Every connection is then delegated as early as possible.
    threads: Option<&'static str>,
}

impl Lab {
    fn new(test: &str) -> Lab {
        let lab = Lab {
            node: format!("migd-net-{test}-{}-n", std::process::id()),
            client: format!("migd-net-{test}-{}-c", std::process::id()),
            threads: None,
        };
        let (node, client) = (lab.node.as_str(), lab.client.as_str());
        for name in [node, client] {
            NetNamespace::create_named(name).expect("a namespace (this needs root)");
            ip(&["-n", name, "link", "set", "lo", "up"]);
        }
        ip(&["link", "add", "veth0", "netns", node, "type", "veth", "peer", "name", "veth0", "netns", client]);
        for (name, address) in [(node, "10.99.0.1/24"), (client, "10.99.0.2/24")] {
            ip(&["-n", name, "addr", "add", address, "dev", "veth0"]);
            ip(&["-n", name, "link", "set", "veth0", "up"]);
        }
        ip(&["-n", client, "route", "add", "10.77.0.0/16", "via", "10.99.0.1"]);
        // Routes that make the node, as a router, send ICMP errors. It has no route at all for 10.98.3.0/24.
        ip(&["-n", client, "route", "add", "10.98.0.0/16", "via", "10.99.0.1"]);
        ip(&["-n", node, "route", "add", "unreachable", "10.98.1.0/24"]);
        ip(&["-n", node, "route", "add", "blackhole", "10.98.4.0/24"]);
        // Without the rate limit, the node sends an ICMP error for every packet.
        let settings = ["-qw", "net.ipv4.ip_forward=1", "net.ipv4.icmp_ratelimit=0"];
        let status = lab.command(node, Path::new("sysctl"), &settings).status();
        assert!(status.expect("sysctl").success());
        lab
    }

    fn with_four_threads(test: &str) -> Lab {
        let mut lab = Lab::new(&format!("{test}4"));
        lab.threads = Some("4");
        lab
    }

    fn command(&self, namespace: &str, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", namespace]).arg(program).args(arguments).stdin(Stdio::null());
        command
    }

    /// A program under the plane, with the addresses 10.77.0.5 and fd77::5.
    fn job(&self, program: &[&str]) -> Command {
        let mut command = self.command(&self.node, &netplane(), &[&["10.77.0.5,fd77::5", "mig5"], program].concat());
        command.envs(self.threads.map(|threads| ("NETPLANE_THREADS", threads)));
        command
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for name in [&self.node, &self.client] {
            // Ignore errors: a panic here would hide the test's own failure.
            let _ = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn ip(arguments: &[&str]) {
    let status = Command::new("ip").args(arguments).status().expect("run ip");
    assert!(status.success(), "ip {arguments:?}: {status}");
}

/// Cargo puts the examples into a directory above the tests.
fn netplane() -> PathBuf {
    let test = std::env::current_exe().expect("own path");
    let path = test.ancestors().map(|directory| directory.join("examples/netplane")).find(|path| path.is_file());
    path.expect("the example is missing: cargo build -p netplane --examples")
}

fn program(name: &str) -> String {
    format!("{}/tests/programs/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Runs a command to completion, and fails the test on timeout.
fn finish(mut command: Command, timeout: Duration) -> Output {
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("spawn");
    let pid = child.id();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    match receiver.recv_timeout(timeout) {
        Ok(output) => output.expect("wait"),
        Err(_) => {
            let _ = Command::new("kill").args(["-9", &pid.to_string()]).status();
            let output = receiver.recv().expect("the thread sends").expect("wait");
            let last = &output.stdout[output.stdout.len().saturating_sub(500)..];
            let [last, errors] = [last, &output.stderr].map(String::from_utf8_lossy);
            panic!("{command:?} took longer than {timeout:?}. Its output ends with:\n{last}\n{errors}");
        }
    }
}

fn text(output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {errors}", output.status);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The outputs of two commands that run concurrently. They give packets a fixed time to arrive, so they get priority
/// over other tests.
fn outputs(commands: [Command; 2]) -> [String; 2] {
    let start = |command: Command| {
        let mut nice = Command::new("nice");
        nice.args(["-n", "-15"]).arg(command.get_program()).args(command.get_args()).stdin(Stdio::null());
        nice.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        std::thread::spawn(|| finish(nice, Duration::from_secs(500)))
    };
    commands.map(start).map(|run| text(&run.join().expect("the program finishes")))
}

/// The outputs of `semantics.py` on Linux, and in a job with these variables set.
fn semantics(lab: &Lab, variables: &[&str]) -> [String; 2] {
    let script = program("semantics.py");
    let mut job = lab.job(&["python3", &script, "127.0.0.1"]);
    job.envs(variables.iter().map(|name| (name, "1")));
    // A router limits its ICMP errors, so each run has its own.
    let other = Lab::new(&lab.node);
    outputs([other.command(&other.client, Path::new("python3"), &[&script, "127.0.0.1"]), job])
}

/// Sockets behave like kernel sockets, even if all of them are frozen and thawed between any two steps.
#[test]
fn sockets_behave_like_the_kernels() {
    let [native, job] = semantics(&Lab::new("swapped"), &["NETPLANE_SWAP"]);
    assert_same(&native, &job, "with every socket frozen and thawed at each step");
}

#[test]
#[ignore = "slow: repeats all cases three times"]
fn sockets_behave_like_the_kernels_in_every_mode() {
    let [native, job] = semantics(&Lab::new("semantics"), &[]);
    assert_same(&native, &job, "under the net plane");
    let [native, job] = semantics(&Lab::with_four_threads("semantics"), &[]);
    assert_same(&native, &job, "with four net threads");
    let [native, job] = semantics(&Lab::new("routed"), &["NETPLANE_SWAP", "NETPLANE_HOME"]);
    assert_same(&without_urgent(&native), &job, "with the sockets left at home, moved on, and migrated in turn");
}

/// Removes the cases about urgent data, which home-routed sockets don't support.
fn without_urgent(lines: &str) -> String {
    let mut skipped = false;
    let kept = lines.lines().filter(|line| {
        if !line.starts_with(' ') {
            skipped = line.contains("urgent");
        }
        !skipped
    });
    kept.map(|line| format!("{line}\n")).collect()
}

fn assert_same(expected: &str, found: &str, how: &str) {
    let mut case = "";
    for (expected, found) in expected.lines().zip(found.lines()) {
        if !expected.starts_with(' ') {
            case = expected;
        }
        assert_eq!(found, expected, "case {case}, {how}");
    }
    assert_eq!(found.lines().count(), expected.lines().count(), "{how}: as many lines");
}

/// A zero-copy buffer isn't reused before the program has read it.
#[test]
fn readers_get_what_was_sent() {
    for lab in [Lab::new("readers"), Lab::with_four_threads("readers")] {
        run_readers(&lab, &["all", "odd", "peek", "slow", "late"]);
    }
}

/// A zero-copy buffer isn't reused while it is in a pipe that the program spliced it into.
#[test]
fn readers_that_splice_get_what_was_sent() {
    run_readers(&Lab::new("splice"), &["all", "splice", "slow"]);
    run_readers(&Lab::with_four_threads("splice"), &["all", "splice", "slow"]);
    run_readers(&Lab::new("sendfile"), &["all", "sendfile", "late"]);
}

fn run_readers(lab: &Lab, kinds: &[&str]) {
    const BYTES: &str = "40000000";
    let script = program("readers.py");
    let mut command = lab.job(&[&["python3", &script, "serve", "7100"], kinds].concat());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("spawn");
    let mut output = std::io::BufReader::new(child.stdout.take().expect("piped"));
    let _server = Running(child);
    let mut line = String::new();
    std::io::BufRead::read_line(&mut output, &mut line).expect("a line");
    assert_eq!(line.trim(), "serving");
    let feed = [&[script.as_str(), "feed", "10.77.0.5", "7100", BYTES], kinds].concat();
    text(&finish(lab.command(&lab.client, Path::new("python3"), &feed), Duration::from_secs(120)));
    let mut said = String::new();
    std::io::Read::read_to_string(&mut output, &mut said).expect("what the readers say");
    let expected: String = kinds.iter().map(|kind| format!("{kind} {BYTES} bytes\n")).collect();
    assert_eq!(said, expected);
}

#[test]
fn a_restarted_shutdown_succeeds() {
    let lab = Lab::new("restart");
    let job = lab.job(&["python3", &program("restarted_shutdown.py")]);
    assert_eq!(text(&finish(job, Duration::from_secs(120))), "0\n");
}

/// Without the limit, each connection holds 450 KB.
#[test]
fn the_limit_on_socket_memory_holds_senders_back_and_loses_nothing() {
    let script = program("hoard.py");
    for lab in [Lab::new("hoard"), Lab::with_four_threads("hoard")] {
        let mut job = lab.job(&["python3", &script, "serve", "7200"]);
        job.env("NETPLANE_MEMORY", "2000000");
        let _server = serving(job);
        let drive = lab.command(&lab.client, Path::new("python3"), &[&script, "drive", "10.77.0.5", "7200"]);
        let held: usize = text(&finish(drive, Duration::from_secs(120))).trim().parse().expect("a number");
        assert!(held < 220_000, "{held} bytes per connection");
    }
}

/// Stress test against kernel TCP in both roles: every byte is echoed intact.
#[test]
fn every_byte_comes_back() {
    stress(&Lab::new("stress"));
}

#[test]
#[ignore = "slow: repeats the stress test"]
fn every_byte_comes_back_with_four_threads() {
    stress(&Lab::with_four_threads("stress"));
}

fn stress(lab: &Lab) {
    let script = program("stress.py");
    let timeout = Duration::from_secs(120);
    {
        let mut job = lab.job(&["python3", &script, "serve", "7777"]);
        job.env("NETPLANE_PREVIEW", "1");
        let _server = serving(job);
        let drive = [script.as_str(), "drive", "10.77.0.5", "7777", "1", "200"];
        let driven = finish(lab.command(&lab.client, Path::new("python3"), &drive), timeout);
        assert!(driven.status.success(), "{}", String::from_utf8_lossy(&driven.stdout));
    }
    let serve = [script.as_str(), "serve", "7777"];
    let _server = serving(lab.command(&lab.client, Path::new("python3"), &serve));
    // The first job's TUN device disappears shortly after its process.
    let until = Instant::now() + Duration::from_secs(60);
    while lab_has_device(lab) && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(20));
    }
    let driven = finish(lab.job(&["python3", &script, "drive", "10.99.0.2", "7777", "2", "200"]), timeout);
    assert!(driven.status.success(), "{}", String::from_utf8_lossy(&driven.stdout));
}

/// A FIN or a reset reaches its connection even while that is delegated and recalled again and again.
#[test]
fn a_close_arrives_while_its_connection_changes_threads() {
    close_while_changing_threads("30");
}

#[test]
#[ignore = "slow: 12,000 connections"]
fn every_close_arrives_while_connections_change_threads() {
    close_while_changing_threads("400");
}

fn close_while_changing_threads(rounds: &str) {
    let lab = Lab::with_four_threads(&format!("endings{rounds}-"));
    let failures = finish(lab.job(&["python3", &program("endings.py"), rounds]), Duration::from_secs(400));
    assert_eq!(text(&failures), "");
}

/// Sends 64 KiB over the job's loopback with various buffer sizes. Prints the sizes with which no attempt finishes
/// before the stack's shortest timer can expire.
const SMALL_BUFFERS: &str = "
import itertools, socket, threading, time
BYTES, TIMER_MS, ATTEMPTS = 65536, 200, 10
def took(family, host, send, receive):
    listener = socket.create_server((host, 0), family=family)
    if receive: listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive)
    client = socket.create_connection(listener.getsockname()[:2])
    if send: client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, send)
    server, _ = listener.accept()
    begin, got = time.monotonic(), 0
    threading.Thread(target=client.sendall, args=(bytes(BYTES),)).start()
    while got < BYTES: got += len(server.recv(BYTES))
    return round(1000 * (time.monotonic() - begin))
kinds = itertools.product([(socket.AF_INET, '127.0.0.1'), (socket.AF_INET6, '::1')], [0, 1, 4096, 9000, 30000], [0, 1, 4096, 30000])
for place, *buffers in kinds:
    if all(took(*place, *buffers) >= TIMER_MS for _ in range(ATTEMPTS)): print(place[1], *buffers)
";

/// A stall would mean that the plane missed an event and only a timer restarted the transfer.
#[test]
fn small_buffers_do_not_stall() {
    let lab = Lab::new("buffers");
    let output = finish(lab.job(&["python3", "-c", SMALL_BUFFERS]), Duration::from_secs(60));
    assert_eq!(text(&output), "");
}

/// Pre-copy must not depend on the programs' ends, which are still in use. Here a socket with unread data is in flight
/// in an SCM_RIGHTS message.
#[test]
fn sockets_in_use_can_be_precopied() {
    const PASS_ON: &str = "
import select, socket, time
listener = socket.create_server(('', 7300))
print('serving', flush=True)
connection = listener.accept()[0]
select.select([connection], [], [])
here, there = socket.socketpair()
socket.send_fds(here, [b'-'], [connection.fileno()])
connection.close()
time.sleep(0.3)
connection = socket.socket(fileno=socket.recv_fds(there, 1, 1)[1][0])
connection.sendall(connection.recv(100))
";
    let lab = Lab::new("told");
    let mut job = lab.job(&["python3", "-c", PASS_ON]);
    job.env("NETPLANE_PREVIEW", "1");
    let _server = serving(job);
    let client = sys::namespaces::netns::NetNamespace::open_named(&lab.client).expect("the client's namespace");
    let connect = || connect_with_timeout("10.77.0.5:7300".parse().expect("an address"));
    echo(&mut client.run(connect).expect("connect"));
}

/// The kernel doesn't report these closes, and the job makes no later call on the ports that would trigger a sweep.
#[test]
fn clients_notice_that_a_listener_is_closed() {
    use std::io::{ErrorKind, Read};
    const CLOSE_IN_TURN: &str = "
import os, socket, time
control, *listeners = (socket.create_server(('', port)) for port in range(7400, 7404))
if os.fork() == 0:
    listeners[1].accept()
    os._exit(0)
print('serving', flush=True)
os.wait()
orders = control.accept()[0]
for listener in listeners:
    order = orders.recv(5)
    time.sleep(0.2)
    listener.close()
    orders.sendall(order)
orders.recv(1)
";
    let lab = Lab::new("closes");
    let _server = serving(lab.job(&["python3", "-c", CLOSE_IN_TURN]));
    let client = sys::namespaces::netns::NetNamespace::open_named(&lab.client).expect("the client's namespace");
    let connect = |port: u16| client.run(move || connect_with_timeout(([10, 77, 0, 5], port).into()));
    let [mut orders, _accepted, mut waiting] = [7400, 7402, 7403].map(|port| connect(port).expect("connect"));
    // The first listener never had a client. Only a child process has accepted from the second.
    for port in [7401, 7402] {
        echo(&mut orders);
        assert_eq!(connect(port).expect_err("it is closed").kind(), ErrorKind::ConnectionRefused);
    }
    echo(&mut orders);
    assert_eq!(waiting.read(&mut [0]).expect_err("the listener was closed").kind(), ErrorKind::ConnectionReset);
}

/// During a flood of forged segments, existing connections keep working and new clients can connect.
#[test]
fn clients_are_served_during_a_flood() {
    const ECHO: &str = "
import socket, threading
def serve(connection):
    while data := connection.recv(100):
        connection.sendall(data)
listener = socket.create_server(('', 7200))
print('serving', flush=True)
while True:
    threading.Thread(target=serve, args=listener.accept()[:1], daemon=True).start()
";
    let lab = Lab::new("flood");
    ip(&["-n", &lab.node, "route", "add", "198.18.0.0/15", "via", "10.99.0.2"]);
    let _server = serving(lab.job(&["python3", "-c", ECHO]));

    let client = sys::namespaces::netns::NetNamespace::open_named(&lab.client).expect("the client's namespace");
    let connect = || client.run(|| connect_with_timeout("10.77.0.5:7200".parse().expect("an address")));
    let mut before = connect().expect("connect without a flood");
    echo(&mut before);
    let script = program("flood.py");
    let flood = lab.command(&lab.client, Path::new("python3"), &[&script, "10.77.0.5", "7200"]).spawn().expect("spawn");
    let flood = Running(flood);
    let until = Instant::now() + Duration::from_secs(60);
    while packets_to_job(&lab) < 20_000 {
        assert!(Instant::now() < until, "the flood doesn't reach the job");
        std::thread::sleep(Duration::from_millis(20));
    }
    for _ in 0..5 {
        echo(&mut before);
        echo(&mut connect().expect("connect in a flood"));
    }
    drop(flood);
    echo(&mut before);
    echo(&mut connect().expect("connect after the flood"));
}

/// Starts a server and waits until it prints "serving".
fn serving(mut command: Command) -> Running {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("spawn");
    let output = child.stdout.take().expect("piped");
    let running = Running(child);
    let mut line = String::new();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(output), &mut line).expect("a line");
    assert_eq!(line.trim(), "serving");
    running
}

fn connect_with_timeout(address: std::net::SocketAddr) -> std::io::Result<std::net::TcpStream> {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let stream = std::net::TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn echo(stream: &mut std::net::TcpStream) {
    use std::io::{Read, Write};
    let mut response = [0; 5];
    stream.write_all(b"hello").expect("send");
    stream.read_exact(&mut response).expect("a response");
    assert_eq!(&response, b"hello");
}

/// Packets that were queued in or dropped by the job's TUN device.
fn packets_to_job(lab: &Lab) -> u64 {
    let script = "cat /sys/class/net/mig5/statistics/tx_packets /sys/class/net/mig5/statistics/tx_dropped";
    let output = lab.command(&lab.node, Path::new("sh"), &["-c", script]).output().expect("run sh");
    String::from_utf8_lossy(&output.stdout).lines().filter_map(|line| line.parse::<u64>().ok()).sum()
}

fn lab_has_device(lab: &Lab) -> bool {
    let shown = Command::new("ip").args(["-n", &lab.node, "link", "show", "mig5"]).output().expect("run ip");
    shown.status.success()
}
