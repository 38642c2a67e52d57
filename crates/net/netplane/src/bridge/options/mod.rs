//! Emulation of getsockopt(2) and setsockopt(2) for TCP sockets.
//!
//! TCP and IP options are stored in the stack; for `SOL_SOCKET` see [`socket_level`]. [`inert`] handles
//! those that the stack lacks. Unknown options fail with ENOPROTOOPT, as on a kernel built without them.
//!
//! `policy` gives the options that the bridge stores their effect, and `info` encodes `TCP_INFO`. `keepalive_hook` takes the keepalive options without a
//! trap, and `hooked_options` applies them. `kernel_options` and `lost_options` deal with the options of kernel sockets.

pub(super) mod hooked_options;
pub(super) mod inert;
pub(crate) mod info;
pub(crate) mod keepalive_hook;
pub(crate) mod kernel_options;
pub(crate) mod lost_options;
pub(super) mod policy;
pub(crate) mod socket_level;

use std::os::fd::OwnedFd;
use std::time::Duration;

use netstack::{Congestion, TcpInfo, TcpOption, TcpOptions};

use sys::process::seccomp::Notification;

use self::inert::Treatment;
use self::socket_level::{Value, text};
use super::abi::{KEEP_COUNT_MAX, KEEP_SECONDS_MAX};
use super::notify::{Reply, int};
use super::sockaddr::Family;
use super::socket::{Ended, Phase, Socket};
use super::{Bridge, abi};
use api::sockets::SocketKey;

/// `TCP_CA_NAME_MAX`
const CONGESTION_NAME_MAX: usize = 16;
/// `MAX_TCP_WINDOW`, the largest TCP_MAXSEG that can be set, and `TCP_MSS_DEFAULT`.
const SEGMENT_MAX: i32 = 32_767;
const SEGMENT_DEFAULT: i32 = 536;
/// Half of `SOCK_MIN_RCVBUF`.
const WINDOW_CLAMP_MIN: i32 = 1152;
/// `TCP_FIN_TIMEOUT_MAX` and `TCP_RTO_MAX`.
const FIN_TIMEOUT_MAX: Duration = Duration::from_secs(120);
const RTO_MAX: Duration = Duration::from_secs(120);
/// The bits of a traffic class that TCP manages itself.
const ECN_MASK: u8 = 3;
/// No default of an inert option is longer.
const DEFAULT_BYTES_MAX: usize = 64;

/// Two options that Linux keeps apart and the stack doesn't, with their default. The values that a program has set are
/// recorded among the inert options.
type Aliases = ([(i32, i32); 2], i32);
const ALIASES: [Aliases; 3] = [
    ([(libc::IPPROTO_IP, libc::IP_TOS), (libc::IPPROTO_IPV6, libc::IPV6_TCLASS)], 0),
    ([(libc::IPPROTO_IP, libc::IP_TTL), (libc::IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS)], 64),
    ([(libc::IPPROTO_IP, libc::IP_FREEBIND), (libc::IPPROTO_IP, libc::IP_TRANSPARENT)], 0),
];

