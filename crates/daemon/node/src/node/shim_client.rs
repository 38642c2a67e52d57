//! The requests to a job's shim that have a single response, each with its type.
//!
//! All fail with [`ErrorKind::Unavailable`] if the shim doesn't respond, or with the error in its response.
//!
//! A shim outlives upgrades of its daemon, so it may be too old for this release. Its job must not suffer from that:
//! the shim still gets the requests that keep the job running, reachable and listed, or that signal it. All others are
//! refused by [`ShimClient::require_supported`], before they are sent.

use std::io;
use std::time::Duration;

use api::added_containers::ContainerAction;
use api::sockets::SocketDescription;
use api::upgrade::{UpgradeOptions, UpgradeStatus};
use api::{
    ApiError, ErrorKind, FilePlan, JobNetwork, Lease, Limits, LinkQuality, MigrationLimits, Prediction, Reply,
    ShimRequest, ShimStatus, Survey, frame,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::registry::LocalJob;
use crate::release::{self, OutdatedShim};
use crate::task::boxed;

/// Timeout of an ordinary request.
pub const SHIM_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a request for which the shim may mount file systems, start a container, or scan all processes and file
/// descriptors of its job.
const WORK_TIMEOUT: Duration = Duration::from_secs(60);

type Response<T> = Result<T, ApiError>;

/// Sends requests to one shim. [`ShimRequest`] describes them.
#[derive(Clone, Copy)]
pub struct ShimClient<'a>(&'a LocalJob);

impl LocalJob {
    /// The client of the job's shim.
    pub fn shim(&self) -> ShimClient<'_> {
        ShimClient(self)
    }
}

/// The version of a shim. Only the first release doesn't report it.
pub fn shim_version(status: &ShimStatus) -> &str {
    status.release.as_deref().unwrap_or("0.1.0")
}

