//! A job's resolver. It responds from the zone, and forwards all other queries unchanged to the node's name servers,
//! over the transport that the job chose.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::message::{self, Head, Transport, is_response_to, size_limit};
use crate::resolv_conf::ResolvConf;
use crate::zone::{Audience, Disposition};
use crate::zone_file::ZoneFile;

/// Maximum number of queries that are being forwarded. Further ones fail at once, so that a dead name server doesn't
/// delay the resolution of jobs' names.
const FORWARDED_MAX: usize = 512;
/// How long a name server that didn't respond is tried after the others.
const DEMOTION: Duration = Duration::from_secs(30);

/// See the module documentation.
#[derive(Debug)]
pub struct Resolver {
    zone: ZoneFile,
    resolv_conf: PathBuf,
    forwarded: Semaphore,
    /// The name servers that didn't respond, and when that was.
    silent: Mutex<HashMap<SocketAddr, Instant>>,
}

impl Resolver {
    /// A resolver that follows the changes of both files.
    pub fn new(zone: ZoneFile, resolv_conf: PathBuf) -> Resolver {
        Resolver { zone, resolv_conf, forwarded: Semaphore::new(FORWARDED_MAX), silent: Mutex::default() }
    }

    /// The response to a message, or `None` if that is not a query. If no name server responds, the response is
    /// SERVFAIL.
    pub async fn resolve(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        match self.zone.current().respond(query, transport, Audience::Job) {
            Disposition::Respond(response) => return Some(response),
            Disposition::Ignore => return None,
            Disposition::Forward => {}
        }
        let response = match self.forwarded.try_acquire() {
            Ok(_permit) => self.forward(ResolvConf::read(&self.resolv_conf), query, transport).await,
            Err(_) => None,
        };
        let mut own = match response {
            Some(response) if response.len() <= size_limit(query, transport) => return Some(response),
            Some(_) => Head::of(query)?.response(ResponseCode::NoError).truncate(),
            None => Head::of(query)?.response(ResponseCode::ServFail),
        };
        own.metadata.recursion_available = true;
        own.to_vec().ok()
    }

    /// Tries the name servers in order. The job has one name server and the node's timeout, so each server gets an equal
    /// share of that time before the next one is tried as well.
    pub(crate) async fn forward(&self, conf: ResolvConf, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let ResolvConf { mut servers, timeout: limit } = conf;
        self.silent().retain(|_, since| since.elapsed() < DEMOTION);
        servers.sort_by_key(|server| self.silent().contains_key(server));
        let share = limit.checked_div(u32::try_from(servers.len()).ok()?)?;
        let query = Arc::<[u8]>::from(query);
        let (mut attempts, mut untried, mut failure) = (JoinSet::new(), servers.into_iter(), None);
        loop {
            let latest = untried.next();
            if let Some(server) = latest {
                let query = Arc::clone(&query);
                attempts.spawn(async move { (server, timeout(limit, exchange(server, &query, transport)).await) });
            }
            match timeout(share, attempts.join_next()).await {
                Ok(None) => return failure,
                Ok(Some(Ok((server, Ok(Ok(response)))))) => {
                    self.silent().remove(&server);
                    if !is_server_failure(&response) {
                        return Some(response);
                    }
                    failure = Some(response);
                }
                Ok(Some(failed)) => tracing::debug!(?failed, "a name server failed"),
                Err(_) => self.silent().extend(latest.map(|server| (server, Instant::now()))),
            }
        }
    }

    fn silent(&self) -> MutexGuard<'_, HashMap<SocketAddr, Instant>> {
        self.silent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tests whether a name server responds within `limit`, with any response code. The query is about `localhost`, which
/// needs no other server.
///
/// # Errors
/// The error of the socket, or [`io::ErrorKind::TimedOut`].
pub async fn probe(server: SocketAddr, limit: Duration) -> io::Result<()> {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii("localhost.").expect("a valid name"), RecordType::A));
    let query = query.to_vec().expect("a valid query");
    timeout(limit, exchange(server, &query, Transport::Udp)).await?.map(drop)
}

/// Whether glibc would try the next name server after this response.
fn is_server_failure(response: &[u8]) -> bool {
    let code = Head::of(response).map(|head| head.metadata.response_code);
    matches!(code, Some(ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused))
}

/// Sends a query from a new socket, which has a random port, and waits for its response.
async fn exchange(server: SocketAddr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        message::write(&mut stream, query).await?;
        let response = message::read(&mut stream).await?;
        return if is_response_to(query, &response) { Ok(response) } else { Err(io::ErrorKind::InvalidData.into()) };
    }
    let any = if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    // The extra byte reveals a response that is too long.
    let mut response = vec![0; size_limit(query, transport) + 1];
    loop {
        let length = socket.recv(&mut response).await?;
        if is_response_to(query, &response[..length]) {
            response.truncate(length);
            return Ok(response);
        }
    }
}
