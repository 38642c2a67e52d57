//! The job's seccomp filter, which selects the syscalls that the bridge intercepts.
//!
//! Data path syscalls stay in the kernel, except splice(2), sendfile(2) without an offset, and calls with flags for
//! urgent data, more data, the error queue, or a full-length peek.
//! Control calls are intercepted if their arguments could refer to
//! a TCP socket; for other fds the bridge lets the kernel execute them. Calls that would create an unmigratable socket
//! or bypass this filter fail as on a kernel without the feature, so that programs use their fallback. This covers
//! io_uring, Linux AIO without BTF, MPTCP, SCTP, machine-specific address families, the x32 ABI, and with the user-space engine 32-bit socket calls.
//!
//! Datagram, raw and packet sockets are kernel sockets in the job's network namespace, whose `eth0` the plane connects
//! to the TUN device: see [`datagram`].

use sys::process::seccomp::{ARCH_I386, Action, Assembler, Program, X32_BIT};

use crate::bridge::abi;
use crate::bridge::options::keepalive_hook;

/// A send(2) of this length or more isn't trapped for `MSG_MORE`, which bulk senders pass with every block. A power of two.
const BULK_BYTES: u32 = 8 << 10;

/// The seccomp filter to install on a job's init, before it starts any program of the job.
pub fn filter() -> Program {
    let mut program = common(Action::Notify, &I386_SOCKET_CALLS);
    program.if_number(&[libc::SYS_sendto], |program| {
        program.if_argument(3, libc::MSG_MORE.cast_unsigned(), &[libc::MSG_MORE], |program| {
            program.if_argument(2, !(BULK_BYTES - 1), &[0], |program| program.finish(Action::Notify));
        });
    });
    for (numbers, flags, wanted) in abi::FLAGS_NOTIFIED {
        program.if_number(&numbers, |program| {
            for &wanted in wanted {
                program.if_argument(flags, wanted.cast_unsigned(), &[wanted], |program| program.finish(Action::Notify));
            }
            program.finish(Action::Allow);
        });
    }
    program.if_number(
        &[
            libc::SYS_bind,
            libc::SYS_listen,
            libc::SYS_accept,
            libc::SYS_accept4,
            libc::SYS_connect,
            libc::SYS_getsockname,
            libc::SYS_getpeername,
            libc::SYS_shutdown,
        ],
        |program| program.finish(Action::Notify),
    );
    // Epoll registrations affect when native sockets are used and how they are replaced: see `bridge::native`.
    program.if_number(&[libc::SYS_epoll_create, libc::SYS_epoll_create1], |program| program.finish(Action::Notify));
    // splice, and sendfile without an offset, can take whole pages out of a socket: see `Bridge::note_splice`.
    program.if_number(&[libc::SYS_splice], |program| program.finish(Action::Notify));
    program.if_number(&[libc::SYS_sendfile], |program| {
        program.if_argument(2, u32::MAX, &[0], |program| program.finish(Action::Notify));
        program.finish(Action::Allow);
    });
    program.if_number(&[libc::SYS_setsockopt], |program| {
        for (level, name, _) in abi::KEEPALIVE_OPTIONS.into_iter().filter(|_| keepalive_hook::get().is_some()) {
            program.if_argument(1, u32::MAX, &[level], |program| {
                program.if_argument(2, u32::MAX, &[name], |program| program.finish(Action::Allow));
            });
        }
        options(program, &abi::SET_NOTIFIED);
    });
    program.if_number(&[libc::SYS_getsockopt], |program| options(program, &abi::GET_NOTIFIED));
    program.if_number(&[libc::SYS_ioctl], |program| {
        program.if_argument(1, u32::MAX, &abi::IOCTL_NOTIFIED, |program| program.finish(Action::Notify));
        program.finish(Action::Allow);
    });
    program.build()
}

