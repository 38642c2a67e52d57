//! Options of level `SOL_SOCKET`.
//!
//! Some live in the stack, and some in [`BridgeOptions`]. Some act on the program's end itself, which is a real socket: for these the
//! kernel runs the call, and the bridge remembers them for the image.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use api::sockets::SocketKey;
use netstack::{TcpInfo, TcpOption, TcpOptions};
use sys::process::seccomp::Notification;
use sys::socket::unix::{self, Timeout};
use sys::socket::{self, interfaces};

use crate::bridge::fds::processes::has_capability;
use crate::bridge::notify::Reply;
use crate::bridge::socket::buffers::Size;
use crate::bridge::socket::recorded;
use crate::bridge::socket::{BridgeOptions, Ended, Phase, Socket};
use crate::bridge::{Bridge, abi, errno};

/// `IFNAMSIZ`
const DEVICE_NAME_MAX: usize = 16;
/// Linux's default for `net.core.wmem_max` and `rmem_max`, used if the sysctl can't be read.
const BUFFER_MAX_DEFAULT: i32 = 212_992;
/// `SOCK_MIN_SNDBUF` and `SOCK_MIN_RCVBUF`, halved, as a program would pass them.
const SEND_BUFFER_MIN: i32 = 2304;
const RECEIVE_BUFFER_MIN: i32 = 1152;
/// Defaults of `net.ipv4.tcp_wmem` and `tcp_rmem`, which a fresh socket shows.
const SEND_BUFFER_DEFAULT: i32 = 16_384;
const RECEIVE_BUFFER_DEFAULT: i32 = 131_072;
/// The default maximum of `net.ipv4.tcp_wmem`.
const SEND_BUFFER_TUNED_MAX: i32 = 4 << 20;
/// The bits of SO_BUF_LOCK.
pub(super) const SEND_BUFFER_LOCK: i32 = 1;
pub(in crate::bridge) const RECEIVE_BUFFER_LOCK: i32 = 2;
/// The network interfaces of a job.
const DEVICES: [&str; 2] = ["lo", "eth0"];

/// The value that getsockopt(2) returns.
#[derive(PartialEq, Eq)]
pub(in crate::bridge) enum Value {
    Int(i32),
    Bytes(Vec<u8>),
}

