use std::io::{Read, Write};
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};

use super::*;
use crate::ca::CertificateAuthority;

fn ca() -> CertificateAuthority {
    CertificateAuthority::create("c1").unwrap()
}

/// Runs a handshake in memory. Returns the client's identity as the server sees it, or the first error.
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
fn nodes_of_one_cluster_authenticate_each_other() {
    let ca = ca();
    let (a, b) = (ca.issue("A").unwrap(), ca.issue("B").unwrap());
    let seen = handshake(&a, b.client_config(Some("A"))).unwrap().unwrap();
    assert_eq!((seen.cluster.as_str(), seen.node.as_str(), seen.key), ("c1", "B", b.key()));
    assert!(handshake(&a, b.client_config(None)).is_ok());
}

#[test]
fn foreign_expired_and_expelled_certificates_are_rejected() {
    let ca = ca();
    let (a, b) = (ca.issue("A").unwrap(), ca.issue("B").unwrap());
    let refused = |server: &Credentials, client: &Credentials, node: Option<&str>| {
        describe_handshake_error(&handshake(server, client.client_config(node)).unwrap_err())
    };
    let named = refused(&a, &b, Some("C"));
    assert!(named.contains("for node A, not for node C"), "{named}");
    let stranger = self::ca().issue("B").unwrap();
    assert!(handshake(&a, stranger.client_config(None)).is_err(), "another CA");
    let expired = ca.issue_until("B", SystemTime::now() - Duration::from_secs(60)).unwrap();
    let late = refused(&a, &expired, None);
    assert!(late.contains("node B has expired"), "{late}");
    a.expelled().replace([b.key()].into());
    let gone = refused(&a, &b, None);
    assert!(gone.contains("node B was expelled"), "{gone}");
    a.expelled().replace(HashSet::new());
    assert!(handshake(&a, b.client_config(None)).is_ok());
}

#[test]
fn credentials_are_saved_with_owner_only_permissions() {
    let state = tempfile::tempdir().unwrap();
    let folder = state.path().join("identity");
    assert!(Credentials::load(&folder).unwrap().is_none());
    let ca = ca();
    for node in ["A", "A2"] {
        let made = ca.issue(node).unwrap();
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
fn a_fingerprint_round_trips_through_text() {
    let fingerprint = Fingerprint::of(b"x");
    assert_eq!(fingerprint.to_string().parse(), Ok(fingerprint));
    assert!("ab".parse::<Fingerprint>().is_err() && "é".repeat(32).parse::<Fingerprint>().is_err());
}
