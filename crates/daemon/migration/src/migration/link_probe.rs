//! Measures the round-trip time and throughput to another node, for dry runs.
//!
//! After the request, the prober sends single bytes, which the other node echoes, and then a stream of data. The other
//! node responds with the rate at which the second half of the stream arrived, which leaves out TCP's slow start.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use api::{ApiError, ErrorKind, LinkQuality, NodeAddress, Reply};
use daemon_node::peer::{PeerStream, Peers, protocol, request};
use daemon_node::task::boxed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

/// The number of echoes, of which the fastest counts.
const ECHOES: usize = 3;
/// How long the stream is measured.
const STREAM_TIME: Duration = Duration::from_millis(250);
/// Bytes in each write and read.
const CHUNK_BYTES: usize = 64 << 10;
/// How long either side lets a whole probe take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a measurement is reused, so that the dry run of a drain loads each link once.
const VALIDITY: Duration = Duration::from_secs(2);

/// The latest measurements, by node name.
#[derive(Debug, Default)]
pub(crate) struct LinkProbes(Mutex<HashMap<String, (Instant, LinkQuality)>>);

impl LinkProbes {
    /// Measures the link to `target`. Probes run one at a time, because they would share this node's uplink.
    ///
    /// # Errors
    /// If the target doesn't respond.
    pub(crate) async fn measure(&self, peers: &Peers, target: &NodeAddress) -> Result<LinkQuality, ApiError> {
        let mut known = self.0.lock().await;
        known.retain(|_, (measured, _)| measured.elapsed() < VALIDITY);
        if let Some((_, quality)) = known.get(&target.name) {
            return Ok(*quality);
        }
        let mut connection = peers.connect(target.peer).await?;
        let probed = timeout(PROBE_TIMEOUT, async {
            Result::from(connection.request(request::Probe).await?).map_err(io::Error::other)?;
            probe(connection.stream).await
        });
        let quality = probed.await.unwrap_or_else(|late| Err(late.into())).map_err(|error| {
            ApiError::new(ErrorKind::Unavailable, format!("can't measure the link to node {}: {error}", target.name))
        })?;
        known.insert(target.name.clone(), (Instant::now(), quality));
        Ok(quality)
    }
}

async fn probe(mut stream: PeerStream) -> io::Result<LinkQuality> {
    // Closing the socket then discards the data that is still queued, instead of loading the link with it.
    rustix::net::sockopt::set_socket_linger(stream.socket(), Some(Duration::ZERO))?;
    let mut rtt = Duration::MAX;
    for _ in 0..ECHOES {
        let sent = Instant::now();
        stream.write_u8(0).await?;
        stream.flush().await?;
        stream.read_u8().await?;
        rtt = rtt.min(sent.elapsed());
    }
    let (mut reader, mut writer) = tokio::io::split(stream);
    let send = async {
        let chunk = vec![0; CHUNK_BYTES];
        loop {
            if let Err(error) = writer.write_all(&chunk).await {
                return error;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        rate = reader.read_u64() => Ok(LinkQuality::new(rate?.max(1), rtt)),
        error = send => Err(error),
    }
}

/// Serves another node's probe.
///
/// # Errors
/// If the stream fails. That is also how a successful probe ends.
#[boxed]
pub async fn serve(mut stream: PeerStream) -> io::Result<()> {
    let served = timeout(PROBE_TIMEOUT, async {
        protocol::write(&mut stream, &Reply::Ok(())).await?;
        for _ in 0..ECHOES {
            let byte = stream.read_u8().await?;
            stream.write_u8(byte).await?;
            stream.flush().await?;
        }
        let rate = receive(&mut stream).await?;
        stream.write_u64(rate).await?;
        stream.flush().await?;
        // Closing with unread data would reset the connection, and could discard the response.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
    });
    served.await?
}

/// Reads the stream, and returns its rate in bytes per second.
async fn receive(stream: &mut PeerStream) -> io::Result<u64> {
    let mut buffer = vec![0; CHUNK_BYTES];
    stream.read_u8().await?;
    let mut rate = 0;
    for _half in 0..2 {
        let (begun, mut bytes) = (Instant::now(), 0);
        let end = begun + STREAM_TIME / 2;
        while Instant::now() < end
            && let Ok(read) = timeout_at(end, stream.read(&mut buffer)).await
        {
            match read? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => bytes += count as u128,
            }
        }
        // On a very slow link, nothing may arrive in the second half.
        if bytes > 0 {
            rate = u64::try_from(bytes * 1_000_000 / begun.elapsed().as_micros().max(1)).unwrap_or(u64::MAX);
        }
    }
    Ok(rate)
}
