//! The demo's clients: threads in the client's namespace that use ordinary kernel sockets and know nothing of migd.
//! Each runs until it is stopped, and then returns its observations.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ring::digest::{self, SHA256};
use sys::namespaces::netns::NetNamespace;

use super::redis::{Connection, Reply};

/// Key that the counting client increments.
pub const COUNTER: &str = "demo:counter";
/// Key of the value that is downloaded.
pub const VALUE: &str = "demo:value";
/// Channel that the idle subscriber listens on.
pub(crate) const CHANNEL: &str = "demo:channel";
/// Bytes of the value that one request fetches. Redis copies a whole reply before it serves another client, so a single
/// 64 MB GET would stall the others for about 45 ms and hide the effect of the migration. With 1 MiB parts, throughput
/// is the same and other clients stall for at most 5 ms.
pub const PART: usize = 1 << 20;
/// Number of pipelined requests, so that the connection is never idle.
const PARTS_AHEAD: usize = 2;

/// One operation of the counting client.
#[derive(Debug, Clone, Copy)]
pub struct Operation {
    /// Just before the request was written.
    pub began: Instant,
    /// Just after its reply was read.
    pub ended: Instant,
}

impl Operation {
    /// How long it took.
    pub fn duration(&self) -> Duration {
        self.ended - self.began
    }
}

/// The observations of the counting client.
#[derive(Debug, Default)]
pub struct Counted {
    /// Every acknowledged operation, in order.
    pub operations: Vec<Operation>,
    /// Replies that were not one more than the reply before.
    pub wrong_replies: u64,
    /// The error that broke the connection, if any.
    pub broken: Option<String>,
}

/// The observations of the downloading client.
#[derive(Debug, Default)]
pub struct Downloaded {
    /// When each part had arrived, and its size.
    pub parts: Vec<(Instant, usize)>,
    /// Downloads of the whole value.
    pub downloads: u64,
    /// Downloads with a wrong hash.
    pub hash_mismatches: u64,
    /// The error that broke the connection, if any.
    pub broken: Option<String>,
}

/// The observations of the subscriber.
#[derive(Debug, Default)]
pub struct Subscribed {
    /// The messages, in order.
    pub messages: Vec<Vec<u8>>,
    /// The error that broke the connection, if any.
    pub broken: Option<String>,
}

/// A running client.
#[derive(Debug)]
pub struct Client<T> {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<T>,
}

impl<T: Default + Send + 'static> Client<T> {
    fn start(
        namespace: NetNamespace,
        work: impl FnOnce(&AtomicBool) -> T + Send + 'static,
        failed: impl FnOnce(io::Error) -> T + Send + 'static,
    ) -> Client<T> {
        let stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&stop);
        let thread = std::thread::spawn(move || match namespace.enter() {
            Ok(()) => work(&flag),
            Err(error) => failed(error),
        });
        Client { stop, thread }
    }

    /// Stops the client after its current operation, and returns its observations.
    ///
    /// # Panics
    /// When the client panicked.
    pub fn stop(self) -> T {
        self.stop.store(true, Ordering::Relaxed);
        self.finish()
    }

    /// Waits until the client finishes.
    ///
    /// # Panics
    /// When the client panicked.
    pub fn finish(self) -> T {
        match self.thread.join() {
            Ok(seen) => seen,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    /// Whether the client has finished, for example because its connection broke.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }
}

/// Starts a client that sends INCR back to back on one connection.
#[must_use]
pub fn count(namespace: NetNamespace, server: SocketAddr) -> Client<Counted> {
    let work = move |stop: &AtomicBool| {
        let mut seen = Counted::default();
        let result = Connection::open(server).and_then(|mut connection| {
            let mut before = 0;
            while !stop.load(Ordering::Relaxed) {
                let began = Instant::now();
                let value = connection.increment(COUNTER)?;
                seen.operations.push(Operation { began, ended: Instant::now() });
                seen.wrong_replies += u64::from(value != before + 1);
                before = value;
            }
            Ok(())
        });
        seen.broken = result.err().map(|error| error.to_string());
        seen
    };
    Client::start(namespace, work, |error| Counted { broken: Some(error.to_string()), ..Counted::default() })
}

/// Starts a client that repeatedly downloads the value and checks its hash.
#[must_use]
pub fn download(namespace: NetNamespace, server: SocketAddr, size: usize, hash: [u8; 32]) -> Client<Downloaded> {
    let work = move |stop: &AtomicBool| {
        let mut seen = Downloaded::default();
        let result = Connection::open(server).and_then(|mut connection| {
            while !stop.load(Ordering::Relaxed) {
                let found = download_once(&mut connection, size, &mut seen)?;
                seen.downloads += 1;
                seen.hash_mismatches += u64::from(found != hash);
            }
            Ok(())
        });
        seen.broken = result.err().map(|error| error.to_string());
        seen
    };
    Client::start(namespace, work, |error| Downloaded { broken: Some(error.to_string()), ..Downloaded::default() })
}

fn download_once(connection: &mut Connection, size: usize, seen: &mut Downloaded) -> io::Result<[u8; 32]> {
    let mut hasher = digest::Context::new(&SHA256);
    let mut requested = 0;
    let mut received = 0;
    while received < size {
        while requested < size && requested < received + PARTS_AHEAD * PART {
            let last = (requested + PART).min(size) - 1;
            let (from, to) = (requested.to_string(), last.to_string());
            connection.send(&super::redis::encode(&[b"GETRANGE", VALUE.as_bytes(), from.as_bytes(), to.as_bytes()]))?;
            requested = last + 1;
        }
        let length = connection.bulk(|bytes| hasher.update(bytes))?;
        if length == 0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the value became shorter"));
        }
        received += length;
        seen.parts.push((Instant::now(), length));
    }
    Ok(hasher.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

/// Starts the client that subscribes and then only waits for `messages` messages; returns when it is subscribed.
///
/// # Errors
/// When it can't subscribe.
pub fn subscribe(namespace: NetNamespace, server: SocketAddr, messages: usize) -> io::Result<Client<Subscribed>> {
    let mut connection = namespace.run(|| Connection::open(server))?;
    match connection.command(&[b"SUBSCRIBE", CHANNEL.as_bytes()])? {
        Reply::Array(_) => {}
        other => return Err(io::Error::other(format!("unexpected reply to SUBSCRIBE: {other:?}"))),
    }
    // The short timeout only lets the loop check the stop flag.
    connection.socket().set_read_timeout(Some(std::time::Duration::from_millis(200)))?;
    let work = move |stop: &AtomicBool| {
        let mut seen = Subscribed::default();
        while seen.messages.len() < messages {
            match connection.reply() {
                Ok(Reply::Array(parts)) => match parts.into_iter().nth(2) {
                    Some(Reply::Bulk(Some(message))) => seen.messages.push(message),
                    other => seen.broken = Some(format!("a message without content: {other:?}")),
                },
                Ok(other) => seen.broken = Some(format!("{other:?} instead of a message")),
                // A message is a few bytes in one segment, so a timeout never splits one.
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                }
                Err(error) => seen.broken = Some(error.to_string()),
            }
            if seen.broken.is_some() {
                break;
            }
        }
        seen
    };
    Ok(Client::start(namespace, work, |error| Subscribed { broken: Some(error.to_string()), ..Subscribed::default() }))
}