impl Bridge {
    pub(in crate::bridge) fn set_socket_level(
        &mut self,
        call: &Notification,
        key: SocketKey,
        end: &OwnedFd,
        name: i32,
        length: usize,
    ) -> Result<Reply, i32> {
        let done = Ok(Reply::Done(Ok(0)));
        match name {
            // The filter would see no segment, and the program may rely on it to keep peers out.
            libc::SO_ATTACH_FILTER | libc::SO_ATTACH_BPF => return Err(libc::ENOPROTOOPT),
            libc::SO_LINGER => {
                if length < 8 {
                    return Err(libc::EINVAL);
                }
                let bytes = self.read_bytes(call, call.args[3], 8)?;
                let on = i32::from_ne_bytes(bytes[..4].try_into().expect("four bytes")) != 0;
                let seconds = u32::from_ne_bytes(bytes[4..].try_into().expect("four bytes"));
                let options = &mut self.sockets.get_mut(&key).ok_or(libc::EBADF)?.options;
                options.linger = on.then_some(seconds);
                options.linger_off_seconds = seconds;
                return done;
            }
            libc::SO_BINDTODEVICE => {
                let device = text(&self.read_bytes(call, call.args[3], length.min(DEVICE_NAME_MAX))?);
                if !device.is_empty() && !DEVICES.contains(&device.as_str()) {
                    return Err(libc::ENODEV);
                }
                self.sockets.get_mut(&key).ok_or(libc::EBADF)?.options.device = device;
                return done;
            }
            libc::SO_RCVTIMEO | libc::SO_SNDTIMEO | abi::SO_RCVTIMEO_NEW | abi::SO_SNDTIMEO_NEW => {
                if length < 16 {
                    return Ok(Reply::Proceed);
                }
                let timeout = duration(&self.read_bytes(call, call.args[3], 16)?);
                let options = &mut self.sockets.get_mut(&key).ok_or(libc::EBADF)?.options;
                if matches!(name, libc::SO_RCVTIMEO | abi::SO_RCVTIMEO_NEW) {
                    options.receive_timeout = timeout;
                } else {
                    options.send_timeout = timeout;
                }
                return Ok(Reply::Proceed);
            }
            _ => {}
        }
        if length < 4 {
            return Err(libc::EINVAL);
        }
        if abi::RECORDED.contains(&name) {
            let value = self.read_bytes(call, call.args[3], length.min(recorded::VALUE_BYTES_MAX))?;
            recorded::authorize(name, &value, |capability| has_capability(call.thread, capability))?;
            let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
            let is_connected = matches!(socket.phase, Phase::Connecting { .. } | Phase::Connected { .. });
            return socket.options.recorded.set(name, value, is_connected).and(done);
        }
        let value = self.read_int(call, call.args[3])?;
        let on = value != 0;
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        let option = match name {
            libc::SO_RCVLOWAT => {
                socket.options.receive_low_water = Some(value);
                return Ok(Reply::Proceed);
            }
            libc::SO_PEEK_OFF => {
                socket.options.peek_offset = Some(value);
                return Ok(Reply::Proceed);
            }
            abi::SO_BUF_LOCK if value & !(SEND_BUFFER_LOCK | RECEIVE_BUFFER_LOCK) != 0 => return Err(libc::EINVAL),
            abi::SO_BUF_LOCK => {
                socket.options.buffer_locks = Some(value);
                return done;
            }
            abi::SO_BINDTOIFINDEX if value < 0 => return Err(libc::EINVAL),
            abi::SO_BINDTOIFINDEX => {
                let mut devices = [""].into_iter().chain(DEVICES);
                let device = devices.find(|device| device_index(end, device) == value).ok_or(libc::ENODEV)?;
                device.clone_into(&mut socket.options.device);
                return done;
            }
            abi::SO_ZEROCOPY | abi::SO_RESERVE_MEM if !on => return done,
            // A native socket would accept them, and the pair's end that replaces it can't honor them.
            abi::SO_ZEROCOPY | abi::SO_RESERVE_MEM => return Err(libc::EOPNOTSUPP),
            libc::SO_PRIORITY => {
                socket.options.priority = Some(value);
                return Ok(Reply::Proceed);
            }
            libc::SO_OOBINLINE => {
                // The kernel applies the option to the program's end, which has the urgent mark. The stack needs it too,
                // or it drops an urgent byte that the next one replaces.
                socket.options.inert.insert((libc::SOL_SOCKET, name), i32::from(on));
                self.set_stack_option(key, TcpOption::OobInline(on))?;
                return Ok(Reply::Proceed);
            }
            libc::SO_KEEPALIVE => TcpOption::KeepAlive(on),
            libc::SO_REUSEADDR => TcpOption::ReuseAddress(on),
            libc::SO_REUSEPORT => TcpOption::ReusePort(on),
            libc::SO_SNDBUF | libc::SO_SNDBUFFORCE => {
                let bytes = clamp(value, SEND_BUFFER_MIN, buffer_max("wmem_max"));
                // The pair counts towards the send buffer, so it must shrink too. Skip this while connecting or
                // listening, when the pair is deliberately unwritable.
                if !matches!(socket.phase, Phase::Connecting { .. } | Phase::Listening { .. }) {
                    Size::Default.apply(end.as_fd(), Some(bytes));
                }
                socket.options.lock_buffer(SEND_BUFFER_LOCK);
                TcpOption::SendBuffer(bytes)
            }
            libc::SO_RCVBUF | libc::SO_RCVBUFFORCE => {
                let bytes = clamp(value, RECEIVE_BUFFER_MIN, buffer_max("rmem_max"));
                if let Some(end) = socket.end() {
                    Size::Default.apply(end.fd.as_fd(), Some(bytes));
                }
                socket.options.lock_buffer(RECEIVE_BUFFER_LOCK);
                TcpOption::ReceiveBuffer(bytes)
            }
            _ => return Ok(Reply::Proceed),
        };
        self.set_stack_option(key, option)?;
        done
    }

