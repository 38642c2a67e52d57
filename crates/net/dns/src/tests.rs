use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::UdpSocket;

use crate::message::Head;
use crate::{Audience, Disposition, Host, ResolvConf, Resolver, Transport, Zone, ZoneFile};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn zone() -> Zone {
    Zone::new(vec![
        Host::new("db", [ip("10.77.0.2"), ip("fd77::2")]),
        Host::new("DB", [ip("10.77.0.9")]),
        Host::new("my_app", [ip("10.77.0.3")]),
        Host::new("example.com", [ip("10.77.0.4")]),
        Host::new("a..b", [ip("10.77.0.5")]),
    ])
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_labels(name.split('.').map(str::as_bytes)).unwrap(), kind));
    query
}

/// The response code, the answers and the types of the authority section.
fn outcome(query: &[u8], audience: Audience) -> String {
    let response = match zone().respond(query, Transport::Udp, audience) {
        Disposition::Respond(response) => Message::from_vec(&response).unwrap(),
        other => return format!("{other:?}"),
    };
    let answers = response.answers.iter().map(|record| format!(" {}", record.data));
    let authorities = response.authorities.iter().map(|record| format!(" {}", record.record_type()));
    format!("{:?}{}", response.metadata.response_code, answers.chain(authorities).collect::<String>())
}

#[test]
fn jobs_and_the_network_get_the_zone_and_only_jobs_get_more() {
    use RecordType::{A, AAAA, ANY, AXFR, MX, NS, PTR};
    for (name, kind, for_jobs, for_network) in [
        ("db.migd.internal", A, "NoError 10.77.0.2", None),
        ("dB.MIGD.Internal", AAAA, "NoError fd77::2", None),
        ("db.migd.internal", ANY, "NoError 10.77.0.2 fd77::2", None),
        ("db.migd.internal", MX, "NoError SOA", None),
        ("my_app.migd.internal", AAAA, "NoError SOA", None),
        ("other.migd.internal", A, "NXDomain SOA", None),
        ("example.com.migd.internal", A, "NoError 10.77.0.4", None),
        ("com.migd.internal", A, "NoError SOA", None),
        ("migd.internal", A, "NoError SOA", None),
        ("migd.internal", NS, "NoError migd.internal.", None),
        ("migd.internal", AXFR, "Refused", None),
        ("2.0.77.10.in-addr.arpa", PTR, "NoError db.migd.internal.", None),
        ("db", A, "NoError 10.77.0.2", Some("Refused")),
        ("my_app", AAAA, "NoError SOA", Some("Refused")),
        ("db", NS, "Forward", Some("Refused")),
        ("com", A, "Forward", Some("Refused")),
        ("example.com", A, "Forward", Some("Refused")),
        ("5.0.77.10.in-addr.arpa", PTR, "Forward", Some("Refused")),
        ("0.77.10.in-addr.arpa", PTR, "Forward", Some("Refused")),
    ] {
        let query = query(name, kind).to_vec().unwrap();
        assert_eq!(outcome(&query, Audience::Job), for_jobs, "{name} {kind}");
        assert_eq!(outcome(&query, Audience::Network), for_network.unwrap_or(for_jobs), "{name} {kind}");
    }
}

#[test]
fn the_do_bit_is_copied() {
    for dnssec_ok in [false, true] {
        let mut query = query("db.migd.internal", RecordType::A);
        query.edns.insert(Edns::new()).set_dnssec_ok(dnssec_ok);
        let response = zone().respond(&query.to_vec().unwrap(), Transport::Udp, Audience::Network);
        let Disposition::Respond(response) = response else { panic!("{response:?}") };
        assert_eq!(Message::from_vec(&response).unwrap().edns.unwrap().flags().dnssec_ok, dnssec_ok);
    }
}

#[test]
fn malformed_messages_get_an_error_or_no_response() {
    let mut message = query("db.migd.internal", RecordType::A);
    let bytes = message.to_vec().unwrap();
    for length in 0..bytes.len() {
        assert_eq!(outcome(&bytes[..length], Audience::Job), if length < 12 { "Ignore" } else { "FormErr" });
    }
    message.edns.insert(Edns::new()).set_version(1);
    // The two names have the same number.
    assert!(["BADVERS", "BADSIG"].contains(&outcome(&message.to_vec().unwrap(), Audience::Job).as_str()));
    (message.edns, message.metadata.op_code) = (None, OpCode::Notify);
    assert_eq!(outcome(&message.to_vec().unwrap(), Audience::Job), "NotImp");
    message.metadata.message_type = MessageType::Response;
    assert_eq!(outcome(&message.to_vec().unwrap(), Audience::Job), "Ignore");
}

