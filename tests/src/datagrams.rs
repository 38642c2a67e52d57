//! UDP load generators. They never retransmit, so a lost datagram fails the test.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use crate::fixture::Fixture;
use crate::load::Shared;
use crate::pattern::Pattern;
use crate::signals::uninterrupted;

/// After this time a datagram counts as lost. Far longer than any migration.
const LOSS_TIMEOUT: Duration = Duration::from_secs(30);
/// Datagrams in flight per worker. Those of all workers must fit in the server's receive buffer.
const WINDOW: usize = 8;
/// One datagram in this many may exceed the MTU.
const LONG_EVERY: u64 = 16;
const LONG: usize = 4000;
const SHORT: usize = 1200;

fn socket(server: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(LOSS_TIMEOUT))?;
    Ok(socket)
}

/// Keeps numbered datagrams in flight through an echo server, and verifies each echo.
///
/// # Errors
/// When a datagram is lost, duplicated or corrupted, or the port is unreachable.
pub fn echo(server: SocketAddr, seed: u64, shared: &Shared) -> io::Result<()> {
    let socket = socket(server)?;
    let content = |number: u64| {
        let longest = if number.is_multiple_of(LONG_EVERY) { LONG } else { SHORT };
        let mut pattern = Pattern::new(seed ^ number << 8);
        let size = usize::try_from(number * 37).unwrap_or(0) % longest;
        [&number.to_be_bytes()[..], &pattern.take(size)].concat()
    };
    let mut waiting = Vec::new();
    let mut next = 0;
    let mut buffer = vec![0; 1 << 16];
    loop {
        while waiting.len() < WINDOW && !shared.stopped() {
            socket.send(&content(next))?;
            waiting.push(next);
            next += 1;
        }
        if waiting.is_empty() {
            return Ok(());
        }
        let count = match uninterrupted(|| socket.recv(&mut buffer)) {
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(io::Error::other(format!("of {next} datagrams these are lost: {waiting:?}")));
            }
            Err(error) => return Err(error),
        };
        let number = buffer[..count].first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
        let place = waiting.iter().position(|waiting| Some(*waiting) == number);
        let Some(place) = place else {
            return Err(io::Error::other(format!("datagram {number:?} came twice, or was never sent")));
        };
        let number = waiting.swap_remove(place);
        if buffer[..count] != content(number) {
            return Err(io::Error::other(format!("datagram {number} is corrupted")));
        }
        shared.step();
    }
}

/// Queries a DNS server for a sequence of names, which must all resolve to `answer`. No query is retransmitted.
///
/// # Errors
/// When a response is missing or wrong.
pub fn dns(server: SocketAddr, seed: u64, answer: Ipv4Addr, shared: &Shared) -> io::Result<()> {
    let socket = socket(server)?;
    let mut buffer = [0; 512];
    let mut number = 0u64;
    while !shared.stopped() {
        number += 1;
        let query = query(number, &format!("n{seed}-{number}"));
        socket.send(&query)?;
        let count = uninterrupted(|| socket.recv(&mut buffer))
            .map_err(|error| io::Error::other(format!("query {number}: {error}")))?;
        let reply = &buffer[..count];
        let same = reply.get(..2) == query.get(..2) && reply.get(12..query.len()) == query.get(12..);
        if !same || !reply.ends_with(&answer.octets()) {
            return Err(io::Error::other(format!("query {number} got the response {reply:02x?}")));
        }
        shared.step();
    }
    Ok(())
}

/// A query for the A record of `name.test` (RFC 1035, 4.1).
fn query(number: u64, name: &str) -> Vec<u8> {
    let mut query = u16::try_from(number & 0xffff).unwrap_or(0).to_be_bytes().to_vec();
    // Recursion desired; one question.
    query.extend_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    for label in [name, "test"] {
        query.push(u8::try_from(label.len()).unwrap_or(0));
        query.extend_from_slice(label.as_bytes());
    }
    // The root; type A, class IN.
    query.extend_from_slice(&[0, 0, 1, 0, 1]);
    query
}

/// Starts a server on node A, waits until it responds to `probe` at each of the job's addresses, and returns them.
///
/// # Panics
/// On timeout, with the job's output.
#[must_use]
pub fn serve(fixture: &Fixture, name: &str, argv: &[&str], port: u16, probe: &[u8]) -> Vec<SocketAddr> {
    let job = fixture.run("A", name, argv);
    let addresses = [Some(IpAddr::V4(job.address)), job.address6.map(IpAddr::V6)];
    let servers: Vec<SocketAddr> = addresses.into_iter().flatten().map(|ip| SocketAddr::new(ip, port)).collect();
    let until = Instant::now() + LOSS_TIMEOUT;
    let send_probe = |server: SocketAddr| {
        fixture.client().run(|| {
            let socket = socket(server)?;
            socket.set_read_timeout(Some(Duration::from_millis(100)))?;
            socket.send(probe)?;
            uninterrupted(|| socket.recv(&mut [0; 512]))
        })
    };
    for &server in &servers {
        while let Err(error) = send_probe(server) {
            assert!(
                Instant::now() < until,
                "{name} does not respond at {server}: {error}\n{}",
                fixture.logs("A", name)
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    servers
}

/// A query that checks whether a DNS server is ready.
#[must_use]
pub fn dns_probe() -> Vec<u8> {
    query(0, "probe")
}