    /// getsockopt(2). The error is an errno.
    pub(in crate::bridge) fn get_socket_level(
        &mut self,
        call: &Notification,
        key: SocketKey,
        end: &OwnedFd,
        name: i32,
    ) -> Result<Value, i32> {
        if name == libc::SO_ERROR {
            return Ok(Value::Int(self.pending_error(key, end)));
        }
        let socket = self.sockets.get(&key).ok_or(libc::EBADF)?;
        match name {
            libc::SO_PEERNAME => {
                let peer = match socket.phase {
                    Phase::Connecting { .. } | Phase::Connected { .. } => self.endpoints(socket).1,
                    Phase::Gone { ended, .. } if ended != Ended::NotConnected => socket.former_peer,
                    _ => None,
                };
                let bytes = socket.family.encode(peer.ok_or(libc::ENOTCONN)?);
                // Linux rejects a buffer that is longer than the address.
                let fits = usize::try_from(self.read_int(call, call.args[4])?).is_ok_and(|room| room <= bytes.len());
                if fits { Ok(Value::Bytes(bytes)) } else { Err(libc::EINVAL) }
            }
            abi::SO_BINDTOIFINDEX => Ok(Value::Int(device_index(end, &socket.options.device))),
            libc::SO_PEERSEC => Err(libc::ENOPROTOOPT),
            abi::SO_PEERGROUPS | abi::SO_PEERPIDFD => Err(libc::ENODATA),
            _ if abi::RECORDED.contains(&name) => socket.options.recorded.get(name).map(Value::Bytes),
            _ => {
                let defaults = TcpOptions::default();
                let options = match socket.id() {
                    Some(id) => self.stack.tcp_options(id),
                    None => socket.kept.as_deref().unwrap_or(&defaults),
                };
                if let (libc::SO_SNDBUF, None, Phase::Connected { id, .. }) = (name, options.send_buffer, &socket.phase)
                {
                    return Ok(Value::Int(tuned_send_buffer(&self.stack.tcp_info(self.now, *id))));
                }
                socket_level_value(socket, options, name).ok_or(libc::ENOPROTOOPT)
            }
        }
    }

    /// Clears the saved error of a broken connection if a read has already consumed it from the program's end.
    pub(in crate::bridge) fn settle_error(&mut self, key: SocketKey, end: &OwnedFd) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let is_broken = matches!(socket.phase, Phase::Gone { ended: Ended::Broken | Ended::Failed, .. });
        // EPIPE is never pending on the program's end: see `break_pair`.
        if is_broken && socket.error != Some(libc::EPIPE) && !unix::has_error(end.as_fd()) {
            socket.error = None;
        }
    }

    /// SO_ERROR, which returns an error once.
    fn pending_error(&mut self, key: SocketKey, end: &OwnedFd) -> i32 {
        self.settle_error(key, end);
        // This clears the kernel's own error of a broken pair as well, whatever it is.
        let native = socket::int_option(end.as_fd(), libc::SOL_SOCKET, libc::SO_ERROR).unwrap_or(0);
        let Some(socket) = self.sockets.get_mut(&key) else {
            return native;
        };
        if let Some(number) = socket.error.take() {
            return number;
        }
        match socket.id() {
            // A read returns the stack's error only after the queued data, but SO_ERROR returns it immediately.
            Some(id) => self.stack.status(id).error.map_or(native, errno),
            None => native,
        }
    }
}

impl BridgeOptions {
    fn lock_buffer(&mut self, lock: i32) {
        self.buffer_locks = self.buffer_locks.map(|locks| locks | lock);
    }

    /// Whether [`BridgeOptions::apply`] has nothing to do.
    pub(in crate::bridge) fn is_in_bridge_only(&self) -> bool {
        let BridgeOptions {
            linger: _,
            linger_off_seconds: _,
            receive_timeout,
            send_timeout,
            receive_low_water,
            priority,
            device: _,
            inert,
            recorded: _,
            buffer_locks: _,
            congestion: _,
            owner: _,
            peek_offset,
        } = self;
        let in_line = inert.contains_key(&(libc::SOL_SOCKET, libc::SO_OOBINLINE));
        !in_line
            && receive_timeout.is_none()
            && send_timeout.is_none()
            && receive_low_water.is_none()
            && priority.is_none()
            && peek_offset.is_none()
    }

    /// Sets the options that act on the program's end itself.
    pub(in crate::bridge) fn apply(&self, end: BorrowedFd<'_>) {
        if let Some(on) = self.inert.get(&(libc::SOL_SOCKET, libc::SO_OOBINLINE)) {
            drop(socket::set_int_option(end, libc::SOL_SOCKET, libc::SO_OOBINLINE, *on));
        }
        if self.receive_timeout.is_some() {
            drop(unix::set_timeout(end, Timeout::Receive, self.receive_timeout));
        }
        if self.send_timeout.is_some() {
            drop(unix::set_timeout(end, Timeout::Send, self.send_timeout));
        }
        if let Some(bytes) = self.receive_low_water {
            drop(socket::set_int_option(end, libc::SOL_SOCKET, libc::SO_RCVLOWAT, bytes));
        }
        if let Some(offset) = self.peek_offset {
            drop(socket::set_int_option(end, libc::SOL_SOCKET, libc::SO_PEEK_OFF, offset));
        }
        if let Some(priority) = self.priority {
            drop(socket::set_int_option(end, libc::SOL_SOCKET, libc::SO_PRIORITY, priority));
        }
    }
}