#[test]
fn a_response_is_truncated_to_the_size_that_the_client_accepts() {
    let zone = Zone::new(vec![Host::new("many", (0..40).map(|last| IpAddr::from([10, 77, 0, last])))]);
    let answers = |query: &Message, transport| match zone.respond(&query.to_vec().unwrap(), transport, Audience::Job) {
        Disposition::Respond(bytes) => Message::from_vec(&bytes).map(|it| (it.answers.len(), it.truncation)).unwrap(),
        other => panic!("{other:?}"),
    };
    let mut query = query("many", RecordType::A);
    assert_eq!((answers(&query, Transport::Udp), answers(&query, Transport::Tcp)), ((0, true), (40, false)));
    query.edns.insert(Edns::new()).set_max_payload(1232);
    assert_eq!(answers(&query, Transport::Udp), (40, false));
}

#[test]
fn the_last_valid_zone_outlives_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("names.json");
    let (file, address) = (ZoneFile::new(path.clone()), ip("10.77.0.2"));
    assert!(!file.current().contains(address));
    file.write(vec![Host::new("db", [address])]).unwrap();
    assert!(file.current().contains(address));
    std::fs::remove_file(&path).unwrap();
    assert!(file.current().contains(address));
    std::fs::write(&path, "{").unwrap();
    assert!(file.current().contains(address));
    file.write(Vec::new()).unwrap();
    assert!(!file.current().contains(address));
}

#[test]
fn resolv_conf_is_read_as_glibc_reads_it() {
    let text = "# nameserver 192.0.2.9\nnameserver bad\nnameserver 192.0.2.1 # first\r\nnameserver\tfe80::1%1\n\
                options ndots:2 timeout:99\nnameserver 2001:db8::1\nnameserver 192.0.2.4\n";
    let ResolvConf { servers, timeout } = ResolvConf::parse(text);
    assert_eq!(format!("{servers:?} {timeout:?}"), "[192.0.2.1:53, [fe80::1%1]:53, [2001:db8::1]:53] 30s");
    let ResolvConf { servers, timeout } = ResolvConf::parse("");
    assert_eq!(format!("{servers:?} {timeout:?}"), "[127.0.0.1:53] 5s");
}

/// A name server that responds with `code`, after a response with another ID. Without a code it is silent.
async fn name_server(code: Option<ResponseCode>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query).await {
            let Some(code) = code else { continue };
            let head = Head::of(&query[..length]).unwrap();
            let mut forged = head.response(ResponseCode::YXDomain);
            forged.metadata.id += 1;
            for response in [forged, head.response(code)] {
                socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
            }
        }
    });
    address
}

#[tokio::test]
async fn the_next_name_server_is_tried_after_a_failure_or_silence() {
    use ResponseCode::{NXDomain, NoError, Refused, ServFail};
    let query = query("outside.test", RecordType::A).to_vec().unwrap();
    for (codes, timeout_ms, expected) in [
        (&[Some(NXDomain), Some(NoError)][..], 60_000, Some(NXDomain)),
        (&[Some(ServFail), Some(Refused), Some(NoError)], 60_000, Some(NoError)),
        (&[Some(Refused)], 60_000, Some(Refused)),
        (&[None, None, Some(NoError)], 1500, Some(NoError)),
        (&[None], 10, None),
    ] {
        let mut conf = ResolvConf { servers: Vec::new(), timeout: Duration::from_millis(timeout_ms) };
        for code in codes {
            conf.servers.push(name_server(*code).await);
        }
        let resolver = Resolver::new(ZoneFile::new("unused".into()), "unused".into());
        let response = resolver.forward(conf, &query, Transport::Udp).await;
        assert_eq!(response.map(|response| Head::of(&response).unwrap().metadata.response_code), expected, "{codes:?}");
    }
}
