//! The image of a job's network, which is transferred in a migration.

pub(crate) mod preview;

use std::io;
use std::time::{Duration, Instant};

use crate::bridge::BridgeImage;
use crate::bridge::data::delegation::ThreadsImage;
use crate::capture::CaptureImage;
use crate::edge::EdgeImage;
use crate::home::{HomeConnection, Packet, RemoteStackImage};
use crate::resolver::ResolverImage;
use crate::stack::InnerImage;

/// The saved state of a job's network: the stacks, the bridge and the packet captures.
#[derive(Clone, Debug)]
pub struct NetImage {
    /// The job's TCP stack. `None` if the sockets are home-routed.
    pub stack: Option<Box<netstack::StackImage>>,
    /// The state of home-routed sockets, if the stack stays on the home node.
    pub away: Option<RemoteStackImage>,
    /// The stacks of nested network namespaces that programs have created.
    pub inner: Vec<InnerImage>,
    /// The programs' sockets, with the data queued in their pairs.
    pub bridge: BridgeImage,
    /// The job's pending DNS queries.
    pub(crate) resolver: ResolverImage,
    /// The job's rules and translated flows.
    pub(crate) edge: EdgeImage,
    pub(crate) threads: ThreadsImage,
    /// Running packet captures.
    pub recordings: Vec<CaptureImage>,
    /// The numbered non-TCP packets that the former home node buffered for the process's kernel. They aren't encoded.
    pub packets: Vec<(u64, Packet)>,
}

impl NetImage {
    /// Completes the image of a job that returns to its home node with the image of that home.
    pub fn take_sockets_from(&mut self, home: NetImage) {
        (self.stack, self.packets, self.edge.flows) = (home.stack, home.packets, home.edge.flows);
    }

    /// Completes the image of a home-routed job with the sockets from its home node, which freezes them for the owner
    /// with `epoch`. `on_progress` is called whenever a part has arrived, and ends the fetch by failing.
    pub fn fetch_stack(
        &mut self,
        home: &HomeConnection,
        epoch: u64,
        stall_timeout: Duration,
        on_progress: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let packet = self.away.as_ref().map_or(0, RemoteStackImage::packet);
        let (stack, packets, flows) = home.fetch(epoch, packet, stall_timeout, on_progress)?;
        (self.stack, self.packets, self.edge.flows) = (Some(Box::new(stack)), packets, flows);
        Ok(())
    }

    /// Encodes the image. Being non-generic, the encoder is compiled once, with this crate's optimisation level.
    ///
    /// # Errors
    /// A value can't be encoded.
    pub fn to_bytes(&self) -> Result<Vec<u8>, codec::Error> {
        self.encode_before(None)
    }

    /// Encodes the image, unless `deadline` passes first.
    ///
    /// # Errors
    /// As [`codec::encode_before`].
    pub fn encode_before(&self, deadline: Option<Instant>) -> Result<Vec<u8>, codec::Error> {
        codec::encode_before(self, deadline)
    }

    /// Decodes the output of [`NetImage::to_bytes`].
    ///
    /// # Errors
    /// The bytes aren't a valid image.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, codec::Error> {
        codec::from_slice(bytes)
    }
}