/// The filter of the kernel engine, which traps no socket call.
pub(crate) fn kernel_filter() -> Program {
    // A 32-bit program can't migrate, so its sockets needn't be ones that can.
    let mut program = common(Action::Allow, &[]);
    let option = |program: &mut Assembler, level, names: &[i32], action| {
        program.if_argument(1, u32::MAX, &[level], |program| {
            program.if_argument(2, u32::MAX, names, |program| program.finish(action))
        });
    };
    // Options that an image can't hold fail as with the other engine.
    program.if_number(&[libc::SYS_setsockopt], |program| {
        option(program, libc::IPPROTO_TCP, &[libc::TCP_ULP], Action::Errno(libc::ENOENT));
        option(program, libc::IPPROTO_TCP, &abi::TCP_UNSUPPORTED, Action::Errno(libc::ENOPROTOOPT));
        option(program, libc::SOL_SOCKET, &[abi::SO_ZEROCOPY, abi::SO_RESERVE_MEM], Action::Errno(libc::EOPNOTSUPP));
        program.finish(Action::Allow);
    });
    program.build()
}

/// The rules of both engines. `tcp` applies to the creation of a socket that gets TCP segments. The `i386_calls` fail.
fn common(tcp: Action, i386_calls: &[i64]) -> Assembler {
    let mut program = Assembler::new();
    program.if_arch(ARCH_I386, |program| {
        program.if_number(&[i386_calls, &[I386_IO_URING_SETUP]].concat(), |program| {
            program.finish(Action::Errno(libc::ENOSYS))
        });
        program.finish(Action::Allow);
    });
    program.if_number_has_bits(X32_BIT, |program| program.finish(Action::Errno(libc::ENOSYS)));
    if sys::file_internals::aio::is_visible() {
        program.if_number(&[libc::SYS_io_setup], |program| program.finish(Action::Allow));
    }
    program.if_number(&abi::ASYNC_IO_SETUP_CALLS, |program| program.finish(Action::Notify));
    program.if_number(&[libc::SYS_io_uring_enter, libc::SYS_io_uring_register], |program| {
        program.finish(Action::Errno(libc::ENOSYS));
    });
    program.if_number(&[libc::SYS_socket], |program| socket(program, tcp));
    // Counted, because nothing else reveals that a job may have Landlock rules, which a migration would lose.
    program.if_number(&[libc::SYS_landlock_restrict_self], |program| program.finish(Action::Notify));
    // Counted, because a key doesn't record who uses it.
    program.if_number(&[libc::SYS_add_key, libc::SYS_request_key], |program| program.finish(Action::Notify));
    program.if_number(&[libc::SYS_keyctl], |program| {
        let lookups = [libc::KEYCTL_SEARCH, libc::KEYCTL_GET_PERSISTENT].map(u32::cast_signed);
        program.if_argument(0, u32::MAX, &lookups, |program| program.finish(Action::Notify));
        program.finish(Action::Allow);
    });
    // This flag hides mappings from the tracking of shared memory: see `Bridge::note_no_atime`.
    program.if_number(&[libc::SYS_fcntl], |program| {
        program.if_argument(1, u32::MAX, &[libc::F_SETFL], |program| {
            program.if_argument(2, libc::O_NOATIME.cast_unsigned(), &[libc::O_NOATIME], |program| {
                program.finish(Action::Notify)
            });
        });
        program.finish(Action::Allow);
    });
    program
}

/// `socketcall`, `socket`, `bind`, `connect`, `listen` and `accept4` of the i386 table, and `splice`, `sendfile` and
/// `sendfile64`, which could be used on a socket inherited from a 64-bit program.
const I386_SOCKET_CALLS: [i64; 9] = [102, 359, 361, 362, 363, 364, 313, 187, 239];
const I386_IO_URING_SETUP: i64 = 425;

/// Socket types come with `SOCK_NONBLOCK` and `SOCK_CLOEXEC` in the same argument.
const TYPE_MASK: u32 = 0xf;

