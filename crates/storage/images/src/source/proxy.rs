//! A client of `skopeo experimental-image-proxy`, protocol 0.2.3 (skopeo 1.5) and later.
//!
//! Requests and replies are JSON packets on a `SOCK_SEQPACKET` socket. A reply with bulk data carries a pipe, which
//! skopeo closes only after the request `FinishPipe`, whose reply says whether the data was complete.

use std::fs::File;
use std::io::{IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::process::Stdio;

use rustix::io::retry_on_intr;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, SocketFlags, SocketType,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::skopeo::{Process, Skopeo};
use crate::digest::Digest;
use crate::error::{Context, Error, Result};
use crate::limits::Limits;
use crate::wire::{Blob, CHUNK_BYTES};

const MAX_PACKET_BYTES: usize = 32 << 10;
const PIPE_BYTES: usize = 1 << 20;

/// A proxy with one open image. After an error it can only be dropped.
pub(super) struct Proxy {
    process: Process,
    socket: OwnedFd,
    image: Value,
}

#[derive(Deserialize)]
struct Reply {
    success: bool,
    #[serde(default)]
    value: Value,
    #[serde(default)]
    pipeid: u32,
    #[serde(default)]
    error: String,
    #[serde(skip)]
    pipe: Option<OwnedFd>,
}

impl Proxy {
    pub(super) fn open(skopeo: &Skopeo, reference: &str) -> Result<Proxy> {
        let (socket, theirs) = net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
            .context("can't create a socket for skopeo")?;
        let process = skopeo.start("experimental-image-proxy", &[], theirs.into(), Stdio::null())?;
        let mut proxy = Proxy { process, socket, image: Value::Null };
        let version = proxy.call("Initialize", json!([]))?.value;
        if !version.as_str().is_some_and(|version| version.starts_with("0.2.")) {
            return Err(Error::other(format!("skopeo's image proxy has the unsupported version {version}")));
        }
        proxy.image = proxy.call("OpenImage", json!([reference]))?.value;
        Ok(proxy)
    }

    /// The digest of the original manifest for this platform, and that manifest converted to the OCI format.
    pub(super) fn manifest(&mut self) -> Result<(Digest, Vec<u8>)> {
        let mut reply = self.call("GetManifest", json!([self.image]))?;
        let digest = reply.value.take().as_str().unwrap_or_default().parse()?;
        Ok((digest, self.collect(reply)?))
    }

    /// Reads a blob of at most [`Limits::CONFIG_BYTES`].
    pub(super) fn read_blob(&mut self, blob: &Blob) -> Result<Vec<u8>> {
        let reply = self.request_blob(blob)?;
        self.collect(reply)
    }

    /// Passes a blob to `sink`. The outer error is that of `sink`, and the inner one is skopeo's.
    pub(super) fn copy_blob(&mut self, blob: &Blob, sink: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<Result<()>> {
        let reply = match self.request_blob(blob) {
            Ok(reply) => reply,
            Err(error) => return Ok(Err(error)),
        };
        Ok(match self.drain(reply, sink)? {
            // The request must state a size even if none is known. skopeo reports a wrong digest in preference.
            Err(error) if blob.size.is_none() && error.to_string().starts_with("expected 0 bytes") => Ok(()),
            result => result,
        })
    }

    fn request_blob(&mut self, blob: &Blob) -> Result<Reply> {
        self.call("GetBlob", json!([self.image, blob.digest, blob.size.unwrap_or(0)]))
    }

    fn collect(&mut self, reply: Reply) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.drain(reply, &mut |data| {
            bytes.extend_from_slice(data);
            if bytes.len() > Limits::CONFIG_BYTES {
                let limit = Limits::CONFIG_BYTES;
                return Err(Error::invalid(format!("the manifest or config exceeds the limit of {limit} bytes")));
            }
            Ok(())
        })??;
        Ok(bytes)
    }

    /// Reads a reply's pipe, with the errors of [`Proxy::copy_blob`].
    fn drain(&mut self, reply: Reply, sink: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<Result<()>> {
        let mut pipe = File::from(reply.pipe.ok_or_else(|| Error::other("skopeo's reply has no pipe"))?);
        // A larger pipe only saves context switches. Go leaves its pipes non-blocking.
        let _ = rustix::pipe::fcntl_setpipe_size(&pipe, PIPE_BYTES);
        rustix::io::ioctl_fionbio(&pipe, false).context("can't read from skopeo")?;
        self.request("FinishPipe", json!([reply.pipeid]))?;
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            match pipe.read(&mut buffer) {
                Ok(0) => return Ok(self.reply().map(drop)),
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                length => sink(&buffer[..length.context("can't read from skopeo")?])?,
            }
        }
    }

    fn call(&mut self, method: &str, arguments: Value) -> Result<Reply> {
        self.request(method, arguments)?;
        self.reply()
    }

    fn request(&mut self, method: &str, arguments: Value) -> Result<()> {
        let packet = json!({ "method": method, "args": arguments }).to_string();
        let sent = retry_on_intr(|| net::send(&self.socket, packet.as_bytes(), SendFlags::NOSIGNAL));
        sent.map(drop).map_err(|_| self.process.failure())
    }

    fn reply(&mut self) -> Result<Reply> {
        let mut packet = vec![0; MAX_PACKET_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = retry_on_intr(|| {
            net::recvmsg(&self.socket, &mut [IoSliceMut::new(&mut packet)], &mut control, RecvFlags::CMSG_CLOEXEC)
        });
        let length = match received {
            Ok(received) if received.bytes > 0 => received.bytes,
            _ => return Err(self.process.failure()),
        };
        let mut reply: Reply = serde_json::from_slice(&packet[..length])
            .map_err(|error| Error::other(format!("skopeo's reply is invalid: {error}")))?;
        reply.pipe = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        if reply.success { Ok(reply) } else { Err(Error::other(reply.error.trim())) }
    }
}
