use std::collections::BTreeSet;

use api::{NetworkPolicy, ServicePort, ServiceTable, Transport};

use super::super::rewrite::{octets, sum};
use super::*;

const SERVICE: &str = "10.96.0.1:80";
const POD: &str = "192.0.2.1:81";
const OTHER_POD: &str = "192.0.2.2:81";
const WHOLE: [u8; HEADER_LEN] = [0; HEADER_LEN];

/// An edge with its own table and clock.
struct Rig {
    edge: Edge,
    directory: tempfile::TempDir,
    now: Instant,
}

impl Rig {
    fn new(service: &str, endpoints: &[&str]) -> Rig {
        let mut rig =
            Rig { edge: edge_on(1, EdgeImage::of_new_job()), directory: tempfile::tempdir().unwrap(), now: START };
        rig.set(service, endpoints, None);
        rig.migrate();
        rig
    }

    fn table(&self) -> ServiceTable {
        ServiceTable::new(self.directory.path().to_owned())
    }

    fn set(&mut self, service: &str, endpoints: &[&str], affinity_seconds: Option<u32>) {
        let service: SocketAddr = service.parse().unwrap();
        let ports = [Transport::Tcp, Transport::Udp].map(|transport| {
            let mut port = ServicePort::new(transport, service.port(), endpoints.iter().map(|it| it.parse().unwrap()));
            port.affinity_seconds = affinity_seconds;
            port
        });
        self.table().write(service.ip(), &ports).unwrap();
        self.now += Duration::from_secs(1);
    }

    fn migrate(&mut self) {
        let (image, mut view) = (codec::to_vec(&self.edge.freeze(self.now)).unwrap(), GatewayView::default());
        view.services = Some(self.table());
        self.edge = Edge::thaw(codec::from_slice(&image).unwrap(), self.now);
        self.edge.set_view(view, self.now);
    }

    /// The packet as it leaves, if it does.
    fn send(&mut self, packet: Vec<u8>) -> Option<Vec<u8>> {
        let packet = sealed(packet);
        let exit = self.edge.prepare(&WHOLE, [&packet, &[], &[]], self.now);
        (exit != Exit::Nowhere).then(|| self.edge.as_sent(&packet).to_vec())
    }

    /// The packet that returns to the job instead of this one.
    fn bounce(&mut self, packet: Vec<u8>) -> Vec<u8> {
        assert_eq!(self.send(packet), None);
        self.edge.returned.pop_front().unwrap().split_off(HEADER_LEN)
    }

    fn receive(&mut self, packet: Vec<u8>) -> Vec<u8> {
        let mut bytes = [&WHOLE[..], &sealed(packet)].concat();
        assert!(self.edge.receive(&mut bytes, || self.now));
        bytes.split_off(HEADER_LEN)
    }

    fn connect(&mut self, port: u16) -> SocketAddr {
        Packet::parse(&self.send(tcp(&format!("10.77.0.5:{port}"), SERVICE, SYN, 1)).unwrap()).unwrap().destination
    }
}

/// Computes a packet's checksums from scratch.
fn sealed(mut bytes: Vec<u8>) -> Vec<u8> {
    let packet = Packet::parse(&bytes).unwrap();
    let (at, is_v4) = (packet.transport_at, packet.source.is_ipv4());
    let (protocol, end) = (bytes[if is_v4 { 9 } else { 6 }], bytes.len());
    let mut seal = |field: usize, covered: std::ops::Range<usize>, pseudo_header: &[u8]| {
        bytes[field..][..2].fill(0);
        let checksum = !sum(&[pseudo_header, &bytes[covered]].concat());
        bytes[field..][..2].copy_from_slice(&checksum.to_be_bytes());
    };
    if is_v4 {
        seal(10, 0..at, &[]);
    }
    let pseudo_header =
        [octets(packet.source.ip()), octets(packet.destination.ip()), vec![0, protocol, 0, (end - at) as u8]];
    match protocol {
        1 => seal(at + 2, at..end, &[]),
        6 => seal(at + 16, at..end, &pseudo_header.concat()),
        17 => seal(at + 6, at..end, &pseudo_header.concat()),
        _ => seal(at + 2, at..end, &pseudo_header.concat()),
    }
    bytes
}

/// The error "port unreachable", without the transport checksum of the quoted packet.
fn unreachable(from: &str, to: &str, quoted: Vec<u8>) -> Vec<u8> {
    let [from, to] = [from, to].map(|text| text.parse::<SocketAddr>().unwrap().ip());
    let (protocol, type_and_code, header_len) = if from.is_ipv4() { (1, 0x0303, 20) } else { (58, 0x0104, 40) };
    let rest = [&[0; 4], &sealed(quoted.clone())[..header_len], &quoted[header_len..][..8]].concat();
    sealed(ip(protocol, &SocketAddr::new(from, type_and_code).to_string(), &SocketAddr::new(to, 0).to_string(), &rest))
}

