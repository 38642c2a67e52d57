//! A client of the daemon, for the command line, the lab and the shims.

use std::io;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::requests::request::Request;
use crate::wire::connection::Connection;
use crate::wire::frame;
use crate::wire::reply::{ApiError, Reply};

/// The reason why a request to a daemon or shim failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No process serves the socket.
    #[error("can't connect to {path}")]
    NotRunning {
        /// The socket.
        path: PathBuf,
        /// The error of connect(2).
        source: io::Error,
    },
    /// The connection failed before the reply arrived.
    #[error("the connection to {path} broke")]
    Broken {
        /// The socket.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The daemon refused the request.
    #[error(transparent)]
    Api(#[from] ApiError),
}

/// A client of a daemon's control socket, or, with [`Client::request_with`], of a shim's socket.
#[derive(Debug, Clone)]
pub struct Client {
    path: PathBuf,
}

impl Client {
    /// Creates a client for the socket at `path`. Each request opens its own connection.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// The daemon's socket.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sends a request and returns its single response.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn call<Q: Request>(&self, request: &Q) -> Result<Q::Response, ClientError> {
        Ok(self.stream(request).await?.0)
    }

    /// Sends a request that starts a stream. Returns the first response, and the connection on which the events follow.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn stream<Q: Request>(&self, request: &Q) -> Result<(Q::Response, Connection), ClientError> {
        self.decode_reply(self.exchange(request.message().encode()).await?)
    }

    /// Like [`Client::stream`], for any request type.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn request_with<Q: Serialize, R: DeserializeOwned>(
        &self,
        request: &Q,
    ) -> Result<(R, Connection), ClientError> {
        self.decode_reply(self.exchange(frame::encode(request)).await?)
    }

    fn decode_reply<R: DeserializeOwned>(
        &self,
        (body, connection): (BytesMut, Connection),
    ) -> Result<(R, Connection), ClientError> {
        let reply = frame::decode::<Reply<R>>(&body).map_err(|source| self.broken(source))?;
        Ok((Result::from(reply)?, connection))
    }

    async fn exchange(&self, request: io::Result<Vec<u8>>) -> Result<(BytesMut, Connection), ClientError> {
        let mut connection = self.connect().await?;
        let exchange = async { connection.exchange(&request?).await };
        let body = exchange.await.map_err(|source| self.broken(source))?;
        Ok((body, connection))
    }

    /// Connects without sending a request.
    ///
    /// # Errors
    /// [`ClientError::NotRunning`].
    pub async fn connect(&self) -> Result<Connection, ClientError> {
        let not_running = |source| ClientError::NotRunning { path: self.path.clone(), source };
        Connection::connect(&self.path).await.map_err(not_running)
    }

    /// Wraps an I/O error in [`ClientError::Broken`] with the socket's path.
    pub fn broken(&self, source: io::Error) -> ClientError {
        ClientError::Broken { path: self.path.clone(), source }
    }
}
