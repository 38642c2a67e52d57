//! The format of page requests and responses. Responses come in the order of the requests. All numbers are big-endian.
//!
//! | message | fields, with their sizes in bytes |
//! | --- | --- |
//! | request | kind (4), PID (4), address (8), length (8), the job's epoch before the migration (8) |
//! | response | status (4), CRC-32 of request and pages (4), and if the status is 0, the pages |
//!
//! On an encrypted connection the CRC is 0.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::time::Duration;

use checkpoint_memory::postcopy::PageRequest;
use identity::Link;

const REQUEST_BYTES: usize = 32;
const RESPONSE_HEAD_BYTES: usize = 8;
const STATUS_OK: u32 = 0;
const STATUS_REFUSED: u32 = 1;

/// A message from the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Tests the connection.
    Ping,
    /// A thread waits for these pages.
    Fault(PageRequest),
    /// No thread waits for these pages yet.
    Background(PageRequest),
    /// The target needs no more pages.
    Complete,
}

impl Request {
    /// The pages that the response carries.
    pub fn pages(self) -> Option<PageRequest> {
        match self {
            Request::Fault(pages) | Request::Background(pages) => Some(pages),
            Request::Ping | Request::Complete => None,
        }
    }

    /// The size of those pages.
    pub fn bytes(self) -> usize {
        self.pages().map_or(0, |pages| pages.span.length() as usize)
    }

    fn encode(self, epoch: u64) -> Vec<u8> {
        let kind: u64 = match self {
            Request::Ping => 1,
            Request::Fault(_) => 2,
            Request::Background(_) => 3,
            Request::Complete => 4,
        };
        let (process, address) = self.pages().map_or((0, 0), |pages| (pages.process, pages.span.start));
        [kind << 32 | u64::from(process), address, self.bytes() as u64, epoch].map(u64::to_be_bytes).concat()
    }

    fn decode(bytes: &[u8; REQUEST_BYTES]) -> Option<(Request, u64)> {
        let word = |index: usize| u64::from_be_bytes(std::array::from_fn(|byte| bytes[8 * index + byte]));
        let pages = PageRequest::new(word(0) as u32, word(1), word(2));
        let request = match word(0) >> 32 {
            1 => Request::Ping,
            2 => Request::Fault(pages?),
            3 => Request::Background(pages?),
            4 => Request::Complete,
            _ => return None,
        };
        Some((request, word(3)))
    }
}

/// One end of a connection for pages.
#[derive(Debug)]
pub struct Connection {
    link: Link<TcpStream>,
    epoch: u64,
    buffer: Vec<u8>,
}

