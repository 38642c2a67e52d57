//! The connection between two shims: encrypted when their daemons' connection was.
//!
//! A connection that the daemons opened ends up with the shims: it carries a job's memory, or the bytes of its sockets.
//! A shim must not have its node's key, because it runs next to the job. So the daemons derive a [`LinkKey`] from their
//! session, which both know and nobody else, without sending a byte (RFC 8446, section 7.5). With it the shims make a
//! TLS 1.3 session of their own on the same socket: each side proves that it has the key, a raw public key (RFC 7250),
//! and the traffic's secrets are new.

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

#[doc(hidden)]
pub use crate::compat::in_link::*;

/// The exporter's label.
const LABEL: &[u8] = b"EXPORTER-migd-link";
/// What precedes the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const PKCS8_HEAD: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// Bytes of records that are read in one call.
const READ_BYTES: usize = 256 << 10;
/// Bytes that are encrypted and written in one call. Above 128 KiB glibc would give the records' memory back to the
/// kernel after each call and get it again for the next, which takes longer than the encryption.
const WRITE_BYTES: usize = 64 << 10;

/// What the two ends of a link have in common: an Ed25519 key for this one connection.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkKey([u8; 32]);

impl fmt::Debug for LinkKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LinkKey")
    }
}

impl LinkKey {
    /// Derives the key from a session of two daemons. Both get the same.
    ///
    /// # Errors
    /// Before the end of the handshake.
    pub fn derive<T>(session: &ConnectionCommon<T>) -> Result<Self, Error> {
        session.export_keying_material([0; 32], LABEL, None).map(Self)
    }

    fn certified(&self) -> (Arc<CertifiedKey>, PublicKey) {
        let pkcs8 = PrivatePkcs8KeyDer::from([&PKCS8_HEAD[..], &self.0].concat());
        let key = provider().key_provider.load_private_key(pkcs8.into()).expect("any 32 bytes are an Ed25519 key");
        let public = key.public_key().expect("ring derives it").into_owned();
        let shown = CertificateDer::from(public.as_ref().to_vec());
        (Arc::new(CertifiedKey::new(vec![shown], key)), PublicKey(public))
    }

    /// For the side that opened the connection.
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

    /// For the side that accepted the connection.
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

/// The name that a client has to give, though the server is known by its key.
pub fn placeholder_server_name() -> ServerName<'static> {
    std::net::IpAddr::from(Ipv4Addr::UNSPECIFIED).into()
}

fn client(key: &LinkKey) -> Connection {
    ClientConnection::new(key.client_config(), placeholder_server_name()).expect("the configuration is complete").into()
}

fn server(key: &LinkKey) -> Connection {
    ServerConnection::new(key.server_config()).expect("the configuration is complete").into()
}

/// With AES-128 alone: it is as good here as AES-256, and a third faster where the whole memory of a job passes.
fn fast_provider() -> Arc<CryptoProvider> {
    let mut provider = CryptoProvider::clone(&provider());
    provider.cipher_suites.retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Accepts the other side if it has this key.
#[derive(Debug)]
struct PublicKey(SubjectPublicKeyInfoDer<'static>);

impl PeerVerifier for PublicKey {
    const RAW_KEYS: bool = true;

    fn verify_certificate(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
        _: KeyUsage,
    ) -> Result<(), Error> {
        if shown.as_ref() == self.0.as_ref() { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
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
    /// In clear.
    fn from(fd: OwnedFd) -> Self {
        Self { fd, key: None }
    }
}

impl LinkEnd {
    /// Encrypted with this key, if there is one.
    pub fn new(fd: OwnedFd, key: Option<LinkKey>) -> Self {
        Self { fd, key }
    }

    /// Takes the connection up on the side that opened it.
    pub fn client<S: From<OwnedFd> + Read + Write>(self) -> Link<S> {
        Link::client(self.fd.into(), self.key.as_ref())
    }

    /// Takes the connection up on the side that accepted it.
    pub fn server<S: From<OwnedFd> + Read + Write>(self) -> Link<S> {
        Link::server(self.fd.into(), self.key.as_ref())
    }
}

/// One end of a link, over a stream that blocks or doesn't.
///
/// Reads and writes behave as the stream's, with one difference: what [`Write::write`] took may still wait in memory,
/// and [`Write::flush`] says whether it does. The handshake is made by the first reads and writes.
#[derive(Debug)]
pub enum Link<S> {
    /// In clear, in a cluster without credentials.
    Plain(S),
    /// Encrypted.
    Encrypted(Box<Encrypted<S>>),
}

impl<S: Read + Write> Link<S> {
    /// For the side that opened the connection.
    pub fn client(stream: S, key: Option<&LinkKey>) -> Self {
        Self::new(stream, key.map(client))
    }

    /// For the side that accepted the connection.
    pub fn server(stream: S, key: Option<&LinkKey>) -> Self {
        Self::new(stream, key.map(server))
    }

    fn new(stream: S, session: Option<Connection>) -> Self {
        let Some(mut session) = session else { return Self::Plain(stream) };
        session.set_buffer_limit(Some(WRITE_BYTES));
        Self::Encrypted(Box::new(Encrypted { session, stream, records: Vec::new(), start: 0, end: 0 }))
    }

    /// Whether the stream is to become writable for this end to continue. `more` says that there is more to write.
    pub fn wants_write(&self, more: bool) -> bool {
        match self {
            Self::Plain(_) => more,
            Self::Encrypted(it) => it.session.wants_write() || more && !it.session.is_handshaking(),
        }
    }

    /// The stream below.
    pub fn get_ref(&self) -> &S {
        match self {
            Self::Plain(stream) => stream,
            Self::Encrypted(encrypted) => &encrypted.stream,
        }
    }
}

impl<S: From<OwnedFd>> From<OwnedFd> for Link<S> {
    /// In clear.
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
    /// What was read and not yet decrypted is at `start..end`.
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
            // A session gives one record at a time. What is here already needs no call of its own.
            if filled == buffer.len() || (filled > 0 && self.start == self.end) {
                return Ok(filled);
            }
            // The frames inside have lengths, so an end without a TLS alert can't pass for a whole message.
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

    /// Writes the records that wait.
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

    /// Decrypts what was read, or reads more; false at the end of the stream.
    fn receive(&mut self) -> io::Result<bool> {
        if self.start == self.end {
            // Both sides would wait for ever if neither read before it has written.
            match self.send() {
                // What the other side sent before it closed can still be read, and may say why it did.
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
            // The other side gets an alert that says why, if it can.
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
        let mut answer = [0; 6];
        client.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"thanks");
        echo.join().unwrap();
        assert_eq!(client.read(&mut answer).unwrap(), 0, "the end shows as an end");
    }

    #[test]
    fn a_stream_that_does_not_block_is_driven_by_calls_from_both_sides() {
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
