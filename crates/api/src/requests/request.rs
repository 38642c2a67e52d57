//! The requests to a daemon, each with the type of its response.
//!
//! A request is a struct for its sender, and the variant of [`DaemonRequest`] with the same name for the daemon. It is
//! the first frame on a connection to `control.sock`. `job` is a job's name, ID or unique ID prefix, and a `node` that
//! is `None` means the node that receives the request.
//!
//! The serialized names are part of the format. A name with a slash is [nested](super::encoding) on the wire.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use host::job_log::{Cursor, Times};
use identity::{Fingerprint, LinkKey};
use images::{ImageInfo, Removed};
use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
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

macro_rules! requests {
    ($(
        $(#[$doc:meta])* $name:ident $(as $wire:literal)?
        $({ $($(#[$attribute:meta])* $field:ident: $type:ty),* })? $(($($item:ident: $item_type:ty),*))?
        -> $response:ty,
    )*) => {
        /// Any request to a daemon.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum DaemonRequest {
            $($(#[serde(rename = $wire)])? $name $({ $($(#[$attribute])* $field: $type),* })? $(($($item_type),*))?,)*
        }

        /// The serialized names that differ from those of the variants.
        pub(super) const WIRE_NAMES: &[&str] = &[$($($wire,)?)*];

        $(
            $(#[$doc])*
            #[derive(Debug, Clone)]
            pub struct $name(DaemonRequest);

            #[allow(clippy::new_without_default)]
            impl $name {
                pub fn new($($($field: $type),*)? $($($item: $item_type),*)?) -> Self {
                    Self(DaemonRequest::$name $({ $($field),* })? $(($($item),*))?)
                }
            }

            impl Request for $name {
                type Response = $response;

                fn message(&self) -> &DaemonRequest {
                    &self.0
                }
            }
        )*
    };
}

requests! {
    // The state of the cluster.
    Status -> DaemonStatus,
    Nodes -> NodeList,
    /// Lists the cluster's jobs; with `all`, also those that have exited.
    Jobs { all: bool } -> JobListing,
    /// Reports the load of all nodes and jobs.
    Stats -> ClusterStats,
    /// Checks a node for problems.
    Doctor { node: Option<String> } -> DoctorReport,
    /// Lists the cluster's migrations.
    History(query: HistoryQuery) -> MigrationHistory,
    /// An [`EventBatch`] with the past events follows the response, and further ones if the query asks for them.
    Events(query: EventQuery) -> (),

    // Jobs.
    /// Starts a job, and responds once its program has been executed.
    Run as "run_defined" (definition: Box<JobDefinition>) -> JobView,
    Inspect { job: String } -> JobInspection,
    /// Forwards a [`ShimRequest`] that has a single response to the job's shim. The daemon doesn't decode it.
    Ask { job: String, question: Value } -> JobResponse,
    Kill { job: String, signal: i32 } -> (),
    /// Removes a job that has exited.
    Remove { job: String } -> (),
    /// Stops, starts or updates a job.
    Lifecycle { job: String, request: LifecycleRequest } -> LifecycleReport,
    /// Begins to replace a job's processes.
    Upgrade { job: String, options: Box<UpgradeOptions> } -> UpgradeBegun,
    /// [`AttachEvent`]s follow the response, from this byte of the output until the job exits. The stream continues
    /// across migrations, so [`AttachEvent::Moved`] is only informational. With `input`, the client sends
    /// [`AttachInput`] frames.
    Attach { job: String, from_offset: u64, input: bool } -> JobView,
    /// As [`Attach`], for the job's whole log or its last `tail` lines.
    Logs { job: String, follow: bool, tail: Option<u64> } -> JobView,
    /// Looks up when a job wrote its output.
    LogTimes { job: String, from: Cursor } -> Times,
    /// [`CaptureEvent`]s follow the response until the job exits. The client chooses a unique `number`, under which the
    /// capture continues after a migration.
    Capture { job: String, number: u64, snap_length: u32 } -> JobView,
    /// Starts or resumes a command in a job, or resizes the job's terminal.
    Exec { job: String, request: ExecRequest } -> ExecReply,
    /// Connects to a TCP port on a job's loopback. Responds with the job's name, and passes a socket that
    /// [carries the connection](port_forward). Without a port, it only checks that the job's ports can be forwarded.
    PortForward { job: String, port: Option<u16> } -> String,

    // Migrations and checkpoints.
    /// [`MigrationEvent`]s follow the response.
    Migrate { job: String, node: String, options: MigrationOptions } -> JobView,
    /// A dry run of [`Migrate`], which changes nothing and takes about a second.
    CheckMigration { job: String, node: String, options: MigrationOptions } -> MigrationCheck,
    /// Aborts a job's migration, and responds once the job is known to stay on its source.
    CancelMigration { job: String } -> ResolvedMove,
    /// Resolves a migration that is stuck because the store is unreachable. `gone` is the target, if the operator
    /// confirms that it is permanently down.
    ResolveMove { job: String, gone: Option<String> } -> ResolvedMove,
    /// [`DrainEvent`]s follow the response, unless it has an outcome. If the client disconnects, running migrations
    /// continue, no new ones start, and the node stays drained.
    Drain as "drain_with_options" (request: DrainRequest, options: MigrationOptions) -> DrainReport,
    /// Lists or moves a node's stopped jobs and unused volumes.
    Idle as "placement/idle" (request: IdleRequest) -> Vec<IdleItem>,
    /// Lets a node accept jobs again, and responds whether it was drained.
    Undrain { node: Option<String> } -> bool,
    /// Lists the jobs that a node's last drain moved away, and that have neither exited, nor returned, nor been moved
    /// by an operator since.
    Displaced as "placement/displaced" { node: String } -> Vec<DisplacedJob>,
    /// Why a node can't run jobs with `--tcp kernel`, if it can't.
    CheckKernelTcp as "placement/check_kernel_tcp" { node: Option<String> } -> Option<Obstacle>,
    /// [`MigrationEvent`]s follow the response. It passes a connection, on which the client acts as the target shim of
    /// a migration.
    Checkpoint { job: String, #[serde(default)] ignore_file_identity: bool } -> CheckpointBegun,
    /// Brings the files that a job has written to this node, unless the job was `started_on` another.
    FetchFiles { job: String, started_on: Option<String> } -> crate::FetchReport,
    /// Reads the state that a job's files had at its last checkpoint.
    CheckpointStorage { job: JobId } -> Option<StorageSnapshot>,
    /// Restores a job from a file; the client acts as the source shim of a migration. For `allow_stale_ms`, see
    /// [`StorageRequest::allow_stale_ms`].
    Restore as "restore_with_storage" {
        request: Box<RestoreRequest>, snapshot: StorageSnapshot, allow_stale_ms: Option<u64>
    } -> RestoreBegun,
    /// Releases the name and addresses of a job that is in a checkpoint file.
    ReleaseCheckpoint as "give_up_restore" { job: JobId } -> (),

    // Placement and balancing.
    /// Lists the labels of all nodes that have any.
    ListLabels as "placement/labels" -> BTreeMap<String, Labels>,
    /// See [`Labels::change`].
    ChangeLabels as "placement/label" { node: String, add: Vec<Label>, remove: Vec<Label> } -> Labels,
    SetBalance as "balance/set" (setting: Box<BalanceSetting>) -> (),
    /// Balances the cluster until no node has anything to move, and responds with the decisions. The policy and the
    /// limits override those of the cluster's setting.
    BalanceOnce as "balance/once" { policy: Option<PolicyName>, limits: RequestedLimits, dry_run: bool }
        -> BalanceReport,
    /// Reports each node's recent decisions.
    BalanceStatus as "balance/status" -> BalanceReport,
    /// Sets or removes the terms on which a node is lent, and responds whether it was lent before.
    Lend as "balance/lend" { node: String, loan: Option<Loan> } -> bool,

    // Volumes and the node's images.
    Volumes(request: VolumeRequest) -> VolumeList,
    /// Passes a socket that carries a tar stream.
    Archive(request: Box<archive::ArchiveRequest>) -> (),
    ListImages as "images/list" -> Vec<ImageInfo>,
    /// Looks up a name, an ID or an ID prefix.
    FindImage as "images/find" (name: String) -> Option<ImageInfo>,
    /// After the response, the client sends `()` with a stream socket, and calls `images::send` on its other end. A
    /// second response has the stored image's [`ImageInfo`].
    ReceiveImage as "images/receive" -> (),
    /// Lets containers of this node use another program's unpacked layers as an image. `id` is a SHA-256 digest of the
    /// content, such as a chain ID, and the layers are in overlayfs format, bottom first. A migration doesn't copy such
    /// an image, so the target must have borrowed it too.
    BorrowImage as "images/borrow" { id: String, layers: Vec<PathBuf> } -> (),
    RemoveImages as "images" (removal: ImageRemoval) -> Removed,

    // The network.
    /// Turns the translation of outgoing connections on or off, or only reads the setting.
    Nat as "gateways/nat" (enabled: Option<bool>) -> bool,
    /// Lists the published ports with their jobs' IDs, as last read from the store.
    Ports as "gateways/ports" -> Vec<(String, PublishedPort)>,
    /// Lists the connections that pass through a node's gateway.
    Connections as "gateways/connections" { node: String } -> Vec<GatewayConnections>,
    /// Lists the prefixes, the used addresses and the reservations.
    Addresses as "addresses/list" -> AddressList,
    /// Lists the leased blocks.
    Blocks as "addresses/blocks" -> BlockList,
    /// Reserves at most one address per family. A free address is picked for each missing family.
    Reserve as "addresses/reserve" { name: String, addresses: Vec<IpAddr> } -> ReservationView,
    ReleaseReservation as "addresses/release_reservation" { name: String } -> ReservationView,
    ReleaseBlock as "addresses/release_block" { block: IpNet } -> BlockView,
    /// Responds with all the cluster's prefixes.
    AddPrefix as "addresses/add_prefix" { net: IpNet } -> Vec<PrefixView>,
    /// Removes a prefix of which no address is in use or reserved, and responds with the remaining ones.
    RemovePrefix as "addresses/remove_prefix" { net: IpNet } -> Vec<PrefixView>,

    // Membership. The requests about join tokens need a node that has the CA key.
    /// Removes a node and releases its blocks. With `gone`, the operator confirms that none of its jobs still runs.
    ForgetNode as "addresses/forget_node" { node: String, gone: bool } -> ForgottenNode,
    /// `replaces` is the existing node that the joining machine replaces.
    CreateToken as "membership/make_token" { valid_s: u64, replaces: Option<String> } -> NewToken,
    /// Lists the valid join tokens.
    Tokens as "membership/tokens" -> Vec<TokenView>,
    RevokeToken as "membership/withdraw_token" { id: String } -> (),
    /// Expels a node and revokes its key.
    Expel as "membership/expel" { node: String } -> Expelled,
    /// Issues a certificate to each node, and then rejects peers without one. With `without_absent`, it proceeds even
    /// if some nodes are unreachable.
    Secure as "membership/secure" { without_absent: bool } -> Secured,

    // The cluster store.
    /// Checks the records for consistency. With `repair`, it releases leaked addresses and names.
    CheckStore as "addresses/check" { repair: bool } -> CheckReport,
    /// Migrates the embedded store to the etcd at this URL.
    MigrateStore as "migrate_directory" { to: String } -> StoreMigrationReport,
    BackUp as "backup" -> Backup,
    /// Serves the embedded store from the node's backup of it. It is refused if another node than `from` has served it.
    TakeOverStore as "placement/take_over_store" { from: Option<String> } -> StoreTakeover,
    /// Lists the cluster's single points of failure.
    SinglePoints as "placement/single_points" -> Vec<SinglePoint>,

    // From a shim, about its job. `job` is the full ID.
    /// Reads the job's owner from the store.
    Owner { job: JobId } -> Option<JobOwner>,
    /// Has no response. The actual request follows on the connection at any time, so that a [`Transfer`] needs no new
    /// connection during the pause.
    Hold -> (),
    /// Swaps the job's owner from (`from_node`, `from_epoch`) to (`to_node`, `from_epoch + 1`). After an abort, the
    /// source names itself as `to_node`, to fence the target off. `home` is the job's home node afterwards, if that is
    /// not `to_node`. It may be repeated after [`TransferReply::Unknown`]: a transfer that was already applied has won.
    Transfer { job: JobId, from_epoch: u64, from_node: String, to_node: String, home: Option<String> }
        -> TransferReply,
    /// Like a [`Transfer`] from the source to itself, after the target has promised never to run the job. It also
    /// succeeds if the target has become the owner.
    Reclaim { job: JobId, from_epoch: u64, home: Option<String> } -> TransferReply,
    /// Opens an additional connection to the other shim of the migration, and passes it with its key and its peer. The
    /// error is [`NotFound`](ErrorKind::NotFound) if that node has no shim for the job.
    OpenChannel { job: JobId, node: String, channel: Channel } -> (Option<LinkKey>, Option<Fingerprint>),
    /// Copies another round of the job's files after a long pre-copy of memory. Responds with its duration and bytes.
    MoreFiles { job: JobId } -> Option<(Duration, u64)>,
    /// The bytes that the connections for the job's files have carried.
    FilesProgress as "volumes/progress" { job: JobId } -> u64,
    /// Copies the last round of the paused job's files, and responds once they are durable on the target.
    LastFiles { job: JobId } -> (),
    /// As [`LastFiles`], for a job that uses files which its [`FilePlan`] lacks. No obstacle means that the target has
    /// them.
    LateFiles { job: JobId, files: Vec<HeldFile> } -> Vec<Obstacle>,
    /// Records the job's new version, so that later starts use it.
    Upgraded { job: JobId, change: VersionChange } -> (),
    /// Sent after `exit.json` was written. The daemon also detects the exit without it.
    JobExited { job: JobId, exit: Exit } -> (),
}
