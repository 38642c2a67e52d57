//! Enables receive packet steering (RPS) on the TUN device under load, so that other CPUs process the packets that the
//! net thread sends.
//!
//! During a write to the TUN device, the kernel routes and filters the packet and passes it to the next device. That is
//! most of a packet's cost for the job's single net thread. RPS ([`sys::net::steering`]) moves this work to other CPUs, per
//! flow, at the cost of an inter-processor interrupt. Bulk transfers and high connection rates gain from that, while
//! request/response traffic only gets more latency, so steering is on only for the former. Received bulk data counts if
//! it arrives on several connections, because their ACKs make local senders transmit within the write.
//!
//! Measured on two CPUs, alternating with and without steering (medians of 8 to 25 runs): 8% and 9% more new
//! connections (wrk, one per request), up to 10% more bulk send throughput (iperf3), 5% to 11% more receive throughput
//! on eight connections. Steering would cost redis-benchmark with 50 connections 3%, and a single received stream 8%;
//! it stays off for these.

use std::time::Duration;

use netstack::Instant;
use sys::net::steering::Steering;
use sys::net::tun::Tun;

/// Packets and sockets are counted in windows of this length.
const WINDOW: Duration = Duration::from_millis(50);
/// Number of bulk packets that makes a window busy. A new socket counts as [`WEIGHT_OF_SOCKET`] packets.
const BULK_THRESHOLD: u64 = 50;
const WEIGHT_OF_SOCKET: u64 = 2;
/// Consecutive busy windows that enable steering. One isn't enough, because many programs open all their connections in
/// one burst.
const BEGINS_AFTER: u8 = 3;
/// Consecutive quiet windows that disable steering.
const ENDS_AFTER: u8 = 10;

/// Switches the kernel's packet steering on and off.
#[derive(Debug)]
pub(crate) struct PacketSteering {
    /// Opened when first needed.
    steering: Option<Steering>,
    /// There is more than one CPU, and enabling steering hasn't failed.
    is_possible: bool,
    is_on: bool,
    /// End of the present window.
    until: Instant,
    count: u64,
    /// Sockets the job has had so far.
    sockets: u64,
    /// Consecutive windows whose load contradicts the current setting.
    streak: u8,
}

impl PacketSteering {
    pub(crate) fn new(now: Instant, sockets: u64) -> PacketSteering {
        let is_possible = crate::cpus::count().is_some_and(|count| count > 1);
        PacketSteering { steering: None, is_possible, is_on: false, until: now + WINDOW, count: 0, sockets, streak: 0 }
    }

    /// Records a bulk packet that was sent, or received while several connections carry bulk data.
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

    /// Evaluates the current window if it has ended. Returns `true` if steering must be toggled.
    fn evaluate(&mut self, now: Instant) -> bool {
        if now < self.until || !self.is_possible {
            return false;
        }
        // If the net thread slept through whole windows, they count as one quiet window.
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

    /// Returns the number of windows until steering toggles, or `None` after twenty.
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
