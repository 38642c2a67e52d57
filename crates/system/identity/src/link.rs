//! A link: the connection between two shims. It is encrypted if their daemons' connection was.
//!
//! The daemons open a connection and pass it to the shims, which use it for a job's memory or socket data. A shim runs
//! next to the job, so it must not get the node's key. Instead, both daemons export the same secret [`LinkKey`] from
//! their TLS session (RFC 8446, section 7.5), which needs no message. The shims then run their own TLS 1.3 handshake on
//! the same socket: each authenticates with that key as a raw public key (RFC 7250), and the traffic secrets are fresh.

use std::fmt;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, CipherSuite, ClientConfig, ClientConnection, Connection, ConnectionCommon, DigitallySignedStruct,
    Error, ServerConfig, ServerConnection, SignatureScheme,
};
use serde::{Deserialize, Serialize};
use webpki::KeyUsage;

use crate::provider::provider;
use crate::verifier::{PeerVerifier, Verifier};

/// The label for the TLS key exporter.
const LABEL: &[u8] = b"EXPORTER-migd-link";
/// The PKCS #8 header that precedes the 32 bytes of an Ed25519 key (RFC 8410, section 7).
const PKCS8_HEAD: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// Size of the receive buffer for TLS records.
const READ_BYTES: usize = 256 << 10;
/// Bytes encrypted and written per call. Above 128 KiB, glibc would return the records' memory to the kernel after each
/// call and map it again for the next, which costs more than the encryption.
const WRITE_BYTES: usize = 64 << 10;

/// The secret that both ends of a link share: an Ed25519 key used for this connection only.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkKey([u8; 32]);

impl fmt::Debug for LinkKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LinkKey")
    }
}

impl LinkKey {
    /// Exports the key from the TLS session between two daemons. Both sides get the same key.
    ///
    /// # Errors
    /// The handshake is not complete.
    pub fn derive<T>(session: &ConnectionCommon<T>) -> Result<Self, Error> {
        session.export_keying_material([0; 32], LABEL, None).map(Self)
    }

    fn certified(&self) -> (Arc<CertifiedKey>, PublicKey) {
        let pkcs8 = PrivatePkcs8KeyDer::from([&PKCS8_HEAD[..], &self.0].concat());
        let key = provider().key_provider.load_private_key(pkcs8.into()).expect("any 32 bytes are an Ed25519 key");
        let public = key.public_key().expect("the provider derives the public key").into_owned();
        let presented = CertificateDer::from(public.as_ref().to_vec());
        (Arc::new(CertifiedKey::new(vec![presented], key)), PublicKey(public))
    }

    /// The TLS configuration for the side that opened the connection.
    pub fn client_config(&self) -> Arc<ClientConfig> {
        let (own, public) = self.certified();
        let mut config = ClientConfig::builder_with_provider(fast_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier(public)))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(own)));
        config.resumption = rustls::client::Resumption::disabled();
        config.enable_sni = false;
        Arc::new(config)
    }

    /// The TLS configuration for the side that accepted the connection.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        let (own, public) = self.certified();
        let mut config = ServerConfig::builder_with_provider(fast_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .with_client_cert_verifier(Arc::new(Verifier(public)))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(own)));
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }
}

/// A dummy server name. rustls requires one, although the server is identified by its key.
pub(crate) fn placeholder_server_name() -> ServerName<'static> {
    std::net::IpAddr::from(Ipv4Addr::UNSPECIFIED).into()
}

fn client(key: &LinkKey) -> Connection {
    ClientConnection::new(key.client_config(), placeholder_server_name()).expect("the configuration is complete").into()
}

fn server(key: &LinkKey) -> Connection {
    ServerConnection::new(key.server_config()).expect("the configuration is complete").into()
}

