//! Constants of the Linux socket API that the seccomp filter and the bridge share.

use sys::net::option_hook::{HookedOption, OPTIONS};

/// `MAX_TCP_KEEPIDLE` and `MAX_TCP_KEEPINTVL` in seconds, `MAX_TCP_KEEPCNT`, `MAX_TCP_SYNCNT`.
pub(crate) const KEEP_SECONDS_MAX: i32 = 32_767;
pub(crate) const KEEP_COUNT_MAX: i32 = 127;

/// The options for which setsockopt(2) isn't intercepted if the keepalive hook is attached.
pub(crate) const KEEPALIVE_OPTIONS: [HookedOption; OPTIONS] = [
    (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 0..=u32::MAX),
    (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 1..=KEEP_SECONDS_MAX.cast_unsigned()),
    (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 1..=KEEP_SECONDS_MAX.cast_unsigned()),
    (libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 1..=KEEP_COUNT_MAX.cast_unsigned()),
];

/// `SO_*` options for which setsockopt(2) is intercepted, in addition to [`RECORDED`]. All others act directly on the
/// program's end of the socket pair.
pub(crate) const SET_NOTIFIED: [i32; 23] = [
    libc::SO_ATTACH_FILTER,
    libc::SO_ATTACH_BPF,
    SO_BINDTOIFINDEX,
    SO_BUF_LOCK,
    SO_ZEROCOPY,
    SO_RESERVE_MEM,
    libc::SO_LINGER,
    libc::SO_KEEPALIVE,
    libc::SO_REUSEADDR,
    libc::SO_REUSEPORT,
    libc::SO_SNDBUF,
    libc::SO_RCVBUF,
    libc::SO_SNDBUFFORCE,
    libc::SO_RCVBUFFORCE,
    libc::SO_BINDTODEVICE,
    libc::SO_OOBINLINE,
    // These act on the program's end of the pair. The bridge only records them for the image.
    libc::SO_RCVLOWAT,
    libc::SO_RCVTIMEO,
    libc::SO_SNDTIMEO,
    SO_RCVTIMEO_NEW,
    SO_SNDTIMEO_NEW,
    libc::SO_PRIORITY,
    libc::SO_PEEK_OFF,
];

/// `SO_*` options for which getsockopt(2) is intercepted because a Unix socket would return a different value than TCP,
/// in addition to [`RECORDED`].
pub(crate) const GET_NOTIFIED: [i32; 19] = [
    libc::SO_ERROR,
    libc::SO_DOMAIN,
    libc::SO_PROTOCOL,
    libc::SO_ACCEPTCONN,
    libc::SO_LINGER,
    libc::SO_KEEPALIVE,
    libc::SO_REUSEADDR,
    libc::SO_REUSEPORT,
    libc::SO_SNDBUF,
    libc::SO_RCVBUF,
    libc::SO_BINDTODEVICE,
    libc::SO_OOBINLINE,
    libc::SO_PEERCRED,
    libc::SO_PEERNAME,
    libc::SO_PEERSEC,
    SO_PEERGROUPS,
    SO_PEERPIDFD,
    SO_BINDTOIFINDEX,
    SO_BUF_LOCK,
];

/// `SO_*` options that the bridge records (see [`super::socket::recorded`]). None of their values contains a pointer or an
/// fd.
pub(crate) const RECORDED: [i32; 29] = [
    libc::SO_DEBUG,
    libc::SO_DONTROUTE,
    libc::SO_BROADCAST,
    libc::SO_NO_CHECK,
    libc::SO_PASSCRED,
    libc::SO_PASSSEC,
    libc::SO_MARK,
    libc::SO_RXQ_OVFL,
    libc::SO_WIFI_STATUS,
    libc::SO_NOFCS,
    libc::SO_LOCK_FILTER,
    libc::SO_SELECT_ERR_QUEUE,
    libc::SO_BUSY_POLL,
    libc::SO_MAX_PACING_RATE,
    libc::SO_INCOMING_CPU,
    libc::SO_TXTIME,
    libc::SO_TIMESTAMP,
    libc::SO_TIMESTAMPNS,
    libc::SO_TIMESTAMPING,
    SO_TIMESTAMP_NEW,
    SO_TIMESTAMPNS_NEW,
    SO_TIMESTAMPING_NEW,
    SO_PREFER_BUSY_POLL,
    SO_BUSY_POLL_BUDGET,
    SO_TXREHASH,
    SO_RCVMARK,
    SO_PASSPIDFD,
    SO_RCVPRIORITY,
    SO_PASSRIGHTS,
];

/// The options for timestamps, which depend on each other.
pub(crate) const TIMESTAMPS: [i32; 6] = [
    libc::SO_TIMESTAMP,
    libc::SO_TIMESTAMPNS,
    libc::SO_TIMESTAMPING,
    SO_TIMESTAMP_NEW,
    SO_TIMESTAMPNS_NEW,
    SO_TIMESTAMPING_NEW,
];

