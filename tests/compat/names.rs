//! Every name that the crates had at the first release can still be imported from where it was.

names!(codec::{Error, from_slice, is_packed, to_vec});
names!(netstack::{
    Checksum, Config, Congestion, Gso, Handled, ImageError, Instant, Offload, PartialChecksum, Reuse, RxPacket, Secrets,
    Shutdown, SocketCopy, SocketError, SocketId, Stack, StackImage, State, Status, TcpInfo, TcpOption, TcpOptions,
    ToldSockets, TxPacket, Urgent,
});
names!(cluster_addr::{
    BlockRecord, Cluster, ClusterError, ClusterRecord, Directory, DirectoryError, Embedded, Etcd, JobId, JobRecord,
    NewJob, NodeRecord, Owner, Prefix, Transfer, Wanted,
});
names!(cluster_addr::allocator::{Allocator, Family, Fill, Pick, Recorded, REST, Standing});
names!(cluster_addr::cluster::{
    Clock, Cluster, ClusterError, Finding, Forgotten, NAME_MAX, NewJob, Survey, Transfer, UsedAddress, Wanted,
});
names!(cluster_addr::directory::{
    Change, Directory, DirectoryError, Entry, Expect, KEY_MAX, Listing, Outcome, Reply, Revision, Transaction,
    TRANSACTION_BYTES_MAX, TRANSACTION_MAX, VALUE_MAX, Versioned, Watch,
});
names!(cluster_addr::embedded::{Embedded, HISTORY_MAX});
names!(cluster_addr::etcd::{Etcd, Place});
names!(cluster_addr::records::{
    address_key, address_of_key, ADDRESSES, addresses_of_block, AddressRecord, block_key, BlockRecord, BLOCKS,
    CLAIMED_NAMES, CLUSTER_KEY, ClusterRecord, decode, encode, job_key, JobId, JobRecord, JOBS, name_key, node_key,
    NodeRecord, NODES, Owner, Prefix, reservation_key, ReservationRecord, RESERVATIONS,
});
names!(sys::{libc, Pid});
names!(sys::capture::{Capture, Sieve});
names!(sys::clone::{CloneArguments, Launch, start_sibling});
names!(sys::ebpf::{Arithmetic, Assembler, Condition, Filter, Jump, Operand, Register, SharedWords, Size});
names!(sys::epoll::{Epoll, Event, EventFd, Events, Interest});
names!(sys::fds::{
    bytes_waiting, change_node, Compare, device_numbers, file_system, flock, io_owner, io_signal, is_writable, kcmp,
    kcmp_epoll_target, link_of, lock_description, lock_record_bytes, make_directory_at, make_fifo, mode_and_inode,
    numbers_in, open_at, Owner, pipe, pipe_capacity, read, read_link_at, readiness, remove_at, rename_at, reopen, seek,
    set_close_on_exec, set_io_owner, set_io_signal, set_mode, set_owner, set_pipe_capacity, set_size, set_status_flags,
    set_thread_identity, Status, status, status_at, STATUS_BYTES, status_flags, tee, unlock_record_bytes, write,
});
names!(sys::fds::diag::{Name, open, unix_listeners, unix_socket, unix_sockets, UnixSocket});
names!(sys::fds::events::{
    count_expiries, epoll, epoll_event_bytes, eventfd, inotify, inotify_watch, open_by_handle, set_timer,
    set_timer_ticks, signalfd, timerfd,
});
names!(sys::fds::sockets::{
    accept, bind, bound_file, connect, DESCRIPTORS_IN_MESSAGE, int_option, listen, local_address, memory_unread, option,
    peek_datagrams, peek_queue, Peeked, PeekedDatagram, peer_address, peer_credentials, receive_memory,
    rights_message_bytes, send_as, send_with_descriptors, set_int_option, set_option, socket, socket_pair,
});
names!(sys::lend::{Lane, PAGE, Pages});
names!(sys::memfd::{add_seals, create, next_data, punch_hole, seals});
names!(sys::namespaces::{
    change_root, detach, detach_mounts, enter_namespaces, leave_shared_directory, mount_memory, mount_over,
    mount_terminals, mount_virtual, Namespaces, set_clock_offsets, set_hostname, unshare,
});
names!(sys::netlink::{Counters, Hop, Link, Netlink, Route});
names!(sys::netns::{
    enter, named_path, named_with_prefix, NamespaceId, NetNamespace, NETNS_DIRECTORY, of_process, remove_named,
});
names!(sys::packet::PacketSocket);
names!(sys::pagemap::{Category, Pagemap, Query, Region, written_scan_reports_absent_pages});
names!(sys::proc::{Place, Proc, Stat, Status, Timer});
names!(sys::process::{
    affinity, bequeath_nothing, child_signals, clock_ns, close_inherited, exit_now, io_priority, keep_on_exec,
    kernel_release, kill, limit, MYSELF, parent, pidfd_getfd, pidfd_open, pidfd_open_thread, pidfd_send_signal,
    PidNamespace, raise_descriptor_limit, reap, reap_any, reap_if_ended, robust_list, scheduling, SchedulingAttributes,
    set_affinity, set_io_priority, set_limit, set_scheduling, take_inherited, tgkill, WaitStatus, xstate_features,
});
names!(sys::ptrace::{Cause, pause, Progress, Register, Registers, restart, RseqConfiguration, Seized, Stopped});
names!(sys::seccomp::{
    Action, ARCH_I386, ARCH_X86_64, Assembler, Instruction, Listener, Notification, Program, read_memory, write_memory,
    write_memory_at, X32_BIT,
});
names!(sys::steering::Steering);
names!(sys::sysv::{
    DESTROYED, LOCKED, make_queue, make_segment, make_semaphores, Message, messages, open_segment, Permissions, Queue,
    queue_capacity, queues, remove_queue, remove_segment, remove_semaphores, Segment, segments, semaphore_sets,
    semaphore_values, SemaphoreSet, set_segment,
});
names!(sys::tape::{Address, Argument, enter_call, Error, Region, Results, Slot, Tape});
names!(sys::tty::{
    decode_device, device, discard_input, discard_output, index, is_exclusive, is_locked, is_packet, line_discipline,
    Modes, modes, N_TTY, open_slave, session, set_exclusive, set_locked, set_modes, set_output_stopped, set_packet,
    set_window, type_byte, Window, window,
});
names!(sys::tun::{
    Checksum, create_plain, create_plain_tap, ETHERNET_LEN, Header, HEADER_LEN, Segmentation, shift, Tap, Tun,
});
names!(sys::uffd::{create, CREATE_FLAGS, WriteTracker});
names!(sys::unix::{
    Half, has_error, has_urgent, inode, is_nonblocking, pair, peek_across_mark, Receive, receive,
    receive_urgent_at_mark, send, send_urgent, set_nonblocking, set_send_buffer, set_timeout, shutdown, Timeout,
    timeout,
});
names!(sys::vm::{
    detailed_maps, DetailedMapping, Mapping, maps, MAX_SEGMENTS, Memory, read_vectored, Remote, write_vectored,
});
names!(checkpoint::{
    ClockOffsets, Error, Event, ExitStatus, External, ExternalKey, FdKind, Launch, Layout, MemoryChunk, MemorySink,
    Obstacle, Offer, Preview, Result, RoundStats, Sandbox, SandboxSpec, Source, StayReason, Target, TreeImage,
});
names!(checkpoint::descriptors::{
    dump, EpollInfo, EpollPreview, Job, Preview, preview, Process, required_files, Restorer, stay_reasons, Tapes,
    TreeDescriptors,
});
names!(checkpoint::descriptors::image::{
    ContentFile, ContentImage, DatagramImage, EpollWatch, InotifyWatch, Kind, LockImage, OpenFile, Origin, PathImage,
    PathKind, PipeEnd, PipeImage, ProcessLock, SignalTarget, Slot, SocketFile, SocketImage, SocketOption, Table,
    TargetKind, TerminalFile, TimerImage, TreeDescriptors, UnixImage, UnixMessage, UnixName, UnixState,
});
names!(checkpoint::error::{Error, Obstacle, Result});
names!(checkpoint::external::{External, ExternalKey, FdKind});
names!(checkpoint::filters::Filter);
names!(checkpoint::image::{
    Credentials, InterruptedCall, IntervalTimer, LiveProcess, MemoryFields, PosixTimer, ProcessImage, ProcessState,
    Rseq, Scheduling, SignalAction, ThreadImage, TreeImage, VERSION, VERSION_FIRST, VERSION_FOURTH, VERSION_SECOND,
    VERSION_THIRD,
});
names!(checkpoint::init::main);
names!(checkpoint::memory::{
    Area, AreaFlags, Argument, Backing, Batch, Budget, Call, Filler, Inject, KernelArea, Layout, MAX_CALLS, MAX_DATA,
    MemoryChunk, MemorySink, Next, OBJECT_BASE, ObjectKind, Obstacle, obstacles, Policy, ProcessLayout, Protection,
    Reason, RoundStats, SharedObject, Span, SpanSet, Stubs, TrackedProcess, Tracker,
});
names!(checkpoint::offer::{Clocks, Offer, ProcessSummary, RequiredFile});
names!(checkpoint::sandbox::{ClockOffsets, Event, ExitStatus, Sandbox, SandboxSpec});
names!(checkpoint::shm::{Entry, What});
names!(checkpoint::source::{DumpedMemory, Source});
names!(checkpoint::sparse::Pieces);
names!(checkpoint::stay::StayReason);
names!(checkpoint::sysv::{Queue, Rights, Segment, Semaphores, SystemV});
names!(checkpoint::target::Target);
names!(checkpoint::terminals::{Controlling, Line, LiveTerminal, Stop, TerminalEnd, TerminalImage, Waiting});
names!(handoff::{
    DecodeError, encode, Header, Limits, Message, Ownership, pages_prefix, SectionKind, Source, Target, Timer,
});
names!(handoff::frame::{DecodeError, encode, Header, HEADER_LEN, MAGIC, MAX_CHUNK, MAX_PAYLOAD, pages_prefix, VERSION});
names!(handoff::message::{
    Claim, Committed, Hello, Kind, Message, Offer, PROTOCOL_MAX, PROTOCOL_MIN, Reason, ResidualEnd, Round, SectionKind,
});
names!(handoff::source::{Action, Event, Outcome, Phase, Source});
names!(handoff::target::{Action, Event, Outcome, Phase, Target});
names!(migd::api::{
    AddressList, AddressRequest, ApiError, AttachEvent, AttachInput, BlockList, BlockView, CaptureEvent, CheckFinding,
    CheckReport, Client, ClientError, Connection, DaemonRequest, DaemonStatus, DEFAULT_STATE, DirectoryHealth,
    ErrorKind, Exit, ExitFile, HomeView, JobFile, JobInspection, JobList, JobOwner, JobPaths, JobSpec, JobState,
    JobView, LAB_STATE, Migrated, MoveEvent, MoveOutcome, MovePhase, MoveSummary, NodeAddress, NodeList, NodeView,
    Output, PrefixView, Receiver, Reply, ReservationView, RunRequest, Sender, shim_listener, ShimEvent, ShimRequest,
    ShimState, ShimStatus, SocketListing, SocketPlace, StatePaths, Stream, TransferReply, unix_ms,
});
names!(migd::api::frame::{body_length, decode, enclose, encode, MAX_FRAME, read_body});
names!(migd::api::base64_bytes);
names!(migd::bench::{Args, main});
names!(migd::cli::{Arguments, Command, main, Target});
names!(migd::daemon::{Args, main, PEER_PORT});
names!(migd::demo::{Args, main, MoveReport, Report});
names!(migd::demo::clients::{
    CHANNEL, Client, count, Counted, COUNTER, download, Downloaded, Operation, PART, subscribe, Subscribed, VALUE,
});
names!(migd::demo::redis::{Connection, encode, Reply});
names!(migd::demo::wire::{Passed, Watch});
names!(migd::lab::{
    Args, ask, BadLink, BothWays, Bursts, down, Engine, Faults, Kind, Lab, Layout, Leftovers, main, Member, Moved,
    Names, own_name, Rate, remove_abandoned, require, Spec, state_directory,
});
names!(migd::net::{
    AwayImage, Board, BridgeImage, datagram_sockets, DescriptorKeys, ENHANCED_PACKET, filter, Freezing,
    furnish_namespace, Guest, HomeState, LineBoard, NetConfig, NetError, NetImage, NetPlane, NetPreview,
    packet_block_header, PacketStream, Protocol, RecordingImage, Site, SocketDescription, SocketKey, Stock, TcpDetail,
    Told, Visitor,
});
names!(migd::shim::{Args, main});
names!(migd::shim::links::{clean_up, follow, FOLLOW_METRIC, LinkError, Links, OWN_METRIC, unfollow});
names!(migd::shim::output::{Frame, Log, MAX_PIECE, Reader, SEGMENT_BYTES});
