//! Clients of servers that respond with their version.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use tests::{Fixture, Load, load};

/// Requests the version over an open connection.
pub fn version(stream: &TcpStream) -> io::Result<String> {
    let mut connection = BufReader::new(stream);
    connection.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")?;
    let head = connection.by_ref().lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let head = head.collect::<io::Result<Vec<_>>>()?;
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    connection.read_exact(&mut body)?;
    match head.first() {
        Some(status) if status.contains(" 200 ") => String::from_utf8(body).map_err(io::Error::other),
        status => Err(io::Error::other(format!("the response is {status:?}"))),
    }
}

/// The version that a new connection reaches.
pub fn serving(fixture: &Fixture, server: SocketAddr) -> String {
    version(&fixture.connect(server).expect("a connection")).expect("a response")
}

/// Clients that open a connection for each request, and fail on any error or on a response of the version `broken`.
pub fn visitors(fixture: &Fixture, server: SocketAddr) -> Load {
    let visit = move |_, shared: &load::Shared| {
        while !shared.stopped() {
            if version(&load::connect(server)?)? == "broken" {
                return Err(io::Error::other("the broken version got a request"));
            }
            shared.step();
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        Ok(())
    };
    let load = Load::start(|| fixture.client(), 2, visit);
    load.must_progress();
    load
}
