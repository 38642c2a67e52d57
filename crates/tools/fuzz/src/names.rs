//! The fuzz target for DNS messages, which come from jobs, from the network and from name servers.

use std::net::IpAddr;
use std::sync::LazyLock;

use ::dns::{Audience, Disposition, Host, ResolvConf, Transport, Zone, is_response_to};

/// The largest response over UDP without EDNS, in bytes.
const UDP_BYTES: usize = 512;

static ZONE: LazyLock<Zone> = LazyLock::new(|| {
    Zone::new(vec![
        Host::new("db", [IpAddr::from([10, 77, 0, 2]), IpAddr::from([0xfd77, 0, 0, 0, 0, 0, 0, 2])]),
        Host::new("a.b", [IpAddr::from([10, 77, 0, 3])]),
        Host::new("many", (0..40).map(|last| IpAddr::from([10, 77, 1, last]))),
    ])
});

/// Handles `data` as a query, as a name server's response, as a job's name and as a `resolv.conf`.
pub fn dns(data: &[u8]) {
    for (audience, transport) in [(Audience::Job, Transport::Udp), (Audience::Network, Transport::Tcp)] {
        match ZONE.respond(data, transport, audience) {
            Disposition::Respond(response) => {
                assert!(is_response_to(data, &response), "{response:02x?}");
                assert_eq!(ZONE.respond(&response, transport, audience), Disposition::Ignore);
                let may_have_edns = data[10..12] != [0, 0];
                assert!(transport == Transport::Tcp || may_have_edns || response.len() <= UDP_BYTES);
            }
            Disposition::Forward => assert_eq!(audience, Audience::Job),
            _ => {}
        }
    }
    let _ = is_response_to(data, data);
    let text = String::from_utf8_lossy(data);
    assert!(!ResolvConf::parse(&text).servers.is_empty());
    let _ = Zone::new(vec![Host::new(text, [])]);
}
