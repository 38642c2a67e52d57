//! The clients of the soak test. Each checks every response, and runs until it is stopped or fails.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;

use lab::demo::redis::{Connection, Reply};

use crate::latency::{Requests, calls};

/// The rate of each client that keeps its connection.
pub(super) const REQUESTS_PER_S: u32 = 1000;
const CONNECTIONS_PER_S: u32 = 50;
/// The number of values that are overwritten in turn, and their size.
const KEYS: u64 = 1000;
const VALUE_WORDS: usize = 128;

pub(super) const ALL: [fn(SocketAddr, &AtomicBool) -> Requests; 3] = [count, swap, connect];

fn count(server: SocketAddr, stop: &AtomicBool) -> Requests {
    let mut expected = 1..;
    on_one_connection(server, stop, |connection| check(Some(connection.increment("counter")?) == expected.next()))
}

/// Overwrites values, and checks that each had its previous content.
fn swap(server: SocketAddr, stop: &AtomicBool) -> Requests {
    let value = |number: u64| number.to_le_bytes().repeat(VALUE_WORDS);
    let mut number = 0;
    on_one_connection(server, stop, |connection| {
        let old = connection.command(&[b"GETSET", &(number % KEYS).to_le_bytes(), &value(number)])?;
        let expected = number.checked_sub(KEYS).map(value);
        number += 1;
        check(old == Reply::Bulk(expected))
    })
}

fn connect(server: SocketAddr, stop: &AtomicBool) -> Requests {
    let mut expected = 1..;
    let request = || check(Some(Connection::open(server)?.increment("connections")?) == expected.next());
    calls(request, CONNECTIONS_PER_S, stop)
}

fn on_one_connection(
    server: SocketAddr,
    stop: &AtomicBool,
    mut request: impl FnMut(&mut Connection) -> io::Result<()>,
) -> Requests {
    match Connection::open(server) {
        Ok(mut connection) => calls(|| request(&mut connection), REQUESTS_PER_S, stop),
        Err(error) => (Vec::new(), Err(error)),
    }
}

fn check(is_right: bool) -> io::Result<()> {
    if is_right { Ok(()) } else { Err(io::Error::other("a wrong response")) }
}
