//! An emulated link between a lab member and the switch, with loss, delay, reordering and other faults.
//!
//! The member's uplink and its switch port become TAP devices, and a thread forwards frames between them, applying
//! [`Faults`]. The devices have no offloads, so the kernel segments packets and completes checksums first: each frame
//! is one packet, as on a wire.
//!
//! ARP and neighbor discovery are exempt, because the kernel retries them only after a second, which would distort TCP
//! measurements. netem is not used because not every kernel has it and its faults are not reproducible per packet.

mod faults;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use sys::fd::epoll::{Epoll, EventFd, Events, Interest};

use self::faults::Channel;
pub use self::faults::{Bursts, Faults, Rate};

/// Maximum number of frames read from one side before the other side and the timers are served.
const BATCH_FRAMES: usize = 64;
/// Maximum number of packets in flight per direction; excess packets are dropped.
const IN_FLIGHT_MAX: usize = 200_000;
const ETHERNET: usize = 14;
const TOKEN_WAKE: u64 = 2;

/// The faults of both directions of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DuplexFaults {
    /// Faults for packets from the member.
    pub from_member: Faults,
    /// Faults for packets to the member.
    pub to_member: Faults,
}

impl DuplexFaults {
    /// The same faults in both directions.
    #[must_use]
    pub const fn symmetric(faults: Faults) -> DuplexFaults {
        DuplexFaults { from_member: faults, to_member: faults }
    }
}

/// A running emulated link. Dropping it removes its devices.
#[derive(Debug)]
pub struct EmulatedLink {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    wake: EventFd,
    stop: AtomicBool,
    change: Mutex<Option<DuplexFaults>>,
}

impl EmulatedLink {
    /// Connects the member's TAP device to the switch's.
    pub(super) fn start(member: OwnedFd, switch: OwnedFd, faults: DuplexFaults, seed: u64) -> io::Result<EmulatedLink> {
        let shared = Arc::new(Shared { wake: EventFd::new()?, stop: AtomicBool::new(false), change: Mutex::new(None) });
        let epoll = Epoll::new()?;
        epoll.add(member.as_fd(), 0, Interest::IN)?;
        epoll.add(switch.as_fd(), 1, Interest::IN)?;
        epoll.add(shared.wake.as_fd(), TOKEN_WAKE, Interest::IN)?;
        let forwarder = Forwarder {
            ends: [File::from(member), File::from(switch)],
            channels: [
                Channel::new(faults.from_member, seed),
                // Any other seed will do.
                Channel::new(faults.to_member, !seed),
            ],
            in_flight: [BinaryHeap::new(), BinaryHeap::new()],
            number: 0,
            began: Instant::now(),
            buffer: vec![0; 65_536 + ETHERNET],
            shared: Arc::clone(&shared),
        };
        let thread = std::thread::Builder::new().name("link".into()).spawn(move || {
            if let Err(error) = forwarder.run(&epoll) {
                tracing::error!(%error, "an emulated link broke");
            }
        })?;
        Ok(EmulatedLink { shared, thread: Some(thread) })
    }

    /// Changes the link's faults, for packets that arrive from now on.
    pub fn set(&self, faults: DuplexFaults) {
        *self.shared.change.lock().unwrap_or_else(PoisonError::into_inner) = Some(faults);
        self.shared.wake.signal();
    }
}

impl Drop for EmulatedLink {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.shared.wake.signal();
        if let Some(thread) = self.thread.take() {
            // The thread has logged its own failure.
            let _ = thread.join();
        }
    }
}

/// A frame in flight, ordered by arrival time and then by sequence number.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct InFlight {
    arrives: Duration,
    number: u64,
    frame: Box<[u8]>,
}

/// The state of the forwarding thread. Index 0 is the member's device and the direction from the member.
struct Forwarder {
    ends: [File; 2],
    channels: [Channel; 2],
    in_flight: [BinaryHeap<Reverse<InFlight>>; 2],
    number: u64,
    began: Instant,
    buffer: Vec<u8>,
    shared: Arc<Shared>,
}