/// Offers only AES-128-GCM, which is strong enough and a third faster than AES-256 when copying a job's memory.
fn fast_provider() -> Arc<CryptoProvider> {
    let mut provider = CryptoProvider::clone(&provider());
    provider.cipher_suites.retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Accepts a peer that holds this key.
#[derive(Debug)]
struct PublicKey(SubjectPublicKeyInfoDer<'static>);

impl PeerVerifier for PublicKey {
    const RAW_KEYS: bool = true;

    fn verify_certificate(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
        _: KeyUsage,
    ) -> Result<(), Error> {
        if presented.as_ref() == self.0.as_ref() { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }

    fn verify(
        &self,
        message: &[u8],
        _: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &self.0, signature, &algorithms)
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

/// A connection that a daemon hands to a shim, with the key if it is to be encrypted.
#[derive(Debug)]
pub struct LinkEnd {
    fd: OwnedFd,
    key: Option<LinkKey>,
}

impl From<OwnedFd> for LinkEnd {
    /// Wraps an unencrypted connection.
    fn from(fd: OwnedFd) -> Self {
        Self { fd, key: None }
    }
}

impl LinkEnd {
    /// Wraps a connection, which is encrypted if there is a key.
    pub fn new(fd: OwnedFd, key: Option<LinkKey>) -> Self {
        Self { fd, key }
    }

    /// Creates the link on the side that opened the connection.
    pub fn client<S: From<OwnedFd> + Read + Write>(self) -> Link<S> {
        Link::client(self.fd.into(), self.key.as_ref())
    }

    /// Creates the link on the side that accepted the connection.
    pub fn server<S: From<OwnedFd> + Read + Write>(self) -> Link<S> {
        Link::server(self.fd.into(), self.key.as_ref())
    }
}

/// One end of a link, over a blocking or non-blocking stream.
///
/// Reads and writes behave like the stream's, except that data accepted by [`Write::write`] may still be buffered until
/// [`Write::flush`] succeeds. The first reads and writes perform the handshake.
#[derive(Debug)]
pub enum Link<S> {
    /// Unencrypted, in a cluster without certificates.
    Plain(S),
    /// Encrypted.
    Encrypted(Box<Encrypted<S>>),
}

impl<S: Read + Write> Link<S> {
    /// Creates the link on the side that opened the connection.
    pub fn client(stream: S, key: Option<&LinkKey>) -> Self {
        Self::new(stream, key.map(client))
    }

    /// Creates the link on the side that accepted the connection.
    pub fn server(stream: S, key: Option<&LinkKey>) -> Self {
        Self::new(stream, key.map(server))
    }

    fn new(stream: S, session: Option<Connection>) -> Self {
        let Some(mut session) = session else { return Self::Plain(stream) };
        session.set_buffer_limit(Some(WRITE_BYTES));
        Self::Encrypted(Box::new(Encrypted { session, stream, records: Vec::new(), start: 0, end: 0 }))
    }

    /// Whether the caller should poll the stream for writability. `more` says that the caller has data to write.
    pub fn wants_write(&self, more: bool) -> bool {
        match self {
            Self::Plain(_) => more,
            Self::Encrypted(it) => it.session.wants_write() || more && !it.session.is_handshaking(),
        }
    }

    /// The underlying stream.
    pub fn get_ref(&self) -> &S {
        match self {
            Self::Plain(stream) => stream,
            Self::Encrypted(encrypted) => &encrypted.stream,
        }
    }
}

impl<S: From<OwnedFd>> From<OwnedFd> for Link<S> {
    /// Wraps an unencrypted connection.
    fn from(fd: OwnedFd) -> Self {
        Self::Plain(fd.into())
    }
}

impl<S: Read + Write> Read for Link<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(buffer),
            Self::Encrypted(encrypted) => encrypted.read(buffer),
        }
    }
}

impl<S: Read + Write> Write for Link<S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(data)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write_vectored(parts),
            Self::Encrypted(encrypted) => encrypted.write(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.flush(),
            Self::Encrypted(encrypted) => encrypted.send(),
        }
    }
}

/// A TLS session with its stream.
#[derive(Debug)]
pub struct Encrypted<S> {
    session: Connection,
    stream: S,
    /// Receive buffer. The bytes at `start..end` are not yet decrypted.
    records: Vec<u8>,
    start: usize,
    end: usize,
}