impl ShimClient<'_> {
    #[boxed]
    pub async fn status(&self) -> Response<ShimStatus> {
        self.request(&ShimRequest::Status).await
    }

    #[boxed]
    pub async fn inspect(&self) -> Response<Value> {
        self.request(&ShimRequest::Inspect).await
    }

    #[boxed]
    pub async fn sockets(&self) -> Response<Vec<SocketDescription>> {
        self.request(&ShimRequest::Sockets).await
    }

    #[boxed]
    pub async fn kill(&self, signal: i32) -> Response<()> {
        self.request(&ShimRequest::Kill { signal }).await
    }

    #[boxed]
    pub async fn repair_links(&self, announce: bool) -> Response<()> {
        self.request(&ShimRequest::RepairLinks { announce }).await
    }

    #[boxed]
    pub async fn give_up_addresses(&self) -> Response<()> {
        self.request(&ShimRequest::GiveUpAddresses).await
    }

    #[boxed]
    pub async fn lease(&self) -> Response<Lease> {
        self.request(&ShimRequest::GetLease).await
    }

    #[boxed]
    pub async fn set_lease(&self, lease: Lease) -> Response<Lease> {
        self.request(&ShimRequest::SetLease(lease)).await
    }

    #[boxed]
    pub async fn rebind(&self) -> Response<()> {
        self.request_if_supported(&api::ShimRequest::Rebind).await
    }

    /// Acts on the added container with this name, or on the first one.
    #[boxed]
    pub async fn container(&self, name: Option<&str>, action: ContainerAction) -> Response<()> {
        self.request_within(WORK_TIMEOUT, &ShimRequest::Container { name: name.map(str::to_owned), action }).await
    }

    #[boxed]
    pub async fn set_limits(&self, limits: Limits) -> Response<()> {
        self.request_if_supported(&ShimRequest::SetLimits(limits)).await
    }

    #[boxed]
    pub async fn set_network_policy(&self, policy: api::NetworkPolicy) -> Response<()> {
        self.request_if_supported(&api::ShimRequest::SetNetworkPolicy(policy)).await
    }

    #[boxed]
    pub async fn connections(&self) -> Response<Option<u64>> {
        self.request_within(WORK_TIMEOUT, &ShimRequest::Connections).await
    }

    #[boxed]
    pub async fn add_notice(&self, line: String) -> Response<()> {
        self.request(&api::ShimRequest::Notice(line)).await
    }

    #[boxed]
    pub async fn file_record(&self, after: u64, is_new_pass: bool) -> Response<api::FileRecordPage> {
        self.request_within(WORK_TIMEOUT, &ShimRequest::FileRecord { after, is_new_pass }).await
    }

    #[boxed]
    pub async fn note_files(&self, paths: Vec<api::FilePath>) -> Response<()> {
        self.request(&ShimRequest::NoteFiles(paths)).await
    }

    #[boxed]
    pub async fn socket_memory(&self) -> Response<u64> {
        self.request(&api::ShimRequest::SocketMemory).await
    }

    #[boxed]
    pub async fn network(&self) -> Response<JobNetwork> {
        self.request_within(WORK_TIMEOUT, &ShimRequest::Network).await
    }

    #[boxed]
    pub async fn survey(&self, plan: FilePlan) -> Response<Survey> {
        self.request_if_supported(&ShimRequest::Survey(plan)).await
    }

    #[boxed]
    pub async fn predict(&self, link: LinkQuality, limits: MigrationLimits) -> Response<Prediction> {
        self.request_if_supported(&ShimRequest::Predict { link, limits }).await
    }

    #[boxed]
    pub async fn cancel_departure(&self) -> Response<()> {
        self.request_within(WORK_TIMEOUT, &ShimRequest::CancelDeparture).await
    }

    #[boxed]
    pub async fn begin_upgrade(&self, options: UpgradeOptions) -> Response<UpgradeStatus> {
        self.request_if_supported(&ShimRequest::BeginUpgrade(Box::new(options))).await
    }

    #[boxed]
    pub async fn follow_upgrade(&self, seen: UpgradeStatus) -> Response<UpgradeStatus> {
        self.request_if_supported(&ShimRequest::FollowUpgrade(Box::new(seen))).await
    }

    /// Passes on a client's query without parsing it.
    #[boxed]
    pub async fn forward(&self, query: &Value) -> Response<Value> {
        self.require_supported().await?;
        self.request(query).await
    }

    /// Refuses a shim that is older than the previous release. One that doesn't respond passes, so that the caller's
    /// own request reports that.
    #[boxed]
    pub async fn require_supported(&self) -> Result<(), OutdatedShim> {
        let job = self.0;
        let version = match job.shim_version.get() {
            Some(version) => version,
            None => {
                let reported = job.report.lock().clone();
                let report = match reported {
                    Some(report) => Ok(report),
                    None => self.status().await,
                };
                let Ok(report) = report else { return Ok(()) };
                job.shim_version.get_or_init(|| shim_version(&report).to_owned())
            }
        };
        if release::is_supported(version) {
            return Ok(());
        }
        Err(OutdatedShim {
            job: job.file.spec.name.clone(),
            node: job.file.node.name.clone(),
            version: version.clone(),
        })
    }

    async fn request<R: DeserializeOwned>(&self, request: &impl Serialize) -> Response<R> {
        self.request_within(SHIM_TIMEOUT, request).await
    }

    async fn request_within<R: DeserializeOwned>(&self, timeout: Duration, request: &impl Serialize) -> Response<R> {
        let body = self.exchange(timeout, frame::encode(request)).await?;
        frame::decode::<Reply<R>>(body.as_ref()).map_err(|error| self.unavailable(&error.to_string()))?.into()
    }

    async fn request_if_supported<R: DeserializeOwned>(&self, request: &impl Serialize) -> Response<R> {
        self.require_supported().await?;
        self.request_within(WORK_TIMEOUT, request).await
    }

    /// Sends an encoded request, and returns the body of its response.
    async fn exchange(&self, timeout: Duration, request: io::Result<Vec<u8>>) -> Response<impl AsRef<[u8]>> {
        let exchange = async { api::Connection::connect(&self.0.paths.socket()).await?.exchange(&request?).await };
        match tokio::time::timeout(timeout, exchange).await {
            Ok(response) => response.map_err(|error| self.unavailable(&error.to_string())),
            Err(_) => Err(self.unavailable(&format!("no response within {} s", timeout.as_secs()))),
        }
    }

    fn unavailable(&self, reason: &str) -> ApiError {
        ApiError::new(ErrorKind::Unavailable, format!("the shim of job {} does not respond: {reason}", self.0.label()))
            .hint(format!("see {}", self.0.paths.shim_log().display()))
    }
}
