//! Runs one program under the net plane, without daemon, shim or migration, to test and measure the plane alone.
//!
//! Usage: `netplane ADDRESS TUN PROGRAM ARGS...`, in a dedicated network namespace.
//!
//! With `NETPLANE_SWAP` set, the program's standard input is a Unix socket on which it can request a freeze. For every
//! byte `f`, the plane is frozen, its image is encoded, and a new plane is thawed from the image. The program receives
//! the new fds (`{"number": index}` as JSON, with SCM_RIGHTS), installs them in place of the old ones and replies `k`;
//! then the new plane runs. This exercises the socket code of a migration without migrating.
//!
//! With `NETPLANE_HOME` set as well, the freezes cycle through the cases of a home-routed job: the sockets stay with
//! the first plane, which becomes their home; the process moves to a third plane; it returns to the home; the sockets
//! stay again; they follow the process.
//!
//! With `NETPLANE_PREVIEW` set, the sockets are pre-copied repeatedly while the program runs, and the result is
//! discarded.
//!
//! `NETPLANE_THREADS=N` gives the plane that many net threads, and delegates every established connection to them.
//! `NETPLANE_MEMORY=BYTES` limits the memory of its sockets.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use api::NodeAddress;
use checkpoint::{Event, ExitStatus, Launch, Sandbox, SandboxSpec};
use netplane::{
    HomeConnection, NetConfig, NetImage, NetPlane, PeerNode, SharedHomeState, SocketKey, SocketPairPool, ThreadSetting,
    configure_namespace, filter,
};
use sys::fd::epoll::{Epoll, Events, Interest};
use sys::socket::{self, SCM_MAX_FD};

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|argument| argument == "init") {
        return checkpoint::init::main();
    }
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_max_level(if std::env::var_os("NETPLANE_DEBUG").is_some() {
            tracing::Level::DEBUG
        } else {
            tracing::Level::WARN
        })
        .init();
    match run() {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("netplane: {error}");
            ExitCode::FAILURE
        }
    }
}

type Failure = Box<dyn std::error::Error>;

