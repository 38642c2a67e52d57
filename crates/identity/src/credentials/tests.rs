use std::io::{Read, Write};
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};

use super::*;
use crate::ca::CertificateAuthority;

fn authority() -> CertificateAuthority {
    CertificateAuthority::create("c1").unwrap()
}

/// A handshake in memory: whom the server sees, or the first error.
fn handshake(server: &Credentials, client: Arc<ClientConfig>) -> Result<Option<Subject>, Error> {
    let mut client = ClientConnection::new(client, ServerName::from(std::net::IpAddr::from([127, 0, 0, 1])))?;
    let mut server = ServerConnection::new(server.server_config())?;
    for _ in 0..4 {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        server.read_tls(&mut &wire[..]).unwrap();
        server.process_new_packets()?;
        wire.clear();
        server.write_tls(&mut wire).unwrap();
        client.read_tls(&mut &wire[..]).unwrap();
        client.process_new_packets()?;
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    client.writer().write_all(b"hello").unwrap();
    let mut wire = Vec::new();
    client.write_tls(&mut wire).unwrap();
    server.read_tls(&mut &wire[..]).unwrap();
    server.process_new_packets()?;
    let mut said = [0; 5];
    server.reader().read_exact(&mut said).unwrap();
    assert_eq!(&said, b"hello");
    Ok(peer(&server))
}

#[test]
fn nodes_of_one_cluster_know_each_other() {
    let authority = authority();
    let (a, b) = (authority.issue("A").unwrap(), authority.issue("B").unwrap());
    let seen = handshake(&a, b.client_config(Some("A"))).unwrap().unwrap();
    assert_eq!((seen.cluster.as_str(), seen.node.as_str(), seen.key), ("c1", "B", b.key()));
    assert!(handshake(&a, b.client_config(None)).is_ok());
}

#[test]
fn everybody_else_is_refused() {
    let authority = authority();
    let (a, b) = (authority.issue("A").unwrap(), authority.issue("B").unwrap());
    let refused = |server: &Credentials, client: &Credentials, node: Option<&str>| {
        describe_handshake_error(&handshake(server, client.client_config(node)).unwrap_err())
    };
    let named = refused(&a, &b, Some("C"));
    assert!(named.contains("for node A, not for node C"), "{named}");
    let stranger = self::authority().issue("B").unwrap();
    assert!(handshake(&a, stranger.client_config(None)).is_err(), "another authority");
    let expired = authority.issue_until("B", SystemTime::now() - Duration::from_secs(60)).unwrap();
    let late = refused(&a, &expired, None);
    assert!(late.contains("node B has expired"), "{late}");
    a.expelled().replace([b.key()].into());
    let gone = refused(&a, &b, None);
    assert!(gone.contains("node B was expelled"), "{gone}");
    a.expelled().replace(HashSet::new());
    assert!(handshake(&a, b.client_config(None)).is_ok());
}

#[test]
fn credentials_survive_a_restart_and_nobody_else_reads_them() {
    let state = tempfile::tempdir().unwrap();
    let folder = state.path().join("identity");
    assert!(Credentials::load(&folder).unwrap().is_none());
    let authority = authority();
    for node in ["A", "A2"] {
        let made = authority.issue(node).unwrap();
        made.save(&folder).unwrap();
        let read = Credentials::load(&folder).unwrap().unwrap();
        assert_eq!((read.node(), read.cluster(), read.key()), (node, "c1", made.key()));
        assert_eq!((read.ca_fingerprint(), read.not_after()), (made.ca_fingerprint(), made.not_after()));
    }
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&folder), mode(&folder.join(FILE))), (0o700, 0o600));
    fs::write(folder.join(FILE), "nothing").unwrap();
    assert!(Credentials::load(&folder).is_err());
}

#[test]
fn a_fingerprint_reads_as_it_is_written() {
    let fingerprint = Fingerprint::of(b"x");
    assert_eq!(fingerprint.to_string().parse(), Ok(fingerprint));
    assert!("ab".parse::<Fingerprint>().is_err() && "é".repeat(32).parse::<Fingerprint>().is_err());
}