impl Bridge {
    pub(super) fn call_setsockopt(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Reply {
        let former = self.sockets.get(&key).map(|socket| socket.options.clone());
        let outcome = self.set_option(call, key, end).and_then(|reply| {
            let (socket, former) = self.sockets.get_mut(&key).zip(former).ok_or(libc::EBADF)?;
            let id = socket.id();
            socket.options.enforce(former, &mut self.stack, id).and(Ok(reply))
        });
        outcome.unwrap_or_else(|number| Reply::Done(Err(number)))
    }

    fn set_option(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Result<Reply, i32> {
        let (level, name) = (int(call.args[1]), int(call.args[2]));
        let length = usize::try_from(int(call.args[4])).map_err(|_| libc::EINVAL)?;
        let family = self.sockets.get(&key).ok_or(libc::EBADF)?.family;
        if level == libc::IPPROTO_IPV6 && family == Family::V4 {
            return Err(libc::ENOPROTOOPT);
        }
        let (level, name) = canonical(level, name);
        let treatment = inert::treatment(level, name);
        match (level, name) {
            (libc::SOL_SOCKET, _) => return self.set_socket_level(call, key, end, name, length),
            (libc::IPPROTO_TCP, libc::TCP_CONGESTION) => {
                let bytes = self.read_bytes(call, call.args[3], length.min(CONGESTION_NAME_MAX - 1))?;
                if bytes.is_empty() {
                    return Err(libc::EINVAL);
                }
                let algorithm = Congestion::from_name(&text(&bytes)).ok_or(libc::ENOENT)?;
                self.set_stack_option(key, TcpOption::Congestion(algorithm))?;
                return Ok(Reply::Done(Ok(0)));
            }
            // Kernel TLS is unsupported. Programs that try it fall back to TLS in user space.
            (libc::IPPROTO_TCP, libc::TCP_ULP) => return Err(libc::ENOENT),
            _ if treatment == Some(Treatment::DefaultOnly) => {
                let value = self.read_bytes(call, call.args[3], length.min(DEFAULT_BYTES_MAX))?;
                return Ok(inert::set_default(family, level, name, &value).into());
            }
            _ => {}
        }
        let value = self.read_option_int(call, level, length)?;
        match stack_option(level, name, value)? {
            Some(TcpOption::V6Only(_)) if self.is_bound(key) => return Err(libc::EINVAL),
            Some(TcpOption::WindowClamp(0)) if self.is_in_use(key) => return Err(libc::EINVAL),
            // Setting the current window again must not stop its autotuning.
            Some(TcpOption::WindowClamp(_)) if self.protocol_value(key, level, name) == Ok(Value::Int(value)) => {}
            Some(TcpOption::Tos(value)) => self.set_alias(key, (level, name), value, TcpOption::Tos)?,
            Some(TcpOption::Ttl(value)) => self.set_alias(key, (level, name), value, TcpOption::Ttl)?,
            Some(TcpOption::FreeBind(on)) => {
                self.set_alias(key, (level, name), on.into(), |on| TcpOption::FreeBind(on != 0))?;
            }
            Some(option @ TcpOption::NotSentLowat(_)) => {
                self.set_stack_option(key, option)?;
                self.resize_program_buffer(key);
            }
            Some(option) => self.set_stack_option(key, option)?,
            None if treatment.is_some() => {
                inert::record(self.sockets.get_mut(&key).ok_or(libc::EBADF)?, level, name, value)?;
            }
            None => return Err(libc::ENOPROTOOPT),
        }
        Ok(Reply::Done(Ok(0)))
    }

    /// Sets one of [`ALIASES`]. Setting it to the default leaves the other one in effect.
    fn set_alias(
        &mut self,
        key: SocketKey,
        option: (i32, i32),
        value: u8,
        wrap: fn(u8) -> TcpOption,
    ) -> Result<(), i32> {
        let (both, default) = aliases(option).ok_or(libc::ENOPROTOOPT)?;
        let recorded = &mut self.sockets.get_mut(&key).ok_or(libc::EBADF)?.options.inert;
        recorded.insert(option, value.into());
        let mut values = [&option].into_iter().chain(&both).filter_map(|option| recorded.get(option));
        let effective = values.find(|value| **value != default).and_then(|value| u8::try_from(*value).ok());
        self.set_stack_option(key, wrap(effective.unwrap_or(value)))
    }

    fn is_bound(&self, key: SocketKey) -> bool {
        // An ephemeral port is released when its connection terminates.
        let is_free = |socket: &Socket| {
            matches!(socket.phase, Phase::Gone { ended, .. } if ended != Ended::Shut) && !socket.bound
        };
        self.sockets.get(&key).is_some_and(|socket| !is_free(socket) && self.endpoints(socket).0.is_some())
    }

    fn is_in_use(&self, key: SocketKey) -> bool {
        let phase = self.sockets.get(&key).map(|socket| &socket.phase);
        matches!(phase, Some(Phase::Listening { .. } | Phase::Connecting { .. } | Phase::Connected { .. }))
    }

    /// Reads an int option. At level `IPPROTO_IP`, Linux also accepts a single byte.
    fn read_option_int(&self, call: &Notification, level: i32, length: usize) -> Result<i32, i32> {
        let ip = level == libc::IPPROTO_IP;
        match length {
            0 if ip => Ok(0),
            1..4 if ip => Ok(i32::from(self.read_bytes(call, call.args[3], 1)?[0])),
            0..4 => Err(libc::EINVAL),
            _ => self.read_int(call, call.args[3]),
        }
    }

    pub(super) fn call_getsockopt(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Reply {
        let result = self.option_value(call, key, end).and_then(|value| {
            let bytes = match value {
                Value::Int(value) => value.to_ne_bytes().to_vec(),
                Value::Bytes(bytes) => bytes,
            };
            let room = usize::try_from(self.read_int(call, call.args[4])?).map_err(|_| libc::EINVAL)?;
            // At level `IPPROTO_IP`, Linux returns a small int as one byte if the buffer is short.
            let is_byte = int(call.args[1]) == libc::IPPROTO_IP && room < 4 && matches!(bytes[..], [_, 0, 0, 0]);
            let length = room.min(if is_byte { 1 } else { bytes.len() });
            self.write_sized(call, call.args[3], call.args[4], &bytes[..length], length)
        });
        result.into()
    }

    fn option_value(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Result<Value, i32> {
        let (level, name) = (int(call.args[1]), int(call.args[2]));
        let socket = self.sockets.get(&key).ok_or(libc::EBADF)?;
        if level == libc::IPPROTO_IPV6 && socket.family == Family::V4 {
            return Err(libc::EOPNOTSUPP);
        }
        if level == libc::SOL_SOCKET {
            return self.get_socket_level(call, key, end, name);
        }
        let (level, name) = canonical(level, name);
        self.protocol_value(key, level, name)
    }

    /// The value of an IP, IPv6 or TCP option.
    fn protocol_value(&mut self, key: SocketKey, level: i32, name: i32) -> Result<Value, i32> {
        let socket = self.sockets.get(&key).ok_or(libc::EBADF)?;
        let recorded = &socket.options.inert;
        if let Some((both, default)) = aliases((level, name))
            && both.iter().any(|option| recorded.contains_key(option))
        {
            return Ok(Value::Int(recorded.get(&(level, name)).copied().unwrap_or(default)));
        }
        let needs_info = [
            (libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP),
            (libc::IPPROTO_IPV6, libc::IPV6_PATHMTU),
            (libc::IPPROTO_TCP, libc::TCP_INFO),
            (libc::IPPROTO_TCP, libc::TCP_MAXSEG),
            (libc::IPPROTO_IP, libc::IP_MTU),
            (libc::IPPROTO_IPV6, libc::IPV6_MTU),
        ];
        if let Some(id) = socket.id().filter(|_| needs_info.contains(&(level, name))) {
            self.stack.refresh(id);
        }
        let defaults = TcpOptions::default();
        let options = match socket.id() {
            Some(id) => self.stack.tcp_options(id),
            None => socket.kept.as_deref().unwrap_or(&defaults),
        };
        let value = match level {
            libc::IPPROTO_TCP => {
                let info = socket.id().map(|id| self.stack.tcp_info(self.now, id)).unwrap_or_default();
                tcp_value(&socket.phase, options, &info, name)
            }
            libc::IPPROTO_IP => match name {
                libc::IP_TOS => Some(Value::Int(i32::from(options.tos))),
                libc::IP_TTL => Some(Value::Int(i32::from(options.ttl))),
                libc::IP_FREEBIND | libc::IP_TRANSPARENT => Some(Value::Int(i32::from(options.free_bind))),
                // Linux returns the field that holds a raw socket's protocol and a TCP socket's port.
                abi::IP_PROTOCOL => {
                    let local = self.endpoints(socket).0.filter(|_| self.is_bound(key));
                    Some(Value::Int(local.map_or(0, |local| local.port().into())))
                }
                libc::IP_MTU => return self.path_mtu(key).map(Value::Int),
                _ => None,
            },
            _ => match name {
                libc::IPV6_V6ONLY => Some(Value::Int(i32::from(options.v6only))),
                libc::IPV6_TCLASS => Some(Value::Int(i32::from(options.tos))),
                libc::IPV6_UNICAST_HOPS => Some(Value::Int(i32::from(options.ttl))),
                // `struct ip6_mtuinfo`, whose address Linux leaves empty.
                libc::IPV6_PATHMTU => {
                    let address = [0; size_of::<libc::sockaddr_in6>()];
                    Some(Value::Bytes([&address[..], &self.path_mtu(key)?.to_ne_bytes()].concat()))
                }
                libc::IPV6_MTU => return self.path_mtu(key).map(Value::Int),
                _ => None,
            },
        };
        value.map_or_else(|| inert::get(socket, level, name).map(Value::Bytes), Ok)
    }

    fn path_mtu(&self, key: SocketKey) -> Result<i32, i32> {
        let socket = self.sockets.get(&key).ok_or(libc::EBADF)?;
        let pmtu = match (&socket.phase, socket.id()) {
            (Phase::Connecting { .. } | Phase::Connected { .. }, Some(id)) => {
                Some(self.stack.tcp_info(self.now, id).pmtu)
            }
            _ => socket.path_mtu,
        };
        match pmtu.ok_or(libc::ENOTCONN)? {
            // Linux reports the loopback MTU of 65536 for IPv6, and caps it at 65535 for IPv4.
            65_535 if socket.family == Family::V6 => Ok(65_536),
            pmtu => Ok(i32::try_from(pmtu).unwrap_or(i32::MAX)),
        }
    }
}

/// Maps the IPv6 options that are only other names of IP options to those.
fn canonical(level: i32, name: i32) -> (i32, i32) {
    match (level, name) {
        (libc::IPPROTO_IPV6, libc::IPV6_FREEBIND) => (libc::IPPROTO_IP, libc::IP_FREEBIND),
        (libc::IPPROTO_IPV6, libc::IPV6_TRANSPARENT) => (libc::IPPROTO_IP, libc::IP_TRANSPARENT),
        other => other,
    }
}

pub(super) fn aliases(option: (i32, i32)) -> Option<Aliases> {
    ALIASES.into_iter().find(|(both, _)| both.contains(&option))
}

/// Rounds TCP_DEFER_ACCEPT up to a retransmission of the SYN-ACK, since Linux stores their number.
fn round_to_retransmission(defer: Duration) -> Duration {
    let timeouts = std::iter::successors(Some(Duration::from_secs(1)), |timeout| Some(RTO_MAX.min(*timeout * 2)));
    timeouts.take(u8::MAX.into()).fold(Duration::ZERO, |sum, timeout| if sum < defer { sum + timeout } else { sum })
}

fn tcp_value(phase: &Phase, options: &TcpOptions, info: &TcpInfo, name: i32) -> Option<Value> {
    let seconds = |duration: Duration| i32::try_from(duration.as_secs()).unwrap_or(i32::MAX);
    let number = |value: u32| i32::try_from(value).unwrap_or(i32::MAX);
    Some(match name {
        libc::TCP_NODELAY => Value::Int(i32::from(options.nodelay)),
        libc::TCP_CORK => Value::Int(i32::from(options.cork)),
        libc::TCP_QUICKACK => Value::Int(i32::from(options.quickack)),
        libc::TCP_INFO => Value::Bytes(info::encode(info)),
        libc::TCP_MAXSEG => Value::Int(match number(info.snd_mss) {
            0 if options.max_segment != 0 => options.max_segment.into(),
            0 => SEGMENT_DEFAULT,
            mss @ ..=SEGMENT_MAX => mss,
            // Linux limits a segment to half of the peer's window, which on loopback begins as one segment.
            mss => mss / 2,
        }),
        libc::TCP_KEEPIDLE => Value::Int(seconds(options.keep_idle)),
        libc::TCP_KEEPINTVL => Value::Int(seconds(options.keep_interval)),
        libc::TCP_KEEPCNT => Value::Int(i32::from(options.keep_count)),
        libc::TCP_SYNCNT => Value::Int(i32::from(options.syn_count)),
        libc::TCP_LINGER2 => Value::Int(options.linger2.map_or(-1, seconds)),
        libc::TCP_DEFER_ACCEPT => Value::Int(seconds(round_to_retransmission(options.defer_accept))),
        libc::TCP_WINDOW_CLAMP => Value::Int(match (options.window_clamp, phase) {
            // Linux keeps the window of a terminated connection. The stack doesn't, so this is the initial one.
            (0, Phase::Gone { ended, .. }) if *ended != Ended::NotConnected => u16::MAX.into(),
            (0, _) => number(info.rcv_ssthresh),
            (clamp, _) => number(clamp),
        }),
        libc::TCP_USER_TIMEOUT => Value::Int(i32::try_from(options.user_timeout.as_millis()).unwrap_or(i32::MAX)),
        libc::TCP_NOTSENT_LOWAT => Value::Int(options.notsent_lowat.cast_signed()),
        libc::TCP_CONGESTION => {
            let mut name = options.congestion.name().as_bytes().to_vec();
            name.resize(CONGESTION_NAME_MAX, 0);
            Value::Bytes(name)
        }
        // There is no upper layer protocol, and neither CUBIC nor Reno reports any state.
        libc::TCP_ULP | libc::TCP_CC_INFO => Value::Bytes(Vec::new()),
        _ => return None,
    })
}

/// Converts an int option to the stack's option and checks its range. Returns `None` if the stack has no such option.
pub(super) fn stack_option(level: i32, name: i32, value: i32) -> Result<Option<TcpOption>, i32> {
    let on = value != 0;
    let seconds = |range: std::ops::RangeInclusive<i32>| {
        let value = range.contains(&value).then_some(value).ok_or(libc::EINVAL)?;
        Ok::<_, i32>(Duration::from_secs(u64::try_from(value).unwrap_or(0)))
    };
    let byte = |range: std::ops::RangeInclusive<i32>| {
        let value = range.contains(&value).then_some(value).ok_or(libc::EINVAL)?;
        u8::try_from(value).map_err(|_| libc::EINVAL)
    };
    let unsigned = u32::try_from(value).map_err(|_| libc::EINVAL);
    Ok(Some(match (level, name) {
        (libc::IPPROTO_TCP, libc::TCP_NODELAY) => TcpOption::NoDelay(on),
        (libc::IPPROTO_TCP, libc::TCP_CORK) => TcpOption::Cork(on),
        (libc::IPPROTO_TCP, libc::TCP_QUICKACK) => TcpOption::QuickAck(on),
        (libc::IPPROTO_TCP, libc::TCP_MAXSEG) => match value {
            0 | 88..=SEGMENT_MAX => TcpOption::MaxSegment(u16::try_from(value).map_err(|_| libc::EINVAL)?),
            _ => return Err(libc::EINVAL),
        },
        (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE) => TcpOption::KeepIdle(seconds(1..=KEEP_SECONDS_MAX)?),
        (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL) => TcpOption::KeepInterval(seconds(1..=KEEP_SECONDS_MAX)?),
        (libc::IPPROTO_TCP, libc::TCP_KEEPCNT) => TcpOption::KeepCount(byte(1..=KEEP_COUNT_MAX)?),
        (libc::IPPROTO_TCP, libc::TCP_SYNCNT) => TcpOption::SynCount(byte(1..=KEEP_COUNT_MAX)?),
        (libc::IPPROTO_TCP, libc::TCP_LINGER2) if value == 0 => TcpOption::Linger2(TcpOptions::default().linger2),
        (libc::IPPROTO_TCP, libc::TCP_LINGER2) => TcpOption::Linger2(
            u64::try_from(value).ok().map(|seconds| FIN_TIMEOUT_MAX.min(Duration::from_secs(seconds))),
        ),
        (libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT) => {
            TcpOption::DeferAccept(Duration::from_secs(u64::try_from(value).unwrap_or(0)))
        }
        (libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP) => {
            TcpOption::WindowClamp(if on { value.max(WINDOW_CLAMP_MIN).cast_unsigned() } else { 0 })
        }
        (libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT) => {
            TcpOption::UserTimeout(Duration::from_millis(u64::from(unsigned?)))
        }
        (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT) => TcpOption::NotSentLowat(value.cast_unsigned()),
        (libc::IPPROTO_IP, libc::IP_TOS) => TcpOption::Tos((value & 0xff) as u8 & !ECN_MASK),
        (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) => {
            TcpOption::Tos(if value == -1 { 0 } else { byte(0..=255)? & !ECN_MASK })
        }
        (libc::IPPROTO_IP, libc::IP_TTL) => TcpOption::Ttl(if value == -1 { 64 } else { byte(1..=255)? }),
        (libc::IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS) => TcpOption::Ttl(if value == -1 { 64 } else { byte(0..=255)? }),
        (libc::IPPROTO_IP, libc::IP_FREEBIND | libc::IP_TRANSPARENT) => TcpOption::FreeBind(on),
        (libc::IPPROTO_IPV6, libc::IPV6_V6ONLY) => TcpOption::V6Only(on),
        _ => return Ok(None),
    }))
}

/// Lists all options of a socket, so that they can be copied to another.
pub(super) fn all(options: &TcpOptions) -> Vec<TcpOption> {
    let TcpOptions {
        nodelay,
        cork,
        quickack,
        keepalive,
        keep_idle,
        keep_interval,
        keep_count,
        user_timeout,
        max_segment,
        linger2,
        defer_accept,
        syn_count,
        window_clamp,
        notsent_lowat,
        congestion,
        send_buffer,
        receive_buffer,
        receive_lowat,
        tos,
        ttl,
        v6only,
        reuse_address,
        reuse_port,
        free_bind,
        oob_inline,
    } = options;
    let mut all = vec![
        TcpOption::NoDelay(*nodelay),
        TcpOption::Cork(*cork),
        TcpOption::QuickAck(*quickack),
        TcpOption::KeepAlive(*keepalive),
        TcpOption::KeepIdle(*keep_idle),
        TcpOption::KeepInterval(*keep_interval),
        TcpOption::KeepCount(*keep_count),
        TcpOption::UserTimeout(*user_timeout),
        TcpOption::MaxSegment(*max_segment),
        TcpOption::Linger2(*linger2),
        TcpOption::DeferAccept(*defer_accept),
        TcpOption::SynCount(*syn_count),
        TcpOption::WindowClamp(*window_clamp),
        TcpOption::NotSentLowat(*notsent_lowat),
        TcpOption::Congestion(*congestion),
        TcpOption::ReceiveLowat(*receive_lowat),
        TcpOption::Tos(*tos),
        TcpOption::Ttl(*ttl),
        TcpOption::V6Only(*v6only),
        TcpOption::ReuseAddress(*reuse_address),
        TcpOption::ReusePort(*reuse_port),
        TcpOption::FreeBind(*free_bind),
        TcpOption::OobInline(*oob_inline),
    ];
    all.extend(send_buffer.map(TcpOption::SendBuffer));
    all.extend(receive_buffer.map(TcpOption::ReceiveBuffer));
    all
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn ranges_are_those_of_linux() {
        for (name, good, bad) in [
            (libc::TCP_KEEPIDLE, 32_767, 32_768),
            (libc::TCP_KEEPINTVL, 1, 0),
            (libc::TCP_KEEPCNT, 127, 128),
            (libc::TCP_MAXSEG, 88, 87),
            (libc::TCP_USER_TIMEOUT, 0, -1),
        ] {
            assert_matches!(stack_option(libc::IPPROTO_TCP, name, good), Ok(Some(_)), "{name} {good}");
            assert_eq!(stack_option(libc::IPPROTO_TCP, name, bad), Err(libc::EINVAL), "{name} {bad}");
        }
        assert_eq!(stack_option(libc::IPPROTO_TCP, 9999, 1), Ok(None));
    }

    #[test]
    fn copied_options_are_the_same_options() {
        let options = TcpOptions { nodelay: true, tos: 8, ..TcpOptions::default() };
        assert!(all(&options).contains(&TcpOption::NoDelay(true)));
        assert!(all(&options).contains(&TcpOption::Tos(8)));
    }
}
