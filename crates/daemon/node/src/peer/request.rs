//! The requests between daemons, each with the type of its response.
//!
//! A request is a struct for its sender, and a variant of [`PeerRequest`] on the wire. The serialized names are part of
//! the format. `id` is a job's full ID, and "that node" is the receiver.

use api::exec::{ExecReply, ExecRequest};
use api::stats::ClusterStats;
use api::upgrade::{UpgradeOptions, UpgradeStatus};
use api::{
    BalanceSetting, Bind, CopyView, Finding, HistoryQuery, ImageRef, JobDefinition, JobInspection, JobStorage, JobView,
    LifecycleReport, LifecycleRequest, MigrationCheck, MigrationOptions, MigrationRecord, NodeAddress, NodeBalance,
    Obstacle, PartId, Recovery, Reply, StorageSnapshot, StoreMigrationReport,
};
use balance::balancer::RoomRequest;
use balance::gossip::wire::WireMessage;
use cluster_addr::store::Revision;
use cluster_addr::{JobId, JobRecord, VolumeRecord};
use host::job_log::{Cursor, Times};
use identity::request::CertificateRequest;
use lifecycle::copies::Rank;
use lifecycle::lease::Term;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use serde_json::Value;

use super::protocol::backup::{BackupQuery, BackupResponse, StoreProbe};
use super::protocol::monitor::{Page, Position};
use super::protocol::paths::{Nonce, ProbeKind};
use super::protocol::placement::{self, PlacementQuery};
use super::protocol::storage::{BindChanges, Deletion, KeptCopy, Options, OriginState, SentBind, Verdict};
use super::protocol::{
    Admission, Arriving, Begun, EchoProbe, EtcdEndpoint, GatewayHealth, MoveOffer, NodeProperties, OfferResponse, Pong,
    RestoreRecord, StoreRequest, jobs,
};
use crate::topology::NodeLinks;

/// A request whose response is a [`Reply`].
pub trait Request: Into<PeerRequest> {
    type Response: Serialize + DeserializeOwned;
}

