//! The stable code of each cause, and its remedy.

use host::text::ShellWord;

use super::{Cause, UnixAddress, UnsupportedMemory};

/// The action that a user can take about a cause.
enum Advice {
    /// Repeat the command.
    Retry,
    /// Take this action first.
    Remedy(String),
    /// The job can't migrate; it has to be restarted on the target.
    Restart,
}

impl Cause {
    /// A snake_case name for JSON output. It never changes between releases.
    pub fn code(&self) -> &'static str {
        self.advice().0
    }

    /// Whether the same command can succeed a moment later, with no action by the user.
    pub fn is_transient(&self) -> bool {
        matches!(self.advice().1, Advice::Retry)
    }

    /// The action that removes the cause. `None` for a transient cause, and if the job can only be restarted on the
    /// other node.
    pub fn remedy(&self) -> Option<String> {
        match self.advice().1 {
            Advice::Remedy(remedy) => Some(remedy),
            Advice::Retry | Advice::Restart => None,
        }
    }

    fn advice(&self) -> (&'static str, Advice) {
        use Advice::{Restart, Retry};
        let remedy = |text: &str| Advice::Remedy(text.to_owned());
        let close = || remedy("have the program close the descriptor");
        let reopen = || remedy("have the program reopen the file; many servers do so on SIGHUP");
        let one_job = |joint: char| Advice::Remedy(format!("run both programs in one job: sh -c 'ONE {joint} OTHER'"));
        let no_terminal = || remedy("start the job without the node's terminal: migd run -d -- PROGRAM");
        let no_sandbox = || remedy("disable the program's own sandbox in its settings, and restart it");
        let no_io_uring = || remedy("start the program with io_uring disabled; most programs fall back to epoll");
        let keys_in_file =
            || remedy("have the program keep its keys in memory or in a file, such as a FILE: cache of Kerberos");
        let enter = |pid: &i32, namespace: &str, command: String| {
            Advice::Remedy(format!("run on the job's node: nsenter -t {pid} {namespace} {command}"))
        };
        match self {
            Cause::ParentOutside => ("parent_outside", remedy("terminate that process, or wait until it exits")),
            Cause::SessionOutside => ("session_outside", remedy("terminate that process, or wait until it exits")),
            Cause::SessionUnreachable { .. } => {
                ("session_unreachable", remedy("terminate that process, or wait until it exits"))
            }
            Cause::MainThreadExited => ("main_thread_exited", Restart),
            Cause::Traced { .. } => ("traced", remedy("detach the debugger or strace")),
            Cause::StrictSeccomp => ("strict_seccomp", Restart),
            Cause::AddressMasking => ("address_masking", Restart),
            Cause::ThreadFeatures { .. } => ("thread_features", Restart),
            Cause::Program32Bit => ("program_32_bit", Restart),
            Cause::DeadlineScheduling => {
                ("deadline_scheduling", remedy("change the process's scheduling policy with chrt"))
            }
            Cause::Landlock => {
                ("landlock", remedy("wait until the process exits, or restart it with Landlock disabled"))
            }
            Cause::PrivateKeys => ("private_keys", keys_in_file()),
            Cause::SessionKeys => ("session_keys", keys_in_file()),
            Cause::UserKeys { .. } => ("user_keys", keys_in_file()),
            Cause::ApparmorHat { .. } => ("apparmor_hat", Restart),
            Cause::ApparmorTransition { .. } => ("apparmor_transition", Retry),
            Cause::SelinuxContext { .. } => ("selinux_context", Restart),
            Cause::ThreadDescriptorTable => ("thread_descriptor_table", Restart),
            Cause::SharedWithProcess { .. } => ("shared_with_process", Restart),
            Cause::WorkingDirectoryTooLong => {
                ("working_directory_too_long", remedy("have the program change to another directory"))
            }
            Cause::RootRemoved { .. } => ("root_removed", Restart),
            Cause::ForeignControllingTerminal => ("foreign_controlling_terminal", no_terminal()),
            Cause::ThreadBlocked { .. } => ("thread_blocked", Retry),
            Cause::AioRequests => ("aio_requests", Retry),
            Cause::ChangedDuringCopy { .. } => ("changed_during_copy", Retry),
            Cause::InsideVdso => ("inside_vdso", Retry),

            Cause::TimeNamespace => ("time_namespace", no_sandbox()),
            Cause::ThreadNamespace { .. } => {
                ("thread_namespace", remedy("wait until that thread has left the namespace or exited"))
            }
            Cause::ThreadsWithPidNamespace => ("threads_with_pid_namespace", no_sandbox()),
            Cause::SegmentInOwnNamespace => ("segment_in_own_namespace", no_sandbox()),
            Cause::NetworkInterface { name, host_pid } => {
                ("network_interface", enter(host_pid, "-n", format!("ip link delete {}", ShellWord(name))))
            }
            Cause::FirewallRules { table, host_pid } => {
                // The family, then the name.
                let words: Vec<String> = table.splitn(2, ' ').map(|word| ShellWord(word).to_string()).collect();
                ("firewall_rules", enter(host_pid, "-n", format!("nft delete table {}", words.join(" "))))
            }
            Cause::LegacyFirewallRules { command, table, host_pid } => {
                let only_policies = "sed -E '/^-A|^:[^ ]+ - /d; s/ DROP / ACCEPT /'";
                let reset = format!("sh -c \"{command}-save -t {table} | {only_policies} | {command}-restore\"");
                ("firewall_rules", enter(host_pid, "-n", reset))
            }
            Cause::TrafficControl { device, qdisc, host_pid } => {
                let delete = format!("tc qdisc delete dev {} {}", ShellWord(device), ShellWord(qdisc));
                ("traffic_control", enter(host_pid, "-n", delete))
            }
            Cause::IpsecPolicy => ("ipsec_policy", Restart),
            Cause::MountedByJob { path, host_pid } => {
                ("mounted_by_job", enter(host_pid, "-m -p", format!("umount {}", ShellWord(path))))
            }
            Cause::MountLost => ("mount_lost", Restart),
            Cause::PrivateMount { .. } => {
                ("private_mount", remedy("mount the file system on both nodes before the job starts"))
            }
            Cause::NamedNamespace { .. } => {
                ("named_namespace", remedy("have the program unmount it, as `ip netns delete` does"))
            }
            Cause::PrivateTmpfsTooLarge { .. } => (
                "private_tmpfs_too_large",
                remedy("remove files from those mounts, or have the program use a directory on disk"),
            ),

            Cause::Memory(kind) => match kind {
                UnsupportedMemory::Device => ("device_memory", Restart),
                UnsupportedMemory::Userfaultfd => ("userfaultfd_memory", Restart),
                UnsupportedMemory::ShadowStack => ("shadow_stack", Restart),
                UnsupportedMemory::Secret => ("secret_memory", Restart),
                UnsupportedMemory::Aio => ("aio", Restart),
                UnsupportedMemory::IoUring => ("io_uring_memory", no_io_uring()),
                UnsupportedMemory::Uprobe => ("uprobe", Restart),
                UnsupportedMemory::KernelObject => ("kernel_object_memory", Restart),
                UnsupportedMemory::NameNotFound => ("mapped_name_not_found", reopen()),
                UnsupportedMemory::HugetlbFile => ("hugetlb_file", Restart),
            },
            Cause::TooManyMappings { limit, .. } => (
                "too_many_mappings",
                Advice::Remedy(format!("run on both nodes: sysctl vm.max_map_count={}", limit.saturating_mul(2))),
            ),
            Cause::UnattachedSegment { id, host_pid } => {
                ("unattached_segment", enter(host_pid, "-i", format!("ipcrm -m {id}")))
            }
            Cause::ShmDeviceNode => ("shm_device_node", remedy("remove it from the job's /dev/shm")),
            Cause::ShmTooLarge { .. } => ("shm_too_large", remedy("remove some files from the job's /dev/shm")),
            Cause::TmpfsTooLarge { .. } => {
                ("tmpfs_too_large", remedy("remove some files from that tmpfs, or give the job a volume for them"))
            }

            Cause::TmpfsWriteLease => ("tmpfs_write_lease", remedy("have the program release the lease")),
            Cause::TmpfsDirectoryHalfRead { .. } => ("tmpfs_directory_half_read", Retry),
            Cause::PathGone { .. } => ("path_gone", reopen()),
            Cause::PathReplaced { .. } => ("path_replaced", reopen()),
            Cause::LinkFailed { .. } => ("link_failed", reopen()),
            Cause::NameNotFound { .. } => ("name_not_found", reopen()),
            Cause::DeletedDuringCopy { .. } => ("deleted_during_copy", Retry),
            Cause::Device { .. } => ("device", close()),
            Cause::Disk { .. } => ("disk", close()),
            Cause::LockedFifo { .. } => ("locked_fifo", remedy("have the program lock a regular file instead")),
            Cause::PipeReaderOutside { .. } => ("pipe_reader_outside", one_job('|')),
            Cause::PipeWriterOutside { .. } => ("pipe_writer_outside", one_job('|')),

            Cause::IoUring => ("io_uring", no_io_uring()),
            Cause::UnsupportedDescriptor { .. } => ("unsupported_descriptor", Restart),
            Cause::KernelStateUnreadable { .. } => ("kernel_state_unreadable", close()),
            Cause::DescriptorChanged => ("descriptor_changed", Retry),
            Cause::PidfdOutside { .. } => ("pidfd_outside", close()),
            Cause::UnusedNamespace { .. } => ("unused_namespace", close()),
            Cause::InotifyEventsUnread { .. } => ("inotify_events_unread", Retry),
            Cause::InotifyWatchUnresolvable { .. } => (
                "inotify_watch_unresolvable",
                remedy("keep the watched files on another file system, or disable the program's file watching"),
            ),
            Cause::InotifyWatchWithoutPath => {
                ("inotify_watch_without_path", remedy("have the program remove the watch"))
            }
            Cause::LeaseBreaking { .. } => ("lease_breaking", Retry),
            Cause::DescriptorInFlight { .. } => ("descriptor_in_flight", Retry),
            Cause::ThreadPidfdWatched => ("thread_pidfd_watched", remedy("wait until that thread exits")),
            Cause::QueueThreadNotification { .. } => {
                ("queue_thread_notification", remedy("have the program cancel the notification"))
            }
            Cause::QueueNotificationPending { .. } => ("queue_notification_pending", Retry),

            Cause::ForeignTerminal { .. } => ("foreign_terminal", no_terminal()),
            Cause::TerminalMasterOneWay { .. } => ("terminal_master_one_way", close()),
            Cause::TerminalUnopened { .. } => ("terminal_unopened", Retry),
            Cause::TerminalStatusUnread { .. } => ("terminal_status_unread", Retry),
            Cause::TerminalOverfull { .. } => ("terminal_overfull", Retry),
            Cause::TerminalLineDiscipline { .. } => ("terminal_line_discipline", close()),

            Cause::UnixServerOutside { server: UnixAddress::Unnamed } => ("unix_server_outside", one_job('&')),
            Cause::UnixServerOutside { server } => (
                "unix_server_outside",
                Advice::Remedy(format!(
                    "if the program reconnects after a restart of that service, add --close-socket {}; \
                     otherwise run both programs in one job",
                    ShellWord(server.to_string())
                )),
            ),
            Cause::JournalStreamStarting => ("journal_stream_starting", Retry),
            Cause::UnixClientOutside { .. } => ("unix_client_outside", remedy("disconnect the client")),
            Cause::UnixClientConnecting { .. } => ("unix_client_connecting", Retry),
            Cause::UnixDescriptorsUnaccepted { .. } => ("unix_descriptors_unaccepted", Retry),
            Cause::UnixConnectionUnaccepted => ("unix_connection_unaccepted", Retry),
            Cause::UrgentByteUnread => ("urgent_byte_unread", Retry),
            Cause::EmptyMessageUnread => ("empty_message_unread", Retry),
            Cause::UnixSocketInherited => ("unix_socket_inherited", close()),
            Cause::KernelTcpSocket => ("kernel_tcp_socket", close()),
            Cause::SocketInUnusedNetwork => ("socket_in_unused_network", close()),
            Cause::EbpfSocketFilter => ("ebpf_socket_filter", remedy("have the program detach the filter")),
            Cause::NetlinkResponseUnread => ("netlink_response_unread", Retry),
            Cause::CorkedDatagram { .. } => ("corked_datagram", Retry),
            Cause::PacketDiagMissing => {
                ("packet_diag_missing", remedy("run on the job's node: modprobe af_packet_diag"))
            }
            Cause::PacketTransmitRing => ("packet_transmit_ring", close()),
            Cause::PacketRingPartlyMapped => ("packet_ring_partly_mapped", close()),
            Cause::PacketRingBusy => ("packet_ring_busy", Retry),

            Cause::RegistersMissing { .. } => (
                "registers_missing",
                remedy(
                    "set the same cpu-baseline in /etc/migd/migd.toml on all nodes, restart migd, then restart the job",
                ),
            ),
            Cause::VdsoLayout => ("vdso_layout", remedy("choose a target with the same kernel as the job's node")),
            Cause::ApparmorProfileMissing { .. } => (
                "apparmor_profile",
                remedy("copy the profile from /etc/apparmor.d to the target, and load it: apparmor_parser -r FILE"),
            ),
            Cause::AddressSpaceFull => ("address_space_full", Restart),
            Cause::TimerId { .. } => ("timer_id", remedy("choose a target with Linux 6.15 or later")),
            Cause::TerminalNumberTaken { .. } => ("terminal_number_taken", Retry),
            Cause::TmpfsMissing => {
                ("tmpfs_missing", remedy("make the path resolve to the same directory on both nodes"))
            }
            Cause::SocketPathTaken { .. } => (
                "socket_path_taken",
                remedy("stop that program or remove its file on the target, or choose another target"),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_the_job_are_quoted_in_commands() {
        let cause = Cause::MountedByJob { path: "/mnt/it's; here".into(), host_pid: 7 };
        let remedy = cause.remedy().expect("it has one");
        assert!(remedy.ends_with(r"nsenter -t 7 -m -p umount '/mnt/it'\''s; here'"), "{remedy}");
    }
}
