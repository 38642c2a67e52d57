//! A connection between two daemons, encrypted or not.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use api::{ApiError, Reply};
use identity::{LinkKey, Subject, credentials};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{client, server};

use super::protocol;
use super::request::Request;
use crate::task::boxed;

/// A connection to or from another daemon.
#[derive(Debug)]
pub enum PeerStream {
    /// Unencrypted.
    Plain(TcpStream),
    /// Encrypted; this side opened it.
    Client(Box<client::TlsStream<TcpStream>>),
    /// Encrypted; the other side opened it.
    Server(Box<server::TlsStream<TcpStream>>),
}

impl PeerStream {
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Client(stream) => stream.get_ref().0,
            Self::Server(stream) => stream.get_ref().0,
        }
    }

    /// The node named in the peer's certificate, if it presented one.
    pub fn subject(&self) -> Option<Subject> {
        match self {
            Self::Plain(_) => None,
            Self::Client(stream) => credentials::peer(stream.get_ref().1),
            Self::Server(stream) => credentials::peer(stream.get_ref().1),
        }
    }

    /// Whether the connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        !matches!(self, Self::Plain(_))
    }

    /// Whether a read would block. An idle connection that is readable was closed or is out of sync.
    pub(crate) fn is_quiet(&self) -> bool {
        matches!(self.socket().try_read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Derives the key with which the shims encrypt the connection once they take it over.
    ///
    /// # Errors
    /// Never after the handshake.
    pub(crate) fn link_key(&self) -> io::Result<Option<LinkKey>> {
        let key = match self {
            Self::Plain(_) => None,
            Self::Client(stream) => Some(LinkKey::derive(stream.get_ref().1)),
            Self::Server(stream) => Some(LinkKey::derive(stream.get_ref().1)),
        };
        key.transpose().map_err(io::Error::other)
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Client(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Server(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Client(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Server(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Client(stream) => Pin::new(stream).poll_flush(context),
            Self::Server(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Client(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Server(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

impl PeerStream {
    /// Sends the response to a `Q`.
    pub fn reply<Q: Request>(&mut self, result: Result<Q::Response, ApiError>) -> impl Future<Output = io::Result<()>> {
        protocol::write(self, &Reply::from(result))
    }

    /// Responds to any request with an error.
    #[boxed]
    pub async fn refuse(&mut self, error: ApiError) -> io::Result<()> {
        protocol::write(self, &Reply::<()>::Error(error)).await
    }
}