/// Declares an enum, and a struct that implements [`Request`] for each variant before `..`. `$wrap` turns the enum into
/// a [`PeerRequest`].
macro_rules! requests {
    (enum $set:ident in $wrap:path {
        $($(#[$doc:meta])* $name:ident $(as $wire:literal)?
            $({ $($(#[$attribute:meta])* $field:ident: $type:ty),* })? $(($($item:ident: $item_type:ty),*))?
            -> $response:ty,)*
        $(.. $($others:tt)*)?
    }) => {
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum $set {
            $($(#[serde(rename = $wire)])? $name $({ $($(#[$attribute])* $field: $type),* })? $(($($item_type),*))?,)*
            $($($others)*)?
        }
        $(
            requests!(@struct $(#[$doc])* $name $({ $(pub $field: $type),* })? $(($(pub $item_type),*);)?);

            impl Request for $name {
                type Response = $response;
            }

            impl From<$name> for PeerRequest {
                fn from($name $({ $($field),* })? $(($($item),*))?: $name) -> Self {
                    $wrap($set::$name $({ $($field),* })? $(($($item),*))?)
                }
            }
        )*
    };
    (@struct $(#[$doc:meta])* $name:ident) => { requests!(@struct $(#[$doc])* $name;); };
    (@struct $(#[$doc:meta])* $name:ident $($body:tt)+) => { $(#[$doc])* #[derive(Clone)] pub struct $name $($body)+ };
}

requests!(enum PeerRequest in std::convert::identity {
    Ping -> Pong,
    /// Exchanges load information.
    Gossip(message: WireMessage) -> WireMessage,
    /// The load of that node alone.
    LocalStats -> ClusterStats,
    /// Whether that node would take a job, and its load.
    Placement(query: PlacementQuery) -> Option<placement::Response>,
    /// Applies the store's NAT setting and published ports.
    SyncGateway -> GatewayHealth,
    /// Runs `migd doctor` on that node.
    Doctor -> Vec<Finding>,
    /// That node connects back to `from`, and echoes `padding`, which tests the path MTU.
    Compare { from: NodeAddress, padding: String } -> NodeProperties,
    /// Whether a reply to this probe arrives at that node within a second.
    WatchEcho(probe: EchoProbe) -> bool,

    /// A certificate, or the nodes that can issue one. Allowed without a client certificate.
    Certify(request: CertificateRequest) -> identity::request::Admission,
    /// The IDs among `jobs` whose names and addresses were released. Sent by an expelled node, with its key in
    /// hexadecimal and without a client certificate.
    Released { key: String, jobs: Vec<JobId> } -> Vec<JobId>,
    /// The content of the CA key file. Only for nodes with a store replica.
    CaKey as "authority" -> String,
    /// Starts the first etcd member of a replicated store. Only for the node that serves the embedded store.
    FoundStore -> (),
    /// Which node keeps the backup of that node's embedded store. Only that node gets the backup and the CA key.
    StoreBackup(query: BackupQuery) -> BackupResponse,
    /// Whether that node reaches the store.
    ProbeStore -> StoreProbe,
    /// The store's latest restore. Sent by an expelled node, as [`Released`] is.
    LastRestore { key: String } -> Option<RestoreRecord>,
    /// Migrates that node's embedded store to an etcd URL.
    MigrateStore as "migrate_directory" { to: String } -> StoreMigrationReport,

    /// Starts a job. It gets the addresses in the record, which is that of a job that has exited.
    Run as "run_defined" (definition: Box<JobDefinition>, former: Option<JobRecord>) -> JobView,
    /// The running and exited jobs on that node.
    LocalJobs -> Vec<JobView>,
    Inspect { id: JobId } -> JobInspection,
    /// Forwards an [`api::ShimRequest`] without parsing it.
    Ask { id: JobId, question: Value } -> Value,
    Kill { id: PartId, signal: i32 } -> (),
    Remove { id: JobId } -> (),
    /// Makes the node compare its jobs with the store. It watches only their claims.
    Sweep -> (),
    Lifecycle { id: JobId, request: LifecycleRequest } -> LifecycleReport,
    /// Responds with [`api::upgrade::UpgradeBegun::status`].
    Upgrade { id: JobId, options: Box<UpgradeOptions> } -> Result<UpgradeStatus, api::ApiError>,
    /// Waits until the job's name is free, if the job is about to exit.
    AwaitRelease { id: JobId } -> (),
    /// The offset in the job's output where its last lines begin.
    TailOffset { id: PartId, lines: u64 } -> u64,
    LogTimes { id: PartId, from: Cursor } -> Times,

    /// A dry run of [`Migrate`].
    CheckMigration { id: JobId, node: String, options: MigrationOptions } -> MigrationCheck,
    /// As [`CheckMigration`], with a prediction.
    PredictMigration { id: JobId, node: String, options: MigrationOptions } -> MigrationCheck,
    /// Whether that node would accept a job with this encoded `checkpoint::Offer`. Changes nothing.
    Admit(offer: Box<MoveOffer>, needs: ByteBuf) -> Admission,
    /// Aborts the job's migration from that node.
    CancelMigration { id: JobId } -> (),
    /// Whether a job that migrated to that node has started running there at this epoch.
    HasBegun as "begun" { id: JobId, epoch: u64 } -> Begun,
    /// As [`HasBegun`]. If the job has not started yet, that node promises never to start it.
    Withdraw { id: JobId, epoch: u64 } -> Begun,
    /// Resolves a stuck migration from that node, and names the node on which the job then runs. `gone` is the target,
    /// if the operator asserts that it is permanently down.
    ResolveMove { id: JobId, gone: Option<String> } -> String,
    /// The state of a job's files when it was last paused for a checkpoint.
    CheckpointStorage { id: JobId } -> Option<StorageSnapshot>,
    /// Fetches the volumes of a checkpointed job, and verifies that its files are unchanged.
    PrepareRestore { id: JobId, snapshot: StorageSnapshot, allow_stale_ms: Option<u64> } -> JobStorage,

    /// Sends an image to the requesting node, and returns the bytes sent.
    SendImage { image: ImageRef, to: NodeAddress } -> u64,
    /// Sends the current copy of the volume with this ID to the requesting node. No obstacle means success.
    SendVolume { id: String, to: NodeAddress } -> Vec<Obstacle>,
    /// Sends the files in the record of a checkpointed job to the requesting node. Release 0.5 lacks this and the next.
    SendRecorded { id: JobId, storage: JobStorage, record: api::FileRecordPage, to: NodeAddress } -> (),
    /// Copies the files that a job has written to the requesting node, and returns how many have changed there.
    SendResults { id: JobId, to: NodeAddress } -> u64,
    /// That node's copy of each volume.
    Copies { volumes: Vec<VolumeRecord> } -> Vec<Reply<Option<CopyView>>>,

    // After the response, each of the following dedicates the connection to something else.
    /// `AttachEvent`s, and `AttachInput` in the other direction. Without `follow`, `tail` is a number of lines.
    Attach { id: PartId, from_offset: u64, follow: bool, tail: Option<u64>, input: bool } -> (),
    /// The `CaptureEvent`s of the capture with this number.
    Capture { id: JobId, number: u64, snap_length: u32 } -> (),
    /// The chunks of [`api::port_forward`]. Without a port, that node only checks that it can forward the job's ports.
    PortForward { id: JobId, port: Option<u16> } -> (),
    /// The frames of [`api::exec`].
    Exec { id: PartId, request: ExecRequest } -> ExecReply,
    /// The `MigrationEvent`s of a migration to `node`.
    Migrate { id: JobId, node: String, options: MigrationOptions } -> (),
    /// The `MigrationEvent`s of a checkpoint, whose client waits on the requesting node with this ticket.
    Checkpoint { id: JobId, to: NodeAddress, ticket: u64, #[serde(default)] ignore_file_identity: bool } -> (),
    /// A checkpoint, from the job's shim to the client with this ticket.
    File { ticket: u64 } -> (),
    /// A migration between the shims, if the offer is accepted.
    Offer as "move_offer" (offer: Box<MoveOffer>) -> OfferResponse,
    /// An additional connection between the shims.
    Channel { id: JobId, from: String, channel: api::Channel } -> (),
    /// The relay connection to the job's home node. `epoch` is that at the start of the migration.
    Relay as "line" { id: JobId, from: NodeAddress, epoch: u64 } -> (),
    /// A `volumes::transfer`.
    Storage(arriving: Arriving) -> (),
    /// A `volumes::transfer` that keeps a standby copy of the volumes with these IDs.
    Standby { id: JobId, from: String, volumes: Vec<String>, records: Vec<VolumeRecord> } -> (),
    /// The frames of [`api::archive`].
    Archive(request: Box<api::archive::ArchiveRequest>) -> (),
    /// An `images::send`.
    Image -> (),
    /// A measurement of the link.
    Probe -> (),
    /// That node's etcd member.
    Replica { #[serde(rename = "door")] endpoint: EtcdEndpoint } -> (),
    ..
    Balancer(BalancerRequest),
    Bind(BindRequest),
    Copy(CopyRequest),
    Job(JobRequest),
    Monitor(MonitorRequest),
    Path(PathRequest),

    /// The response is a `StoreReply`.
    #[serde(rename = "directory")]
    Store(StoreRequest),
    /// The response is a `Result<(), StoreError>`, then a stream of `cluster_addr::store::Change`.
    Watch { prefix: String, after: Revision },
    /// As `Store`, for a replicated store, whose revisions are unrelated to those of the embedded store.
    #[serde(rename = "shared_directory")]
    ReplicatedStore(StoreRequest),
    #[serde(rename = "shared_watch")]
    ReplicatedWatch { prefix: String, after: Revision },
});

requests!(enum BalancerRequest in PeerRequest::Balancer {
    /// Reserves room for a job, or responds with the reason why not.
    ClaimRoom as "claim" (claim: Box<RoomRequest>) -> Option<String>,
    ReleaseRoom as "release" { id: String, has_arrived: bool } -> (),
    BalancerStatus as "status" -> NodeBalance,
    /// Responds once that node has nothing more to move under this setting.
    BalanceOnce as "once" (setting: Box<BalanceSetting>) -> NodeBalance,
});

requests!(enum BindRequest in PeerRequest::Bind {
    /// Sends the bind's copy on that node, or else its origin, to a new scratch directory of the requesting node,
    /// unless it has this fingerprint.
    SendBind { bind: Box<Bind>, to: NodeAddress, copy: String, fingerprint: Option<u64> } -> SentBind,
    /// That node, the origin, sends the entries in which it differs from the bind's copy to a new scratch directory of the
    /// requesting node, unless it is still in the `known` state. `modified_ms` is the earliest mtime of an emptied origin.
    SendBindChanges { bind: Box<Bind>, to: NodeAddress, copy: String, known: Option<OriginState>, modified_ms: u64 }
        -> BindChanges,
    /// The name of that node's latest copy.
    FindBind(bind: Box<Bind>) -> Option<String>,
    /// That node gets copies of a job's read-only binds from the requesting node.
    KeepBinds { id: JobId, storage: Box<JobStorage>, from: String } -> (),
    /// That node, the origin, gets the requesting node's copy of a writable file, and stores it.
    WriteBack { bind: Box<Bind>, from: String } -> (),
    /// That node, the origin, gets a writable file back from whichever node has it.
    ReclaimFile { bind: Box<Bind>, allow_stale_ms: Option<u64> } -> (),
    /// That node writes back its copies of the bind with this ID that no job uses. `saved` is a checkpoint's.
    ReturnFile { id: String, saved: Option<Box<Bind>> } -> (),
});

requests!(enum CopyRequest in PeerRequest::Copy {
    /// Responds in the order of the volumes.
    DeleteCopies(volumes: Vec<VolumeRecord>, which: Deletion, options: Options) -> Vec<Reply<Verdict>>,
    /// Whether this writable layer is left over from an upgrade of its job, which is on that node.
    IsUnused(layer: VolumeRecord) -> bool,
    /// That node fetches the current copy of the volume with this ID.
    FetchVolume(id: String) -> (),
    /// See [`api::IdleRequest::RecoverVolume`].
    RecoverVolume { id: String, allow_stale_ms: u64 } -> (),
    /// See [`api::IdleRequest::MoveReplica`].
    MoveReplica(to: Vec<String>) -> (),
    /// Grows that node's current copy of the volume with this ID.
    ResizeVolume { id: String, size_bytes: u64 } -> VolumeRecord,
    /// The rank of that node's copy, if it is the current one.
    RankCopy(volume: VolumeRecord) -> Option<Rank>,
    /// The copies of the volumes with these IDs that that node has set aside.
    FindKept(volumes: Vec<String>) -> Vec<KeptCopy>,
    /// Makes such copies the current ones, and responds with the new names of the current ones that that node has had.
    Revert(copies: Vec<KeptCopy>) -> Vec<String>,
});

requests!(enum JobRequest in PeerRequest::Job {
    /// Hands a job that doesn't run to node `to`.
    Relocate { id: JobId, to: String } -> (),
    /// Responds once that node holds the job.
    Receive(offer: Box<jobs::Offer>) -> (),
    /// The files of a job's log.
    ReadLog(id: JobId) -> Vec<ByteBuf>,
    /// Starts the job that replaces a lost one.
    Replace(definition: Box<JobDefinition>, recovery: Recovery) -> JobView,
    /// As [`Replace`], unless the lost job was stopped.
    FailOver(definition: Box<JobDefinition>) -> JobView,
    /// Whether that node could start the job's replacement, given its volumes. Changes nothing.
    CheckFailover(definition: Box<JobDefinition>) -> (),
    /// That node begins a term as the witness of a job on the requesting node.
    Enlist { from: String } -> Term,
    /// For each term, whether that node extends its promise not to declare the job lost.
    RenewAll { from: String, terms: Vec<Term> } -> Vec<bool>,
    /// As [`RenewAll`], with a node of release 0.5.
    Renew { from: String, term: Term } -> bool,
});

requests!(enum MonitorRequest in PeerRequest::Monitor {
    History(query: HistoryQuery) -> Vec<MigrationRecord>,
    /// Adds a record to the history of the migration's target.
    KeepRecord as "keep" (record: Box<MigrationRecord>) -> (),
    /// With `wait`, responds only once there is an event.
    Events { from: Position, wait: bool } -> Page,
});

requests!(enum PathRequest in PeerRequest::Path {
    /// Whether that node could send the probe, for which the requesting node listens.
    ProbePath as "probe" { from: String, kind: ProbeKind, nonce: Nonce } -> bool,
    /// Applies the requesting node's changed links.
    Announce { from: String, links: NodeLinks } -> (),
    /// That node runs its entry hook and becomes the entry node.
    TakeEntry { from: String } -> (),
});

impl PeerRequest {
    /// Whether it only reads a job's state. Clients poll with such requests.
    pub(super) fn is_job_report(&self) -> bool {
        matches!(self, Self::Lifecycle { request: LifecycleRequest::Report | LifecycleRequest::Describe, .. })
    }
}

impl PathRequest {
    /// The name of the requesting node.
    pub fn sender(&self) -> &String {
        let (Self::ProbePath { from, .. } | Self::Announce { from, .. } | Self::TakeEntry { from }) = self;
        from
    }
}
