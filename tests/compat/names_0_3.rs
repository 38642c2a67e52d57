//! Every public path that release 0.3.0 (commit 3acf429) added can still be imported.

names!(api::{
    AllowRule, are_transient, BalanceDecision, BalanceMode, BalanceReport, BalanceRequest, BalanceSetting, BEST_NODE,
    Channel, Checker, ConnectionCounts, Constraints, ConstraintUpdate, ContainerFile, ContainerOptions, CopyStatus,
    CopyView, Cpus, DecisionState, DepartureRequest, DisplacedJob, Event, EventBatch, EventCursor, EventQuery, FilePath,
    FilePlan, GatewayConnections, GATEWAY_DEVICE, GatewayId, GatewayRequest, GatewayView, HealthCheck, HealthOptions,
    HealthReport, HealthRequest, HealthState, HeldFile, HistoryQuery, HttpTarget, ImageRef, ImageRequest, Initiator,
    JobDefinition, JobEntry, JobListing, JobLoad, JobNetwork, JobResponse, JobStorage, JobUpdate, Label, Labels,
    Lifecycle, LifecycleReport, LifecycleRequest, LinkQuality, Loan, MigrationCheck, MigrationEvent, MigrationHistory,
    MigrationLimits, MigrationOptions, MigrationOutcome, MigrationRecord, MigrationSummary, Motive, Mount, NetThreads,
    NetThreadStatus, NetworkRules, NodeBalance, NodeLoad, NodeRoute, NodeSource, Obstacle, parse_signal,
    PlacementRequest, PolicyName, PostCopySummary, Prediction, Pressure, Probe, PublishedPort, Rates, RecordedOutcome,
    RequestedLimits, RequestedSource, RestartPolicy, ServiceStatus, ShimReport, SocketPlacement, Source, StayingJob,
    StopOptions, StorageFile, StorageRequest, StorageSnapshot, StoreHealth, StoreMigrationReport, Survey, Transport,
    Usage, VolumeList, VolumeRequest, VolumeView,
});
names!(api::exec::{
    ExecCommand, ExecEvent, ExecInput, ExecReply, ExecRequest, ShimExecRequest, WINDOW_BYTES, WindowSize,
});
names!(api::port_forward::{CHUNK_MAX, ForwardRequest, header, HEADER_LEN, length});
names!(api::stats::{ClusterStats, JobStats, NodeStats});
names!(api::upgrade::{
    ContainerVersion, NOTIFY_SOCKET, UpgradeBegun, UpgradeOptions, UpgradeRequest, UpgradeStage, UpgradeStatus,
    VersionChange,
});
names!(balance::balancer::{
    ARRIVALS_MAX, Balancer, Claim, DEPARTURES_MAX, Loan, Move, Observed, Outcome, Peer, Plan, Rejection, Rules, Stay,
    Surroundings,
});
names!(balance::balancer::cost::{ASSUMED_BYTES_PER_SECOND, Estimate, estimate, Limits});
names!(balance::balancer::trail::{FIRST_RESIDENCE, RESIDENCE, RETURN_DELAY, Trail});
names!(balance::gossip::{ENTRIES_MAX, Entry, EXPIRY, Gossip, Message, NodeId, typical_age});
names!(balance::gossip::wire::{Report, WireMessage});
names!(balance::load::{Cpus, JobLoad, LoadAverage, NodeLoad, PERIOD, Pressure, smooth});
names!(balance::placement::{Candidate, choose, Constraints, Demand, Label, Labels, Violation});
names!(balance::policy::{Demand, Host, Motive, Policy, PolicyName, Proposal});
names!(balance::simulation::{Report, Scenario, Strategy});
names!(checkpoint::{
    Auxiliary, Blocker, Cause, ContainerRoot, ExternalTerminal, HeldFile, Layers, Mismatch, Mount, NameServer,
    NewVersion, StartFiles, Usage, Version, Versions,
});
names!(checkpoint::descriptors::SyscallInjector);
names!(checkpoint::descriptors::image::{ExitedPidfd, ExitedProcFile, LoggerConnection, SocketFileIdentity});
names!(checkpoint::files::sparse::Pieces);
names!(checkpoint::files::tmpfs::{Details, devices, Entry, EntryKind, TmpfsImage});
names!(checkpoint::image::ThreadFsContext);
names!(checkpoint::memory::{Sample, Untracked, Zombie});
names!(checkpoint::namespaces::nested::{
    FileSystem, Level, Member, Mount, MountNamespace, MountOrigin, Namespaces, OtherNamespace, Sharing, UserNamespace,
});
names!(checkpoint::nested::MountOrigin);
names!(checkpoint::obstacles::blocker::Blocker);
names!(checkpoint::obstacles::cause::{Cause, ProcessAttribute, SharedResource, UnixAddress, UnsupportedMemory});
names!(checkpoint::obstacles::move_obstacle::MoveObstacle);
names!(checkpoint::offer::{FileDetails, OfferedTmpfs});
names!(checkpoint::postcopy::{is_supported, Pager, PageRequest, PageStore, Priority, Progress});
names!(checkpoint::preflight::machine::Machine);
names!(checkpoint::preflight::offer::{
    ClockOffsets, Clocks, FileDetails, Offer, OfferedTmpfs, ProcessSummary, RequiredFile, WrittenFile,
});
names!(checkpoint::process::state::seccomp::Filter);
names!(checkpoint::process::state::thread_settings::ThreadSettings);
names!(checkpoint::shm::{Details, devices, EntryKind, TmpfsImage});
names!(checkpoint::sysv::IpcPermissions);
names!(checkpoint::terminals::QueuedData);
names!(checkpoint::throttle::ThrottleMeter);
names!(cluster_addr::{AddressChoice, ClusterStore, StoredVolume, StoreError, VolumeKind, VolumeRecord});
names!(cluster_addr::allocator::{AddressState, BlockUsage, QUARANTINE, RecordedState});
names!(cluster_addr::cluster::{AddressChoice, check_name, NodeRemoval, RestartSpec, RestoreOutcome, Snapshot});
names!(cluster_addr::store::{
    Change, ClusterStore, Entry, Expect, KEY_MAX, Listing, Outcome, Reply, Revision, StoreError, Transaction,
    TRANSACTION_BYTES_MAX, TRANSACTION_MAX, VALUE_MAX, Versioned, Watch,
});
names!(cluster_addr::store::embedded::{Embedded, HISTORY_MAX});
names!(cluster_addr::store::etcd::{Dial, Dialling, Etcd, EtcdLocation, Link, peer_url, Replica, TlsFiles});
names!(cluster_addr::volumes::{StoredVolume, VolumeKind, VolumeRecord, VOLUMES});
names!(daemon::{
    BOOTSTRAP_FILE, check_admission, check_prefix, choose, ClusterFile, Configuration, image_error, LimitArgs,
    main_with_options, NetworkArgs, remove_routes, stop_jobs, write_bootstrap_file,
});
names!(daemon::configuration::{expand_when_online, InvalidSetting, NetworkNotReady, write_bootstrap_file});
names!(dns::{
    Audience, Disposition, DOMAIN, Host, is_response_to, probe, RESOLV_CONF, ResolvConf, Resolver, Server, Transport,
    Zone, ZoneFile,
});
names!(fuzz::dns);
names!(handoff::encode_payload);
names!(handoff::frame::encode_payload);
names!(handoff::source::Extension);
names!(handoff::target::Extension);
names!(host::{CpuBaseline, Limits, NodeAddress});
names!(host::cgroups::{check_limits, JobCgroup, ServiceCgroup, SHIM, UnsupportedLimits, v1_memory_group});
names!(host::gateway::{DEVICE, GatewayId, MAC_PREFIX, NETWORKS});
names!(host::job_log::{
    Cursor, FILE_TOO_LARGE, Frame, Log, MAX_PIECE, Reader, SEGMENT_BYTES, Snapshot, stored_bytes, Stream, Times,
});
names!(host::lab_paths::{LabNames, lab_root_of, state_directory});
names!(host::paths::{DEFAULT_STATE, JobPaths, LAB_STATE, StatePaths});
names!(host::stdout::{print, print_json, write_error});
names!(host::text_file::{read, TextFileError});
names!(host::units::parse_size);
names!(identity::authority::{CaError, CertificateAuthority, CERTIFICATE_LIFETIME, verify_signature});
names!(identity::ca::{CaError, CertificateAuthority, CERTIFICATE_LIFETIME, FILE, NodeKey, verify_signature});
names!(identity::credentials::describe_handshake_error);
names!(identity::issued_tokens::EndReason);
names!(identity::link::placeholder_server_name);
names!(images::{
    Config, Digest, Error, ErrorKind, Healthcheck, Image, ImageInfo, Limits, normalize_name, Origin, Progress, Removed,
    Result, send, Source, SourceOptions, Store,
});
names!(lab::{
    Disks, DuplexFaults, EmulatedLink, LabNames, Network, Resources, send_request, Storage, StoreBackend, unique_name,
});
names!(lab_servers::memory::{Memory, PAGE, Pattern});
names!(lab_servers::peer::{RECEIVE_FINE_GRAINED, REPORT_INTERVAL});
names!(migd::cli::{definition, parse});
names!(migd::net::{
    CaptureImage, CaptureSite, configure_namespace, DnsQuery, ForwardError, NEW_VERSION_VARIABLE, PacketInlet,
    PendingFreeze, PortForwarder, RefusedAsyncIo, RelayStats, RESOLVER, SharedHomeState, SocketPairPool, TakeoverStatus,
    TakeoverStep, ThreadSetting,
});
names!(netplane::{
    CaptureImage, CaptureSite, configure_namespace, DnsQuery, ForwardError, NEW_VERSION_VARIABLE, PacketInlet,
    PendingFreeze, PortForwarder, RefusedAsyncIo, RelayStats, RESOLVER, SharedHomeState, SocketPairPool, TakeoverStatus,
    TakeoverStep, ThreadSetting,
});
names!(netstack::{DelegatedConnection, DivertedPacket, Party});
names!(node_net::bypass::{PROXY_METRIC, REMOTE_METRIC});
names!(node_net::gateway::{
    detach, Gateway, GatewayRecord, GatewaySpec, KEEPER_COMMAND, keeper_main, Paths, PortForward, PRIORITY, remove,
    TRANSLATED_PORTS,
});
names!(node_net::links::{
    blackhole, is_job_device, PROXY_METRIC, REMOTE_METRIC, remove_remote_route, route_to_node, route_via,
    start_proxying, stop_proxying,
});
names!(node_net::node_settings::apply);
names!(node_net::shadowing::{earlier_filters, is_shadowed});
names!(node_net::tunnel::{ensure, inner_mtu, input_filter, mac_address});
names!(shim::job_file::{restore, RestoreOutcome, save, save_amended, SavedCheckpoint, SaveOptions});
names!(sys::aside::{owner_uid, run_in_pid_namespace});
names!(sys::capture::CaptureFilter);
names!(sys::clone::LaunchOptions);
names!(sys::ebpf::{Helper, SkbField, tcx_programs});
names!(sys::fd::{
    bytes_waiting, Compare, device_numbers, file_system, flock, grow_table, io_owner, io_signal, is_writable, kcmp,
    kcmp_epoll_target, link_of, lock_record_bytes, make_directory_at, make_fifo, mode_and_inode, numeric_entries,
    open_at, Owner, pipe, pipe_capacity, read, read_directory, readiness, read_link_at, remove_at, rename_at, reopen,
    seek, set_close_on_exec, set_fsuid_root, set_io_owner, set_io_signal, set_mode, set_owner, set_owner_and_mode,
    set_pipe_capacity, set_size, set_status_flags, set_thread_identity, Status, status, status_at, STATUS_BYTES,
    status_flags, tee, unlock_record_bytes, write,
});
names!(sys::fd::epoll::{Epoll, Event, EventFd, Events, Interest, replace_watch});
names!(sys::fd::events::{
    count_expiries, epoll, epoll_event_bytes, eventfd, file_identifier, inotify, inotify_watch, open_by_handle,
    open_by_handle_in_cwd, set_timer, set_timer_ticks, signalfd, timerfd,
});
names!(sys::fd::tty::{
    decode_device, device, discard_input, discard_output, index, is_exclusive, is_locked, is_packet, line_discipline,
    Modes, modes, N_TTY, open_slave, session, set_exclusive, set_locked, set_modes, set_output_stopped, set_packet,
    set_window, type_byte, Window, window,
});
names!(sys::fds::{grow_table, numeric_entries, read_directory, set_fsuid_root, set_owner_and_mode});
names!(sys::fds::diag::bound_file);
names!(sys::fds::epoll::{Epoll, Event, EventFd, Events, Interest, replace_watch});
names!(sys::fds::events::{file_identifier, open_by_handle_in_cwd});
names!(sys::fds::interfaces::network_namespace);
names!(sys::fds::nodes::{attributes_at, rename_no_replace, set_attribute_at, set_times_at});
names!(sys::fds::sockets::{peer_idle_time, SCM_MAX_FD, send_as_with_descriptors, send_memory});
names!(sys::fds::sockets::diag::{
    bound_file, Name, open, packet_rings, RingRequest, udp_shutdowns, unix_listeners, UnixSocket, unix_socket,
    unix_sockets,
});
names!(sys::fds::sockets::interfaces::{interface_index, interface_name, network_namespace});
names!(sys::fds::sockets::multicast_groups::{join, membership, Sources});
names!(sys::fds::sockets::tcp::{limit_rate, SenderInfo, sender_info});
names!(sys::fds::sockets::unix::{
    address, Half, has_error, has_urgent, inode, is_nonblocking, pair, peek_across_mark, Receive, receive,
    receive_urgent_at_mark, send, send_urgent, set_nonblocking, set_send_buffer, set_timeout, shutdown, Timeout,
    timeout,
});
names!(sys::fds::tty::{
    decode_device, device, discard_input, discard_output, index, is_exclusive, is_locked, is_packet, line_discipline,
    Modes, modes, N_TTY, open_slave, session, set_exclusive, set_locked, set_modes, set_output_stopped, set_packet,
    set_window, type_byte, Window, window,
});
names!(sys::fs::extents::{preallocated, start_writeback, write_back});
names!(sys::fs::fanotify::{Fanotify, Notification});
names!(sys::fs::inodes::{
    attributes, attributes_at, link, link_target, make_directory, make_node, rename_no_replace, set_attribute,
    set_attribute_at, set_times, set_times_at, Times, times,
});
names!(sys::fs::leases::WriteLeases);
names!(sys::fs::loop_device::{Attached, attached, LoopDevice, shut_down_without_sync});
names!(sys::fs::opens::{OpenWatch, OpenWatcher});
names!(sys::fs::overlay::mount);
names!(sys::fs::tracepoints::{Operation, Tracepoints});
names!(sys::heap::{prefault, trim});
names!(sys::helper_thread::{run, Spare});
names!(sys::inject::{
    Address, Argument, enter_call, Error, Region, Results, run_in_processes, run_in_threads, Slot, SyscallBatch,
    THREADS_AT_ONCE,
});
names!(sys::ipc::mqueue::{Attributes, attributes, create, directory, MAGIC, notification, receive, send, unlink});
names!(sys::ipc::sysv::{
    DESTROYED, LOCKED, make_huge_segment, make_queue, make_segment, make_semaphores, Message, messages, open_segment,
    Permissions, Queue, queue_capacity, queues, remove_queue, remove_segment, remove_semaphores, Segment, segments,
    SemaphoreSet, semaphore_sets, semaphore_values, set_segment,
});
names!(sys::memfd::{
    create_huge, has_access_times, has_empty_capabilities, remove_capabilities, set_empty_capabilities, SharedMapping,
});
names!(sys::memory::keeper::Keeper);
names!(sys::memory::memfd::{
    add_seals, create, create_huge, has_access_times, has_empty_capabilities, next_data, punch_hole,
    remove_capabilities, seals, set_empty_capabilities, SharedMapping,
});
names!(sys::memory::missing::{CREATE_FLAGS, Event, FaultHandler, fault_in, Refusal});
names!(sys::memory::pagemap::{
    Category, Entry, has_soft_dirty, Pagemap, Query, Region, written_scan_reports_absent_pages,
});
names!(sys::memory::uffd::{create, CREATE_FLAGS, WriteTracker});
names!(sys::memory::vm::{
    DetailedMapping, detailed_maps, has_droppable_memory, has_guard_pages, Mapping, maps, maps_text, MAX_SEGMENTS,
    Memory, parse_maps, read_vectored, Remote, write_vectored,
});
names!(sys::memory::zero_copy::{PAGE, Pages, SplicePipe});
names!(sys::mounts::{join_peer_group, mountinfo, pivot_root});
names!(sys::namespaces::{bind_mount, make_mounts_slave, mount_detached, mount_devpts, mount_tmpfs, unshare_fs});
names!(sys::namespaces::helper_process::{
    make_namespace, make_user_namespace, owner, owner_uid, run, run_in_pid_namespace, set_last_pid, UserMaps, user_maps,
});
names!(sys::namespaces::mounts::{
    add_attributes, attach, Attributes, copy, detach, join_peer_group, make, make_read_only, mountinfo, pivot_root,
    Propagation, set_attributes, set_propagation,
});
names!(sys::namespaces::netns::{
    enter, named_path, named_with_prefix, NamespaceId, NetNamespace, NETNS_DIRECTORY, of_process, remove_named,
});
names!(sys::net::capture::{Capture, CaptureFilter});
names!(sys::net::ebpf::{
    Arithmetic, Assembler, Attached, Classifier, Condition, Filter, Helper, Jump, Operand, Register, SharedWords, Size,
    SkbField, tcx_programs, Width,
});
names!(sys::net::intercept::{intercept, Intercepted});
names!(sys::net::multicast::MulticastSocket);
names!(sys::net::neighbours::{announcements, gratuitous_arp});
names!(sys::net::netlink::{
    Chain, Counters, Entry, ForwardingFilter, Hook, Hop, Link, Monitor, Netfilter, Netlink, Network, Notice, Path,
    PolicyRoute, Route, Rule, SourceNat, Table, TcHook, Vxlan,
});
names!(sys::net::packet::{FrameSocket, OffloadSocket, PacketSocket, RingMemory});
names!(sys::net::receive_offload::set);
names!(sys::net::steering::Steering);
names!(sys::net::tun::{
    Checksum, create_plain, create_plain_tap, ETHERNET_LEN, Header, HEADER_LEN, Segmentation, shift, Tap, Tun,
});
names!(sys::netlink::{Chain, ForwardingFilter, Hook, Path, PolicyRoute, Rule, TcHook});
names!(sys::own_thread::Spare);
names!(sys::packet::OffloadSocket);
names!(sys::proc::{available_memory, cgroup_directory, StatusFile, Task});
names!(sys::process::{CALLER, close_all_on_exec, pidfd_exit_status});
names!(sys::process::activation::{become_subreaper, fork});
names!(sys::process::clone::{CloneArguments, Launch, LaunchOptions, start_sibling});
names!(sys::process::identity::Identity);
names!(sys::process::seccomp::{
    Action, ARCH_I386, ARCH_X86_64, Assembler, Instruction, Listener, Notification, Program, read_memory, write_memory,
    write_memory_at, X32_BIT,
});
names!(sys::ptrace::{back_off, detach_pending});
names!(sys::socket::{
    accept, begin_datagram, bind, bound_file, connect, filter, int_option, listen, local_address, option,
    peek_datagrams, peek_descriptors, Peeked, PeekedDatagram, peek_messages, peek_queue, peer_address, peer_credentials,
    peer_idle_time, receive_memory, rights_message_bytes, SCM_MAX_FD, send_as, send_as_with_descriptors, send_memory,
    send_with_descriptors, set_filter, set_int_option, set_option, socket, socket_pair,
});
names!(sys::socket::diag::{
    bound_file, Name, open, packet_rings, RingRequest, udp_shutdowns, unix_listeners, UnixSocket, unix_socket,
    unix_sockets,
});
names!(sys::socket::interfaces::{interface_index, interface_name, network_namespace});
names!(sys::socket::multicast_groups::{join, membership, Sources});
names!(sys::socket::tcp::{limit_rate, SenderInfo, sender_info});
names!(sys::socket::unix::{
    address, Half, has_error, has_urgent, inode, is_nonblocking, pair, peek_across_mark, Receive, receive,
    receive_urgent_at_mark, send, send_urgent, set_nonblocking, set_send_buffer, set_timeout, shutdown, Timeout,
    timeout,
});
names!(sys::sysv::make_huge_segment);
names!(sys::tape::{run_in_processes, run_in_threads, SyscallBatch});
names!(sys::unix::address);
names!(volumes::{
    Baseline, CopyState, Digest, FileKind, has_write_lease, Image, ImageSpec, is_shared, Item, Location, Lock, Lookup,
    Mark, remote_mounts, Root, Selection, Side, Space, Status, Storage, StorageError, Time, User,
});
names!(volumes::copies::{Ownership, ownership});
names!(volumes::protocol::Response);
names!(volumes::transfer::{Conflict, Round, serve, Transfer, Undecided});
names!(volumes::tree::DirHandle);