#[test]
fn flows_and_their_errors_are_translated_in_both_directions() {
    for (job, service, pod) in [(JOB, SERVICE, POD), ("[fd77::5]:4000", "[fd96::1]:80", "[2001:db8::1]:81")] {
        let mut rig = Rig::new(service, &[pod]);
        assert_eq!(rig.send(tcp(job, service, SYN, 1)), Some(sealed(tcp(job, pod, SYN, 1))));
        assert_eq!(rig.send(udp(job, service)), Some(sealed(udp(job, pod))));
        rig.migrate();
        assert_eq!(rig.receive(tcp(pod, job, SYN | ACK, 7)), sealed(tcp(service, job, SYN | ACK, 7)));
        assert_eq!(rig.receive(udp(pod, job)), sealed(udp(service, job)));
        let error = rig.receive(unreachable(pod, job, tcp(job, pod, ACK, 2)));
        assert_eq!(error, unreachable(pod, job, tcp(job, service, ACK, 2)));
        let error = rig.send(unreachable(job, service, udp(service, job)));
        assert_eq!(error, Some(unreachable(job, pod, udp(pod, job))));
    }
}

#[test]
fn datagrams_leave_a_lost_endpoint_and_connections_keep_it() {
    let mut rig = Rig::new(SERVICE, &[POD]);
    assert!(rig.send(tcp(JOB, SERVICE, SYN, 1)).is_some() && rig.send(udp(JOB, SERVICE)).is_some());
    rig.set(SERVICE, &[OTHER_POD], None);
    assert_eq!(rig.send(tcp(JOB, SERVICE, ACK, 2)), Some(sealed(tcp(JOB, POD, ACK, 2))));
    assert_eq!(rig.send(udp(JOB, SERVICE)), Some(sealed(udp(JOB, OTHER_POD))));
    assert_eq!(rig.receive(udp(POD, JOB)), sealed(udp(POD, JOB)));

    rig.set(SERVICE, &[], None);
    let reset = ip(6, SERVICE, JOB, &[0, 0, 0, 0, 0, 0, 0, 10, 0x50, 0x14, 0, 0, 0, 0, 0, 0]);
    let refusals = [rig.bounce(tcp(JOB, SERVICE, SYN, 9)), rig.bounce(udp(JOB, SERVICE))];
    assert_eq!(refusals[0][20..], sealed(reset)[20..]);
    assert_eq!((&refusals[1][20..22], &refusals[1][28..]), (&[3, 3][..], &sealed(udp(JOB, SERVICE))[..]));
    assert!(refusals.into_iter().all(|refusal| sealed(refusal.clone()) == refusal));
}

#[test]
fn flows_that_would_look_alike_get_other_ports() {
    const SPARE: &str = "10.77.0.5:20384";
    for (first, second) in [(POD, SERVICE), (SERVICE, POD)] {
        let mut rig = Rig::new(SERVICE, &[POD]);
        assert_eq!(rig.send(tcp(JOB, first, SYN, 1)), Some(sealed(tcp(JOB, POD, SYN, 1))));
        for _retransmission in 0..2 {
            assert_eq!(rig.send(tcp(JOB, second, SYN, 2)), Some(sealed(tcp(SPARE, POD, SYN, 2))));
        }
        assert_eq!(rig.receive(tcp(POD, JOB, ACK, 3)), sealed(tcp(first, JOB, ACK, 3)));
        assert_eq!(rig.receive(tcp(POD, SPARE, ACK, 4)), sealed(tcp(second, JOB, ACK, 4)));
    }
}

#[test]
fn a_job_reaches_itself_from_the_address_of_its_service() {
    const OWN: &str = "10.77.0.5:81";
    const SEEN_AS: &str = "10.96.0.1:4000";
    let mut rig = Rig::new(SERVICE, &[OWN]);
    rig.edge.rules.policy = NetworkPolicy::new(Some(Vec::new()), Some(Vec::new()));
    assert_eq!(rig.bounce(tcp(JOB, SERVICE, SYN, 1)), sealed(tcp(SEEN_AS, OWN, SYN, 1)));
    assert_eq!(rig.bounce(udp(JOB, SERVICE)), sealed(udp(SEEN_AS, OWN)));
    rig.edge.services.sweep(&[(4000, SERVICE.parse().unwrap())]);
    rig.migrate();
    assert_eq!(rig.bounce(tcp(OWN, SEEN_AS, SYN | ACK, 5)), sealed(tcp(SERVICE, JOB, SYN | ACK, 5)));
    assert_eq!(rig.bounce(udp(OWN, SEEN_AS)), sealed(udp(SERVICE, JOB)));
    rig.edge.services.sweep(&[]);
    assert_eq!(rig.edge.rewritten_flows().count(), 0);
}

#[test]
fn affinity_lasts_through_a_migration_until_its_endpoint_is_lost() {
    let mut rig = Rig::new(SERVICE, &[POD, OTHER_POD]);
    assert_eq!(BTreeSet::from_iter((1..64).map(|port| rig.connect(port))).len(), 2);
    rig.set(SERVICE, &[POD], Some(60));
    let bound = rig.connect(100);
    rig.set(SERVICE, &[POD, OTHER_POD], Some(60));
    rig.migrate();
    assert!((101..164).all(|port| rig.connect(port) == bound));
    rig.set(SERVICE, &[OTHER_POD], Some(60));
    assert_ne!(rig.connect(200), bound);
}

#[test]
fn the_policy_judges_the_endpoint() {
    let mut rig = Rig::new(SERVICE, &[POD]);
    rig.edge.rules.policy.egress = policy::rules();
    assert!(rig.send(tcp(JOB, SERVICE, SYN, 1)).is_some());
    rig.set(SERVICE, &["192.0.2.200:81"], None);
    assert_eq!(rig.send(tcp(JOB, SERVICE, SYN, 2)), None);
}
