//! The encoded form of a [`NetImage`], in checkpoint files and between shims.
//!
//! It nests the state of the resolver, the edge and the net threads in that of the bridge. Encoding borrows the image
//! and decoding moves it, so the pause pays nothing for the difference, and there is no need for a second version.

use std::borrow::Cow::{self, Borrowed};

use netstack::StackImage;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::bridge::Progress;
use crate::bridge::data::delegation::ThreadsImage;
use crate::bridge::{BridgeImage, SocketImage, SocketKey};
use crate::capture::CaptureImage;
use crate::edge::EdgeImage;
use crate::home::RemoteStackImage;
use crate::image::NetImage;
use crate::queues::Update;
use crate::resolver::ResolverImage;
use crate::stack::InnerImage;

#[derive(Serialize, Deserialize)]
struct StoredNet<'a> {
    stack: Cow<'a, Option<Box<StackImage>>>,
    away: Cow<'a, Option<RemoteStackImage>>,
    #[serde(default)]
    inner: Cow<'a, [InnerImage]>,
    bridge: StoredBridge<'a>,
    recordings: Cow<'a, [CaptureImage]>,
}

#[derive(Serialize, Deserialize)]
struct StoredBridge<'a> {
    next_key: u64,
    sockets: Cow<'a, [SocketImage]>,
    #[serde(rename = "told")]
    precopied: Cow<'a, [SocketKey]>,
    #[serde(default, skip_serializing_if = "ResolverImage::is_empty")]
    resolver: Cow<'a, ResolverImage>,
    #[serde(default)]
    edge: Cow<'a, EdgeImage>,
    #[serde(default)]
    threads: Cow<'a, ThreadsImage>,
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    queue_updates: Cow<'a, [Update]>,
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    progress: Cow<'a, [Progress]>,
}

impl Serialize for NetImage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let NetImage { stack, away, inner, bridge, resolver, edge, threads, recordings, packets: _ } = self;
        let BridgeImage { next_key, sockets, precopied, queue_updates, progress } = bridge;
        let bridge = StoredBridge {
            next_key: *next_key,
            sockets: Borrowed(sockets),
            precopied: Borrowed(precopied),
            resolver: Borrowed(resolver),
            edge: Borrowed(edge),
            threads: Borrowed(threads),
            queue_updates: Borrowed(queue_updates),
            progress: Borrowed(progress),
        };
        let (stack, away) = (Borrowed(stack), Borrowed(away));
        StoredNet { stack, away, inner: Borrowed(inner), bridge, recordings: Borrowed(recordings) }
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for NetImage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let StoredNet { stack, away, inner, bridge, recordings } = StoredNet::deserialize(deserializer)?;
        let StoredBridge { next_key, sockets, precopied, resolver, edge, threads, queue_updates, progress } = bridge;
        Ok(NetImage {
            stack: stack.into_owned(),
            away: away.into_owned(),
            inner: inner.into_owned(),
            bridge: BridgeImage {
                next_key,
                sockets: sockets.into_owned(),
                precopied: precopied.into_owned(),
                queue_updates: queue_updates.into_owned(),
                progress: progress.into_owned(),
            },
            resolver: resolver.into_owned(),
            edge: edge.into_owned(),
            threads: threads.into_owned(),
            recordings: recordings.into_owned(),
            packets: Vec::new(),
        })
    }
}
