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
//! | modules | contents |
//! | --- | --- |
//! | [`frame`], `encoding`, `connection`, `client` | framing, file descriptor passing, [`Client`] |
//! | [`request`], `daemon`, `shim`, `reply` | requests, their wire format, and the reply |
//! | `job`, `run_request`, `isolation`, `storage`, `network`, `transport`, `net_threads`, `tcp_engine`, `standby` | the description of a job |
//! | `network_policy`, `virtual_services` | the flows that a job may have; addresses that stand for several endpoints |
//! | [`archive`] | tar streams of volumes and of a job's files |
//! | `container` | the image of a job, and requests about images |
//! | `definition`, `lifecycle`, `signal`, `health`, [`readiness`] | how a job is started, stopped, restarted and checked |
//! | `lease` | the deadline of a job with automatic failover |
//! | `status`, [`stats`], [`sockets`], `streams`, `doctor` | status reports and event streams |
//! | `migration`, `move_summary`, `checkpoint`, `drain` | live migration and the operations built on it |
//! | `migration_limits`, `migration_figures` | the limits of a migration; its prediction, rates and summary |
//! | `history`, `events` | the records of past migrations; the events of jobs, migrations and nodes |
//! | `placement` | the labels of nodes, and jobs with constraints |
//! | `balancing` | automatic balancing and lent nodes |
//! | [`exec`] | additional commands in a job, and terminals |
//! | [`port_forward`] | connections to a job's loopback |
//! | [`upgrade`] | replacing a running job's processes |
//! | `addresses`, `membership`, `backup`, `redundancy` | cluster administration |

pub mod added_containers;
mod addresses;
pub mod archive;
mod backup;
mod balancing;
pub mod base64_bytes;
mod checkpoint;
mod client;
#[doc(hidden)]
mod compat;
mod connection;
mod container;
mod daemon;
mod definition;
mod doctor;
mod downtime_cause;
mod drain;
mod encoding;
mod events;
pub mod exec;
pub mod frame;
mod health;
mod history;
mod host_names;
mod isolation;
mod job;
mod kernel_settings;
mod lease;
mod lifecycle;
mod membership;
mod micros;
mod migration;
mod migration_figures;
mod migration_limits;
mod mounts;
mod move_summary;
mod net_threads;
mod network;
mod network_policy;
mod pause;
mod placement;
pub mod port_forward;
pub mod readiness;
mod redundancy;
mod reply;
pub mod request;
mod run_request;
mod seccomp;
mod shim;
mod signal;
pub mod sockets;
mod standby;
pub mod stats;
mod status;
mod storage;
mod streams;
mod tcp_engine;
mod text_form;
mod transport;
pub mod upgrade;
mod virtual_services;

pub use balance::balancer::Loan;
pub use balance::load::{Cpus, JobLoad, NodeLoad, Pressure};
pub use balance::placement::{Constraints, Label, Labels};
pub use balance::policy::{Motive, PolicyName};
pub use cluster_addr::records::IN_FILE;
pub use host::gateway::{DEVICE as GATEWAY_DEVICE, GatewayId};
pub use host::job_log::Stream;
pub use host::{CpuBaseline, Limits};