impl<S: Read + Write> Encrypted<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        loop {
            match self.session.reader().read(&mut buffer[filled..]) {
                Ok(0) => return Ok(filled),
                Ok(count) => filled += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            // The session yields one record at a time. Drain the receive buffer, but don't block for more.
            if filled == buffer.len() || (filled > 0 && self.start == self.end) {
                return Ok(filled);
            }
            // Frames carry their length, so an EOF without close_notify can't truncate a message unnoticed.
            if !self.receive()? {
                return Ok(filled);
            }
        }
    }

    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.send()?;
        while self.session.is_handshaking() {
            if !self.receive()? {
                return Err(ErrorKind::BrokenPipe.into());
            }
        }
        let taken = self.session.writer().write_vectored(parts)?;
        match self.send() {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(taken),
        }
    }

    /// Writes the buffered TLS records.
    fn send(&mut self) -> io::Result<()> {
        while self.session.wants_write() {
            match self.session.write_tls(&mut self.stream) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Decrypts buffered input, reading more first if there is none. Returns `false` at EOF.
    fn receive(&mut self) -> io::Result<bool> {
        if self.start == self.end {
            // Flush first, or both sides could block reading while their output is still buffered.
            match self.send() {
                // Keep reading: the peer may have sent a reason before it closed the connection.
                Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {}
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
            self.records.resize(READ_BYTES, 0);
            (self.start, self.end) = (0, self.stream.read(&mut self.records)?);
            if self.end == 0 {
                return Ok(false);
            }
        }
        self.start += self.session.read_tls(&mut &self.records[self.start..self.end])?;
        if let Err(error) = self.session.process_new_packets() {
            // Try to send the TLS alert that tells the peer the reason.
            let _ = self.send();
            return Err(io::Error::new(ErrorKind::InvalidData, error));
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    fn ends(client: [u8; 32], server: [u8; 32]) -> (Link<UnixStream>, Link<UnixStream>) {
        let (one, other) = UnixStream::pair().unwrap();
        let client = Link::client(one, Some(&LinkKey(client)));
        (client, Link::server(other, Some(&LinkKey(server))))
    }

    #[test]
    fn bytes_arrive_in_both_directions() {
        let (mut client, mut server) = ends([1; 32], [1; 32]);
        let sent: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
        let expected = sent.clone();
        let echo = std::thread::spawn(move || {
            let mut got = vec![0; expected.len()];
            server.read_exact(&mut got).unwrap();
            assert!(got == expected);
            server.write_all(b"thanks").unwrap();
            server.flush().unwrap();
        });
        client.write_all(&sent).unwrap();
        client.flush().unwrap();
        let mut response = [0; 6];
        client.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"thanks");
        echo.join().unwrap();
        assert_eq!(client.read(&mut response).unwrap(), 0, "the reader sees EOF");
    }

    #[test]
    fn a_link_works_over_a_non_blocking_stream() {
        let (mut client, mut server) = ends([1; 32], [1; 32]);
        client.get_ref().set_nonblocking(true).unwrap();
        server.get_ref().set_nonblocking(true).unwrap();
        let sent = vec![7; 2_000_000];
        let (mut written, mut got, mut buffer) = (0, 0, vec![0; 100_000]);
        let mut rounds = 0;
        while got < sent.len() {
            rounds += 1;
            assert!(rounds < 1_000_000, "{written} written, {got} read");
            if written < sent.len() {
                written += client.write(&sent[written..]).unwrap_or(0);
            } else {
                let _ = client.flush();
            }
            got += server.read(&mut buffer).unwrap_or(0);
        }
        assert_eq!((written, got), (sent.len(), sent.len()));
    }

    #[test]
    fn another_key_is_refused_by_both_sides() {
        let (mut client, mut server) = ends([1; 32], [2; 32]);
        let other = std::thread::spawn(move || server.read(&mut [0; 10]).unwrap_err().kind());
        assert_eq!(client.write(b"secret").unwrap_err().kind(), ErrorKind::InvalidData);
        drop(client);
        assert_eq!(other.join().unwrap(), ErrorKind::InvalidData);
    }
}
