//! A name server on a node's loopback, at the address of systemd-resolved's stub.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::spawn;
use std::time::Duration;

use tests::Fixture;
use tests::signals::uninterrupted;

const ADDRESS: &str = "127.0.0.53:53";
const HEADER_LEN: usize = 12;

/// The server. Its threads run until the tests exit.
pub struct NameServer {
    held: Receiver<()>,
}

#[derive(Clone)]
struct Responder {
    answer: Ipv4Addr,
    /// Queries whose name begins with this label get no response.
    held_label: Option<&'static str>,
    held: Sender<()>,
}

impl NameServer {
    /// Responds to every query with `answer`; for the label `truncated` only over TCP.
    pub fn start(fixture: &Fixture, node: &str, answer: Ipv4Addr, held_label: Option<&'static str>) -> NameServer {
        let bound = fixture.lab.inside(node, || Ok((UdpSocket::bind(ADDRESS)?, TcpListener::bind(ADDRESS)?)));
        let (socket, listener) = bound.expect("the port is free");
        let (sender, held) = channel();
        let responder = Responder { answer, held_label, held: sender };
        let for_datagrams = responder.clone();
        spawn(move || for_datagrams.serve_datagrams(&socket));
        spawn(move || {
            for stream in listener.incoming().flatten() {
                let responder = responder.clone();
                spawn(move || responder.serve_stream(stream));
            }
        });
        NameServer { held }
    }

    /// Waits until `count` more queries have arrived that get no response.
    pub fn wait_until_it_holds(&self, count: usize) {
        for _ in 0..count {
            self.held.recv_timeout(Duration::from_secs(20)).expect("the query is forwarded");
        }
    }
}

impl Responder {
    fn serve_datagrams(&self, socket: &UdpSocket) -> io::Result<()> {
        let mut query = [0; 4096];
        loop {
            let (length, client) = uninterrupted(|| socket.recv_from(&mut query))?;
            if let Some(response) = self.respond(&query[..length], false) {
                socket.send_to(&response, client)?;
            }
        }
    }

    fn serve_stream(&self, mut stream: TcpStream) -> io::Result<()> {
        loop {
            let mut prefix = [0; 2];
            stream.read_exact(&mut prefix)?;
            let mut query = vec![0; u16::from_be_bytes(prefix).into()];
            stream.read_exact(&mut query)?;
            if let Some(response) = self.respond(&query, true) {
                stream.write_all(&[&(response.len() as u16).to_be_bytes()[..], &response].concat())?;
            }
        }
    }

    /// The query must have one question and no other record.
    fn respond(&self, query: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let label = &query[HEADER_LEN + 1..][..query[HEADER_LEN].into()];
        if self.held_label.map(str::as_bytes) == Some(label) {
            let _ = self.held.send(());
            return None;
        }
        let mut response = query.to_vec();
        response[2..4].copy_from_slice(&[0x81, 0x80]);
        if label == b"truncated" && !is_tcp {
            response[2] |= 0x02;
        } else {
            response[7] = 1;
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
            response.extend(self.answer.octets());
        }
        Some(response)
    }
}
