//! A benchmark baseline: the server runs as a plain process, which CRIU dumps on one node and restores on the other
//! with `--tcp-established`.
//!
//! CRIU leaves moving the address, announcing it and transferring the image to its user. Each is done here in the way
//! that is cheapest for CRIU:
//!
//! - The image is in `/dev/shm`, which both nodes share, so nothing is transferred.
//! - Before the dump, the address is removed from the source and routed to a blackhole device. That allows
//!   `--network-lock skip`; CRIU's iptables lock costs about a millisecond per connection.
//! - The target gets the address before the restore and announces it right after.
//!
//! There is no pre-copy: it needs soft-dirty tracking, which many kernels lack (`criu check --feature
//! mem_dirty_track`).

mod mounts;
mod stats;

use std::io;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, getpid, pidfd_open, pidfd_send_signal, set_child_subreaper, waitpgid,
};
use sys::namespaces::netns::NetNamespace;
use sys::net::netlink::{Hop, Netlink, Route};
use sys::net::packet::PacketSocket;

use mounts::Mounts;
use sys::net::neighbours::gratuitous_arp;

/// Environment variable that overrides the `criu` in `PATH`.
const VARIABLE: &str = "MIGD_CRIU";
const UPLINK: &str = "eth0";
/// A TUN device that is never read.
const BLACKHOLE: &str = "blackhole0";
/// Host parts of the servers' addresses on the lab's subnet, used in rotation. The range is large enough that an
/// address is not reused while old connections linger (see [`address`]).
const HOSTS: RangeInclusive<u8> = 150..=249;
/// How long a dump or restore may take.
const CRIU_TIMEOUT: Duration = Duration::from_secs(120);

/// A CRIU that works on this machine.
#[derive(Debug, Clone)]
pub(crate) struct Criu {
    program: PathBuf,
    /// The version, as `criu --version` prints it.
    pub(crate) version: String,
}

impl Criu {
    /// Finds CRIU and runs `criu check`. The error is a message for the user.
    pub(crate) fn find() -> Result<Criu, String> {
        let program = std::env::var_os(VARIABLE).map_or_else(|| PathBuf::from("criu"), PathBuf::from);
        let output_of = |arguments: &[&str]| {
            let output = Command::new(&program).args(arguments).stdin(Stdio::null()).output().map_err(|error| {
                format!(
                    "can't run {}: {error} (`make criu` builds one; {VARIABLE} overrides its path)",
                    program.display()
                )
            })?;
            let text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
            Ok::<_, String>((output.status.success(), text))
        };
        let (_, version) = output_of(&["--version"])?;
        let version = version.lines().find_map(|line| line.strip_prefix("Version: ")).unwrap_or("?").trim().to_owned();
        let (works, text) = output_of(&["check"])?;
        if !works {
            let reason = text.lines().rev().find(|line| line.contains("Error")).unwrap_or("no reason given");
            return Err(format!("CRIU {version} does not work on this kernel: {}", reason.trim()));
        }
        Ok(Criu { program, version })
    }
}

/// The network namespaces of the source and the target.
#[derive(Debug)]
pub(crate) struct Endpoints {
    pub(crate) source: NetNamespace,
    pub(crate) target: NetNamespace,
}

/// A server that CRIU migrates. Dropping it kills the server and removes its images.
#[derive(Debug)]
pub(crate) struct CriuServer {
    criu: Criu,
    ends: Endpoints,
    mounts: Mounts,
    address: Ipv4Addr,
    prefix_length: u8,
    images: PathBuf,
    pid: u32,
    /// The server's process, until the dump kills it.
    child: Option<Child>,
}

/// The timings of a migration by CRIU.
#[derive(Debug, Clone)]
pub(crate) struct CriuMigration {
    /// Just before the first step.
    pub(crate) began: Instant,
    /// When the address was announced on the target.
    pub(crate) ended: Instant,
    /// Phase names and durations in milliseconds. Names that start with "criu" come from CRIU's own statistics.
    pub(crate) phases: Vec<(String, f64)>,
}