fn socket_level_value(socket: &Socket, options: &TcpOptions, name: i32) -> Option<Value> {
    let doubled = |set: Option<usize>, default: i32| {
        set.map_or(default, |bytes| i32::try_from(bytes.saturating_mul(2)).unwrap_or(i32::MAX))
    };
    Some(match name {
        libc::SO_DOMAIN => Value::Int(socket.family.number()),
        libc::SO_PROTOCOL => Value::Int(libc::IPPROTO_TCP),
        libc::SO_ACCEPTCONN => Value::Int(i32::from(matches!(socket.phase, Phase::Listening { .. }))),
        libc::SO_LINGER => {
            let on = i32::from(socket.options.linger.is_some());
            let seconds = socket.options.linger_off_seconds;
            Value::Bytes([on.to_ne_bytes(), seconds.to_ne_bytes()].concat())
        }
        libc::SO_KEEPALIVE => Value::Int(i32::from(options.keepalive)),
        libc::SO_REUSEADDR => Value::Int(i32::from(options.reuse_address)),
        libc::SO_REUSEPORT => Value::Int(i32::from(options.reuse_port)),
        libc::SO_SNDBUF => Value::Int(doubled(options.send_buffer, SEND_BUFFER_DEFAULT)),
        libc::SO_RCVBUF => Value::Int(doubled(options.receive_buffer, RECEIVE_BUFFER_DEFAULT)),
        libc::SO_OOBINLINE => Value::Int(socket.options.inert.get(&(libc::SOL_SOCKET, name)).copied().unwrap_or(0)),
        abi::SO_BUF_LOCK => Value::Int(socket.options.buffer_locks.unwrap_or_else(|| {
            options.send_buffer.map_or(0, |_| SEND_BUFFER_LOCK)
                | options.receive_buffer.map_or(0, |_| RECEIVE_BUFFER_LOCK)
        })),
        libc::SO_BINDTODEVICE => {
            let mut name = socket.options.device.clone().into_bytes();
            if !name.is_empty() {
                name.push(0);
            }
            Value::Bytes(name)
        }
        // A TCP socket has no peer credentials: Linux returns PID 0, and UID and GID -1.
        libc::SO_PEERCRED => Value::Bytes([0i32.to_ne_bytes(), (-1i32).to_ne_bytes(), (-1i32).to_ne_bytes()].concat()),
        _ => return None,
    })
}

/// The send buffer to which Linux tunes a connection (`tcp_sndbuf_expand`): the memory of two congestion windows.
fn tuned_send_buffer(info: &TcpInfo) -> i32 {
    const HEADROOM_BYTES: u64 = 640;
    const SK_BUFF_BYTES: u64 = 256;
    const INITIAL_WINDOW: u32 = 10;
    let segment = (u64::from(info.snd_mss) + HEADROOM_BYTES).next_power_of_two() + SK_BUFF_BYTES;
    let bytes = (2 * segment).saturating_mul(info.snd_cwnd.max(INITIAL_WINDOW).into());
    i32::try_from(bytes).unwrap_or(i32::MAX).min(SEND_BUFFER_TUNED_MAX)
}

/// The index of a network interface of the job; 0 for none.
fn device_index(end: &OwnedFd, device: &str) -> i32 {
    interfaces::interface_index(end.as_fd(), device.as_bytes()).unwrap_or(0)
}

/// Clamps a buffer size to the system's limits, as Linux does. A negative size means the maximum.
fn clamp(value: i32, least: i32, most: i32) -> usize {
    let value = if value < 0 { most } else { value.min(most) };
    usize::try_from(value.max(least)).expect("at least the least")
}

fn buffer_max(name: &str) -> i32 {
    let text = std::fs::read_to_string(format!("/proc/sys/net/core/{name}")).unwrap_or_default();
    text.trim().parse().unwrap_or(BUFFER_MAX_DEFAULT)
}

fn duration(timeval: &[u8]) -> Option<Duration> {
    let word = |at: usize| timeval.get(at..at + 8).and_then(|word| word.try_into().ok()).map_or(0, i64::from_ne_bytes);
    let seconds = u64::try_from(word(0)).unwrap_or(0);
    let micros = u64::try_from(word(8)).unwrap_or(0);
    (seconds != 0 || micros != 0).then(|| Duration::from_secs(seconds).saturating_add(Duration::from_micros(micros)))
}

/// A C string in a buffer that needn't end in NUL.
pub(in crate::bridge) fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|&byte| byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_sizes_are_clamped() {
        assert_eq!(clamp(-1, SEND_BUFFER_MIN, BUFFER_MAX_DEFAULT), 212_992);
        assert_eq!(clamp(1, SEND_BUFFER_MIN, BUFFER_MAX_DEFAULT), 2304);
        assert_eq!(clamp(65_536, SEND_BUFFER_MIN, BUFFER_MAX_DEFAULT), 65_536);
    }
}