fn socket(program: &mut Assembler, tcp: Action) {
    program.if_argument(0, u32::MAX, &[libc::AF_UNIX, libc::AF_NETLINK], |program| program.finish(Action::Allow));
    // Intercepted so that the plane starts mirroring the stack's packets to packet sockets.
    program.if_argument(0, u32::MAX, &[libc::AF_PACKET], |program| program.finish(tcp));
    program.if_argument(0, u32::MAX, &[libc::AF_INET, libc::AF_INET6], |program| {
        program.if_argument(1, TYPE_MASK, &[libc::SOCK_STREAM], |program| {
            program.if_argument(2, u32::MAX, &[0, libc::IPPROTO_TCP], |program| program.finish(tcp));
            program.finish(Action::Errno(libc::EPROTONOSUPPORT));
        });
        program.if_argument(1, TYPE_MASK, &[libc::SOCK_DGRAM], datagram);
        program.if_argument(1, TYPE_MASK, &[libc::SOCK_RAW], |program| {
            // Intercepted so that the plane starts mirroring received packets to raw sockets.
            program.if_argument(2, u32::MAX, &[libc::IPPROTO_TCP, libc::IPPROTO_RAW], |program| {
                program.finish(tcp);
            });
            program.finish(Action::Allow);
        });
        program.if_argument(1, TYPE_MASK, &[abi::SOCK_PACKET], |program| program.finish(tcp));
        // SCTP and DCCP.
        program.finish(Action::Errno(libc::ESOCKTNOSUPPORT));
    });
    // Other families are tied to the machine and can't migrate: AF_VSOCK, SMC, AF_ALG, AF_XDP, Bluetooth, CAN and so
    // on.
    program.finish(Action::Errno(libc::EAFNOSUPPORT));
}

/// Allows datagram sockets, which stay kernel sockets in the job's namespace. Emulating them with Unix sockets would
/// require translating the address in every `sendmsg` and `recvmsg`. A seccomp filter can't see a message's address or
/// an fd's type, so these calls would then be intercepted for TCP sockets too.
fn datagram(program: &mut Assembler) {
    program.finish(Action::Allow);
}

fn options(program: &mut Assembler, socket_level: &[i32]) {
    program.if_argument(1, u32::MAX, &[libc::IPPROTO_TCP, libc::IPPROTO_IP, libc::IPPROTO_IPV6], |program| {
        program.finish(Action::Notify);
    });
    program.if_argument(1, u32::MAX, &[libc::SOL_SOCKET], |program| {
        program.if_argument(2, u32::MAX, socket_level, |program| program.finish(Action::Notify));
        program.if_argument(2, u32::MAX, &abi::RECORDED, |program| program.finish(Action::Notify));
    });
    program.finish(Action::Allow);
}

#[cfg(test)]
mod tests {
    use sys::process::seccomp::ARCH_X86_64;

    use super::*;

    fn action(number: i64, args: &[i32]) -> u32 {
        let mut all = [0u64; 6];
        for (to, &from) in all.iter_mut().zip(args) {
            *to = u64::from(from.cast_unsigned());
        }
        filter().evaluate(ARCH_X86_64, number, all)
    }

    const NOTIFY: u32 = libc::SECCOMP_RET_USER_NOTIF;
    const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;

    fn errno(number: i32) -> u32 {
        libc::SECCOMP_RET_ERRNO | number.cast_unsigned()
    }

