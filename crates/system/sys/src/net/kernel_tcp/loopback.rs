//! A program on a namespace's loopback interface that blocks TCP on request, and adds connections to accept queues.
//!
//! The latter uses the kernel's interface for custom SYN cookies, `bpf_sk_assign_tcp_reqsk`: a listener takes an ACK as the end of a
//! handshake whose options the program supplies. Before Linux 6.9, the caller replays a whole handshake instead.

use std::cell::OnceCell;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU8, AtomicU32};
use std::time::{Duration, Instant};

use nix::sys::socket::{MsgFlags, SockaddrStorage, sendto};
use smoltcp::wire::TcpPacket;

use super::record::{TCP_CLOSE, TCP_LISTEN, TCP_NEW_SYN_RECV};
use crate::net::ebpf::{MARK, Object, Shared};
use crate::net::netlink::TcHook;
use crate::net::tc::Attachment;
use crate::{bpf_loader, socket};

/// The index of the loopback interface in every namespace.
pub(super) const INDEX: u32 = 1;
const SYN_COOKIES: &str = "/proc/sys/net/ipv4/tcp_syncookies";
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// `control` in tcp_loopback.bpf.c.
#[derive(Debug, zerocopy::FromBytes)]
#[repr(C)]
struct Control {
    is_blocked: AtomicU32,
    action: AtomicU32,
    socket_state: AtomicU32,
    attributes: [AtomicU8; 20],
    awaited_port: AtomicU32,
    awaited_ack: AtomicU32,
    syn_ack: [AtomicU8; 60],
}

#[derive(Clone, Copy)]
enum Action {
    Deliver = 1,
    Probe = 2,
    Accept = 3,
}

/// The outcome of a handshake: the MSS of the peer, the window scales of the peer and this host, whether SACK is permitted, and
/// the timestamp clocks of the peer and this host.
pub type Handshake = (u16, Option<(u8, u8)>, bool, Option<(u32, u32)>);

/// The numbers that a listener has chosen for a connection.
#[derive(Clone, Copy, Debug)]
pub struct SynAck {
    /// The initial sequence number.
    pub seq: u32,
    /// The window scale.
    pub scale: Option<u8>,
    /// The timestamp.
    pub clock: Option<u32>,
}

/// The effect of a handshake's final ACK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The connection is in the accept queue.
    Queued,
    /// It is still in the SYN queue.
    Deferred,
}

/// The attached programs.
#[derive(Debug)]
pub struct Loopback {
    shared: Shared<Control>,
    object: Object,
    must_replay: bool,
    _attachments: Vec<Attachment>,
}

impl Loopback {
    /// Attaches the programs in the caller's network namespace, which has these other interfaces. `function` is the
    /// [`handshake_function`](super::handshake_function).
    pub fn attach(function: Option<u32>, devices: &[u32]) -> io::Result<Loopback> {
        if !std::fs::exists(SYN_COOKIES)? {
            return Err(io::Error::other("the kernel lacks CONFIG_SYN_COOKIES"));
        }
        let shared = Shared::new()?;
        let object = bpf_loader!("tcp_loopback").share("control", &shared).link_function(function).load()?;
        let mut attachments = vec![Attachment::new(&object.classifier("loopback")?, TcHook::Ingress, INDEX)?];
        if function.is_none() {
            let catcher = object.classifier("catch_syn_ack")?;
            for device in devices.iter().chain([&INDEX]) {
                attachments.push(Attachment::new(&catcher, TcHook::Egress, *device)?);
            }
        }
        Ok(Loopback { shared, object, must_replay: function.is_none(), _attachments: attachments })
    }

    /// Drops or passes all TCP segments except injected ones.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.shared.is_blocked.store(is_blocked.into(), SeqCst);
    }

    /// Returns a sender of packets, for a thread in the namespace.
    pub fn injector(&self) -> Injector<'_> {
        Injector { loopback: self, sockets: Default::default(), has_enabled_cookies: OnceCell::new() }
    }
}

/// Delivers IP packets to the namespace's sockets as if their peers had sent them. `flow` is always the local and the remote address.
#[derive(Debug)]
pub struct Injector<'a> {
    loopback: &'a Loopback,
    /// Raw sockets for IPv4 and IPv6.
    sockets: [OnceCell<OwnedFd>; 2],
    /// Whether the namespace had SYN cookies turned off. They are on from the first [`Injector::accept`] until the drop.
    has_enabled_cookies: OnceCell<bool>,
}

impl Drop for Injector<'_> {
    fn drop(&mut self) {
        if self.has_enabled_cookies.get() == Some(&true) {
            drop(std::fs::write(SYN_COOKIES, "0"));
        }
    }
}

