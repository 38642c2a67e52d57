//! A Unix stream connection that carries frames and passes file descriptors.
//!
//! Receiving is cancel-safe: a partially received frame stays in the [`Receiver`], so `receive` can be used in a
//! `select!`.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::wire::frame;

/// Maximum number of file descriptors passed with one frame.
const MAX_DESCRIPTORS: usize = 4;
/// Bytes requested in one read.
const READ_SIZE: usize = 64 << 10;

/// Both directions of a connection.
#[derive(Debug)]
pub struct Connection {
    receiver: Receiver,
    sender: Sender,
}

/// The receiving direction.
#[derive(Debug)]
pub struct Receiver {
    stream: Arc<UnixStream>,
    /// The longest frame that is accepted, in bytes.
    max_frame: usize,
    buffer: BytesMut,
    descriptors: VecDeque<OwnedFd>,
    takes_descriptors: bool,
}

/// The sending direction. The connection is closed when both halves are dropped.
#[derive(Debug)]
pub struct Sender {
    stream: Arc<UnixStream>,
}

impl From<UnixStream> for Connection {
    fn from(stream: UnixStream) -> Self {
        let stream = Arc::new(stream);
        let sender = Sender { stream: Arc::clone(&stream) };
        let receiver = Receiver {
            stream,
            max_frame: frame::MAX_FRAME,
            buffer: BytesMut::new(),
            descriptors: VecDeque::new(),
            takes_descriptors: true,
        };
        Self { receiver, sender }
    }
}

impl Connection {
    /// Connects to a socket in the file system.
    ///
    /// # Errors
    /// As connect(2).
    pub async fn connect(path: &Path) -> io::Result<Self> {
        Ok(UnixStream::connect(path).await?.into())
    }

    /// Sends one message; see [`Sender::send`].
    ///
    /// # Errors
    /// As sendmsg(2).
    pub fn send<'a, T: Serialize>(&'a mut self, message: &T) -> impl Future<Output = io::Result<()>> + use<'a, T> {
        self.sender.send(message)
    }

    /// Sends one message and descriptors; see [`Sender::send_with`].
    ///
    /// # Errors
    /// As sendmsg(2).
    pub fn send_with<'a, T: Serialize>(
        &'a mut self,
        message: &T,
        descriptors: &'a [BorrowedFd<'a>],
    ) -> impl Future<Output = io::Result<()>> + use<'a, T> {
        self.sender.send_with(message, descriptors)
    }

    /// The next message; see [`Receiver::receive`].
    ///
    /// # Errors
    /// As recvmsg(2), or [`io::ErrorKind::InvalidData`].
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        self.receiver.receive().await
    }

    /// Receives the body of a frame without decoding it. Returns `None` at end of file before a frame.
    ///
    /// # Errors
    /// As [`Receiver::receive`].
    pub async fn receive_body(&mut self) -> io::Result<Option<BytesMut>> {
        self.receiver.receive_body().await
    }

    /// Closes the descriptors that the peer passes from now on, so that it can't exhaust this process's.
    pub fn discard_descriptors(&mut self) {
        self.receiver.takes_descriptors = false;
    }

    /// Takes a file descriptor that was passed with a received message; see [`Receiver::take_descriptor`].
    pub fn take_descriptor(&mut self) -> Option<OwnedFd> {
        self.receiver.take_descriptor()
    }

    /// Closes the connection, and returns the stream socket that it has passed.
    ///
    /// # Errors
    /// If it has passed none.
    pub fn into_passed_stream(mut self) -> io::Result<UnixStream> {
        let socket = self.take_descriptor().ok_or_else(|| io::Error::other("the daemon sent no socket"))?;
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        UnixStream::from_std(socket)
    }

    /// Sends a frame and returns the body of the next frame received. That body is returned even if sending failed,
    /// because a peer may reject a request, with a reason, before reading all of it.
    ///
    /// # Errors
    /// As [`Sender::send_with`] and [`Receiver::receive`]; [`io::ErrorKind::UnexpectedEof`] when the other side closed
    /// the connection.
    pub async fn exchange(&mut self, frame: &[u8]) -> io::Result<BytesMut> {
        let sent = self.sender.send_frame(frame, &[]).await;
        match (self.receiver.receive_body().await, sent) {
            (Ok(Some(body)), _) => Ok(body),
            (_, Err(error)) | (Err(error), _) => Err(error),
            (Ok(None), Ok(())) => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Limits the size of received frames. A longer frame fails with [`io::ErrorKind::FileTooLarge`] before its body is
    /// read.
    pub fn accept_up_to(&mut self, bytes: usize) {
        self.receiver.max_frame = bytes;
    }

    /// The credentials of the process at the other end.
    ///
    /// # Errors
    /// As getsockopt(2).
    pub fn peer_credentials(&self) -> io::Result<tokio::net::unix::UCred> {
        self.sender.stream.peer_cred()
    }

    /// Splits the connection into its directions, for use by different tasks.
    pub fn split(self) -> (Receiver, Sender) {
        (self.receiver, self.sender)
    }
}

impl Sender {
    /// Sends one message. Not cancel-safe: after a send was dropped halfway, the connection is unusable.
    ///
    /// # Errors
    /// As sendmsg(2); [`io::ErrorKind::BrokenPipe`] when the other side is gone.
    pub fn send<'a, T: Serialize>(&'a mut self, message: &T) -> impl Future<Output = io::Result<()>> + use<'a, T> {
        self.send_with(message, &[])
    }

    /// Sends one message with descriptors, which arrive with the message or before it.
    ///
    /// # Errors
    /// As sendmsg(2).
    pub fn send_with<'a, T: Serialize>(
        &'a mut self,
        message: &T,
        descriptors: &'a [BorrowedFd<'a>],
    ) -> impl Future<Output = io::Result<()>> + use<'a, T> {
        // Encode first, so that the future doesn't borrow the message.
        self.send_encoded(frame::encode(message), descriptors)
    }

    async fn send_encoded(&mut self, frame: io::Result<Vec<u8>>, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.send_frame(&frame?, descriptors).await
    }

    pub(crate) async fn send_frame(&mut self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut sent = 0;
        while sent < bytes.len() {
            let now = if sent == 0 { descriptors } else { &[] };
            sent += self.stream.async_io(Interest::WRITABLE, || self.send_some(&bytes[sent..], now)).await?;
        }
        Ok(())
    }

    fn send_some(&self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<usize> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "too many descriptors for one message"));
        }
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        Ok(rustix::net::sendmsg(&*self.stream, &[IoSlice::new(bytes)], &mut control, flags)?)
    }
}

