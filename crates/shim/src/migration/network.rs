//! Rebuilds the job's network and standard streams on the target. Some parts are prepared during pre-copy, and the rest
//! is built from the images during the pause.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use checkpoint::{ExternalKey, Preview};
use netplane::{Arrival, HomeConnection, NetConfig, NetImage, NetPlane, RelayStats, SocketKey};
use node_net::links::Links;
use rustix::net::sockopt::{set_socket_linger, socket_linger};

use super::sections::OutputCopy;
use super::stats::Steps;
use super::{SocketsOffer, error_chain, undecodable};
use crate::Shared;
use crate::stdio::{Stdio, StdioImage};

/// How long a home node may send nothing of the stack's image while the job is paused.
const FETCH_TIMEOUT: Duration = Duration::from_secs(8);

/// Called whenever a part of that image has arrived. An error ends the fetch.
pub type OnProgress<'a> = &'a mut dyn FnMut() -> io::Result<()>;

/// The location of the job's sockets at the start of the pause.
pub enum Origin<'a> {
    /// On the source, which sends them.
    Source,
    /// In this plane: the process returns to its home node.
    Here(&'a NetPlane),
    /// On a home node that keeps them.
    Home { node: String, relay: HomeConnection },
    /// On a home node that transfers them to this node.
    Former { node: String, relay: HomeConnection },
}

impl<'a> Origin<'a> {
    /// Determines the origin from the source's offer. `relay` leads to the home node, and `plane` is set if this node
    /// is the home.
    ///
    /// # Errors
    /// A required relay connection is missing.
    pub fn new(
        offer: SocketsOffer,
        source: &str,
        here: &str,
        relay: Option<HomeConnection>,
        plane: Option<&'a NetPlane>,
    ) -> anyhow::Result<Origin<'a>> {
        let SocketsOffer { at: node, sockets_stay } = offer;
        let is_elsewhere = node != here && (sockets_stay || node != source);
        match (plane, relay) {
            (_, None) if is_elsewhere => {
                anyhow::bail!("there is no relay connection to node {node}, which has the job's sockets")
            }
            (Some(plane), _) => Ok(Origin::Here(plane)),
            (None, Some(relay)) if sockets_stay => Ok(Origin::Home { node, relay }),
            (None, Some(relay)) => Ok(Origin::Former { node, relay }),
            (None, None) => Ok(Origin::Source),
        }
    }
}

/// Everything needed to build the job's network, except its image.
pub struct Parts<'a> {
    pub config: NetConfig,
    pub links: Links,
    pub tun: OwnedFd,
    pub listener: OwnedFd,
    pub arrival: Arrival,
    pub output: OutputCopy,
    pub origin: Origin<'a>,
}

/// The fds to install in the restored processes: standard streams and sockets.
pub struct ProgramEnds {
    pub streams: BTreeMap<u8, OwnedFd>,
    pub sockets: BTreeMap<SocketKey, OwnedFd>,
}

impl Parts<'_> {
    /// Creates sockets and installs them in the processes, during pre-copy.
    pub fn make_sockets(&mut self, preview: &Preview, tree: &mut checkpoint::Target) -> anyhow::Result<()> {
        let slot = |&(fd, key): &(_, ExternalKey)| match key {
            ExternalKey::Socket(number) => Ok((fd, SocketKey(number))),
            ExternalKey::Stdio(_) => Err(anyhow::anyhow!("a preview names a standard stream")),
        };
        let slots = preview.slots.iter().map(slot).collect::<anyhow::Result<Vec<_>>>()?;
        let ends = self.arrival.create_sockets(tree.host_pid(preview.process).map(|pid| pid.as_raw()), &slots)?;
        Ok(tree.place_early(preview, &ends)?)
    }

    /// Builds the parked network from its image. `tree` holds the sockets created during pre-copy.
    pub fn thaw(
        self,
        image: &[u8],
        streams: &StdioImage,
        tree: &mut checkpoint::Target,
        shared: &Shared,
        steps: &mut Steps,
        on_progress: OnProgress<'_>,
    ) -> anyhow::Result<(Network, ProgramEnds)> {
        let Parts { config, links, tun, listener, mut arrival, output, origin } = self;
        let mut image = NetImage::from_bytes(image).map_err(undecodable("the sockets' image"))?;
        let is_placed = tree.early_key_filter();
        arrival.complete(&mut image, move |key| is_placed(ExternalKey::Socket(key.0)))?;
        steps.end("sockets");
        shared.containers.restore(streams.containers.as_ref(), tree)?;
        let (stdio, streams) =
            Stdio::restore(output.finish(), &shared.paths, shared.file.spec.user.as_ref(), streams, tree)?;
        let stdio = scopeguard::guard(stdio, |stdio| stdio.finish());
        let (sockets, relay) = find_sockets(origin, &mut image, shared.file.epoch + 1, steps, on_progress)?;
        let (plane, ends) = arrival.thaw(config, image, tun, listener, relay)?;
        shared.services.attach(&plane);
        shared.socket_memory.attach(&plane);
        plane.set_gateways(shared.gateways());
        plane.set_threads(netplane::ThreadSetting::Node(shared.net_threads));
        steps.end("thaw");
        let stdio = scopeguard::ScopeGuard::into_inner(stdio);
        Ok((Network { links, plane, stdio, sockets }, ProgramEnds { streams, sockets: ends }))
    }
}