impl Injector<'_> {
    /// Returns once the socket has processed the packet.
    pub fn deliver(&self, flow: (SocketAddr, SocketAddr), packet: &[u8]) -> io::Result<()> {
        // The kernel normally processes it within the call. Otherwise a second packet queues behind it.
        if !self.send(Action::Deliver, flow.0, packet)? {
            self.send(Action::Probe, flow.0, packet)?;
        }
        Ok(())
    }

    /// Whether the kernel lacks the means for [`Injector::accept`].
    pub fn must_replay(&self) -> bool {
        self.loopback.must_replay
    }

    /// Gives the handshakes of `work` to this member of a `SO_REUSEPORT` group.
    pub fn with_listener(&self, listener: BorrowedFd<'_>, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let (chosen, key) = (self.loopback.object.map("chosen")?, [0; 4]);
        let _link = self.loopback.object.attach_to_socket_lookup("choose_listener")?;
        chosen.insert(&key, u64::from(listener.as_raw_fd().cast_unsigned()))?;
        work().and(chosen.remove(&key))
    }

    /// Delivers a SYN, and returns the response, which acknowledges `next` and doesn't leave the namespace.
    ///
    /// # Errors
    /// As [`Injector::accept`]; EEXIST if the connection exists.
    pub fn begin_handshake(&self, flow: (SocketAddr, SocketAddr), syn: &[u8], next: u32) -> io::Result<SynAck> {
        // A closed port would send the peer a reset.
        match self.state(flow.0, syn)? {
            TCP_CLOSE => return Err(io::Error::from_raw_os_error(libc::ECONNREFUSED)),
            TCP_LISTEN | TCP_NEW_SYN_RECV => {}
            _ => return Err(io::Error::from_raw_os_error(libc::EEXIST)),
        }
        let Control { awaited_port, awaited_ack, syn_ack, .. } = &*self.loopback.shared;
        awaited_ack.store(next, SeqCst);
        awaited_port.store(flow.1.port().into(), SeqCst);
        let delivered = self.deliver(flow, syn);
        if awaited_port.swap(0, SeqCst) != 0 {
            return delivered.and(Err(io::Error::from_raw_os_error(libc::EAGAIN)));
        }
        let header =
            TcpPacket::new_checked(syn_ack.each_ref().map(|byte| byte.load(SeqCst))).map_err(io::Error::other)?;
        let options = header.options_summary().map_err(io::Error::other)?;
        let (seq, clock) = (header.seq_number().0.cast_unsigned(), options.timestamp.map(|(own, _)| own));
        Ok(SynAck { seq, scale: options.window_scale, clock })
    }

    /// Delivers the final ACK after [`Injector::begin_handshake`].
    ///
    /// # Errors
    /// As [`Injector::accept`].
    pub fn end_handshake(&self, flow: (SocketAddr, SocketAddr), ack: &[u8]) -> io::Result<Progress> {
        self.deliver(flow, ack)?;
        self.progress(flow.0, ack)
    }

    /// Creates a connection in its listener's accept queue from the final ACK of its handshake.
    ///
    /// # Errors
    /// ECONNREFUSED without a listener, and EAGAIN if its queue is full.
    pub fn accept(&self, flow: (SocketAddr, SocketAddr), handshake: Handshake, ack: &[u8]) -> io::Result<()> {
        let ((local, _), (mss, scales, sack, clocks)) = (flow, handshake);
        // Without them, the kernel resets the connection.
        let is_off = || std::fs::read_to_string(SYN_COOKIES).is_ok_and(|value| value.trim() == "0");
        self.has_enabled_cookies.get_or_init(|| is_off() && std::fs::write(SYN_COOKIES, "1").is_ok());
        // The kernel rejects a smaller MSS here.
        let mss = mss.max(if local.is_ipv4() { 536 } else { 1220 });
        let ((their_scale, our_scale), (theirs, ours)) = (scales.unwrap_or_default(), clocks.unwrap_or_default());
        let flags = [our_scale, their_scale, 0, scales.is_some().into(), sack.into(), clocks.is_some().into()];
        let attributes = [&theirs.to_ne_bytes()[..], &ours.to_ne_bytes(), &mss.to_ne_bytes(), &flags].concat();
        self.loopback.shared.attributes.iter().zip(attributes).for_each(|(to, byte)| to.store(byte, SeqCst));
        self.send(Action::Accept, local, ack)?;
        self.progress(local, ack).map(drop)
    }

    fn progress(&self, local: SocketAddr, packet: &[u8]) -> io::Result<Progress> {
        match self.state(local, packet)? {
            TCP_CLOSE => Err(io::Error::from_raw_os_error(libc::ECONNREFUSED)),
            TCP_LISTEN => Err(io::Error::from_raw_os_error(libc::EAGAIN)),
            TCP_NEW_SYN_RECV => Ok(Progress::Deferred),
            _ => Ok(Progress::Queued),
        }
    }

    /// The state of the socket that would get a packet.
    fn state(&self, local: SocketAddr, packet: &[u8]) -> io::Result<u8> {
        self.send(Action::Probe, local, packet)?;
        Ok(self.loopback.shared.socket_state.load(SeqCst) as u8)
    }

    /// Waits until the program has seen the packet, and returns whether that was at once.
    fn send(&self, action: Action, to: SocketAddr, packet: &[u8]) -> io::Result<bool> {
        let cell = &self.sockets[usize::from(to.is_ipv6())];
        let raw = match cell.get() {
            Some(raw) => raw,
            None => {
                let family = if to.is_ipv6() { libc::AF_INET6 } else { libc::AF_INET };
                let raw = socket::socket(family, libc::SOCK_RAW, libc::IPPROTO_RAW)?;
                socket::set_int_option(raw.as_fd(), libc::SOL_SOCKET, libc::SO_MARK, MARK)?;
                cell.get_or_init(|| raw)
            }
        };
        let pending = &self.loopback.shared.action;
        pending.store(action as u32, SeqCst);
        sendto(raw.as_raw_fd(), packet, &SockaddrStorage::from(SocketAddr::new(to.ip(), 0)), MsgFlags::empty())?;
        let mut waits_since = None;
        while pending.load(SeqCst) != 0 {
            if waits_since.get_or_insert_with(Instant::now).elapsed() > DELIVERY_TIMEOUT {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::yield_now();
        }
        Ok(waits_since.is_none())
    }
}