impl CriuServer {
    /// Adds `address` to the source and starts the program there.
    pub(crate) fn start(
        criu: &Criu,
        ends: Endpoints,
        address: Ipv4Addr,
        argv: &[String],
    ) -> anyhow::Result<CriuServer> {
        sys::process::close_all_on_exec().context("can't set close-on-exec on inherited file descriptors")?;
        let mounts = Mounts::new().context("can't create a mount namespace")?;
        let images = PathBuf::from(format!("/dev/shm/migd-bench-{}", std::process::id()));
        let prefix_length = lab::Layout::SUBNET_LENGTH;
        ends.source.run(|| {
            let mut netlink = Netlink::open()?;
            let uplink = netlink.link(UPLINK)?.index;
            netlink.delete_route(Route::host(address.into(), 0))?;
            netlink.add_address(uplink, address.into(), prefix_length)
        })?;
        ends.target.run(|| remove_address(address, prefix_length))?;
        ends.source.run(|| announce(address))?;
        // CRIU requires the root of the dumped tree to be a session leader.
        let mut command = Command::new("setsid");
        command.args(argv).current_dir("/");
        let child = mounts.run(&ends.source, || {
            let null = || std::fs::File::options().read(true).write(true).open("/dev/null");
            command.stdin(null()?).stdout(null()?).stderr(null()?).spawn()
        });
        let child = child.with_context(|| format!("can't start {}", argv[0]))?;
        Ok(CriuServer {
            criu: criu.clone(),
            ends,
            mounts,
            address,
            prefix_length,
            images,
            pid: child.id(),
            child: Some(child),
        })
    }

    /// Migrates the server to the target.
    ///
    /// # Errors
    /// When the dump or the restore fails, with the error from CRIU's log.
    pub(crate) fn migrate(&mut self) -> anyhow::Result<CriuMigration> {
        ensure!(self.child.is_some(), "the server was already migrated");
        // Remove the images of an earlier server.
        let _ = std::fs::remove_dir_all(&self.images);
        std::fs::create_dir(&self.images).with_context(|| format!("can't create {}", self.images.display()))?;
        let (address, prefix_length) = (self.address, self.prefix_length);
        let began = Instant::now();
        // As long as this device exists, packets for the address are routed to it.
        let blackhole = self.ends.source.run(|| {
            let blackhole = sys::net::tun::create_plain(BLACKHOLE)?;
            let mut netlink = Netlink::open()?;
            let index = netlink.link(BLACKHOLE)?.index;
            netlink.set_up(index, None, None)?;
            netlink.replace_route(Route::host(address.into(), 0), Hop::Device(index))?;
            remove_address(address, prefix_length)?;
            Ok(blackhole)
        })?;
        let locked = Instant::now();
        self.dump()?;
        let dump_done = Instant::now();
        self.ends.target.run(|| {
            // Don't reply to ARP for the address until its connections are restored.
            std::fs::write("/proc/sys/net/ipv4/conf/eth0/arp_ignore", "8")?;
            let mut netlink = Netlink::open()?;
            let uplink = netlink.link(UPLINK)?.index;
            netlink.add_address(uplink, address.into(), prefix_length)
        })?;
        let restored = self.run(&self.ends.target, "restore", &["-d"]);
        let restore_done = Instant::now();
        self.ends.target.run(|| {
            std::fs::write("/proc/sys/net/ipv4/conf/eth0/arp_ignore", "0")?;
            announce(address)
        })?;
        let ended = Instant::now();
        restored?;
        drop(blackhole);
        let ms = |from: Instant, to: Instant| (to - from).as_secs_f64() * 1e3;
        let mut phases = vec![
            ("lock".to_owned(), ms(began, locked)),
            ("dump".to_owned(), ms(locked, dump_done)),
            ("restore".to_owned(), ms(dump_done, restore_done)),
            ("announce".to_owned(), ms(restore_done, ended)),
        ];
        phases.extend(stats::read(&self.images));
        Ok(CriuMigration { began, ended, phases })
    }

    /// Dumps the server, which kills it, and reaps all its processes, because the restore needs their PIDs.
    fn dump(&mut self) -> anyhow::Result<()> {
        // Reap the orphans in this process; init may be slow to do it.
        set_child_subreaper(Some(getpid())).context("can't adopt the server's children")?;
        let dumped = self.run(&self.ends.source, "dump", &["-t", &self.pid.to_string()]);
        // After a failed dump the server keeps running until `self` is dropped.
        if dumped.is_ok()
            && let Some(child) = self.child.take()
        {
            while waitpgid(Pid::from_child(&child), WaitOptions::empty()).is_ok() {}
        }
        set_child_subreaper(None).context("can't stop adopting orphans")?;
        dumped
    }

