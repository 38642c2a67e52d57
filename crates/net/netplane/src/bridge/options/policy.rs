//! Gives recorded options their effect, mostly as the stack's [`Policy`].
//!
//! The policy follows from the recorded values alone, so a socket also gets it from the kernel engine and from the image
//! of an earlier release. A recorded option that this file doesn't name either does nothing for TCP on Linux, or is among
//! the hints in docs/reference/limits.md.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::os::fd::AsFd;

use libc::{IPPROTO_IP, IPPROTO_TCP, SOL_SOCKET};
use netstack::{Device, Policy, SocketId};
use sys::socket;

use crate::bridge::abi;
use crate::bridge::sockaddr::Family;
use crate::bridge::socket::BridgeOptions;
use crate::bridge::socket::recorded::errno;
use crate::stack::Stack;

/// The flags of `SO_TIMESTAMPING` after which a program waits for messages in the error queue.
const TRANSMIT_TIMESTAMPS: u32 =
    libc::SOF_TIMESTAMPING_TX_SOFTWARE | libc::SOF_TIMESTAMPING_TX_SCHED | libc::SOF_TIMESTAMPING_TX_ACK;

impl BridgeOptions {
    pub(in crate::bridge) fn policy(&self) -> Policy {
        let ip = |name| self.inert.get(&(IPPROTO_IP, name)).copied();
        let range = ip(abi::IP_LOCAL_PORT_RANGE).unwrap_or(0);
        let rate = self.recorded.number(libc::SO_MAX_PACING_RATE);
        let mut policy = Policy::default();
        policy.device = match self.device.as_str() {
            "" => None,
            "lo" => Some(Device::Loopback),
            _ => Some(Device::Link),
        };
        policy.min_ttl = ip(libc::IP_MINTTL).and_then(|ttl| ttl.try_into().ok()).unwrap_or(0);
        policy.ports = (range as u16, (range >> 16) as u16);
        policy.defers_port = ip(libc::IP_BIND_ADDRESS_NO_PORT).is_some_and(|on| on != 0);
        policy.pacing_rate = NonZeroU64::new(rate).filter(|_| ![u32::MAX.into(), u64::MAX].contains(&rate));
        policy.may_fragment = matches!(
            ip(libc::IP_MTU_DISCOVER),
            Some(libc::IP_PMTUDISC_DONT | libc::IP_PMTUDISC_INTERFACE | libc::IP_PMTUDISC_OMIT)
        );
        policy
    }

    /// Gives a new socket of the stack its policy.
    pub(in crate::bridge) fn impose(&self, stack: &mut Stack, id: SocketId) {
        if self.policy() != Policy::default() {
            stack.tcp_set_policy(id, self.policy());
        }
    }

    /// An option on whose effect the program would rely, and which the stack lacks.
    pub(in crate::bridge) fn unsupported(&self) -> Option<&'static str> {
        let stamps = |name| self.recorded.number(name) & u64::from(TRANSMIT_TIMESTAMPS) != 0;
        let delays = self.inert.get(&(IPPROTO_TCP, abi::TCP_TX_DELAY)).is_some_and(|delay| *delay != 0);
        let stamps = stamps(libc::SO_TIMESTAMPING) || stamps(abi::SO_TIMESTAMPING_NEW);
        stamps.then_some("transmit timestamps").or(delays.then_some("TCP_TX_DELAY"))
    }

    /// Carries out a change from the `former` options of the socket `id`, or reverts it. The error is an errno.
    pub(in crate::bridge) fn enforce(
        &mut self,
        former: Self,
        stack: &mut Stack,
        id: Option<SocketId>,
    ) -> Result<(), i32> {
        let policy = self.policy();
        let is_applied = policy == former.policy() || id.is_none_or(|id| stack.tcp_set_policy(id, policy));
        let protects = policy.min_ttl > 0 || policy.device == Some(Device::Loopback);
        if protects && !is_applied || self.unsupported().is_some() && former.unsupported().is_none() {
            *self = former;
            return Err(libc::ENOPROTOOPT);
        }
        Ok(())
    }

    /// Applies `SO_DONTROUTE`, for which the kernel knows the job's routes. The error is an errno.
    pub(in crate::bridge) fn check_route(&self, remote: SocketAddr) -> Result<(), i32> {
        if self.recorded.number(libc::SO_DONTROUTE) == 0 || remote.is_ipv6() {
            return Ok(());
        }
        let probe = socket::socket(libc::AF_INET, libc::SOCK_DGRAM, 0).map_err(errno)?;
        socket::set_int_option(probe.as_fd(), SOL_SOCKET, libc::SO_DONTROUTE, 1).map_err(errno)?;
        socket::connect(probe.as_fd(), &Family::V4.encode(remote)).map_err(errno)
    }
}