// asm-generic/socket.h
pub(crate) const SO_PEERGROUPS: i32 = 59;
pub(crate) const SO_ZEROCOPY: i32 = 60;
pub(crate) const SO_BINDTOIFINDEX: i32 = 62;
pub(crate) const SO_TIMESTAMP_NEW: i32 = 63;
pub(crate) const SO_TIMESTAMPNS_NEW: i32 = 64;
pub(crate) const SO_TIMESTAMPING_NEW: i32 = 65;
pub(crate) const SO_PREFER_BUSY_POLL: i32 = 69;
pub(crate) const SO_BUSY_POLL_BUDGET: i32 = 70;
pub(crate) const SO_BUF_LOCK: i32 = 72;
pub(crate) const SO_RESERVE_MEM: i32 = 73;
pub(crate) const SO_TXREHASH: i32 = 74;
pub(crate) const SO_RCVMARK: i32 = 75;
pub(crate) const SO_PASSPIDFD: i32 = 76;
pub(crate) const SO_PEERPIDFD: i32 = 77;
pub(crate) const SO_RCVPRIORITY: i32 = 82;
pub(crate) const SO_PASSRIGHTS: i32 = 83;

// linux/in.h, linux/in6.h and linux/tcp.h
pub(crate) const IP_RECVERR_RFC4884: i32 = 26;
pub(crate) const IP_LOCAL_PORT_RANGE: i32 = 51;
pub(crate) const IP_PROTOCOL: i32 = 52;
pub(crate) const IPV6_RECVERR_RFC4884: i32 = 31;
pub(crate) const TCP_TX_DELAY: i32 = 37;
pub(crate) const TCP_IS_MPTCP: i32 = 43;
pub(crate) const TCP_RTO_MAX_MS: i32 = 44;
pub(crate) const TCP_RTO_MIN_US: i32 = 45;
pub(crate) const TCP_DELACK_MAX_US: i32 = 46;
const TCP_AO_ADD_KEY: i32 = 38;

/// TCP options that no image holds.
pub(crate) const TCP_UNSUPPORTED: [i32; 9] = [
    libc::TCP_MD5SIG,
    libc::TCP_MD5SIG_EXT,
    TCP_AO_ADD_KEY,
    libc::TCP_REPAIR,
    libc::TCP_FASTOPEN_KEY,
    libc::TCP_INQ,
    TCP_RTO_MAX_MS,
    TCP_RTO_MIN_US,
    TCP_DELACK_MAX_US,
];

/// `ioctl` requests that are intercepted because a Unix socket would return a different value than TCP. The kernel
/// handles interface ioctls itself, since the socket was created in the job's network namespace.
pub(crate) const IOCTL_NOTIFIED: [i32; 2] = [SIOCOUTQNSD, SIOCOUTQ];

/// Send and receive syscalls, the index of their flags argument, and the flags that cause interception: MSG_OOB (the
/// bridge must check for urgent data from then on), MSG_MORE and MSG_ERRQUEUE (Unix sockets have neither), and
/// MSG_PEEK with MSG_WAITALL (Unix sockets don't wait for the full length).
pub(crate) const FLAGS_NOTIFIED: [([i64; 2], u32, &[i32]); 4] = [
    ([libc::SYS_sendto, libc::SYS_sendmmsg], 3, &[libc::MSG_OOB]),
    ([libc::SYS_sendmsg, libc::SYS_sendmsg], 2, &[libc::MSG_OOB, libc::MSG_MORE]),
    ([libc::SYS_recvfrom, libc::SYS_recvmmsg], 3, &[libc::MSG_ERRQUEUE, libc::MSG_PEEK | libc::MSG_WAITALL]),
    ([libc::SYS_recvmsg, libc::SYS_recvmsg], 2, &[libc::MSG_ERRQUEUE, libc::MSG_PEEK | libc::MSG_WAITALL]),
];

/// asm/socket.h: the timeouts with 64-bit seconds. On x86-64 they have the same layout as the old ones.
pub(crate) const SO_RCVTIMEO_NEW: i32 = 66;
/// See [`SO_RCVTIMEO_NEW`].
pub(crate) const SO_SNDTIMEO_NEW: i32 = 67;

/// The obsolete socket type for packet sockets (linux/net.h).
pub(crate) const SOCK_PACKET: i32 = 10;

/// Bytes not sent yet (linux/sockios.h).
pub(crate) const SIOCOUTQNSD: i32 = 0x894b;
/// ioctl for the number of unacknowledged bytes. It has the same value as `TIOCOUTQ`.
pub(crate) const SIOCOUTQ: i32 = 0x5411;

/// Syscalls that set up io_uring or Linux AIO, whose kernel state may be impossible to migrate. The bridge then returns
/// ENOSYS, on which databases fall back to threads. It records the attempt, to explain the failure of programs that have no
/// fallback.
pub(crate) const ASYNC_IO_SETUP_CALLS: [i64; 2] = [libc::SYS_io_uring_setup, libc::SYS_io_setup];
