//! Encodes and decodes the large messages and files.
//!
//! A generic call compiles the serde code of a type, and of every type in it, in the calling crate. These functions are
//! not generic, so the types that they share are compiled once.

use std::{fs, io};

use host::paths::JobPaths;

use crate::jobs::mounts::MountRequest;
use crate::jobs::upgrade::UpgradeRequest;
use crate::migration::DepartureRequest;
use crate::process::exec::ShimExecRequest;
use crate::process::health::HealthRequest;
use crate::process::job::JobFile;
use crate::process::lease::LeaseRequest;
use crate::process::pause::PauseRequest;
use crate::requests::daemon::DaemonRequest;
use crate::requests::port_forward::ForwardRequest;
use crate::requests::shim::ShimRequest;
use crate::wire::frame;

impl DaemonRequest {
    /// Encodes the request as a frame.
    ///
    /// # Errors
    /// As [`frame::encode`].
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        frame::encode(self)
    }

    /// Decodes the body of a frame.
    ///
    /// # Errors
    /// As [`frame::decode`].
    pub fn decode(body: &[u8]) -> io::Result<Self> {
        frame::decode(body)
    }
}

impl JobFile {
    /// Reads the file from a job's directory.
    ///
    /// # Errors
    /// The file is missing or unreadable.
    pub fn read(job: &JobPaths) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(job.spec())?)?)
    }
}

/// The first frame on a connection to a shim.
pub enum AnyShimRequest {
    /// A request about the job.
    General(ShimRequest),
    /// A request about a migration to another node.
    Departure(DepartureRequest),
    /// A request about the job's health.
    Health(HealthRequest),
    /// A request for a connection to the job's loopback.
    Forward(ForwardRequest),
    /// A request about an additional command.
    Exec(ShimExecRequest),
    /// A request about a new version of the job.
    Upgrade(UpgradeRequest),
    /// A request about the job's lease.
    Lease(LeaseRequest),
    /// A request to pause the job.
    Pause(PauseRequest),
    /// A request about the job's mounts.
    Mount(MountRequest),
    /// A request for a measurement.
    Usage(crate::jobs::stats::UsageRequest),
    /// A request about one of the job's containers.
    Container(crate::jobs::added_containers::ContainerRequest),
    /// A request about the job's network policy.
    Policy(crate::PolicyRequest),
    /// A request about the job's log.
    Log(crate::LogRequest),
}

impl AnyShimRequest {
    /// Decodes the body of a frame, which holds the inner request without a tag.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if it is none of the requests.
    pub fn decode(body: &[u8]) -> io::Result<Self> {
        (frame::decode(body).map(Self::General))
            .or_else(|_| frame::decode(body).map(Self::Departure))
            .or_else(|_| frame::decode(body).map(Self::Health))
            .or_else(|_| frame::decode(body).map(Self::Forward))
            .or_else(|_| frame::decode(body).map(Self::Exec))
            .or_else(|_| frame::decode(body).map(Self::Upgrade))
            .or_else(|_| frame::decode(body).map(Self::Lease))
            .or_else(|_| frame::decode(body).map(Self::Pause))
            .or_else(|_| frame::decode(body).map(Self::Mount))
            .or_else(|_| frame::decode(body).map(Self::Container))
            .or_else(|_| frame::decode(body).map(Self::Policy))
            .or_else(|_| frame::decode(body).map(Self::Usage))
            .or_else(|_| frame::decode(body).map(Self::Log))
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "unknown or malformed request"))
    }
}
