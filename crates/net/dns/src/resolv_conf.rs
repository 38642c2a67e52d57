//! Parses the name servers and the timeout in resolv.conf(5), with the defaults and limits of glibc.

use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::time::Duration;

/// The path of the node's resolver configuration.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";

const PORT: u16 = 53;
/// `MAXNS`.
const SERVERS_MAX: usize = 3;
const TIMEOUT_DEFAULT_SECONDS: u64 = 5;
const TIMEOUT_MAX_SECONDS: u64 = 30;
/// The rest of a longer file is ignored.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The part of a resolver configuration that forwarding needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvConf {
    /// One to three name servers, in order of preference.
    pub servers: Vec<SocketAddr>,
    /// How long a client waits for a response.
    pub timeout: Duration,
}

impl ResolvConf {
    /// Reads a file. One that can't be read counts as empty.
    pub fn read(path: &Path) -> ResolvConf {
        let mut bytes = Vec::new();
        let _ = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
        ResolvConf::parse(&String::from_utf8_lossy(&bytes))
    }

    /// Parses a file's text, ignoring invalid lines. The default name server is 127.0.0.1.
    pub fn parse(text: &str) -> ResolvConf {
        let (mut servers, mut seconds) = (Vec::new(), TIMEOUT_DEFAULT_SECONDS);
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => servers.extend(words.next().and_then(server)),
                Some("options") => {
                    let given = words.filter_map(|word| word.strip_prefix("timeout:")?.parse().ok()).next_back();
                    seconds = given.unwrap_or(seconds);
                }
                _ => {}
            }
        }
        servers.truncate(SERVERS_MAX);
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        ResolvConf { servers, timeout: Duration::from_secs(seconds.clamp(1, TIMEOUT_MAX_SECONDS)) }
    }
}

/// Parses an address. A link-local one has its interface after a `%`.
fn server(word: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = word.split_once('%') else {
        return Some(SocketAddr::new(word.parse::<IpAddr>().ok()?, PORT));
    };
    let scope = interface.parse().ok().or_else(|| nix::net::if_::if_nametoindex(interface).ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, scope).into())
}