    #[test]
    fn sockets_are_filtered_by_family_type_and_protocol() {
        let flags = libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
        for (args, expected) in [
            ([libc::AF_INET, libc::SOCK_STREAM, 0], NOTIFY),
            ([libc::AF_INET6, libc::SOCK_STREAM | flags, libc::IPPROTO_TCP], NOTIFY),
            ([libc::AF_INET, libc::SOCK_STREAM, libc::IPPROTO_MPTCP], errno(libc::EPROTONOSUPPORT)),
            ([libc::AF_INET6, libc::SOCK_STREAM, libc::IPPROTO_SCTP], errno(libc::EPROTONOSUPPORT)),
            ([libc::AF_INET, libc::SOCK_SEQPACKET, 0], errno(libc::ESOCKTNOSUPPORT)),
            ([libc::AF_INET, libc::SOCK_RAW | flags, 1], ALLOW),
            ([libc::AF_INET, libc::SOCK_RAW | flags, libc::IPPROTO_TCP], NOTIFY),
            ([libc::AF_INET, abi::SOCK_PACKET, 0], NOTIFY),
            ([libc::AF_INET, libc::SOCK_DGRAM | flags, 0], ALLOW),
            ([libc::AF_PACKET, libc::SOCK_RAW, 0], NOTIFY),
            ([libc::AF_VSOCK, libc::SOCK_STREAM, 0], errno(libc::EAFNOSUPPORT)),
            ([libc::AF_ALG, libc::SOCK_SEQPACKET, 0], errno(libc::EAFNOSUPPORT)),
            ([libc::AF_UNIX, libc::SOCK_STREAM, 0], ALLOW),
            ([libc::AF_NETLINK, libc::SOCK_RAW, 0], ALLOW),
        ] {
            assert_eq!(action(libc::SYS_socket, &args), expected, "socket({args:?})");
        }
    }

    #[test]
    fn the_data_path_is_never_notified() {
        for number in [
            libc::SYS_read,
            libc::SYS_write,
            libc::SYS_readv,
            libc::SYS_writev,
            libc::SYS_sendto,
            libc::SYS_recvfrom,
            libc::SYS_sendmsg,
            libc::SYS_recvmsg,
            libc::SYS_sendfile,
            libc::SYS_epoll_wait,
            libc::SYS_close,
        ] {
            // The third argument is a length, a pointer to an offset, or flags.
            assert_eq!(action(number, &[3, 2, 0x1000]), ALLOW, "{number}");
        }
    }

    #[test]
    fn the_kernel_engine_traps_no_socket_call() {
        let action = |number, [a, b, c]: [i32; 3]| {
            kernel_filter().evaluate(ARCH_X86_64, number, [a, b, c, 0, 0, 0].map(|n| n as u64))
        };
        assert_eq!(action(libc::SYS_socket, [libc::AF_INET6, libc::SOCK_STREAM, 0]), ALLOW);
        let calls = [
            libc::SYS_bind,
            libc::SYS_listen,
            libc::SYS_connect,
            libc::SYS_accept4,
            libc::SYS_getsockname,
            libc::SYS_getpeername,
            libc::SYS_shutdown,
            libc::SYS_splice,
            libc::SYS_setsockopt,
            libc::SYS_getsockopt,
        ];
        for number in calls {
            assert_eq!(action(number, [3, libc::IPPROTO_TCP, libc::TCP_NODELAY]), ALLOW, "{number}");
            assert_eq!(action(number, [3, libc::SOL_SOCKET, libc::SO_ERROR]), ALLOW, "{number}");
        }
        assert_eq!(action(libc::SYS_setsockopt, [3, libc::IPPROTO_TCP, libc::TCP_MD5SIG]), errno(libc::ENOPROTOOPT));
    }

    #[test]
    fn fcntl_is_notified_only_if_it_disables_access_times() {
        assert_eq!(action(libc::SYS_fcntl, &[3, libc::F_SETFL, libc::O_NOATIME | libc::O_NONBLOCK]), NOTIFY);
        assert_eq!(action(libc::SYS_fcntl, &[3, libc::F_SETFL, libc::O_NONBLOCK]), ALLOW);
        assert_eq!(action(libc::SYS_fcntl, &[3, libc::F_SETLK, libc::O_NOATIME]), ALLOW);
    }

    #[test]
    fn calls_that_move_pages_out_of_sockets_are_notified() {
        assert_eq!(action(libc::SYS_splice, &[3, 0, 4, 0]), NOTIFY);
        assert_eq!(action(libc::SYS_sendfile, &[4, 3, 0, 100]), NOTIFY);
        assert_eq!(action(libc::SYS_sendfile, &[4, 3, 0x1000, 100]), ALLOW);
    }

