//! Every public path of release 0.2.0 (commit b9b7d21) can still be imported.

names!(api::{
    AddressList, AddressRequest, ApiError, AttachEvent, AttachInput, Backup, BACKUP_FORMAT, BackupRecord, BlockList,
    BlockView, Capabilities, CaptureEvent, CheckFinding, CheckpointBegun, CheckpointSummary, CheckReport, Client,
    ClientError, Connection, CpuBaseline, DaemonRequest, DaemonStatus, DEFAULT_STATE, DirectoryHealth, DoctorReport,
    DrainEvent, DrainJob, DrainObstacle, DrainOutcome, DrainReport, DrainRequest, DrainState, EnvironmentFile,
    ErrorKind, Exit, ExitFile, Expelled, Finding, ForgottenNode, HIDDEN_VALUE, HomeView, IN_FILE, Isolation, JobAnswer,
    JobFile, JobInspection, JobList, JobOwner, JobPaths, JobSpec, JobState, JobView, LAB_STATE, Limits,
    MembershipRequest, Migrated, MoveEvent, MoveOutcome, MovePhase, MoveSummary, NewToken, NodeAddress, NodeList,
    NodeView, NodeWay, OpenFile, Output, PrefixView, Prevented, Receiver, Reply, ReservationView, ResolvedMove,
    RestartedJob, RestoreBegun, RestoreRequest, RestoreSummary, RunRequest, Secured, Sender, shim_listener, ShimEvent,
    ShimRequest, ShimState, ShimStatus, SocketListing, SocketPlace, StatePaths, Stream, TokenView, TransferReply,
    unix_ms, User, WaitingJob,
});
names!(api::base64_bytes::{deserialize, serialize});
names!(api::cgroups::{JobGroup, refuse, Service});
names!(api::frame::{body_length, decode, enclose, encode, MAX_FRAME, read_body, read_body_within});
names!(api::json::{from_slice, from_value});
names!(api::lab_paths::{lab_around, Names, state_directory});
names!(api::output::{FILE_TOO_LARGE, Frame, Log, MAX_PIECE, Reader, SEGMENT_BYTES, Snapshot, stored_bytes});
names!(api::sockets::{Protocol, SocketDescription, SocketKey, TcpDetail});
names!(api::stdout::{print, print_json, unwritable});
names!(checkpoint::{
    ClockOffsets, Error, Event, ExitStatus, External, ExternalKey, FdKind, Identity, Launch, Layout, Machine,
    MemoryChunk, MemorySink, MoveObstacle, Obstacle, Offer, Preview, Result, RoundStats, Sandbox, SandboxSpec, Source,
    StayReason, Target, TreeImage,
});
names!(checkpoint::descriptors::{
    dump, EpollInfo, EpollPreview, Job, obstacles, preview, Preview, Process, required_files, Restorer, stay_reasons,
    Tapes, TreeDescriptors,
});
names!(checkpoint::descriptors::image::{
    ContentFile, ContentImage, CorkedImage, DatagramImage, EpollWatch, InotifyWatch, Kind, LockImage, MembershipImage,
    MessageQueue, NamespaceFile, OpenFile, Origin, PacketRing, PathImage, PathKind, PipeEnd, PipeImage, ProcessLock,
    QueueNotification, RemovedFile, RemovedImage, RemovedKind, RingMapping, SignalTarget, Slot, SocketFile, SocketImage,
    SocketOption, Table, TargetKind, TerminalFile, TimerImage, TreeDescriptors, Unaccepted, UnixImage, UnixMessage,
    UnixName, UnixState,
});
names!(checkpoint::error::{Error, Obstacle, Result});
names!(checkpoint::external::{External, ExternalKey, FdKind});
names!(checkpoint::filters::Filter);
names!(checkpoint::image::{
    Credentials, Filter, HostNames, InterruptedCall, IntervalTimer, LiveProcess, MemoryFields, MemoryFiles,
    NamespaceContent, OwnNamespace, PosixTimer, ProcessImage, ProcessState, Rseq, Scheduling, SignalAction, ThreadImage,
    ThreadPlaces, TreeImage, VERSION, VERSION_FIRST, VERSION_FOURTH, VERSION_PLAIN, VERSION_SECOND, VERSION_THIRD,
    WorkingDirectory,
});
names!(checkpoint::init::main);
names!(checkpoint::machine::Machine);
names!(checkpoint::memory::{
    Area, AreaFlags, Argument, Backing, Batch, Budget, Call, Filler, Inject, KernelArea, Layout, MAX_CALLS, MAX_DATA,
    MemoryChunk, MemorySink, Next, OBJECT_BASE, ObjectKind, Obstacle, obstacles, Policy, ProcessLayout, Protection,
    Reason, RoundStats, SharedObject, Span, SpanSet, StopProcess, Stubs, TrackedProcess, Tracker,
});
names!(checkpoint::move_obstacle::MoveObstacle);
names!(checkpoint::nested::{
    FileSystem, Level, Member, Mount, MountNamespace, Namespaces, OtherNamespace, Sharing, Shown, UserNamespace,
});
names!(checkpoint::offer::{ClockOffsets, Clocks, Offer, ProcessSummary, RequiredFile, WrittenFile});
names!(checkpoint::sandbox::{ClockOffsets, Event, ExitStatus, Sandbox, SandboxSpec});
names!(checkpoint::shm::{Entry, What});
names!(checkpoint::source::{DumpedMemory, Source});
names!(checkpoint::sparse::Pieces);
names!(checkpoint::stay::StayReason);
names!(checkpoint::sysv::{Queue, Rights, Segment, Semaphores, SystemV});
names!(checkpoint::target::{CompleteTree, Target});
names!(checkpoint::terminals::{Controlling, Line, LiveTerminal, Stop, TerminalEnd, TerminalImage, Waiting});
names!(checkpoint::thread_settings::ThreadSettings);
names!(cluster_addr::{
    BlockRecord, Cluster, ClusterError, ClusterRecord, Directory, DirectoryError, DrainMark, Embedded, Etcd, JobId,
    JobRecord, MarkedNode, NewJob, NodeRecord, Owner, Prefix, Transfer, Wanted,
});
names!(cluster_addr::allocator::{Allocator, Family, Fill, Pick, Recorded, REST, Standing});
names!(cluster_addr::cluster::{
    Anew, Claim, Clock, Cluster, ClusterError, Finding, Forgotten, NAME_MAX, NewJob, Restored, Survey, Transfer,
    UsedAddress, Wanted,
});
names!(cluster_addr::directory::{
    Change, Directory, DirectoryError, Entry, Expect, KEY_MAX, Listing, Outcome, Reply, Revision, Transaction,
    TRANSACTION_BYTES_MAX, TRANSACTION_MAX, VALUE_MAX, Versioned, Watch,
});
names!(cluster_addr::embedded::{Embedded, HISTORY_MAX});
names!(cluster_addr::etcd::{Dial, Dialling, Etcd, Link, peer_url, Place, Replica, TlsFiles});
names!(cluster_addr::membership::{Expulsion, Key, MEMBERSHIP, Membership, Security, SECURITY});
names!(cluster_addr::records::{
    address_key, address_of_key, ADDRESSES, addresses_of_block, AddressRecord, block_key, BlockRecord, BLOCKS,
    CLAIMED_NAMES, CLUSTER_KEY, ClusterRecord, decode, DrainMark, encode, encode_over, ENTRY_KEY, EntryRecord, IN_FILE,
    job_key, JobId, JobRecord, JOBS, LOST, lost_key, LostJob, MarkedNode, name_key, node_key, NodeRecord, NODES, Owner,
    Prefix, reservation_key, ReservationRecord, RESERVATIONS, restart_key, RESTARTS,
});
names!(codec::{Error, from_slice, is_packed, to_vec});
names!(codec::plain::{from_readable_slice, from_slice, keep_unknown});
names!(daemon::{
    Args, CHOICE, greet, has_certificate, host_name, join_with_token, main, parse_size, PEER_PORT, Reach,
    Remembered, restore, retire,
});
names!(daemon::configuration::{choose, Configuration, expand, FILE});
names!(daemon::doctor::{Abilities, Check, CHECKS, examine, Machine, refusal, sort, Unit});
names!(fuzz::{checkpoint_image, fragments, handoff, options, packets, stack_image, Target, TARGETS});
names!(handoff::{
    authentic_pages_prefix, DecodeError, encode, Header, Limits, Message, Ownership, pages_prefix, SectionKind, Source,
    Target, Timer,
});
names!(handoff::frame::{
    authentic_pages_prefix, DecodeError, encode, Header, HEADER_LEN, MAGIC, MAX_CHUNK, MAX_PAYLOAD, pages_prefix,
    VERSION,
});
names!(handoff::message::{
    Claim, Committed, Hello, Kind, Message, Offer, PROTOCOL_MAX, PROTOCOL_MIN, Reason, ResidualEnd, Round, SectionKind,
    Wanted,
});
names!(handoff::source::{Action, Event, Outcome, Phase, Source});
names!(handoff::target::{Action, Event, Outcome, Phase, Target});
names!(identity::{Credentials, CredentialsError, Expelled, Fingerprint, Link, LinkEnd, LinkKey, Subject});
names!(identity::authority::{Authority, AuthorityError, FILE, has_signed, NodeKey, VALID});
names!(identity::credentials::{
    Credentials, CredentialsError, Expelled, explain, Fingerprint, peer, Subject, SubjectError, write_private,
});
names!(identity::issued_tokens::{Ended, FILE, InvalidToken, IssuedToken, IssuedTokens});
names!(identity::joining::{client_config, OtherCluster});
names!(identity::link::{Encrypted, Link, LinkEnd, LinkKey, nobody});
names!(identity::request::{Admission, CertificateRequest, Granted, TokenProof});
names!(identity::token::{BadToken, Token, Verifier});
names!(lab::{
    Args, ask, BadLink, BothWays, Bursts, down, Engine, Faults, Kind, Lab, Layout, Leftovers, main, Member, Moved,
    Names, own_name, Rate, remove_abandoned, require, Spec, state_directory,
});
names!(lab::bench::{Args, main});
names!(lab::demo::{Args, main, MoveReport, Report});
names!(lab::demo::clients::{
    CHANNEL, Client, count, Counted, COUNTER, download, Downloaded, Operation, PART, subscribe, Subscribed, VALUE,
});
names!(lab::demo::redis::{Connection, encode, Reply});
names!(lab::demo::wire::{Passed, Watch});
names!(lab_servers::{HTTP_PORT, PEER_PORT});
names!(lab_servers::echo::{measure, once});
names!(lab_servers::peer::{CHUNK, ECHO, main, RECEIVE, RECEIVE_CLOSELY, SEND, TELL});
names!(lab_servers::smoltcp::main);
names!(migd::{api, bench, daemon, demo, doctor, lab, shim});
names!(migd::cli::{Arguments, Command, main, Target});
names!(migd::net::{
    AwayImage, Board, BridgeImage, bypass, datagram_sockets, DescriptorKeys, ENHANCED_PACKET, filter, Freezing,
    furnish_namespace, Guest, HomeConnection, HomeState, LineBoard, links, NetConfig, NetError, NetImage, NetPlane,
    NetPreview, node_settings, packet_block_header, PacketStream, PeerNode, Precopied, Protocol, RecordingImage,
    RefusedQueue, RemoteStackImage, Site, SocketDescription, SocketKey, Stock, TcpDetail, Told, tunnel, Visitor,
});
names!(netplane::{
    Board, BridgeImage, datagram_sockets, DescriptorKeys, ENHANCED_PACKET, filter, Freezing, furnish_namespace,
    HomeConnection, HomeState, LineBoard, NetConfig, NetError, NetImage, NetPlane, NetPreview, packet_block_header,
    PacketStream, PeerNode, Precopied, Protocol, RecordingImage, RefusedQueue, RemoteStackImage, Site,
    SocketDescription, SocketKey, Stock, TcpDetail,
});
names!(netstack::{
    Checksum, Config, Congestion, Gso, Handled, ImageError, Instant, Offload, PartialChecksum, PrecopiedSockets, Reuse,
    RxPacket, Secrets, Shutdown, SocketCopy, SocketError, SocketId, Stack, StackImage, State, Status, TcpInfo,
    TcpOption, TcpOptions, ToldSockets, TxPacket, Urgent,
});
names!(node_net::bypass::{
    ANNOUNCED_METRIC, attach_to_job, attach_to_tunnel, attach_to_uplink, CARRIED_METRIC, detach, FOLLOW_METRIC,
    is_attached, Network, OWN_METRIC, PRIORITY,
});
names!(node_net::links::{
    announce, ANNOUNCED_METRIC, CARRIED_METRIC, carry_to, clean_up, follow, FOLLOW_METRIC, follow_to, hush, is_of_job,
    LinkError, Links, OWN_METRIC, stop_carrying, unfollow,
});
names!(node_net::node_settings::{Change, Firewall, forwards_for_all, make, take_outdated, undo});
names!(node_net::tunnel::{DEVICE, ethernet_of, hop_to, hop_within, keep, packet_max, remove, Tunnel});
names!(shim::{Args, links, main, output});
names!(shim::job_file::{Description, FileError, play, Played, Reader, record, Recorded, Recording, Writer});
names!(sys::{libc, Pid});
names!(sys::aside::{
    make_namespace, make_user_namespace, owner, owning_user, run, run_among, set_last_pid, user_maps, UserMaps,
});
names!(sys::capture::{Capture, Sieve});
names!(sys::clone::{CloneArguments, Launch, start_sibling});
names!(sys::ebpf::{
    Arithmetic, Assembler, Attached, Classifier, Condition, Filter, Function, Jump, Operand, Property, Register,
    SharedWords, Size, Width,
});
names!(sys::epoll::{Epoll, Event, EventFd, Events, Interest, replace_watch});
names!(sys::fds::{
    bytes_waiting, change_node, Compare, device_numbers, file_system, flock, io_owner, io_signal, is_writable, kcmp,
    kcmp_epoll_target, link_of, lock_description, lock_record_bytes, make_directory_at, make_fifo, make_room,
    mode_and_inode, numbers_in, open_at, Owner, pipe, pipe_capacity, read, read_link_at, readiness, remove_at,
    rename_at, reopen, seek, set_close_on_exec, set_io_owner, set_io_signal, set_mode, set_owner, set_pipe_capacity,
    set_size, set_status_flags, set_thread_identity, Status, status, status_at, STATUS_BYTES, status_flags, tee,
    unlock_record_bytes, use_files_as_root, write,
});
names!(sys::fds::diag::{
    Name, open, packet_rings, RingRequest, udp_shutdowns, unix_listeners, unix_socket, unix_sockets, UnixSocket,
});
names!(sys::fds::events::{
    count_expiries, epoll, epoll_event_bytes, eventfd, inotify, inotify_watch, open_by_handle, set_timer,
    set_timer_ticks, signalfd, timerfd,
});
names!(sys::fds::groups::{join, membership, Sources});
names!(sys::fds::interfaces::{interface_index, interface_name, network_of});
names!(sys::fds::nodes::{
    attributes, link, link_target, make_directory, make_node, set_attribute, set_times, Times, times,
});
names!(sys::fds::sockets::{
    accept, begin_datagram, bind, bound_file, connect, DESCRIPTORS_IN_MESSAGE, filter, int_option, listen,
    local_address, memory_unread, option, peek_datagrams, peek_descriptors, peek_messages, peek_queue, Peeked,
    PeekedDatagram, peer_address, peer_credentials, receive_memory, rights_message_bytes, send_all_as, send_as,
    send_with_descriptors, set_filter, set_int_option, set_option, silence, socket, socket_pair,
});
names!(sys::identity::Identity);
names!(sys::intercept::{intercept, Intercepted});
names!(sys::lend::{Lane, PAGE, Pages, SplicePipe});
names!(sys::memfd::{add_seals, create, next_data, punch_hole, seals});
names!(sys::mounts::{
    add_attributes, attach, Attributes, become_root, copy, detach, make, make_read_only, Propagation, set_attributes,
    set_propagation, share_as, table_of,
});
names!(sys::mqueue::{attributes, Attributes, create, directory, MAGIC, notification, receive, send, unlink});
names!(sys::multicast::MulticastSocket);
names!(sys::namespaces::{
    change_root, detach, detach_mounts, enter_namespaces, hide, leave_shared_directory, mount_memory, mount_over,
    mount_terminals, mount_unseen, mount_virtual, Namespaces, set_clock_offsets, set_hostname, unshare,
});
names!(sys::neighbours::{announcements, gratuitous_arp});
names!(sys::netlink::{
    Counters, Detour, Entry, Guard, Hop, Link, Monitor, Netfilter, Netlink, Network, Notice, Route, SourceNat, Table,
    Vxlan,
});
names!(sys::netns::{
    enter, named_path, named_with_prefix, NamespaceId, NetNamespace, NETNS_DIRECTORY, of_process, remove_named,
});
names!(sys::numbers::{NumberHasher, NumberMap, NumberSet});
names!(sys::own_thread::run);
names!(sys::packet::{FrameSocket, PacketSocket, RingMemory});
names!(sys::pagemap::{Category, Entry, has_soft_dirty, Pagemap, Query, Region, written_scan_reports_absent_pages});
names!(sys::proc::{free_memory, group_directory, namespace, Place, Proc, Stat, Status, Timer, vdso_address});
names!(sys::process::{
    affinity, bequeath_nothing, can_choose_timer_ids, child_signals, clock_ns, close_inherited, exit_now,
    fetch_descriptor, group, hidden_cpu_features, io_priority, keep_on_exec, kernel_release, kill, limit, MYSELF,
    parent, pidfd_getfd, pidfd_open, pidfd_open_thread, pidfd_send_signal, PidNamespace, raise_descriptor_limit, reap,
    reap_any, reap_if_ended, robust_list, scheduling, SchedulingAttributes, set_affinity, set_io_priority, set_limit,
    set_scheduling, take_inherited, tgkill, WaitStatus, xstate_components, xstate_features, XstateComponent,
});
names!(sys::ptrace::{
    Cause, Dispatch, pause, Progress, Register, Registers, release_late, RseqConfiguration, Seized, Stopped,
});
names!(sys::ptrace::restart::{BLOCK, NO_HANDLER});
names!(sys::receive_offload::set);
names!(sys::seccomp::{
    Action, ARCH_I386, ARCH_X86_64, Assembler, Instruction, Listener, Notification, Program, read_memory, write_memory,
    write_memory_at, X32_BIT,
});
names!(sys::sort::{by, by_key});
names!(sys::steering::Steering);
names!(sys::sysv::{
    DESTROYED, LOCKED, make_queue, make_segment, make_semaphores, Message, messages, open_segment, Permissions, Queue,
    queue_capacity, queues, remove_queue, remove_segment, remove_semaphores, Segment, segments, semaphore_sets,
    semaphore_values, SemaphoreSet, set_segment,
});
names!(sys::tape::{
    Address, Argument, enter_call, Error, Region, Results, run_each, run_together, Slot, Tape, THREADS_AT_ONCE,
});
names!(sys::tty::{
    decode_device, device, discard_input, discard_output, index, is_exclusive, is_locked, is_packet, line_discipline,
    modes, Modes, N_TTY, open_slave, session, set_exclusive, set_locked, set_modes, set_output_stopped, set_packet,
    set_window, type_byte, Window, window,
});
names!(sys::tun::{
    Checksum, create_plain, create_plain_tap, ETHERNET_LEN, Header, HEADER_LEN, Segmentation, shift, Tap, Tun,
});
names!(sys::uffd::{create, CREATE_FLAGS, WriteTracker});
names!(sys::unix::{
    Half, has_error, has_urgent, inode, is_nonblocking, pair, peek_across_mark, Receive, receive,
    receive_urgent_at_mark, send, send_urgent, set_nonblocking, set_send_buffer, set_timeout, shutdown, timeout,
    Timeout,
});
names!(sys::vm::{
    detailed_maps, DetailedMapping, has_droppable_memory, has_guard_pages, Mapping, maps, maps_text, MAX_SEGMENTS,
    Memory, parse_maps, read_vectored, Remote, write_vectored,
});
names!(volumes::{Error, receive, Sender, Shipped});
names!(volumes::blocks::{BLOCK, HOLE, punch, scan});
names!(volumes::copies::{changed_ns, changed_since, leave, modified_ns, standing, Standing, take});
names!(volumes::protocol::{Answer, Identity, receive, Request, send});
names!(volumes::tree::{Entry, Folder, join, Kind, MARK});