impl Receiver {
    /// The next message; `None` when the other side closed the connection between two messages. Cancel-safe.
    ///
    /// # Errors
    /// As recvmsg(2); [`io::ErrorKind::UnexpectedEof`] when the connection ended within a message;
    /// [`io::ErrorKind::InvalidData`] when the message is not a `T`.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        self.receive_body().await?.map(|body| frame::decode(&body)).transpose()
    }

    pub(crate) async fn receive_body(&mut self) -> io::Result<Option<BytesMut>> {
        loop {
            if let Some(body) = self.buffered()? {
                return Ok(Some(body));
            }
            let stream = Arc::clone(&self.stream);
            let count = stream.async_io(Interest::READABLE, || self.receive_some()).await?;
            if count == 0 && self.buffer.is_empty() {
                return Ok(None);
            }
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Takes the oldest descriptor that was received and not taken yet. Descriptors arrive with their message or before
    /// it.
    pub fn take_descriptor(&mut self) -> Option<OwnedFd> {
        self.descriptors.pop_front()
    }

    fn buffered(&mut self) -> io::Result<Option<BytesMut>> {
        let Some(header) = self.buffer.first_chunk::<4>() else { return Ok(None) };
        let length = frame::body_length(*header)?;
        if length > self.max_frame {
            let message = format!("the message has {length} bytes, more than the limit of {}", self.max_frame);
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        if self.buffer.len() < 4 + length {
            return Ok(None);
        }
        self.buffer.advance(4);
        Ok(Some(self.buffer.split_to(length)))
    }

    fn receive_some(&mut self) -> io::Result<usize> {
        let start = self.buffer.len();
        self.buffer.resize(start + READ_SIZE, 0);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
        let result =
            rustix::net::recvmsg(&*self.stream, &mut [IoSliceMut::new(&mut self.buffer[start..])], &mut control, flags);
        self.buffer.truncate(start + result.as_ref().map_or(0, |message| message.bytes));
        let message = result?;
        for ancillary in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = ancillary
                && self.takes_descriptors
            {
                self.descriptors.extend(descriptors);
            }
        }
        if message.flags.contains(ReturnFlags::CTRUNC) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "received too many file descriptors"));
        }
        Ok(message.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::fd::AsFd;

    #[tokio::test]
    async fn messages_arrive_whole_and_in_order() {
        let (a, b) = UnixStream::pair().unwrap();
        let (mut a, mut b) = (Connection::from(a), Connection::from(b));
        let long = "x".repeat(300_000);
        let send = async {
            a.send(&long).await.unwrap();
            a.send(&"short").await.unwrap();
            drop(a);
        };
        let receive = async {
            assert_eq!(b.receive::<String>().await.unwrap(), Some(long.clone()));
            assert_eq!(b.receive::<String>().await.unwrap().as_deref(), Some("short"));
            assert_eq!(b.receive::<String>().await.unwrap(), None);
        };
        tokio::join!(send, receive);
    }

    #[tokio::test]
    async fn oversized_message_is_rejected_before_its_body_arrives() {
        use tokio::io::AsyncWriteExt;
        let (mut a, b) = UnixStream::pair().unwrap();
        let mut b = Connection::from(b);
        b.accept_up_to(1000);
        a.write_all(&1001u32.to_be_bytes()).await.unwrap();
        assert_eq!(b.receive::<String>().await.unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[tokio::test]
    async fn a_descriptor_comes_with_its_message() {
        let (a, b) = UnixStream::pair().unwrap();
        let (mut a, mut b) = (Connection::from(a), Connection::from(b));
        let (mut reader, writer) = io::pipe().unwrap();
        a.send(&"before").await.unwrap();
        a.send_with(&"with", &[writer.as_fd()]).await.unwrap();
        drop(writer);
        assert_eq!(b.receive::<String>().await.unwrap().as_deref(), Some("before"));
        assert_eq!(b.receive::<String>().await.unwrap().as_deref(), Some("with"));
        let mut writer = io::PipeWriter::from(b.take_descriptor().expect("came with the message"));
        assert!(b.take_descriptor().is_none());
        writer.write_all(b"through").unwrap();
        drop(writer);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert_eq!(text, "through");
    }

    #[tokio::test]
    async fn receiving_may_be_cancelled_in_the_middle_of_a_message() {
        use tokio::io::AsyncWriteExt;
        let (mut a, b) = UnixStream::pair().unwrap();
        let mut b = Connection::from(b);
        let bytes = frame::encode(&"divided").unwrap();
        a.write_all(&bytes[..6]).await.unwrap();
        let cancelled = tokio::time::timeout(std::time::Duration::from_millis(20), b.receive::<String>()).await;
        assert!(cancelled.is_err());
        a.write_all(&bytes[6..]).await.unwrap();
        assert_eq!(b.receive::<String>().await.unwrap().as_deref(), Some("divided"));
    }
}