    #[test]
    fn urgent_data_and_error_queues_are_notified() {
        let more = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
        for flags in [libc::MSG_OOB, libc::MSG_OOB | more] {
            assert_eq!(action(libc::SYS_sendto, &[3, 0, 1, flags]), NOTIFY);
            assert_eq!(action(libc::SYS_sendmsg, &[3, 0, flags]), NOTIFY);
            // Received urgent data is in the program's own end, where the kernel has it marked.
            assert_eq!(action(libc::SYS_recvfrom, &[3, 0, 1, flags]), ALLOW);
        }
        assert_eq!(action(libc::SYS_recvmsg, &[3, 0, libc::MSG_ERRQUEUE | more]), NOTIFY);
        assert_eq!(action(libc::SYS_recvfrom, &[3, 0, 1, libc::MSG_ERRQUEUE]), NOTIFY);
        assert_eq!(action(libc::SYS_recvfrom, &[3, 0, 1, libc::MSG_PEEK | libc::MSG_WAITALL]), NOTIFY);
        assert_eq!(action(libc::SYS_recvfrom, &[3, 0, 1, libc::MSG_PEEK]), ALLOW);
        assert_eq!(action(libc::SYS_sendto, &[3, 0, 1, more]), ALLOW);
        assert_eq!(action(libc::SYS_recvmsg, &[3, 0, more]), ALLOW);
    }

    #[test]
    fn msg_more_is_notified_except_in_bulk() {
        assert_eq!([8191, 8192].map(|len| action(libc::SYS_sendto, &[3, 0, len, libc::MSG_MORE])), [NOTIFY, ALLOW]);
        assert_eq!(action(libc::SYS_sendmsg, &[3, 0, libc::MSG_MORE]), NOTIFY);
    }

    #[test]
    fn options_are_filtered_by_level_and_name() {
        let set = |level, name| action(libc::SYS_setsockopt, &[3, level, name]);
        let get = |level, name| action(libc::SYS_getsockopt, &[3, level, name]);
        assert_eq!(set(libc::IPPROTO_TCP, libc::TCP_NODELAY), NOTIFY);
        assert_eq!(get(libc::SOL_SOCKET, libc::SO_ERROR), NOTIFY);
        assert_eq!(get(libc::SOL_SOCKET, libc::SO_RCVTIMEO), ALLOW);
        assert_eq!(set(libc::SOL_SOCKET, libc::SO_RCVTIMEO), NOTIFY);
        assert_eq!(set(libc::SOL_SOCKET, libc::SO_MARK), NOTIFY);
        assert_eq!(set(libc::SOL_SOCKET, libc::SO_DETACH_FILTER), ALLOW);
        assert_eq!(set(libc::SOL_NETLINK, 1), ALLOW);
    }

    #[test]
    fn async_io_and_other_abis_cannot_bypass_the_filter() {
        assert_eq!(action(libc::SYS_io_uring_setup, &[8]), NOTIFY);
        assert_eq!(action(libc::SYS_io_uring_enter, &[8]), errno(libc::ENOSYS));
        let x32_socket = filter().evaluate(ARCH_X86_64, libc::SYS_socket | i64::from(X32_BIT), [2, 1, 0, 0, 0, 0]);
        assert_eq!(x32_socket, errno(libc::ENOSYS));
        assert_eq!(filter().evaluate(ARCH_I386, 102, [1, 0, 0, 0, 0, 0]), errno(libc::ENOSYS));
        assert_eq!(filter().evaluate(ARCH_I386, 4, [1, 0, 0, 0, 0, 0]), ALLOW);
        assert_eq!(kernel_filter().evaluate(ARCH_I386, 102, [1, 0, 0, 0, 0, 0]), ALLOW);
        assert_eq!(kernel_filter().evaluate(ARCH_I386, I386_IO_URING_SETUP, [0; 6]), errno(libc::ENOSYS));
    }
}
