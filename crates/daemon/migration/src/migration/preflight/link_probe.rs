//! Measures the round-trip time and throughput to another node, for dry runs.
//!
//! After the request, the prober sends single bytes, which the other node echoes, and then a stream of data. It takes
//! the rate from TCP's acknowledgements, once slow start is over. The other node also responds with the rate at which
//! the start of the stream arrived.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use api::{ApiError, ErrorKind, LinkQuality, NodeAddress, Reply};
use daemon_node::peer::{PeerStream, Peers, protocol, request};
use daemon_node::task::boxed;
use sys::socket::tcp;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

/// The number of echoes, of which the fastest counts.
const ECHOES: usize = 3;
/// Each sample of the rate takes two round trips, and at least this long.
const SAMPLE_TIME_MIN: Duration = Duration::from_millis(100);
/// No sample begins after this time, even if the rate still grows.
const SAMPLING_TIME_MAX: Duration = Duration::from_secs(5);
/// How long the other node measures the stream.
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
    let socket = stream.socket().as_fd().try_clone_to_owned()?;
    let send = async {
        let chunk = vec![0; CHUNK_BYTES];
        loop {
            if let Err(error) = stream.write_all(&chunk).await {
                return error;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        rate = steady_rate(socket.as_fd(), rtt) => Ok(LinkQuality { bytes_per_second: rate?.max(1), rtt }),
        error = send => Err(error),
    }
}

/// Samples the rate at which a busy socket delivers data, until that stops growing. Returns bytes per second.
async fn steady_rate(socket: BorrowedFd<'_>, rtt: Duration) -> io::Result<u64> {
    let (begun, mut samples) = (Instant::now(), Vec::new());
    loop {
        let (since, before) = (Instant::now(), tcp::sender_info(socket)?.bytes_delivered);
        tokio::time::sleep(SAMPLE_TIME_MIN.max(2 * rtt)).await;
        let bytes = tcp::sender_info(socket)?.bytes_delivered.saturating_sub(before);
        let latest = (bytes as f64 / since.elapsed().as_secs_f64()) as u64;
        samples.push(latest);
        if let Some(rate) = plateau(&samples).or((begun.elapsed() >= SAMPLING_TIME_MAX).then_some(latest)) {
            return Ok(rate);
        }
    }
}

/// The link's rate, if the latest sample shows that slow start is over. Until then, each is four times the one before.
fn plateau(samples: &[u64]) -> Option<u64> {
    match *samples {
        [.., before, latest] if latest == 0 || latest > before + before / 2 => None,
        // The first sample includes the burst that a traffic shaper allows.
        [_, latest] => Some(latest),
        // The losses at the end of slow start can lower the latest.
        [.., before, latest] => Some(latest.max(before)),
        _ => None,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_ends_with_slow_start() {
        let end = |samples: &[u64]| (0..=samples.len()).find_map(|count| Some((count, plateau(&samples[..count])?)));
        assert_eq!(end(&[150, 120, 120]), Some((2, 120)), "a near link");
        assert_eq!(end(&[1, 6, 24, 75, 120, 90, 120]), Some((6, 120)), "a distant link");
        assert_eq!(end(&[3, 0, 2, 2]), Some((4, 2)), "a retransmission timeout");
    }
}
