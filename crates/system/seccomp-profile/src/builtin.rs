//! The built-in profile. It allows no system call that Docker's default profile denies, with the same capabilities.

use sys::libc;
use syscalls::Sysno;

use crate::profile::{Action, Comparison, Operator, Profile, Rule};

/// Later system calls have not been reviewed, and fail with ENOSYS.
const LAST_REVIEWED: Sysno = Sysno::removexattrat;

/// Obsolete calls, those that no namespace confines, and those that widen the kernel's attack surface.
const DENIED: &str = "_sysctl add_key afs_syscall create_module get_kernel_syms getpmsg io_uring_enter \
    io_uring_register io_uring_setup kexec_file_load kexec_load keyctl migrate_pages move_pages nfsservctl pivot_root \
    putpmsg query_module request_key security swapoff swapon sysfs tuxcall uprobe uselib userfaultfd ustat vserver";

/// The calls that need a capability.
const PRIVILEGED: [(&str, &str); 14] = [
    ("CAP_BPF", "bpf"),
    ("CAP_DAC_READ_SEARCH", "open_by_handle_at"),
    ("CAP_PERFMON", "perf_event_open"),
    ("CAP_SYSLOG", "syslog"),
    (
        "CAP_SYS_ADMIN",
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie lsm_get_self_attr \
         lsm_list_modules lsm_set_self_attr mount mount_setattr move_mount open_tree perf_event_open quotactl \
         quotactl_fd setdomainname sethostname setns syslog umount2 unshare",
    ),
    ("CAP_SYS_BOOT", "reboot"),
    ("CAP_SYS_CHROOT", "chroot"),
    ("CAP_SYS_MODULE", "delete_module finit_module init_module"),
    ("CAP_SYS_NICE", "get_mempolicy mbind set_mempolicy set_mempolicy_home_node"),
    ("CAP_SYS_PACCT", "acct"),
    ("CAP_SYS_PTRACE", "kcmp pidfd_getfd process_madvise"),
    ("CAP_SYS_RAWIO", "ioperm iopl"),
    ("CAP_SYS_TIME", "clock_settime settimeofday"),
    ("CAP_SYS_TTY_CONFIG", "vhangup"),
];

const FAMILIES: [i32; 5] = [libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK, libc::AF_PACKET];
/// PER_LINUX and PER_LINUX32, each also with UNAME26, and the query.
const PERSONALITIES: [u64; 5] = [0, 8, 0x2_0000, 0x2_0008, 0xffff_ffff];
const NEW_NAMESPACES: i32 = libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWUTS;

impl Profile {
    /// The built-in profile.
    pub fn builtin() -> Profile {
        let allow_if = |name, op, value| Rule {
            args: vec![Comparison { index: 0, value, value_two: 0, op }],
            ..Rule::new([name], Action::Allow)
        };
        let privileged = PRIVILEGED.map(|(capability, names)| {
            let mut rule = Rule::new(names.split(' '), Action::Allow);
            rule.includes.caps.push(capability.to_owned());
            rule
        });
        let mut rules = Vec::from(privileged);
        rules.extend(FAMILIES.map(|family| allow_if("socket", Operator::Equal, family.unsigned_abs().into())));
        rules.extend(PERSONALITIES.map(|personality| allow_if("personality", Operator::Equal, personality)));
        rules.push(allow_if("clone", Operator::MaskedEqual, NEW_NAMESPACES.unsigned_abs().into()));
        // A filter can't read its flags. This error makes the C library use clone(2).
        rules.push(Rule { errno_ret: u16::try_from(libc::ENOSYS).ok(), ..Rule::new(["clone3"], Action::Errno) });

        let is_restricted = |name: &str| {
            DENIED.split(' ').chain(rules.iter().flat_map(|rule| &rule.names).map(String::as_str)).any(|it| it == name)
        };
        let reviewed = Sysno::iter().filter(|call| *call <= LAST_REVIEWED).map(|call| call.name());
        let others = Rule::new(reviewed.filter(|name| !is_restricted(name)), Action::Allow);
        rules.push(others);
        Profile { default_action: Action::Errno, default_errno_ret: None, syscalls: rules }
    }
}
