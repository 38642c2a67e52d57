//! Network interfaces and packets.
//!
//! | subject | modules |
//! | --- | --- |
//! | interfaces, addresses, routes, netfilter | [`netlink`], [`iptables`] |
//! | TUN and TAP devices | [`tun`] |
//! | packet sockets | [`packet`], [`capture`], [`multicast`]; ARP and NDP frames in [`neighbours`] |
//! | eBPF | [`ebpf`], [`tc`], [`failed_sends`], [`intercept`], [`option_hook`] |
//! | the state of TCP sockets | [`kernel_tcp`] |
//! | interface settings | [`steering`] (RPS), [`receive_offload`] (LRO) |

pub mod capture;
pub mod ebpf;
pub mod failed_sends;
pub mod intercept;
pub mod iptables;
pub mod kernel_tcp;
pub mod multicast;
pub mod neighbours;
pub mod netlink;
pub mod option_hook;
pub mod packet;
pub mod receive_offload;
pub mod steering;
pub mod tc;
pub mod tun;
