//! A rate limit on the nodes' uplinks, and a round-trip time and packet loss between the nodes.
//!
//! The rate is a tbf qdisc on each node's uplink, so a job's responses share the queue with a migration, as they do on
//! a network interface. For the round-trip time, the switch redirects IP packets between nodes to a TAP device, whose
//! reader writes them back later or drops them; not every kernel has netem. The clients' packets bypass it.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use sys::fd::epoll::{Epoll, Events, Interest};
use sys::namespaces::netns::NetNamespace;
use sys::net::netlink::Netlink;
use sys::net::tun::{self, Tap};
use sys::process::{CALLER, SchedulingAttributes};

use super::{Lab, network, processes, require};

/// The TAP device in the switch's namespace.
const DELAY_DEVICE: &str = "delay";
const DELAY_ETHERNET: [u8; 6] = [2, 0, 0, 0, 0, 1];
const DELAY_QUEUE_PACKETS: u32 = 10_000;
/// Maximum number of frames in flight; excess frames are dropped.
const IN_FLIGHT_MAX: usize = 200_000;
/// Maximum number of frames read before the due ones are written.
const BATCH_FRAMES: usize = 64;
/// How long a packet may wait in an uplink's queue.
const QUEUE_MS: u32 = 50;
const PPM_PER_PERCENT: f64 = 1e4;

/// The properties of the links between a lab's nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, clap::Args)]
pub struct Shaping {
    /// Limit each node's outgoing traffic, including that to clients, to this many Mbit/s (needs iproute2)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub link_mbit_s: Option<u32>,
    /// Round-trip time between nodes in milliseconds; clients are not delayed (needs iproute2)
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u32).range(1..=2000))]
    pub rtt_ms: Option<u32>,
    /// Drop this percentage of the packets between nodes at random, in each direction
    #[arg(long = "loss-percent", value_name = "PERCENT", requires = "rtt_ms", value_parser = parse_loss)]
    #[serde(default)]
    pub loss_ppm: Option<u32>,
}

fn parse_loss(text: &str) -> Result<u32, &'static str> {
    let percent = text.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent));
    percent
        .map(|percent| (percent * PPM_PER_PERCENT).round() as u32)
        .ok_or("expected a number from 0 to 100, such as 0.1")
}

impl Shaping {
    /// Links with this rate and this round-trip time.
    #[must_use]
    pub const fn new(link_mbit_s: u32, rtt_ms: u32) -> Shaping {
        Shaping { link_mbit_s: Some(link_mbit_s), rtt_ms: Some(rtt_ms), loss_ppm: None }
    }

    /// Makes links that have a round-trip time drop this many of a million packets.
    #[must_use]
    pub const fn losing(self, ppm: u32) -> Shaping {
        Shaping { loss_ppm: if ppm > 0 { Some(ppm) } else { None }, ..self }
    }

    /// Takes the properties that are not set from `defaults`.
    pub fn or(self, defaults: Shaping) -> Shaping {
        Shaping {
            link_mbit_s: self.link_mbit_s.or(defaults.link_mbit_s),
            rtt_ms: self.rtt_ms.or(defaults.rtt_ms),
            loss_ppm: self.loss_ppm.or(defaults.loss_ppm),
        }
    }

    pub fn is_none(self) -> bool {
        self == Shaping::default()
    }
}

impl fmt::Display for Shaping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = self.link_mbit_s.map(|mbit_s| match mbit_s % 1000 {
            0 => format!("{} Gbit/s", mbit_s / 1000),
            _ => format!("{mbit_s} Mbit/s"),
        });
        let rtt = self.rtt_ms.map(|ms| format!("{ms} ms round-trip time"));
        let loss = self.loss_ppm.map(|ppm| format!("{}% loss", f64::from(ppm) / PPM_PER_PERCENT));
        f.write_str(&rate.into_iter().chain(rtt).chain(loss).collect::<Vec<_>>().join(", "))
    }
}

impl Lab {
    /// Shapes the links of a new lab until it is taken down. The binary `migd` delays the packets; the nodes may run
    /// a release that can't.
    ///
    /// # Errors
    /// When `tc` is missing or fails, and for a round-trip time in a lab with a router.
    pub fn shape(&self, shaping: Shaping, migd: &Path) -> anyhow::Result<()> {
        if shaping.is_none() {
            return Ok(());
        }
        require("tc", "iproute2")?;
        if let Some(rtt_ms) = shaping.rtt_ms {
            ensure!(self.layout.router.is_none(), "a lab with several subnets can't have a round-trip time");
            ensure!(self.network != network::Network::Cloud, "a lab with --network cloud can't have a round-trip time");
            self.start_delay(rtt_ms, shaping.loss_ppm, migd).context("can't start the process that delays packets")?;
        }
        fs::write(self.shaping_record(), host::json::to_vec(&shaping)?)?;
        self.apply_shaping()
    }

    /// Installs the qdiscs and filters, which a node loses when it reboots.
    pub(super) fn apply_shaping(&self) -> anyhow::Result<()> {
        let shaping: Shaping = match fs::read(self.shaping_record()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => serde_json::from_slice(&read?)?,
        };
        if let Some(mbit_s) = shaping.link_mbit_s {
            // Two milliseconds' worth, which makes up for late timers. tbf segments packets that exceed the burst.
            let burst = (mbit_s * 250).max(4000);
            let qdisc =
                format!("qdisc replace dev eth0 root tbf rate {mbit_s}mbit burst {burst} latency {QUEUE_MS}ms\n");
            self.layout.nodes.iter().try_for_each(|node| tc(&node.namespace, &qdisc))?;
        }
        if shaping.rtt_ms.is_some() {
            tc(&self.layout.switch, &self.redirections()?)?;
        }
        Ok(())
    }

