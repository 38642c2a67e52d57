//! A new version of a program takes over the old one's port.

use std::net::SocketAddr;

use netstack::{
    Checksum, Config, Instant, Offload, Party, Reuse, RxPacket, Secrets, SocketError, SocketId, Stack, State,
};

const NOW: Instant = Instant::ZERO;

struct Hosts {
    client: Stack,
    server: Stack,
    /// The old version's listener.
    old: SocketId,
}

fn address() -> SocketAddr {
    ([10, 0, 0, 2], 80).into()
}

fn config(last: u8) -> Config {
    Config { addresses: vec![[10, 0, 0, last].into()], offload: Offload::NONE, ..Config::default() }
}

fn deliver(from: &mut Stack, to: &mut Stack) -> bool {
    let Some(packet) = from.poll_transmit(NOW) else { return false };
    to.handle_packet(NOW, RxPacket { data: &packet.to_vec(), checksum: Checksum::Verify, gso_size: None });
    true
}

fn listen(stack: &mut Stack, party: Party, backlog: u32) -> Result<SocketId, SocketError> {
    let id = stack.tcp_open();
    stack.set_party(id, party);
    stack.tcp_bind(id, ([0, 0, 0, 0], 80).into(), Reuse::default())?;
    stack.tcp_listen(NOW, id, backlog).map(|()| id)
}

impl Hosts {
    fn new(backlog: u32) -> Hosts {
        let [client, mut server] = [1, 2].map(|last| Stack::new(config(last), Secrets([last; 32]), NOW));
        let old = listen(&mut server, Party::Neutral, backlog).unwrap();
        Hosts { client, server, old }
    }

    fn exchange(&mut self) {
        while deliver(&mut self.client, &mut self.server) | deliver(&mut self.server, &mut self.client) {}
    }

    /// Sends a SYN, and leaves the handshake unfinished.
    fn begin_connect(&mut self) -> SocketId {
        let id = self.client.tcp_open();
        self.client.tcp_connect(NOW, id, address()).unwrap();
        assert!(deliver(&mut self.client, &mut self.server));
        id
    }

    fn connect(&mut self) -> SocketId {
        let id = self.begin_connect();
        self.exchange();
        id
    }

    fn waiting(&self, listeners: [SocketId; 2]) -> [usize; 2] {
        listeners.map(|id| self.server.status(id).acceptable)
    }

    fn assert_established(&self, ids: &[SocketId]) {
        ids.iter().for_each(|&id| assert_eq!(self.client.status(id).state, State::Established));
    }
}

#[test]
fn waiting_and_half_open_connections_move_at_the_switch() {
    let mut hosts = Hosts::new(16);
    let accepted = hosts.connect();
    let served = hosts.server.tcp_accept(NOW, hosts.old).unwrap();
    hosts.server.begin_takeover(false);
    let new = listen(&mut hosts.server, Party::New, 16).unwrap();
    assert_eq!(listen(&mut hosts.server, Party::New, 16), Err(SocketError::AddressInUse));
    let waiting = hosts.connect();
    hosts.client.tcp_send_unbounded(NOW, waiting, b"request").unwrap();
    hosts.exchange();
    let half_open = hosts.begin_connect();
    assert_eq!(hosts.waiting([hosts.old, new]), [1, 0]);

    hosts.server.switch_over();
    hosts.exchange();
    let later = hosts.connect();
    assert_eq!(hosts.waiting([hosts.old, new]), [0, 3]);
    let first = hosts.server.tcp_accept(NOW, new).unwrap();
    assert_eq!(hosts.server.status(first).readable, b"request".len());
    assert_eq!([served, first].map(|id| hosts.server.party(id)), [Party::Old, Party::New]);

    hosts.server.tcp_close(NOW, hosts.old);
    hosts.server.end_takeover(NOW);
    hosts.exchange();
    hosts.assert_established(&[accepted, waiting, half_open, later]);
    let thawed = Stack::thaw(hosts.server.freeze(NOW), NOW, config(2)).unwrap();
    assert_eq!(thawed.status(new).acceptable, 2);
}

#[test]
fn connections_return_to_the_old_version_if_the_new_one_closes_its_listener() {
    let mut hosts = Hosts::new(16);
    hosts.server.begin_takeover(false);
    let new = listen(&mut hosts.server, Party::New, 16).unwrap();
    hosts.server.switch_over();
    let clients = [hosts.connect(), hosts.begin_connect()];
    hosts.server.tcp_close(NOW, new);
    hosts.server.end_takeover(NOW);
    hosts.exchange();
    hosts.assert_established(&clients);
    assert_eq!(hosts.server.status(hosts.old).acceptable, 2);
}

#[test]
fn held_connections_outlast_the_old_listener_and_exceed_its_backlog() {
    let mut hosts = Hosts::new(1);
    let mut clients = vec![hosts.connect()];
    hosts.server.begin_takeover(true);
    assert_eq!(hosts.server.status(hosts.old).acceptable, 0);
    hosts.server.tcp_close(NOW, hosts.old);
    clients.extend((0..50).map(|_| hosts.connect()));
    let new = listen(&mut hosts.server, Party::New, 1).unwrap();
    assert_eq!(hosts.server.status(new).acceptable, 0);
    hosts.server.end_takeover(NOW);
    hosts.exchange();
    hosts.assert_established(&clients);
    assert_eq!(hosts.server.status(new).acceptable, clients.len());
    assert_eq!(hosts.server.listening(Party::Neutral).count(), 1);
}

#[test]
fn held_connections_are_reset_if_no_version_listens_in_the_end() {
    let mut hosts = Hosts::new(16);
    hosts.server.begin_takeover(true);
    hosts.server.tcp_close(NOW, hosts.old);
    let client = hosts.connect();
    hosts.server.end_takeover(NOW);
    hosts.exchange();
    assert_eq!(hosts.client.status(client).error, Some(SocketError::ConnectionReset));
    assert_eq!(hosts.server.sockets().count(), 0);
}

#[test]
fn the_new_listener_accepts_the_old_one_s_syn_cookies() {
    let mut hosts = Hosts::new(1);
    hosts.server.begin_takeover(false);
    let new = listen(&mut hosts.server, Party::New, 16).unwrap();
    let clients = [(); 4].map(|()| hosts.begin_connect());
    assert_eq!(hosts.server.connections_without_socket().0, 1, "the others got cookies");
    hosts.server.switch_over();
    hosts.exchange();
    hosts.assert_established(&clients);
    assert_eq!(hosts.waiting([hosts.old, new]), [0, 4]);
}

#[test]
fn each_version_reaches_its_own_listener_over_loopback() {
    let mut hosts = Hosts::new(16);
    hosts.server.begin_takeover(false);
    let new = listen(&mut hosts.server, Party::New, 16).unwrap();
    let connect = |hosts: &mut Hosts, party| {
        let id = hosts.server.tcp_open();
        hosts.server.set_party(id, party);
        hosts.server.tcp_connect(NOW, id, ([127, 0, 0, 1], 80).into()).unwrap();
        hosts.exchange();
        hosts.waiting([hosts.old, new])
    };
    assert_eq!(connect(&mut hosts, Party::New), [0, 1]);
    assert_eq!(connect(&mut hosts, Party::Old), [1, 1]);
    hosts.server.switch_over();
    assert_eq!(connect(&mut hosts, Party::Old), [2, 1]);
    assert_eq!(connect(&mut hosts, Party::Neutral), [2, 2]);
}
