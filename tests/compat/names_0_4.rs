//! Every public path that release 0.4.0 (commit dcb752f) added can still be imported. Those of `migd-kubernetes` are
//! in that crate's `tests/chart.rs`.

names!(api::{
    Alias, AnyShimRequest, Bind, DowntimeCause, DrainProgress, ExtraHost, Failover, FileIdentity, HostName, IdleItem,
    IdleRequest, Lease, LeaseRequest, MountRequest, NetworkPolicy, PauseRequest, PolicyRequest, PolicyRule, PortRange,
    Recovery, Relabeling, Request, Seccomp, ServicePort, ServiceTable, SinglePoint, Standby, StandbyChoice,
    StandbyStatus, StandbyUpdate, StorageHealth, StoreTakeover, Sysctl, TcpEngine, TmpfsOptions, Ulimit,
    VolumeConversion,
});
names!(api::added_containers::{
    AddedContainer, ContainerAction, ContainerRequest, CONTAINERS_MAX, ContainerState, ContainerStatus, join_path,
    ROOTS, split_path, split_selector,
});
names!(api::archive::{ArchiveEvent, ArchiveOutcome, ArchiveRequest, FRAME_MAX, receive, send_data, send_event});
names!(api::port_forward::relay);
names!(api::readiness::{NotReady, Signs});
names!(api::request::{
    AddPrefix, Addresses, Archive, Ask, Attach, BackUp, BalanceOnce, BalanceStatus, Blocks, BorrowImage,
    CancelMigration, Capture, ChangeLabels, CheckKernelTcp, CheckMigration, Checkpoint, CheckpointStorage, CheckStore,
    Connections, CreateToken, Displaced, Doctor, Drain, Events, Exec, Expel, FindImage, ForgetNode, History, Idle,
    Inspect, JobExited, Jobs, Kill, LastFiles, LateFiles, Lend, Lifecycle, ListImages, ListLabels, Logs, LogTimes,
    Migrate, MigrateStore, MoreFiles, Nat, Nodes, OpenChannel, Owner, PortForward, Ports, ReceiveImage, Reclaim,
    ReleaseBlock, ReleaseCheckpoint, ReleaseReservation, Remove, RemoveImages, RemovePrefix, Request, Reserve,
    ResolveMove, respond, Restore, RevokeToken, Run, Secure, SetBalance, SinglePoints, Stats, Status, TakeOverStore,
    Tokens, Transfer, Undrain, Upgrade, Upgraded, Volumes,
});
names!(checkpoint::{Container, CONTAINERS_DIRECTORY, COVER_DIRECTORY, distinct_label, mount_ext4, TmpfsSettings});
names!(checkpoint::memory::{Placement, UnreadBatch});
names!(cluster_addr::cluster::{Companion, JobChange});
names!(host::durable::{replace, replace_unsynced, sync_entry});
names!(host::job_log::files);
names!(host::json::{append, to_string_pretty, to_value, to_vec});
names!(host::reserve::{fill, preallocate, retry});
names!(lab::call);
names!(migd::net::{Arrival, Engine, hook_keepalive_options, LostOption, Observations});
names!(migd::net::bypass::{
    ANNOUNCED_METRIC, attach_to_job, attach_to_tunnel, attach_to_uplink, CARRIED_METRIC, detach, FOLLOW_METRIC,
    is_attached, Network, OWN_METRIC, PRIORITY, PROXY_METRIC, REMOTE_METRIC,
});
names!(migd::net::links::{
    announce, ANNOUNCED_METRIC, belongs_to_job, blackhole, CARRIED_METRIC, carry_to, clean_up, follow, FOLLOW_METRIC,
    follow_to, hush, is_job_device, is_of_job, LinkError, Links, OWN_METRIC, PROXY_METRIC, REMOTE_METRIC,
    remove_remote_route, route_to_node, route_via, start_proxying, stop_carrying, stop_proxying, unfollow,
});
names!(migd::net::node_settings::{apply, Change, Firewall, forwards_for_all, make, take_outdated, undo});
names!(migd::net::tunnel::{
    DEVICE, ensure, ethernet_of, hop_to, hop_within, inner_mtu, input_filter, keep, mac_address, packet_max, remove,
    Tunnel,
});
names!(migd::shim::job_file::{
    AtomicRename, Description, FileError, play, Played, Reader, record, Recorded, Recording, restore, RestoreOutcome,
    save, save_amended, SavedCheckpoint, SaveOptions, VolumeWriter, Writer,
});
names!(migd::shim::links::{
    announce, ANNOUNCED_METRIC, belongs_to_job, blackhole, CARRIED_METRIC, carry_to, follow_to, hush, is_job_device,
    is_of_job, PROXY_METRIC, REMOTE_METRIC, remove_remote_route, route_to_node, route_via, start_proxying,
    stop_carrying, stop_proxying,
});
names!(migd::shim::output::{Cursor, files, FILE_TOO_LARGE, Snapshot, stored_bytes, Stream, Times});
names!(netplane::{Arrival, Engine, hook_keepalive_options, LostOption, Observations});
names!(netstack::CookieOffer);
names!(netstack::portable::{Buffered, Connection, Content, Endpoint});
names!(node_net::links::belongs_to_job);
names!(shim::job_file::{AtomicRename, VolumeWriter});
names!(shim::links::{
    announce, ANNOUNCED_METRIC, belongs_to_job, blackhole, CARRIED_METRIC, carry_to, clean_up, follow, FOLLOW_METRIC,
    follow_to, hush, is_job_device, is_of_job, LinkError, Links, OWN_METRIC, PROXY_METRIC, REMOTE_METRIC,
    remove_remote_route, route_to_node, route_via, start_proxying, stop_carrying, stop_proxying, unfollow,
});
names!(shim::output::{
    Cursor, files, FILE_TOO_LARGE, Frame, Log, MAX_PIECE, Reader, SEGMENT_BYTES, Snapshot, stored_bytes, Stream, Times,
});
names!(sys::clone::ResourceLimits);
names!(sys::ebpf::{filter_devices, Link, Map});
names!(sys::fd::{duplicate_from, kcmp_semaphore_adjustments});
names!(sys::fd_tables::{Descriptor, Id, Reader, Watch});
names!(sys::fds::{duplicate_from, kcmp_semaphore_adjustments});
names!(sys::fds::sockets::namespace_cookie);
names!(sys::fds::sockets::tcp_diag::{find, list, States, TcpSocket});
names!(sys::fs::anonymous_device::{is_taken, mount_as});
names!(sys::fs::loop_device::{device_of, is_attached, remove});
names!(sys::fs::usage::{Free, free, trim});
names!(sys::heap::release_large_blocks);
names!(sys::memfd::allocate);
names!(sys::memory::memfd::allocate);
names!(sys::mounts::{set_read_only, set_size});
names!(sys::namespaces::unmount);
names!(sys::namespaces::mounts::{set_read_only, set_size});
names!(sys::net::ebpf::{filter_devices, Link, Map});
names!(sys::net::iptables::tables_in_effect);
names!(sys::net::kernel_tcp::{
    check, complete_handshake, Handshake, Injector, Inspector, Loopback, Record, Role, SocketAddress, SocketDescriptor,
    Variables,
});
names!(sys::net::netlink::has_ipsec_policies);
names!(sys::net::option_hook::{Change, HookedOption, OptionHook, OPTIONS});
names!(sys::netlink::has_ipsec_policies);
names!(sys::process::{KillTimer, memory_barrier_commands});
names!(sys::process::clone::ResourceLimits);
names!(sys::ptrace::{Repair, Waiting});
names!(sys::ptrace::restart::SYSTEM);
names!(sys::socket::namespace_cookie);
names!(sys::socket::tcp_diag::{find, list, States, TcpSocket});
names!(sys::syscall_counter::SyscallCounter);
names!(volumes::{DiskUsage, SpaceGuard, VolumeState});
names!(volumes::archive::{ArchiveError, Destination, Packer, pack_path, pack_volumes, unpack_volume});
names!(volumes::transfer::{recover, serve_standby, TargetIdentity});
names!(lifecycle::{
    Cause, Claim, Custody, Definition, Durability, Effect, End, Entry, Event, Failure, Intent, Machine, Operation,
    Orphan, Outcome, Refusal, Request, Signal, STABLE_AFTER_MS, State, Stored, Termination, Ticket, Transit, Version,
    Write,
});
names!(lifecycle::containers::{Action, Container, Group, Member, Phase});
names!(lifecycle::lease::{Holder, LEASE_MS, MARGIN_MS, Promise, RENEW_MS, Term, Witness});
names!(seccomp_profile::{Error, Profile});
names!(tar_reader::{display, Entries, Entry, EXTENSION_BYTES, EXTENTS_MAX, Kind});