    /// The `tc` commands that lead packets from a node's port through the TAP device to another node's port.
    fn redirections(&self) -> anyhow::Result<String> {
        let mut commands = String::new();
        let ports = || self.layout.nodes.iter().map(|node| node.name.as_str());
        for device in ports().chain([DELAY_DEVICE]) {
            writeln!(commands, "qdisc replace dev {device} ingress\nfilter del dev {device} ingress")?;
        }
        for node in &self.layout.nodes {
            let ethernet = network::uplink_of(node)?.ethernet.context("an uplink has no hardware address")?;
            let ethernet = ethernet.map(|byte| format!("{byte:02x}")).join(":");
            let hops = ports().map(|port| (port, DELAY_DEVICE)).chain([(DELAY_DEVICE, node.name.as_str())]);
            for (from, to) in hops {
                for (priority, protocol) in [(1, "ip"), (2, "ipv6")] {
                    let filter = format!("prio {priority} protocol {protocol} u32 match ether dst {ethernet}");
                    writeln!(
                        commands,
                        "filter add dev {from} ingress {filter} action mirred egress redirect dev {to}"
                    )?;
                }
            }
        }
        Ok(commands)
    }

    fn start_delay(&self, rtt_ms: u32, loss_ppm: Option<u32>, migd: &Path) -> anyhow::Result<()> {
        let mut command = Command::new(migd);
        command.args(["lab", "delay", &rtt_ms.to_string()]).env(processes::MARK, self.names.lab());
        command.args(loss_ppm.map(|ppm| ppm.to_string()));
        command.current_dir("/").process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = NetNamespace::open_named(&self.layout.switch)?.run(|| command.spawn())?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("no pipe")?).read_line(&mut line)?;
        // Taking the lab down kills it.
        std::thread::spawn(move || child.wait());
        ensure!(!line.is_empty(), "it can't create a TAP device");
        Ok(())
    }

    fn shaping_record(&self) -> PathBuf {
        self.names.root().join("shaping.json")
    }
}

/// Runs a batch of `tc` commands in a namespace.
fn tc(namespace: &str, commands: &str) -> anyhow::Result<()> {
    let mut batch = tempfile::NamedTempFile::new()?;
    batch.write_all(commands.as_bytes())?;
    let output =
        NetNamespace::open_named(namespace)?.run(|| Command::new("tc").arg("-batch").arg(batch.path()).output());
    let output = output.context("can't run tc")?;
    ensure!(output.status.success(), "tc failed in {namespace}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Creates the TAP device. Offloads save most of the CPU time of a fast link, but a loss must hit a single segment.
fn delay_device(is_lossy: bool) -> io::Result<OwnedFd> {
    if is_lossy {
        return tun::create_plain_tap(DELAY_DEVICE);
    }
    let tap = Tap::create(DELAY_DEVICE, DELAY_ETHERNET)?;
    tap.offload_tcp()?;
    Ok(tap.into())
}

/// Creates the TAP device, prints a line, and then writes each frame back after half the round-trip time.
pub(super) fn delay(rtt_ms: u32, loss_ppm: Option<u32>) -> anyhow::Result<!> {
    let delay = Duration::from_millis(rtt_ms.into()) / 2;
    let mut device = File::from(delay_device(loss_ppm.is_some())?);
    let is_lost = || loss_ppm.is_some_and(|ppm| fastrand::u32(..1_000_000) < ppm);
    let mut netlink = Netlink::open()?;
    let index = netlink.link(DELAY_DEVICE)?.index;
    netlink.set_up(index, None, Some(DELAY_QUEUE_PACKETS))?;
    let policy = u32::try_from(nix::libc::SCHED_FIFO).unwrap_or_default();
    // Without real-time priority, load on the machine adds to the delay.
    let _ = sys::process::set_scheduling(CALLER, &SchedulingAttributes { policy, priority: 1, ..Default::default() });
    let epoll = Epoll::new()?;
    epoll.add(device.as_fd(), 0, Interest::IN)?;
    host::stdout::print("ready\n")?;
    let mut events = Events::with_capacity(1);
    let mut in_flight: VecDeque<(Instant, Box<[u8]>)> = VecDeque::new();
    let mut buffer = vec![0; 1 << 17];
    loop {
        epoll.wait(&mut events, in_flight.front().map(|(due, _)| due.saturating_duration_since(Instant::now())))?;
        for _ in 0..BATCH_FRAMES {
            match device.read(&mut buffer) {
                Ok(_) if in_flight.len() >= IN_FLIGHT_MAX || is_lost() => {}
                Ok(length) => in_flight.push_back((Instant::now() + delay, buffer[..length].into())),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error.into()),
            }
        }
        let now = Instant::now();
        for (_, frame) in in_flight.drain(..in_flight.partition_point(|(due, _)| *due <= now)) {
            // The kernel refuses a frame when memory is short: then the packet is lost.
            drop(device.write(&frame));
        }
    }
}