/// Adds the stack to the image if it must come from the local home plane or from the home node. If the sockets stay
/// home-routed, returns the relay connection and the epoch under which this node will own the job.
fn find_sockets(
    origin: Origin<'_>,
    image: &mut NetImage,
    epoch: u64,
    steps: &mut Steps,
    on_progress: OnProgress<'_>,
) -> anyhow::Result<(Sockets, Option<(HomeConnection, u64)>)> {
    match origin {
        Origin::Here(plane) => {
            image.take_sockets_from(plane.freeze()?);
            Ok((Sockets::Rejoined, None))
        }
        _ if image.stack.is_some() => Ok((Sockets::Here, None)),
        Origin::Source => anyhow::bail!("there is no relay connection to the job's sockets"),
        Origin::Home { node, relay } => Ok((Sockets::Home(node, relay.stats()), Some((relay, epoch)))),
        Origin::Former { node, relay } => {
            let fetched = image.fetch_stack(&relay, epoch, FETCH_TIMEOUT, on_progress);
            fetched.with_context(|| format!("node {node} did not send the job's sockets"))?;
            steps.end("fetch");
            Ok((Sockets::Fetched(relay), None))
        }
    }
}

/// The location of the job's sockets after the migration.
pub enum Sockets {
    /// On this node.
    Here,
    /// On this node, fetched over this relay connection. The former home must still be told of the commit.
    Fetched(HomeConnection),
    /// On this node, which was their home. The job's address stays routed to the old plane until the job runs.
    Rejoined,
    /// On the named home node.
    Home(String, RelayStats),
}

/// The job's network and standard streams.
pub struct Network {
    pub links: Links,
    pub plane: NetPlane,
    pub stdio: Arc<Stdio>,
    pub sockets: Sockets,
}

impl Network {
    /// Routes the job's address to the new TUN device, if the sockets migrate to this node.
    pub fn add_routes(&mut self) -> anyhow::Result<()> {
        if self.needs_routes() {
            self.links.add_routes()?;
        }
        Ok(())
    }

    fn needs_routes(&self) -> bool {
        matches!(self.sockets, Sockets::Here | Sockets::Fetched(_))
    }

    /// Resumes the sockets, right before the job runs.
    pub fn resume(&mut self) {
        if matches!(self.sockets, Sockets::Rejoined) {
            self.sockets = Sockets::Here;
            if let Err(error) = self.links.add_routes() {
                tracing::error!(error = error_chain(&error), "can't route the job's address to its new device");
            }
        }
        self.plane.begin_resume();
    }

    /// Announces the job's address if the sockets migrated to this node, and resumes the standard streams.
    pub fn announce(&mut self, epoch: u64) {
        if self.needs_routes() {
            self.links.announce();
            if let Sockets::Fetched(relay) = std::mem::replace(&mut self.sockets, Sockets::Here) {
                relay.inherit(epoch);
            }
        }
        self.stdio.resume();
    }

    /// Removes the routes that [`Network::add_routes`] added.
    pub fn remove_routes(&mut self) {
        if self.needs_routes() {
            self.links.remove_routes();
        }
    }
}

impl ProgramEnds {
    /// Restores the tree from its image, with the descriptors that the image names.
    pub fn restore(self, tree: &mut checkpoint::Target, image: checkpoint::TreeImage) -> checkpoint::Result<()> {
        let ProgramEnds { mut streams, mut sockets } = self;
        tree.keep_early(|key| !matches!(key, ExternalKey::Socket(number) if sockets.contains_key(&SocketKey(number))));
        let restored = tree.restore(image, &mut |key| {
            let end = match key {
                ExternalKey::Socket(number) => sockets.remove(&SocketKey(number)),
                ExternalKey::Stdio(number) => streams.remove(&number),
            };
            end.ok_or_else(|| {
                let message = format!("{key:?} is not in the image, or was requested twice");
                io::Error::new(io::ErrorKind::InvalidData, message)
            })
        });
        // The program has closed the others. Closing them again must not wait for their data, which can't leave yet.
        for end in sockets.values().filter(|end| socket_linger(end).is_ok_and(|time| time > Some(Duration::ZERO))) {
            let _ = set_socket_linger(end, None);
        }
        restored
    }
}
