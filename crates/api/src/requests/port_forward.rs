//! `migd port-forward`: connections to a port on a job's loopback.
//!
//! A successful request passes a Unix stream socket, whose other end leads to the job's stack. Both directions carry
//! *chunks*: a 32-bit big-endian length, then that many bytes. An empty chunk is the end of the stream in its direction,
//! as a FIN. Closing the socket before both of these resets the connection, so a truncated stream never looks complete.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::requests::client::{Client, ClientError};
use crate::requests::request;

/// The size of a chunk's header, in bytes.
pub const HEADER_LEN: usize = 4;
/// The maximum number of data bytes in a chunk.
pub const CHUNK_MAX: usize = 64 << 10;

/// The header of a chunk with `length` bytes of data.
///
/// # Panics
/// If the length exceeds [`CHUNK_MAX`].
pub fn header(length: usize) -> [u8; HEADER_LEN] {
    u32::try_from(length).ok().filter(|_| length <= CHUNK_MAX).expect("the length of a chunk").to_be_bytes()
}

/// The number of data bytes after a header; `None` if it exceeds [`CHUNK_MAX`].
pub fn length(header: [u8; HEADER_LEN]) -> Option<usize> {
    usize::try_from(u32::from_be_bytes(header)).ok().filter(|length| *length <= CHUNK_MAX)
}

/// Forwards one connection.
///
/// # Errors
/// Only if the job can't be reached; later failures show as a reset.
pub async fn relay(mut local: TcpStream, client: &Client, request: &request::PortForward) -> Result<(), ClientError> {
    // Closing resets the connection until the job's stream is complete, also if this process is killed.
    local.set_nodelay(true).and_then(|()| set_reset_on_close(&local, true)).map_err(|error| client.broken(error))?;
    let socket = client.stream(request).await?.1.into_passed_stream();
    let (from_job, to_job) = &mut socket.map_err(|error| client.broken(error))?.into_split();
    let (from_local, to_local) = local.split();
    if tokio::try_join!(upload(from_local, to_job), download(from_job, to_local)).is_ok() {
        set_reset_on_close(&local, false).map_err(|error| client.broken(error))?;
    }
    Ok(())
}

fn set_reset_on_close(stream: &TcpStream, on: bool) -> io::Result<()> {
    let linger = nix::libc::linger { l_onoff: on.into(), l_linger: 0 };
    Ok(nix::sys::socket::setsockopt(stream, nix::sys::socket::sockopt::Linger, &linger)?)
}

/// Sends the local client's stream as chunks.
async fn upload(mut local: impl AsyncRead + Unpin, mut job: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut chunk = vec![0; HEADER_LEN + CHUNK_MAX];
    loop {
        let count = local.read(&mut chunk[HEADER_LEN..]).await?;
        chunk[..HEADER_LEN].copy_from_slice(&header(count));
        // After a write error, the job's last data may still be on its way. The download reports the outcome.
        if job.write_all(&chunk[..HEADER_LEN + count]).await.is_err() || count == 0 {
            return Ok(());
        }
    }
}

/// Passes the job's chunks to the local client.
async fn download(mut job: impl AsyncRead + Unpin, mut local: impl AsyncWrite + Unpin) -> io::Result<()> {
    let (mut header, mut data) = ([0; HEADER_LEN], vec![0; CHUNK_MAX]);
    loop {
        job.read_exact(&mut header).await?;
        let data = &mut data[..length(header).ok_or(io::ErrorKind::InvalidData)?];
        if data.is_empty() {
            return local.shutdown().await;
        }
        job.read_exact(data).await?;
        local.write_all(data).await?;
    }
}
