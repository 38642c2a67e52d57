//! The messages that the command line, the daemon and the shims exchange on a node, their framing, and a client.
//!
//! There are two kinds of Unix socket:
//!
//! * the daemon serves `STATE/control.sock` to the command line and the shims ([`request`]);
//! * each shim serves `STATE/jobs/ID/shim.sock` to the daemon ([`ShimRequest`]).
//!
//! Both use the same framing ([`frame`]: a 32-bit big-endian length, then JSON). Daemons exchange MessagePack over TCP;
//! that protocol is private to the `daemon` crate.
//!
//! A connection carries one request and one [`Reply`]. For some requests, as documented, a stream of events follows a
//! successful reply. Closing the connection cancels only that stream: it never aborts a migration or stops a job.
//!
//! Each directory uses only those above it in this table.
//!
//! | directory | contents |
//! | --- | --- |
//! | `wire` | [framing](frame), file descriptor passing, the [`Reply`], and encodings of values |
//! | `net` | access rules, published ports, services, TCP engines and [`sockets`] |
//! | `process` | a job's command, isolation, health checks and output; additional commands ([`exec`]) |
//! | `migration` | the options, limits, figures and history of migrations |
//! | `jobs` | definitions, containers, volumes, [archives](archive), [upgrades](upgrade), checkpoints and status |
//! | `cluster` | nodes, addresses, placement, drains, balancing, events and backups |
//! | `requests` | each [`request`] to a daemon or a shim, its wire format, and the [`Client`] |

mod cluster;
mod jobs;
mod migration;
mod net;
mod process;
mod requests;
mod wire;

pub use balance::balancer::Loan;
pub use balance::load::{Cpus, JobLoad, NodeLoad, Pressure};
pub use balance::placement::{Constraints, Label, Labels};
pub use balance::policy::{Motive, PolicyName};
pub use cluster_addr::JobId;
pub use cluster_addr::records::IN_FILE;
pub use host::gateway::{DEVICE as GATEWAY_DEVICE, GatewayId};
pub use host::job_log::Stream;
pub use host::{CpuBaseline, Limits};
pub use jobs::added_containers;
pub use jobs::archive;
pub use jobs::stats;
pub use jobs::upgrade;
pub use net::sockets;
pub use process::exec;
pub use process::readiness;
pub use requests::port_forward;
pub use requests::request;
pub use wire::frame;

pub use cluster::addresses::{
    AddressList, BlockList, BlockView, CheckFinding, CheckReport, ForgottenNode, PrefixView, ReservationView,
    RestartedJob, WaitingJob,
};
pub use cluster::backup::{BACKUP_FORMAT, Backup, BackupRecord};
pub use cluster::balancing::{
    BalanceDecision, BalanceMode, BalanceReport, BalanceSetting, DecisionState, NodeBalance, StayingJob,
};
pub use cluster::doctor::{DoctorReport, Finding, Prevented};
pub use cluster::drain::{
    DrainEvent, DrainJob, DrainObstacle, DrainOutcome, DrainReport, DrainRequest, DrainState, IdleItem, IdleRequest,
};
pub use cluster::events::{Event, EventBatch, EventCursor, EventQuery};
pub use cluster::membership::{Expelled, NewToken, Secured, TokenView};
pub use cluster::placement::{BEST_NODE, DisplacedJob};
pub use cluster::redundancy::{SinglePoint, StoreTakeover};
pub use jobs::checkpoint::{CheckpointBegun, CheckpointSummary, RestoreBegun, RestoreRequest, RestoreSummary};
pub use jobs::container::{ContainerFile, ContainerOptions, ImageRef, ImageRemoval};
pub use jobs::definition::JobDefinition;
pub use jobs::lifecycle::{
    ConstraintUpdate, JobUpdate, Lifecycle, LifecycleRequest, Recovery, Relabeling, RestartPolicy, StopOptions,
};
pub use jobs::mounts::{Alias, Bind};
pub use jobs::part_id::PartId;
pub use jobs::standby::{Failover, Standby, StandbyChoice, StandbyStatus, StandbyUpdate};
pub use jobs::status::{
    DaemonStatus, JobInspection, JobListing, JobState, JobView, LifecycleReport, NodeList, NodeRoute, NodeView,
    SocketListing, StorageHealth, StoreHealth,
};
pub use jobs::storage::{
    CopyStatus, CopyView, FetchReport, FileIdentity, FileRecordPage, JobStorage, Mount, NodeSource, RecordedFiles,
    RequestedSource, Source, StorageFile, StorageRequest, StorageSnapshot, VolumeConversion, VolumeList, VolumeRequest,
    VolumeView,
};
pub use migration::downtime_cause::DowntimeCause;
pub use migration::figures::{LinkQuality, Prediction, Rates};
pub use migration::history::{HistoryQuery, Initiator, MigrationHistory, MigrationRecord, RecordedOutcome};
pub use migration::limits::{MigrationLimits, RequestedLimits};
pub use migration::locks::{LockExposure, LockMode, LockedFile};
pub use migration::summary::{MigrationSummary, MovePhase, PostCopySummary};
pub use migration::{
    Channel, Checker, Database, FilePath, FilePlan, HeldFile, MigrationCheck, MigrationEvent, MigrationOptions,
    MigrationOutcome, Obstacle, Survey, Usage, are_transient,
};
pub use net::host_names::{ExtraHost, HostName};
pub use net::net_threads::{NetThreadStatus, NetThreads};
pub use net::network::{
    AllowRule, ConnectionCounts, GatewayConnections, GatewayView, JobNetwork, NetworkRules, PublishedPort,
};
pub use net::network_policy::{NetworkPolicy, PolicyRule, PortRange};
pub use net::tcp_engine::TcpEngine;
pub use net::transport::Transport;
pub use net::virtual_services::{ServicePort, ServiceTable};
pub use process::health::{HealthCheck, HealthOptions, HealthReport, HealthState, HttpTarget, Probe};
pub use process::isolation::{Capabilities, HIDDEN_VALUE, Isolation, User};
pub use process::job::{Exit, ExitFile, HomeView, JobFile, JobSpec, NodeAddress, SocketPlacement, unix_ms};
pub use process::kernel_settings::{Sysctl, Ulimit};
pub use process::lease::Lease;
pub use process::run_request::RunRequest;
pub use process::seccomp::Seccomp;
pub use process::signal::parse_signal;
pub use process::streams::{AttachEvent, AttachInput, CaptureEvent, FirstReader, Output, ReaderId};
pub use requests::client::{Client, ClientError};
pub use requests::request::{DaemonRequest, Request};
pub use requests::responses::{JobOwner, JobResponse, ResolvedMove, StoreMigrationReport, TransferReply};
pub use requests::shim::{EnvironmentFile, ShimEvent, ShimRequest, ShimState, ShimStatus, shim_listener};
pub use wire::connection::{Connection, Receiver, Sender};
pub use wire::reply::{ApiError, ErrorKind, Reply};