pub use addresses::{
    AddressList, AddressRequest, BlockList, BlockView, CheckFinding, CheckReport, ForgottenNode, PrefixView,
    ReservationView, RestartedJob, WaitingJob,
};
pub use backup::{BACKUP_FORMAT, Backup, BackupRecord};
pub use balancing::{
    BalanceDecision, BalanceMode, BalanceReport, BalanceRequest, BalanceSetting, DecisionState, NodeBalance, StayingJob,
};
pub use checkpoint::{CheckpointBegun, CheckpointSummary, RestoreBegun, RestoreRequest, RestoreSummary};
pub use client::{Client, ClientError};
#[doc(hidden)]
#[allow(deprecated)]
pub use compat::*;
pub use connection::{Connection, Receiver, Sender};
pub use container::{ContainerFile, ContainerOptions, ImageRef, ImageRequest};
pub use daemon::{DaemonRequest, JobOwner, JobResponse, ResolvedMove, StoreMigrationReport, TransferReply};
pub use definition::JobDefinition;
pub use doctor::{DoctorReport, Finding, Prevented};
pub use downtime_cause::DowntimeCause;
pub use drain::{
    DrainEvent, DrainJob, DrainObstacle, DrainOutcome, DrainProgress, DrainReport, DrainRequest, DrainState, IdleItem,
    IdleRequest,
};
pub use encoding::AnyShimRequest;
pub use events::{Event, EventBatch, EventCursor, EventQuery};
pub use health::{HealthCheck, HealthOptions, HealthReport, HealthRequest, HealthState, HttpTarget, Probe};
pub use history::{HistoryQuery, Initiator, MigrationHistory, MigrationRecord, RecordedOutcome};
pub use host_names::{ExtraHost, HostName};
pub use isolation::{Capabilities, HIDDEN_VALUE, Isolation, User};
pub use job::{Exit, ExitFile, HomeView, JobFile, JobSpec, NodeAddress, SocketPlacement, unix_ms};
pub use kernel_settings::{Sysctl, Ulimit};
pub use lease::{Lease, LeaseRequest};
pub use lifecycle::{
    ConstraintUpdate, JobUpdate, Lifecycle, LifecycleRequest, Recovery, Relabeling, RestartPolicy, StopOptions,
};
pub use membership::{Expelled, MembershipRequest, NewToken, Secured, TokenView};
pub use migration::{
    Channel, Checker, DepartureRequest, FilePath, FilePlan, HeldFile, MigrationCheck, MigrationEvent, MigrationOptions,
    MigrationOutcome, Obstacle, Survey, Usage, are_transient,
};
pub use migration_figures::{LinkQuality, MigrationSummary, PostCopySummary, Prediction, Rates};
pub use migration_limits::{MigrationLimits, RequestedLimits};
pub use mounts::{Alias, Bind, MountRequest, TmpfsOptions};
pub use move_summary::{MovePhase, MoveSummary};
pub use net_threads::{NetThreadStatus, NetThreads};
pub use network::{
    AllowRule, ConnectionCounts, GatewayConnections, GatewayRequest, GatewayView, JobNetwork, NetworkRules,
    PublishedPort,
};
pub use network_policy::{NetworkPolicy, PolicyRequest, PolicyRule, PortRange};
pub use pause::PauseRequest;
pub use placement::{BEST_NODE, DisplacedJob, PlacementRequest};
pub use redundancy::{SinglePoint, StoreTakeover};
pub use reply::{ApiError, ErrorKind, Reply};
pub use request::Request;
pub use run_request::RunRequest;
pub use seccomp::Seccomp;
pub use shim::{
    EnvironmentFile, LogRequest, OpenFile, ShimEvent, ShimReport, ShimRequest, ShimState, ShimStatus, shim_listener,
};
pub use signal::parse_signal;
pub use standby::{Failover, Standby, StandbyChoice, StandbyStatus, StandbyUpdate};
pub use status::{
    DaemonStatus, JobEntry, JobInspection, JobListing, JobState, JobView, LifecycleReport, NodeList, NodeRoute,
    NodeView, ServiceStatus, SocketListing, StorageHealth, StoreHealth,
};
pub use storage::{
    CopyStatus, CopyView, FileIdentity, JobStorage, Mount, NodeSource, RequestedSource, Source, StorageFile,
    StorageRequest, StorageSnapshot, VolumeConversion, VolumeList, VolumeRequest, VolumeView,
};
pub use streams::{AttachEvent, AttachInput, CaptureEvent, Output};
pub use tcp_engine::TcpEngine;
pub use transport::Transport;
pub use virtual_services::{ServicePort, ServiceTable};