fn run() -> Result<u8, Failure> {
    let mut arguments = std::env::args_os().skip(1);
    let usage = "usage: netplane ADDRESS[,ADDRESS] TUN PROGRAM ARGS...";
    let addresses = arguments.next().and_then(|text| text.into_string().ok()).ok_or(usage)?;
    let addresses: Vec<IpAddr> = addresses.split(',').map(str::parse).collect::<Result<_, _>>()?;
    let device = arguments.next().and_then(|text| text.into_string().ok()).ok_or(usage)?;
    let argv: Vec<OsString> = arguments.collect();

    let tun = sys::net::tun::Tun::create_multi_queue(&device)?;
    let mut netlink = sys::net::netlink::Netlink::open()?;
    let link = netlink.link(&device)?;
    netlink.remove_root_qdisc(link.index)?;
    ip(&["link", "set", &device, "up", "mtu", "1500", "txqueuelen", "5000"])?;
    for address in &addresses {
        ip(&["route", "add", &address.to_string(), "dev", &device])?;
    }
    let mut sandbox = Sandbox::new(
        SandboxSpec { hostname: "netplane".into(), filter: Some(filter()), ..Default::default() },
        &[],
        None,
    )?;
    let listener = sandbox.take_listener().ok_or("the sandbox has no listener")?;
    let with_prefix = |&address: &IpAddr| (address, if address.is_ipv4() { 16 } else { 64 });
    let prefixed: Vec<(IpAddr, u8)> = addresses.iter().map(with_prefix).collect();
    let eth0 = configure_namespace(sandbox.net_namespace(), &prefixed, 1500)?;
    let spare =
        std::env::var_os("NETPLANE_HOME").map(|_| sys::net::tun::Tun::create(&format!("{device}b"))).transpose()?;
    let mut net = Net {
        home: None,
        spare: spare.map(Into::into),
        step: 0,
        addresses,
        namespace: sandbox.net_namespace().try_clone_to_owned()?,
        init_pid: sandbox.init_pid().as_raw(),
        listener: listener.try_clone()?,
        eth0,
    };
    let mut plane = NetPlane::start(net.config()?, tun.into(), listener)?;
    if let Ok(bytes) = std::env::var("NETPLANE_MEMORY") {
        plane.memory_budget().set_limit(bytes.parse()?);
    }
    set_threads(&plane)?;
    let mut control = None;
    let mut stdin = std::io::stdin().as_fd().try_clone_to_owned()?;
    if std::env::var_os("NETPLANE_SWAP").is_some() {
        let (ours, theirs) = UnixStream::pair()?;
        control = Some(ours);
        stdin = theirs.into();
    }
    let output = || std::io::stdout().as_fd().try_clone_to_owned();
    let pid = sandbox.spawn(Launch {
        argv,
        env: std::env::vars_os().collect(),
        cwd: std::env::current_dir()?,
        stdio: [stdin, output()?, std::io::stderr().as_fd().try_clone_to_owned()?],
    })?;
    if let Some(control) = &mut control {
        // Returns when the program exits, since only the program holds the other end of the control socket.
        plane = swap_on_demand(plane, &mut net, control, pid.as_raw())?;
    }
    let tells = std::env::var_os("NETPLANE_PREVIEW").is_some();
    let code = wait(&mut sandbox, || if tells { tell_all(&plane) } else { Ok(None) })?;
    let deadline = Instant::now() + Duration::from_secs(5);
    let is_quiet = |plane: &NetPlane| plane.is_quiet();
    while !(is_quiet(&plane) && net.home.as_ref().is_none_or(is_quiet)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    sandbox.destroy();
    Ok(code)
}

/// State shared by all successive planes of the job.
struct Net {
    /// The plane that holds the sockets while the job is home-routed.
    home: Option<NetPlane>,
    /// An unrouted TUN device for planes whose sockets are home-routed. Present only with `NETPLANE_HOME`.
    spare: Option<OwnedFd>,
    /// Number of freezes so far.
    step: u64,
    addresses: Vec<IpAddr>,
    namespace: OwnedFd,
    init_pid: i32,
    listener: OwnedFd,
    eth0: OwnedFd,
}

impl Net {
    fn config(&self) -> Result<NetConfig, Failure> {
        Ok(NetConfig {
            addresses: self.addresses.clone(),
            namespace: Some(self.namespace.try_clone()?),
            init_pid: Some(self.init_pid),
            eth0: Some(self.eth0.try_clone()?),
            ..NetConfig::default()
        })
    }
}

/// A plane, and the programs' new ends of its sockets.
type Thawed = (NetPlane, BTreeMap<SocketKey, OwnedFd>);

impl Net {
    /// Freezes a plane and thaws its image into a new one.
    fn swap(&mut self, plane: NetPlane) -> Result<Thawed, Failure> {
        self.step += 1;
        let Some(spare) = &self.spare else {
            let image = through_bytes(&plane.freeze()?)?;
            let tun = plane.retire()?;
            drop(plane);
            return self.thaw(image, tun, None);
        };
        let spare = spare.try_clone()?;
        let (ours, theirs) = UnixStream::pair()?;
        let node = NodeAddress { name: "here".into(), peer: ([127, 0, 0, 1], 1).into(), hops: Vec::new() };
        let peer = PeerNode { node, epoch: self.step };
        let connection = HomeConnection::new(OwnedFd::from(ours));
        let image = match self.home.take() {
            // The sockets stay with this plane, which becomes their home.
            None => {
                let image = through_bytes(&plane.freeze_without_sockets()?)?;
                plane.become_home(self.step, SharedHomeState::new()?);
                plane.add_relay(OwnedFd::from(theirs).into(), peer);
                self.home = Some(plane);
                image
            }
            Some(home) => {
                let mut image: NetImage = through_bytes(&plane.freeze()?)?;
                match self.step % 5 {
                    // The process returns to its home node.
                    3 => image.stack = home.freeze()?.stack,
                    // The sockets follow the process.
                    0 => {
                        home.add_relay(OwnedFd::from(theirs).into(), peer);
                        image.fetch_stack(&connection, self.step + 1, Duration::from_secs(10), &mut || Ok(()))?;
                    }
                    // The process moves to a third node.
                    _ => {
                        home.add_relay(OwnedFd::from(theirs).into(), peer);
                        self.home = Some(home);
                        let relay = Some((connection, self.step + 1));
                        drop(plane);
                        return self.thaw(image, spare, relay);
                    }
                }
                drop(plane);
                let tun = home.retire()?;
                drop(home);
                return self.thaw(image, tun, None);
            }
        };
        let relay = Some((connection, self.step + 1));
        self.thaw(image, spare, relay)
    }

    fn thaw(&self, image: NetImage, tun: OwnedFd, relay: Option<(HomeConnection, u64)>) -> Result<Thawed, Failure> {
        Ok(NetPlane::thaw(self.config()?, image, tun, self.listener.try_clone()?, SocketPairPool::new(None)?, relay)?)
    }
}

fn set_threads(plane: &NetPlane) -> Result<(), Failure> {
    if let Ok(threads) = std::env::var("NETPLANE_THREADS") {
        plane.set_threads(ThreadSetting::Node(threads.parse()?));
        plane.set_threads(ThreadSetting::Eager);
    }
    Ok(())
}

fn through_bytes(image: &NetImage) -> Result<NetImage, Failure> {
    Ok(rmp_serde::from_slice(&rmp_serde::to_vec_named(image)?)?)
}

fn swap_on_demand(mut plane: NetPlane, net: &mut Net, control: &mut UnixStream, pid: i32) -> Result<NetPlane, Failure> {
    let mut byte = [0u8; 1];
    while control.read(&mut byte)? == 1 {
        let keys = plane.descriptor_keys();
        let (thawed, ends) = net.swap(plane)?;
        plane = thawed;
        set_threads(&plane)?;
        let mut placed = BTreeMap::new();
        let mut descriptors: Vec<RawFd> = Vec::new();
        for entry in std::fs::read_dir(format!("/proc/{pid}/fd"))? {
            let path = entry?.path();
            let number = path.file_name().map(|name| name.to_string_lossy().into_owned()).ok_or("a name")?;
            let target = std::fs::read_link(&path).map(|target| target.to_string_lossy().into_owned());
            let inode = target.ok().and_then(|target| target.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok());
            let Some(key) = inode.and_then(|inode: u64| keys.get(&inode)) else {
                continue;
            };
            let end = ends.get(&key).ok_or_else(|| format!("socket {key} has no end"))?;
            placed.insert(number, descriptors.len());
            descriptors.push(end.as_raw_fd());
        }
        let text = serde_json::to_vec(&placed)?;
        if descriptors.len() > SCM_MAX_FD {
            return Err("too many descriptors for one message".into());
        }
        socket::send_with_descriptors(control.as_fd(), &text, &descriptors)?;
        control.read_exact(&mut byte)?;
        drop(ends);
        plane.resume();
        control.write_all(b"g")?;
    }
    Ok(plane)
}

/// Pre-copies all sockets and returns the delay until the next pre-copy.
fn tell_all(plane: &NetPlane) -> Result<Option<Duration>, Failure> {
    let keys = plane.describe().into_iter().filter_map(|socket| socket.key).collect();
    plane.preview(keys, Some(netplane::Recipient::Any))?;
    Ok(Some(Duration::from_millis(1)))
}

/// Waits for the program to exit. Calls `meanwhile` repeatedly, which returns the delay until its next call.
fn wait(sandbox: &mut Sandbox, meanwhile: impl Fn() -> Result<Option<Duration>, Failure>) -> Result<u8, Failure> {
    let epoll = Epoll::new()?;
    epoll.add(sandbox.events(), 0, Interest::IN)?;
    let mut events = Events::with_capacity(1);
    loop {
        epoll.wait(&mut events, meanwhile()?)?;
        while let Some(event) = sandbox.next_event()? {
            match event {
                Event::RootExited { status: ExitStatus::Code(code) } => return Ok(u8::try_from(code & 0xff)?),
                Event::RootExited { status: ExitStatus::Signal(signal) } => return Ok(u8::try_from(128 + signal)?),
                Event::JobEmpty => {}
                Event::Gone => return Err("init is gone".into()),
            }
        }
    }
}

fn ip(arguments: &[&str]) -> Result<(), Failure> {
    let status = Command::new("ip").args(arguments).status()?;
    if status.success() { Ok(()) } else { Err(format!("ip {arguments:?}: {status}").into()) }
}