impl Forwarder {
    fn run(mut self, epoll: &Epoll) -> io::Result<()> {
        let mut events = Events::with_capacity(4);
        loop {
            let next = self.in_flight.iter().filter_map(BinaryHeap::peek).map(|Reverse(next)| next.arrives).min();
            epoll.wait(&mut events, next.map(|at| at.saturating_sub(self.began.elapsed())))?;
            for event in events.iter() {
                match event.token {
                    TOKEN_WAKE => self.shared.wake.clear(),
                    side => self.read_frames(usize::from(side == 1))?,
                }
            }
            if self.shared.stop.load(Ordering::Relaxed) {
                return Ok(());
            }
            if let Some(DuplexFaults { from_member, to_member }) =
                self.shared.change.lock().unwrap_or_else(PoisonError::into_inner).take()
            {
                self.channels[0].set(from_member);
                self.channels[1].set(to_member);
            }
            self.deliver(0);
            self.deliver(1);
        }
    }

    fn read_frames(&mut self, side: usize) -> io::Result<()> {
        for _ in 0..BATCH_FRAMES {
            let length = match self.ends[side].read(&mut self.buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if length > ETHERNET {
                self.enter(side, length);
            }
        }
        Ok(())
    }

    fn enter(&mut self, side: usize, length: usize) {
        let now = self.began.elapsed();
        let frame = &mut self.buffer[..length];
        if is_link_control(frame) {
            return self.arrive(side, now, length);
        }
        let fate = self.channels[side].enter(now, length - ETHERNET);
        if let Some(bit) = fate.flipped {
            frame[ETHERNET + bit / 8] ^= 1 << (bit % 8);
        }
        if fate.arrivals[0].is_none() || self.in_flight[side].len() >= IN_FLIGHT_MAX {
            return;
        }
        for arrives in fate.arrivals.into_iter().flatten() {
            self.arrive(side, arrives, length);
        }
    }

    /// Queues the frame in the buffer, to leave the link at `arrives`.
    fn arrive(&mut self, side: usize, arrives: Duration, length: usize) {
        self.number += 1;
        let frame = self.buffer[..length].into();
        self.in_flight[side].push(Reverse(InFlight { arrives, number: self.number, frame }));
    }

    fn deliver(&mut self, side: usize) {
        let now = self.began.elapsed();
        while self.in_flight[side].peek().is_some_and(|Reverse(next)| next.arrives <= now) {
            let Some(Reverse(InFlight { frame, .. })) = self.in_flight[side].pop() else { return };
            // The kernel refuses a frame when the device is down or memory is short: then the packet is lost.
            drop(self.ends[1 - side].write(&frame));
        }
    }
}

/// Whether a frame is link control traffic: ARP or another non-IP protocol, neighbor or router discovery, or MLD.
fn is_link_control(frame: &[u8]) -> bool {
    const IPV4: [u8; 2] = [0x08, 0x00];
    const IPV6: [u8; 2] = [0x86, 0xdd];
    let kind = &frame[12..14];
    if kind == IPV6 {
        let next_header = frame.get(ETHERNET + 6).copied();
        let kind = frame.get(ETHERNET + 40).copied().unwrap_or(0);
        // RFC 4861: 133 to 137. Group membership (RFC 3810) comes behind a hop-by-hop header.
        return next_header == Some(0) || (next_header == Some(58) && (133..=137).contains(&kind));
    }
    kind != IPV4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_control_frames_are_recognized() {
        let frame = |kind: [u8; 2], next: u8, first: u8| {
            let mut frame = vec![0; 80];
            frame[12..14].copy_from_slice(&kind);
            frame[ETHERNET + 6] = next;
            frame[ETHERNET + 40] = first;
            frame
        };
        assert!(is_link_control(&frame([0x08, 0x06], 0, 0)), "ARP");
        assert!(!is_link_control(&frame([0x08, 0x00], 0, 0)), "IPv4");
        assert!(is_link_control(&frame([0x86, 0xdd], 58, 135)), "neighbour solicitation");
        assert!(!is_link_control(&frame([0x86, 0xdd], 58, 2)), "packet too big");
        assert!(!is_link_control(&frame([0x86, 0xdd], 6, 135)), "TCP");
    }

    #[test]
    fn frames_come_out_in_the_order_of_their_arrival() {
        let mut heap = BinaryHeap::new();
        for (arrives, number) in [(5, 1), (3, 2), (5, 3), (1, 4)] {
            heap.push(Reverse(InFlight { arrives: Duration::from_millis(arrives), number, frame: Box::default() }));
        }
        let order: Vec<u64> = std::iter::from_fn(|| heap.pop()).map(|Reverse(next)| next.number).collect();
        assert_eq!(order, [4, 2, 1, 3]);
    }
}
