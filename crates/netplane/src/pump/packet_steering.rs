//! Under load, other processors carry on with the packets that the net thread sends.
//!
//! Within the write to the TUN device, the kernel routes and filters a packet and passes it to the next device. That is
//! most of what a packet costs the net thread, of which a job has only one. The kernel can hand this work to other
//! processors, flow by flow ([`sys::net::steering`]), at the cost of an interrupt between processors. Bulk data and many new
//! connections gain by that; a request's answer only leaves a little later. So steering is on only while there is bulk
//! data, or many connections come. Received bulk data counts when it comes over several connections: their
//! acknowledgments make the senders' kernel send, within the write if the senders are on the same machine.
//!
//! Measured on two processors, a job with steering and one without in turn (medians of eight to twenty-five runs): 8
//! and 9% more new connections (wrk, one for each request), up to 10% more sent in bulk (iperf3), 5 to 11% more
//! received over eight connections. Steering would cost redis-benchmark with its 50 connections 3%, and one received
//! stream 8%; it stays off for these.

use std::time::Duration;

use netstack::Instant;
use sys::net::steering::Steering;
use sys::net::tun::Tun;

/// Packets and sockets are counted in windows of this length.
const WINDOW: Duration = Duration::from_millis(50);
/// Bulk packets in a busy window. A new socket counts as [`WEIGHT_OF_SOCKET`] of them.
const BULK_THRESHOLD: u64 = 50;
const WEIGHT_OF_SOCKET: u64 = 2;
/// Steering begins after so many busy windows in a row: many programs open all their connections at once, and then no
/// more.
const BEGINS_AFTER: u8 = 3;
/// Steering ends after so many other windows in a row.
const ENDS_AFTER: u8 = 10;

/// Switches the kernel's packet steering on and off.
#[derive(Debug)]
pub(crate) struct PacketSteering {
    /// Opened when first needed.
    steering: Option<Steering>,
    /// There is more than one processor, and the kernel has not refused.
    is_possible: bool,
    is_on: bool,
    /// End of the present window.
    until: Instant,
    count: u64,
    /// Sockets the job has had so far.
    sockets: u64,
    /// Windows in a row that call for a change.
    streak: u8,
}

impl PacketSteering {
    pub(crate) fn new(now: Instant, sockets: u64) -> PacketSteering {
        let is_possible = std::thread::available_parallelism().is_ok_and(|count| count.get() > 1);
        PacketSteering { steering: None, is_possible, is_on: false, until: now + WINDOW, count: 0, sockets, streak: 0 }
    }

    /// A large packet was sent, or received over one of several connections.
    pub(crate) fn note_bulk(&mut self) {
        self.count += 1;
    }

    /// Notes how many sockets the job has had so far.
    pub(crate) fn note_sockets(&mut self, sockets: u64) {
        self.count += WEIGHT_OF_SOCKET * (sockets - self.sockets);
        self.sockets = sockets;
    }

    /// Switches steering when that is due. To be called regularly.
    pub(crate) fn tick(&mut self, now: Instant, tun: &Tun) {
        if self.evaluate(now)
            && let Err(error) = self.apply(tun)
        {
            self.is_possible = false;
            tracing::info!(%error, "the kernel can't steer the job's packets to other CPUs");
        }
    }

    /// Judges the window if it is over. True when steering has to change.
    fn evaluate(&mut self, now: Instant) -> bool {
        if now < self.until || !self.is_possible {
            return false;
        }
        // Windows in which nothing woke the net thread count as one that wasn't busy.
        let is_busy = std::mem::take(&mut self.count) >= BULK_THRESHOLD && now.since(self.until) < WINDOW;
        self.until = now + WINDOW;
        self.streak = if is_busy == self.is_on { 0 } else { self.streak + 1 };
        let changes = self.streak == if self.is_on { ENDS_AFTER } else { BEGINS_AFTER };
        if changes {
            self.streak = 0;
            self.is_on = !self.is_on;
        }
        changes
    }

    fn apply(&mut self, tun: &Tun) -> std::io::Result<()> {
        let steering = match &mut self.steering {
            Some(steering) => steering,
            empty => empty.insert(Steering::of(tun)?),
        };
        steering.set(self.is_on)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fresh() -> (PacketSteering, Instant) {
        let now = Instant::from_millis(1000);
        (PacketSteering { is_possible: true, ..PacketSteering::new(now, 7) }, now)
    }

    fn bulk(packet_steering: &mut PacketSteering) {
        (0..BULK_THRESHOLD).for_each(|_| packet_steering.note_bulk());
    }

    fn open(count: u64) -> impl Fn(&mut PacketSteering) {
        move |packet_steering| packet_steering.note_sockets(packet_steering.sockets + count)
    }

    /// Windows until a change, at most twenty.
    fn windows(
        packet_steering: &mut PacketSteering,
        now: &mut Instant,
        happens: impl Fn(&mut PacketSteering),
    ) -> Option<u32> {
        (1..=20).find(|_| {
            happens(packet_steering);
            *now += WINDOW;
            packet_steering.evaluate(*now)
        })
    }

    #[test]
    fn sustained_load_enables_steering_and_low_load_disables_it() {
        for is_busy in [&bulk as &dyn Fn(&mut PacketSteering), &open(BULK_THRESHOLD / 2)] {
            let (mut packet_steering, mut now) = fresh();
            assert_eq!(windows(&mut packet_steering, &mut now, is_busy), Some(3));
            assert!(packet_steering.is_on);
            assert_eq!(windows(&mut packet_steering, &mut now, is_busy), None, "it goes on");
            assert_eq!(windows(&mut packet_steering, &mut now, open(BULK_THRESHOLD / 2 - 1)), Some(10));
            assert!(!packet_steering.is_on);
        }
    }

    #[test]
    fn bursts_and_low_load_do_not_enable_steering() {
        let (mut packet_steering, mut now) = fresh();
        assert_eq!(windows(&mut packet_steering, &mut now, |packet_steering| packet_steering.note_sockets(1000)), None);
        assert_eq!(windows(&mut packet_steering, &mut now, open(BULK_THRESHOLD / 2 - 1)), None);
        // Busy windows, but with pauses between them.
        for _ in 0..20 {
            bulk(&mut packet_steering);
            now += 2 * WINDOW;
            assert!(!packet_steering.evaluate(now));
        }
    }

    #[test]
    fn a_single_cpu_disables_steering() {
        let (packet_steering, mut now) = fresh();
        let mut packet_steering = PacketSteering { is_possible: false, ..packet_steering };
        assert_eq!(windows(&mut packet_steering, &mut now, bulk), None);
    }
}
