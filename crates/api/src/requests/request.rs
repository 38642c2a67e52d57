//! One request to a daemon for each operation, with the type of its response.
//!
//! Each is sent as a [`DaemonRequest`], whose variants describe the arguments.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use host::job_log::{Cursor, Times};
use identity::{Fingerprint, LinkKey};
use images::{ImageInfo, Removed};
use ipnet::IpNet;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::jobs::stats::ClusterStats;
use crate::jobs::upgrade::{UpgradeBegun, UpgradeOptions, VersionChange};
use crate::process::exec::{ExecReply, ExecRequest};
use crate::*;

/// A request to a daemon.
pub trait Request {
    /// The content of a successful [`Reply`].
    type Response: Serialize + DeserializeOwned;

    /// The request as it is sent.
    fn message(&self) -> &DaemonRequest;
}

/// Encodes the response to a `Q`, for a handler of several requests.
///
/// # Errors
/// If JSON can't represent it.
pub fn respond<Q: Request>(response: Q::Response) -> Result<Value, ApiError> {
    host::json::to_value(response).map_err(ApiError::internal)
}

macro_rules! requests {
    ($($(#[$doc:meta])* $name:ident($($argument:ident: $type:ty),*) -> $response:ty = $message:expr;)*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone)]
        pub struct $name(DaemonRequest);

        #[allow(clippy::new_without_default)]
        impl $name {
            /// Creates the request.
            pub fn new($($argument: $type),*) -> Self {
                Self($message)
            }
        }

        impl Request for $name {
            type Response = $response;

            fn message(&self) -> &DaemonRequest {
                &self.0
            }
        }
    )*};
}

requests! {
    /// Reports the daemon's status.
    Status() -> DaemonStatus = DaemonRequest::Status;
    /// Lists the cluster's nodes.
    Nodes() -> NodeList = DaemonRequest::Nodes;
    /// Lists the cluster's jobs; with `all`, also those that have exited.
    Jobs(all: bool) -> JobListing = DaemonRequest::Jobs { all };
    /// Reports the load of all nodes and jobs.
    Stats() -> ClusterStats = DaemonRequest::Stats;
    /// Checks a node for problems.
    Doctor(node: Option<String>) -> DoctorReport = DaemonRequest::Doctor { node };
    /// Lists the cluster's migrations.
    History(query: HistoryQuery) -> MigrationHistory = DaemonRequest::History(query);
    /// Streams [`EventBatch`]es.
    Events(query: EventQuery) -> () = DaemonRequest::Events(query);

    /// Starts a job.
    Run(definition: JobDefinition) -> JobView = DaemonRequest::run(definition);
    /// Describes a job in detail.
    Inspect(job: String) -> JobEntry<JobInspection> = DaemonRequest::Inspect { job };
    /// Forwards a request to a job's shim.
    Ask(job: String, question: Value) -> JobResponse = DaemonRequest::Ask { job, question };
    /// Sends a signal to a job.
    Kill(job: String, signal: i32) -> () = DaemonRequest::Kill { job, signal };
    /// Removes a job that has exited.
    Remove(job: String) -> () = DaemonRequest::Remove { job };
    /// Stops, starts or updates a job.
    Lifecycle(job: String, request: LifecycleRequest) -> LifecycleReport = DaemonRequest::Lifecycle { job, request };
    /// Begins to replace a job's processes.
    Upgrade(job: String, options: Box<UpgradeOptions>) -> UpgradeBegun = DaemonRequest::Upgrade { job, options };
    /// Streams [`AttachEvent`]s until the job exits.
    Attach(job: String, from_offset: u64, input: bool) -> JobView = DaemonRequest::Attach { job, from_offset, input };
    /// Streams a job's log as [`AttachEvent`]s.
    Logs(job: String, follow: bool, tail: Option<u64>) -> JobView = DaemonRequest::Logs { job, follow, tail };
    /// Looks up when a job wrote its output.
    LogTimes(job: String, from: Cursor) -> Times = DaemonRequest::LogTimes { job, from };
    /// Streams [`CaptureEvent`]s until the job exits.
    Capture(job: String, number: u64, snap_length: u32) -> JobView =
        DaemonRequest::Capture { job, number, snap_length };
    /// Starts or resumes a command in a job.
    Exec(job: String, request: ExecRequest) -> ExecReply = DaemonRequest::Exec { job, request };
    /// Connects to a port on a job's loopback, and returns the job's name.
    PortForward(job: String, port: Option<u16>) -> String = DaemonRequest::PortForward { job, port };

    /// Migrates a job, and streams [`MigrationEvent`]s.
    Migrate(job: String, node: String, options: MigrationOptions) -> JobView =
        DaemonRequest::migrate(job, node, options);
    /// A dry run of [`Migrate`].
    CheckMigration(job: String, node: String, options: MigrationOptions) -> MigrationCheck =
        DaemonRequest::CheckMigration { job, node, options };
    /// Aborts a job's migration.
    CancelMigration(job: String) -> ResolvedMove = DaemonRequest::CancelMigration { job };
    /// Resolves a stuck migration.
    ResolveMove(job: String, gone: Option<String>) -> ResolvedMove = DaemonRequest::ResolveMove { job, gone };
    /// Drains a node, and streams [`DrainEvent`]s.
    Drain(request: DrainRequest, options: MigrationOptions) -> DrainReport = DaemonRequest::drain(request, options);
    /// Lists or moves a node's stopped jobs and unused volumes.
    Idle(request: IdleRequest) -> Vec<IdleItem> = DaemonRequest::Placement(PlacementRequest::Idle(request));
    /// Lets a node accept jobs again, and returns whether it was drained.
    Undrain(node: Option<String>) -> bool = DaemonRequest::Undrain { node };
    /// Lists the jobs that a node's last drain moved away.
    Displaced(node: String) -> Vec<DisplacedJob> = DaemonRequest::Placement(PlacementRequest::Displaced { node });
    /// Why a node can't run jobs with `--tcp kernel`, if it can't.
    CheckKernelTcp(node: Option<String>) -> Option<crate::Obstacle> =
        DaemonRequest::Placement(PlacementRequest::CheckKernelTcp { node });
    /// Checkpoints a job, and streams [`MigrationEvent`]s.
    Checkpoint(job: String) -> CheckpointBegun = DaemonRequest::Checkpoint { job };
    /// Reads the state of a job's files at its last checkpoint.
    CheckpointStorage(job: String) -> Option<StorageSnapshot> = DaemonRequest::CheckpointStorage { job };
    /// Restores a job from a file.
    Restore(request: Box<RestoreRequest>, snapshot: StorageSnapshot, allow_stale_ms: Option<u64>) -> RestoreBegun =
        DaemonRequest::restore(request, snapshot, allow_stale_ms);
    /// Releases the name and addresses of a checkpointed job.
    ReleaseCheckpoint(job: String) -> () = DaemonRequest::GiveUpRestore { job };

    /// Lists the labels of all nodes.
    ListLabels() -> BTreeMap<String, Labels> = DaemonRequest::Placement(PlacementRequest::Labels);
    /// Changes a node's labels.
    ChangeLabels(node: String, add: Vec<Label>, remove: Vec<Label>) -> Labels =
        DaemonRequest::Placement(PlacementRequest::Label { node, add, remove });
    /// Replaces the cluster's balancing setting.
    SetBalance(setting: BalanceSetting) -> () = DaemonRequest::Balance(Box::new(BalanceRequest::Set(setting)));
    /// Balances the cluster once.
    BalanceOnce(policy: Option<PolicyName>, limits: RequestedLimits, dry_run: bool) -> BalanceReport =
        DaemonRequest::Balance(Box::new(BalanceRequest::Once { policy, limits, dry_run }));
    /// Reports the balancers' recent decisions.
    BalanceStatus() -> BalanceReport = DaemonRequest::Balance(Box::new(BalanceRequest::Status));
    /// Sets the terms on which a node is lent, and returns whether it was lent before.
    Lend(node: String, loan: Option<Loan>) -> bool =
        DaemonRequest::Balance(Box::new(BalanceRequest::Lend { node, loan }));

    /// Lists, creates or deletes volumes.
    Volumes(request: VolumeRequest) -> VolumeList = DaemonRequest::Volumes(request);
    /// Begins to send or receive a tar stream.
    Archive(request: archive::ArchiveRequest) -> () = DaemonRequest::Archive(Box::new(request));
    /// Lists the node's images.
    ListImages() -> Vec<ImageInfo> = DaemonRequest::Images(ImageRequest::List);
    /// Looks up an image.
    FindImage(name: String) -> Option<ImageInfo> = DaemonRequest::Images(ImageRequest::Find(name));
    /// Begins to store an image.
    ReceiveImage() -> () = DaemonRequest::Images(ImageRequest::Receive);
    /// Records where another program has an image's layers.
    BorrowImage(id: String, layers: Vec<PathBuf>) -> () = DaemonRequest::Images(ImageRequest::Borrow { id, layers });
    /// Removes or prunes images.
    RemoveImages(removal: ImageRequest) -> Removed = DaemonRequest::Images(removal);

    /// Sets or reads whether outgoing connections are translated.
    Nat(enabled: Option<bool>) -> bool = DaemonRequest::Gateways(GatewayRequest::Nat(enabled));
    /// Lists the published ports with their jobs' IDs.
    Ports() -> Vec<(String, PublishedPort)> = DaemonRequest::Gateways(GatewayRequest::Ports);
    /// Lists the connections through a node's gateway.
    Connections(node: String) -> Vec<GatewayConnections> =
        DaemonRequest::Gateways(GatewayRequest::Connections { node });
    /// Lists the prefixes, used addresses and reservations.
    Addresses() -> AddressList = DaemonRequest::Addresses(AddressRequest::List);
    /// Lists the leased blocks.
    Blocks() -> BlockList = DaemonRequest::Addresses(AddressRequest::Blocks);
    /// Creates a reservation.
    Reserve(name: String, addresses: Vec<IpAddr>) -> ReservationView =
        DaemonRequest::Addresses(AddressRequest::Reserve { name, addresses });
    /// Releases a reservation.
    ReleaseReservation(name: String) -> ReservationView =
        DaemonRequest::Addresses(AddressRequest::ReleaseReservation { name });
    /// Releases a block's lease.
    ReleaseBlock(block: IpNet) -> BlockView = DaemonRequest::Addresses(AddressRequest::ReleaseBlock { block });
    /// Adds a prefix.
    AddPrefix(net: IpNet) -> Vec<PrefixView> = DaemonRequest::Addresses(AddressRequest::AddPrefix { net });
    /// Removes an unused prefix.
    RemovePrefix(net: IpNet) -> Vec<PrefixView> = DaemonRequest::Addresses(AddressRequest::RemovePrefix { net });
    /// Checks the store's records for consistency.
    CheckStore(repair: bool) -> CheckReport = DaemonRequest::Addresses(AddressRequest::Check { repair });

    /// Removes a node.
    ForgetNode(node: String, gone: bool) -> ForgottenNode =
        DaemonRequest::Addresses(AddressRequest::ForgetNode { node, gone });
    /// Creates a join token.
    CreateToken(valid_s: u64, replaces: Option<String>) -> NewToken =
        DaemonRequest::Membership(MembershipRequest::MakeToken { valid_s, replaces });
    /// Lists the valid join tokens.
    Tokens() -> Vec<TokenView> = DaemonRequest::Membership(MembershipRequest::Tokens);
    /// Revokes a join token.
    RevokeToken(id: String) -> () = DaemonRequest::Membership(MembershipRequest::WithdrawToken { id });
    /// Expels a node and revokes its key.
    Expel(node: String) -> Expelled = DaemonRequest::Membership(MembershipRequest::Expel { node });
    /// Introduces certificates in the cluster.
    Secure(without_absent: bool) -> Secured = DaemonRequest::Membership(MembershipRequest::Secure { without_absent });
    /// Migrates the embedded store to etcd.
    MigrateStore(to: String) -> StoreMigrationReport = DaemonRequest::MigrateDirectory { to };
    /// Backs up the cluster store.
    BackUp() -> Backup = DaemonRequest::Backup;
    /// Serves the embedded store from the node's backup of it.
    TakeOverStore(from: Option<String>) -> StoreTakeover =
        DaemonRequest::Placement(PlacementRequest::TakeOverStore { from });
    /// Lists the cluster's single points of failure.
    SinglePoints() -> Vec<SinglePoint> = DaemonRequest::Placement(PlacementRequest::SinglePoints);

    /// For a shim: reads its job's owner.
    Owner(job: String) -> Option<JobOwner> = DaemonRequest::Owner { job };
    /// For a shim: changes its job's owner.
    Transfer(job: String, from_epoch: u64, from_node: String, to_node: String, home: Option<String>) -> TransferReply =
        DaemonRequest::Transfer { job, from_epoch, from_node, to_node, home };
    /// For a shim: takes its job back from the target.
    Reclaim(job: String, from_epoch: u64, home: Option<String>) -> TransferReply =
        DaemonRequest::Reclaim { job, from_epoch, home };
    /// For a shim: opens a connection to the other shim of its migration.
    OpenChannel(job: String, node: String, channel: Channel) -> (Option<LinkKey>, Option<Fingerprint>) =
        DaemonRequest::OpenChannel { job, node, channel };
    /// For a shim: copies another round of files, and returns its duration and bytes.
    MoreFiles(job: String) -> Option<(Duration, u64)> = DaemonRequest::MoreFiles { job };
    /// For a shim: returns the bytes that the connections for its job's files have carried.
    FilesProgress(job: String) -> u64 = DaemonRequest::Volumes(VolumeRequest::Progress { job });
    /// For a shim: copies the last round of files.
    LastFiles(job: String) -> () = DaemonRequest::LastFiles { job };
    /// For a shim: copies the last round, with files that its plan lacks.
    LateFiles(job: String, files: Vec<HeldFile>) -> Vec<Obstacle> = DaemonRequest::LateFiles { job, files };
    /// For a shim: records its job's new version.
    Upgraded(job: String, change: VersionChange) -> () = DaemonRequest::Upgraded { job, change };
    /// For a shim: reports that its job has exited.
    JobExited(job: String, exit: Exit) -> () = DaemonRequest::JobExited { job, exit };
}
