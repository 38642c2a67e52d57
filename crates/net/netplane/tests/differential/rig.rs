//! Runs a program behind a TUN device through which the test injects and reads raw packets, with either the kernel's
//! TCP or ours.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use sys::fd::epoll::{Epoll, Events, Interest};
use sys::namespaces::netns::{NetNamespace, remove_named};

use super::packet::{Kind, Response, echo};

/// How long to wait for an expected event on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stack {
    Kernel,
    Ours,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    fn pick(self, v4: &str, v6: &str) -> IpAddr {
        match self {
            Family::V4 => v4.parse().expect("an address"),
            Family::V6 => v6.parse().expect("an address"),
        }
    }
}

pub struct Rig {
    pub stack: Stack,
    pub family: Family,
    /// The program's address.
    pub server: IpAddr,
    /// The source address of injected packets.
    pub client: IpAddr,
    fence: IpAddr,
    fences: u16,
    namespace: String,
    tun: File,
    epoll: Epoll,
    actor: Child,
    commands: ChildStdin,
    responses: BufReader<ChildStdout>,
}

impl Rig {
    pub fn new(stack: Stack, family: Family) -> Rig {
        let namespace = format!("migd-diff-{}-{stack:?}{family:?}", std::process::id()).to_lowercase();
        let server = family.pick("10.77.0.5", "fd77::5");
        let tun = NetNamespace::create_named(&namespace)
            .expect("a namespace (this needs root)")
            .run(|| sys::net::tun::create_plain("inject"))
            .expect("a TUN device");
        let ip = |arguments: &str| {
            let done = Command::new("ip").args(["-n", &namespace]).args(arguments.split(' ')).status().expect("run ip");
            assert!(done.success(), "ip {arguments}: {done}");
        };
        ip("link set lo up");
        ip("link set inject up txqueuelen 5000");
        ip("route add 10.88.0.0/16 dev inject");
        ip("-6 route add fd88::/64 dev inject");
        let set = |name: &str, value: &str| {
            let arguments = ["netns", "exec", &namespace, "sysctl", "-qw", &format!("net.{name}={value}")];
            let done = Command::new("ip").args(arguments).status().expect("run sysctl");
            assert!(done.success(), "{name}: {done}");
        };
        set("ipv4.ip_forward", "1");
        set("ipv6.conf.all.forwarding", "1");
        set("ipv4.conf.all.rp_filter", "0");
        set("ipv4.conf.inject.rp_filter", "0");
        set("ipv4.tcp_no_metrics_save", "1");
        // Disable SACK compression, which delays ACKs of out-of-order data by a millisecond.
        set("ipv4.tcp_comp_sack_nr", "0");
        // The echo requests used as barriers would hit the ICMP rate limit.
        set("ipv4.icmp_ratelimit", "0");
        set("ipv6.icmp.ratelimit", "0");
        let script = format!("{}/tests/programs/actor.py", env!("CARGO_MANIFEST_DIR"));
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &namespace]);
        match stack {
            Stack::Kernel => {
                ip(match family {
                    Family::V4 => "addr add 10.77.0.5/32 dev lo",
                    Family::V6 => "addr add fd77::5/128 dev lo nodad",
                });
                let wait = || sys::net::netlink::Netlink::open()?.wait_for_addresses();
                NetNamespace::open_named(&namespace).and_then(|inside| inside.run(wait)).expect("a local route");
            }
            Stack::Ours => {
                command.arg(netplane()).args([&server.to_string(), "mig5"]);
            }
        }
        // The kernel has processed a packet before the next command arrives. Our stack is asynchronous and needs a long
        // timeout.
        let timeout = if stack == Stack::Kernel { "2" } else { "30" };
        command.args(["python3", &script, timeout]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut actor = command.spawn().expect("the program starts");
        let commands = actor.stdin.take().expect("piped");
        let responses = BufReader::new(actor.stdout.take().expect("piped"));
        let epoll = Epoll::new().expect("epoll");
        epoll.add(tun.as_fd(), 0, Interest::IN).expect("epoll");
        let mut rig = Rig {
            stack,
            family,
            server,
            client: family.pick("10.88.0.2", "fd88::2"),
            fence: family.pick("10.88.0.9", "fd88::9"),
            fences: 0,
            namespace,
            tun: File::from(tun),
            epoll,
            actor,
            commands,
            responses,
        };
        // The first reply shows that the program and its stack are ready.
        let family = rig.family_name();
        assert_eq!(rig.call(&format!("open first {family}")), "ok");
        rig
    }

    pub fn family_name(&self) -> &'static str {
        match self.family {
            Family::V4 => "4",
            Family::V6 => "6",
        }
    }

    /// Selects a new client address for each case, because the kernel caches path information.
    pub fn choose_client(&mut self, number: u16) {
        self.client = match self.family {
            Family::V4 => format!("10.88.{}.{}", 1 + number / 200, 1 + number % 200).parse().expect("an address"),
            Family::V6 => format!("fd88::1:{number:x}").parse().expect("an address"),
        };
    }

    /// Sends a command to the program and returns its reply.
    pub fn call(&mut self, command: &str) -> String {
        self.commands.write_all(format!("{command}\n").as_bytes()).expect("the program lives");
        let mut line = String::new();
        self.responses.read_line(&mut line).expect("the program replies");
        assert!(!line.is_empty(), "{:?}: the program ended at {command}", self.stack);
        line.trim_end().to_owned()
    }

    pub fn inject(&mut self, packet: &[u8]) {
        let written = self.tun.write(packet).expect("the device takes packets");
        assert_eq!(written, packet.len());
    }

    /// Returns all responses to the packets injected so far. First waits up to `timeout` for `least` responses that
    /// satisfy `counts`, then uses echo requests as a barrier.
    pub fn collect(&mut self, least: usize, timeout: Duration, counts: impl Fn(&Response) -> bool) -> Vec<Response> {
        let mut found: Vec<Response> = Vec::new();
        let deadline = Instant::now() + timeout;
        let enough = |found: &[Response]| found.iter().filter(|response| counts(response)).count() >= least;
        while !enough(&found) && Instant::now() < deadline {
            found.extend(self.next(Duration::from_millis(20)));
        }
        // Two barriers: a response may follow the first echo reply, but not the second.
        for _ in 0..2 {
            // Only the main net thread answers echo requests, so they don't order the work of the others.
            while !self.is_idle() {
                assert!(Instant::now() < deadline + TIMEOUT, "{:?} stays busy", self.stack);
                std::thread::sleep(Duration::from_micros(100));
            }
            self.fences += 1;
            self.inject(&echo(self.fence, self.server, self.fences));
            loop {
                match self.next(Duration::from_millis(20)) {
                    Some(Response { kind: Kind::EchoReply(number), .. }) if number == self.fences => break,
                    Some(response) => found.push(response),
                    None => assert!(Instant::now() < deadline + TIMEOUT, "{:?} does not respond", self.stack),
                }
            }
        }
        found
    }

    /// Whether all threads of the stack's process sleep. An injected packet wakes its thread before the write returns.
    fn is_idle(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.actor.id())).expect("the program lives");
        let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("status")).ok());
        states.all(|status| status.contains("State:\tS"))
    }

    fn next(&mut self, timeout: Duration) -> Option<Response> {
        let mut buffer = [0; 65_536];
        let deadline = Instant::now() + timeout;
        loop {
            match self.tun.read(&mut buffer) {
                Ok(length) => {
                    let response = Response::parse(&buffer[..length]);
                    // Ignore the kernel's own packets, such as router solicitations.
                    if let Some(response) = response.filter(|response| response.source == self.server) {
                        return Some(response);
                    }
                }
                Err(_) if Instant::now() >= deadline => return None,
                Err(_) => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    self.epoll.wait(&mut Events::with_capacity(1), Some(left)).expect("epoll");
                }
            }
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // These fail only if the process or namespace is already gone.
        let _ = self.actor.kill();
        let _ = self.actor.wait();
        let _ = remove_named(&self.namespace);
    }
}

/// Cargo puts the examples into a directory above the tests.
fn netplane() -> PathBuf {
    let test = std::env::current_exe().expect("own path");
    let path = test.ancestors().map(|directory| directory.join("examples/netplane")).find(|path| path.is_file());
    path.expect("the example is missing: cargo build -p netplane --examples")
}