impl Connection {
    /// Takes over a link of the migration from `epoch`. Reads and writes fail after `timeout` without progress.
    pub fn new(link: Link<TcpStream>, epoch: u64, timeout: Duration) -> io::Result<Connection> {
        let stream = link.get_ref();
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Connection { link, epoch, buffer: vec![0; RESPONSE_HEAD_BYTES + PageRequest::MAX_BYTES as usize] })
    }

    /// Sends requests.
    pub fn send(&mut self, requests: impl Iterator<Item = Request>) -> io::Result<()> {
        let bytes: Vec<u8> = requests.flat_map(|request| request.encode(self.epoch)).collect();
        self.link.write_all(&bytes).and_then(|()| self.link.flush())
    }

    /// Receives the response to `request`: its pages, or `None` if the source will never send them.
    pub fn receive_response(&mut self, request: Request) -> io::Result<Option<&[u8]>> {
        let (mut status, mut checksum) = ([0; 4], [0; 4]);
        self.link.read_exact(&mut status)?;
        self.link.read_exact(&mut checksum)?;
        let status = u32::from_be_bytes(status);
        let length = if status == STATUS_OK { request.bytes() } else { 0 };
        self.link.read_exact(&mut self.buffer[..length])?;
        let pages = &self.buffer[..length];
        match status {
            _ if u32::from_be_bytes(checksum) != self.checksum(request, pages) => Err(invalid("a response is corrupt")),
            STATUS_OK => Ok(Some(pages)),
            STATUS_REFUSED => Ok(None),
            _ => Err(invalid("a response has an unknown status")),
        }
    }

    /// Receives a request of this migration.
    pub fn receive_request(&mut self) -> io::Result<Request> {
        let mut bytes = [0; REQUEST_BYTES];
        self.link.read_exact(&mut bytes)?;
        match Request::decode(&bytes) {
            Some((request, epoch)) if epoch == self.epoch => Ok(request),
            Some(_) => Err(invalid("a request belongs to another migration")),
            None => Err(invalid("a request is malformed")),
        }
    }

    /// Responds to `request`. `read` provides its pages, or returns false to refuse it.
    pub fn respond(&mut self, request: Request, read: impl FnOnce(&mut [u8]) -> bool) -> io::Result<()> {
        let end = RESPONSE_HEAD_BYTES + request.bytes();
        let is_read = read(&mut self.buffer[RESPONSE_HEAD_BYTES..end]);
        let (status, end) = if is_read { (STATUS_OK, end) } else { (STATUS_REFUSED, RESPONSE_HEAD_BYTES) };
        let checksum = self.checksum(request, &self.buffer[RESPONSE_HEAD_BYTES..end]);
        self.buffer[..RESPONSE_HEAD_BYTES].copy_from_slice([status, checksum].map(u32::to_be_bytes).as_flattened());
        self.link.write_all(&self.buffer[..end]).and_then(|()| self.link.flush())
    }

    /// Limits the rate at which this end sends.
    pub fn limit_rate(&self, bytes_per_second: u64) -> io::Result<()> {
        sys::socket::tcp::limit_rate(self.link.get_ref().as_fd(), Some(bytes_per_second))
    }

    /// The shortest round-trip time seen.
    pub fn rtt(&self) -> io::Result<Duration> {
        Ok(sys::socket::tcp::sender_info(self.link.get_ref().as_fd())?.min_rtt)
    }

    fn checksum(&self, request: Request, pages: &[u8]) -> u32 {
        if matches!(self.link, Link::Encrypted(_)) {
            return 0;
        }
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&request.encode(self.epoch));
        hasher.update(pages);
        hasher.finalize()
    }
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn pair(epochs: [u64; 2]) -> [Connection; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let ends = [(client, epochs[0]), (listener.accept().unwrap().0, epochs[1])];
        ends.map(|(stream, epoch)| Connection::new(Link::Plain(stream), epoch, Duration::from_secs(60)).unwrap())
    }

    #[test]
    fn only_the_requested_pages_are_accepted() {
        let at = |address| Request::Fault(PageRequest::new(2, address, 4096).unwrap());
        let [mut target, mut source] = pair([7, 7]);
        target.send([at(0), at(4096), at(8192)].into_iter()).unwrap();
        for is_read in [true, false, true] {
            let request = source.receive_request().unwrap();
            let read = |pages: &mut [u8]| {
                pages.fill(9);
                is_read
            };
            source.respond(request, read).unwrap();
        }
        assert_eq!(target.receive_response(at(0)).unwrap(), Some(&[9; 4096][..]));
        assert_eq!(target.receive_response(at(4096)).unwrap(), None);
        assert!(target.receive_response(at(0)).is_err());
    }

    #[test]
    fn requests_of_other_migrations_and_oversized_ones_are_rejected() {
        let [mut target, mut source] = pair([6, 7]);
        target.send([Request::Complete].into_iter()).unwrap();
        assert!(source.receive_request().is_err());
        let mut bytes = [0xff; REQUEST_BYTES];
        bytes[..4].copy_from_slice(&2_u32.to_be_bytes());
        assert_eq!(Request::decode(&bytes), None);
    }
}