    fn run(&self, namespace: &NetNamespace, verb: &str, arguments: &[&str]) -> anyhow::Result<()> {
        let mut command = Command::new(&self.criu.program);
        command.arg(verb).args(arguments).arg("-D").arg(&self.images).arg("--tcp-established");
        command.args(["--network-lock", "skip", "-v1", "-o"]).arg(format!("{verb}.log"));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut running = self.mounts.run(namespace, || command.spawn()).context("can't start criu")?;
        let deadline = Instant::now() + CRIU_TIMEOUT;
        let status = loop {
            if let Some(status) = running.try_wait()? {
                break status;
            }
            if Instant::now() > deadline {
                // Fails only if CRIU has just exited.
                let _ = running.kill();
                let _ = running.wait();
                bail!("criu {verb} did not exit within {} s", CRIU_TIMEOUT.as_secs());
            }
            // Short compared with what is measured.
            std::thread::sleep(Duration::from_micros(200));
        };
        if status.success() {
            return Ok(());
        }
        let log = std::fs::read_to_string(self.images.join(format!("{verb}.log"))).unwrap_or_default();
        // The last error says what failed, and the one before it why.
        let errors: Vec<_> = log.lines().filter(|line| line.contains("Error") && !line.contains("FAILED")).collect();
        let error = match &errors[errors.len().saturating_sub(2)..] {
            [] => "no reason".to_owned(),
            last => last.join("; "),
        };
        bail!("criu {verb} failed ({status}): {error}")
    }
}

impl Drop for CriuServer {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Both fail only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        } else {
            kill_restored(self.pid, &self.images);
        }
        let (address, prefix_length) = (self.address, self.prefix_length);
        for namespace in [&self.ends.source, &self.ends.target] {
            // Errors don't matter: the lab is about to be removed.
            let _ = namespace.run(|| remove_address(address, prefix_length));
        }
        let _ = std::fs::remove_dir_all(&self.images);
    }
}

/// Kills a restored process, which is not a child of this one. Does nothing unless the images contain this PID.
fn kill_restored(pid: u32, images: &Path) {
    if !images.join(format!("core-{pid}.img")).exists() {
        return;
    }
    let Some(number) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return };
    let Ok(descriptor) = pidfd_open(number, PidfdFlags::empty()) else { return };
    // Fails only when the process is gone already.
    let _ = pidfd_send_signal(&descriptor, Signal::KILL);
    let deadline = Instant::now() + Duration::from_secs(10);
    while Path::new(&format!("/proc/{pid}/exe")).exists() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Removes the address from the uplink of the calling thread's namespace.
fn remove_address(address: Ipv4Addr, prefix_length: u8) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    let uplink = netlink.link(UPLINK)?.index;
    netlink.delete_address(uplink, address.into(), prefix_length)
}

/// Sends gratuitous ARP for the address from the calling thread's namespace.
fn announce(address: Ipv4Addr) -> io::Result<()> {
    let uplink = Netlink::open()?.link(UPLINK)?;
    let Some(mac) = uplink.ethernet else { return Err(io::Error::other("the uplink is not an Ethernet interface")) };
    let packets = PacketSocket::open()?;
    for operation in [1, 2] {
        packets.send(uplink.index, &gratuitous_arp(mac, address, operation))?;
    }
    Ok(())
}

/// Returns a different unused address on the lab's subnet for each server. The connections of a killed server linger in
/// its node's kernel for minutes, because their source address is gone, and would block the restore of a connection
/// with the same 4-tuple.
pub(crate) fn address(node: Ipv4Addr) -> Ipv4Addr {
    static STARTED: AtomicU8 = AtomicU8::new(0);
    let [a, b, c, _] = node.octets();
    let number = STARTED.fetch_add(1, Ordering::Relaxed) % (HOSTS.end() - HOSTS.start() + 1);
    Ipv4Addr::new(a, b, c, HOSTS.start() + number)
}
