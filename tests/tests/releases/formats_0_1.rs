//! This release reads, with the right values, the files and messages of release 0.1.0 (see `fixtures/make`). Formats
//! that are private to the daemon or the shim are tested in those crates.

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use api::{Exit, JobListing, JobView, request};
use checkpoint::{ExternalKey, Layout, Preview, TreeImage};
use checkpoint_model::image::ProcessState;
use checkpoint_model::image::descriptors::{Kind, OpenFile};
use cluster_addr::records::{self, AddressRecord, ReservationRecord};
use cluster_addr::{BlockRecord, ClusterRecord, ClusterStore, Embedded, JobRecord, NodeRecord};
use handoff::frame::{HEADER_LEN, Header, MAGIC};
use handoff::message::{Claim, Message, SectionKind};
use netplane::{NetImage, NetPreview, Precopied};
use netstack::{Config, Instant as StackInstant, Stack, State};
use sys::namespaces::netns::NetNamespace;
use sys::net::netlink::Netlink;
use tests::fixture::{binary, text};

/// The server's addresses.
const ADDRESSES: [&str; 2] = ["10.77.9.9", "fd77::1"];

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name)
}

/// A copy of node A's state directory.
fn state() -> tempfile::TempDir {
    let copy = tempfile::tempdir().expect("a directory");
    let run = |command: &mut Command| assert!(command.status().expect("it starts").success(), "{command:?}");
    run(Command::new("cp").arg("-r").arg(fixture("state/A/.")).arg(copy.path()));
    run(Command::new("gunzip").arg(copy.path().join("directory.redb.gz")));
    copy
}

#[test]
fn the_cluster_store() {
    let state = state();
    let engine = Embedded::open(&state.path().join("directory.redb")).expect("it opens");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let listing = runtime.block_on(engine.list("")).expect("it is listed");
    let values: BTreeMap<String, Vec<u8>> =
        listing.entries.into_iter().map(|entry| (entry.key, entry.versioned.value)).collect();
    fn read<T: serde::de::DeserializeOwned>(values: &BTreeMap<String, Vec<u8>>, key: &str) -> T {
        records::decode(key, values.get(key).unwrap_or_else(|| panic!("no {key}"))).expect("it decodes")
    }

    let cluster: ClusterRecord = read(&values, records::CLUSTER_KEY);
    assert_eq!(
        (cluster.id.as_str(), cluster.format_prefixes().as_str()),
        ("9acfab381051ed84", "10.77.0.0/16, fd77::/64")
    );
    let node: NodeRecord = read(&values, "node/C");
    assert_eq!(
        (node.peer.to_string().as_str(), node.hops),
        ("10.99.0.3:7700", vec!["fd99::3".parse().expect("an address")])
    );
    let block: BlockRecord = read(&values, "block/10.77.9.0/26");
    assert_eq!((block.node.as_str(), block.incarnation > 0), ("A", true));
    let web: ReservationRecord = read(&values, "reservation/web");
    assert_eq!(web.addresses, ADDRESSES.map(|address| address.parse::<IpAddr>().expect("an address")));
    let spare: AddressRecord = read(&values, "address/10.77.0.64");
    assert_eq!(spare, AddressRecord::Reserved { name: "spare".into() });

    let keys = values.keys().filter(|key| key.starts_with(records::JOBS));
    let jobs: BTreeMap<String, JobRecord> =
        keys.map(|key| read::<JobRecord>(&values, key)).map(|job| (job.name.clone(), job)).collect();
    assert_eq!(jobs.keys().collect::<Vec<_>>(), ["guest", "running", "server"]);
    let server = &jobs["server"];
    assert_eq!((server.owner.node.as_str(), server.owner.epoch, &server.home), ("A", 5, &None));
    assert_eq!(server.addresses().map(|address| address.to_string()).collect::<Vec<_>>(), ADDRESSES);
    assert_eq!(server.reservation.as_deref(), Some("web"));
    assert_eq!((jobs["guest"].owner.node.as_str(), jobs["guest"].address_node()), ("A", "B"));
    let held: AddressRecord = read(&values, &records::address_key(server.address.into()));
    assert_eq!(held, AddressRecord::Held { job: server.id });
}

/// A daemon alone in a network namespace.
struct Daemon {
    child: Child,
    state: tempfile::TempDir,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Both fail only if it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Daemon {
    /// Starts a daemon on a copy of the state directory, at its node's original address. `options` gets the copy's
    /// path.
    fn start(options: impl FnOnce(&Path) -> Vec<String>) -> Daemon {
        let state = state();
        let namespace = std::thread::spawn(|| {
            sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK)?;
            let mut netlink = Netlink::open()?;
            let lo = netlink.link("lo")?.index;
            netlink.set_up(lo, None, None)?;
            netlink.add_address(lo, Ipv4Addr::new(10, 99, 0, 1).into(), 32)?;
            NetNamespace::current()
        });
        let namespace = namespace.join().expect("no panic").expect("a namespace (this needs root)");
        let mut command = Command::new(binary());
        command.args(["daemon", "--name", "A", "--listen", "10.99.0.1:7700"]).args(options(state.path()));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Daemon { child: namespace.run(|| command.spawn()).expect("it starts"), state }
    }

    fn jobs(&self) -> Option<BTreeMap<String, JobView>> {
        let request = request::Jobs::new(true);
        let list: JobListing = lab::call(&self.state.path().join("control.sock"), &request).ok()?;
        Some(list.jobs.into_iter().map(|job| (job.name.clone(), job)).collect())
    }

    fn migd(&self, arguments: &[&str]) -> (String, String) {
        let mut command = Command::new(binary());
        let output = command.arg("--socket").arg(self.state.path().join("control.sock")).args(arguments).output();
        let output = output.expect("migd starts");
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        (text(&output.stdout), text(&output.stderr))
    }
}

#[test]
fn a_state_directory() {
    check_jobs(&Daemon::start(|state| vec!["--create".into(), format!("--state={}", state.display())]));
}

/// Release 0.1.0 kept its state in the directory where the service now has its control socket.
#[test]
fn a_state_directory_that_a_service_takes_over() {
    let own = |state: &Path| state.join("service");
    let daemon = Daemon::start(|state| {
        let file = state.join("migd.toml");
        let control = state.join("control.sock");
        let text = format!("state = {:?}\ncontrol = {control:?}\nuplink = []\n", own(state));
        std::fs::write(&file, text).expect("it is written");
        vec![format!("--config={}", file.display())]
    });
    check_jobs(&daemon);
    for file in ["cluster.json", "directory.redb"] {
        assert!(own(daemon.state.path()).join(file).exists() && !daemon.state.path().join(file).exists(), "{file}");
    }
}

/// Checks all that the first release recorded of node A's jobs.
fn check_jobs(daemon: &Daemon) {
    let until = Instant::now() + Duration::from_secs(20);
    // The shims of the running jobs are gone, as after a reboot.
    let jobs = loop {
        if let Some(jobs) = daemon.jobs().filter(|jobs| jobs.values().filter(|job| job.exit.is_some()).count() == 5) {
            break jobs;
        }
        assert!(Instant::now() < until, "{:?}", daemon.jobs());
        std::thread::sleep(Duration::from_millis(20));
    };
    let seen = |name: &str| (jobs[name].exit, jobs[name].address.to_string());
    assert_eq!(seen("ended"), (Some(Exit::Code(3)), "10.77.9.0".into()));
    assert_eq!(seen("killed"), (Some(Exit::Signal(15)), "10.77.9.1".into()));
    assert_eq!(seen("running"), (Some(Exit::Lost), "10.77.9.2".into()));
    assert_eq!(seen("server"), (Some(Exit::Lost), "10.77.9.9".into()));
    assert_eq!(seen("guest"), (Some(Exit::Lost), "10.77.0.65".into()));
    assert_eq!(jobs["ended"].argv, ["sh", "-c", "echo out; echo err >&2; exit 3"]);
    assert_eq!(jobs["ended"].finished_ms, Some(1_797_608_047_518));

    for (name, out, err) in [
        ("ended", "out\n", "err\n"),
        ("killed", "", ""),
        ("running", "1\n2\n3\n", ""),
        ("server", "serving\n", ""),
        ("guest", "before\nafter\n", ""),
    ] {
        assert_eq!(daemon.migd(&["logs", name]), (out.into(), err.into()), "{name}");
    }
    assert_eq!(daemon.migd(&["logs", "-n", "1", "running"]).0, "3\n");
    let addresses = daemon.migd(&["addr", "ls"]).0;
    for reserved in ["10.77.9.9", "fd77::1", "10.77.0.64", "fd77::80"] {
        let line = addresses.lines().find(|line| line.starts_with(&format!("{reserved} ")));
        assert!(line.is_some_and(|line| line.contains(" reserved ")), "{reserved}: {addresses}");
    }
    daemon.migd(&["addr", "check"]);
}

/// The messages that a shim sent in a migration.
#[derive(Default)]
struct Sent {
    kinds: Vec<handoff::message::Kind>,
    claim: Option<Claim>,
    offers: Vec<checkpoint::Offer>,
    layouts: Vec<Layout>,
    previews: Vec<Preview>,
    precopied: Precopied,
    sections: BTreeMap<SectionKind, Vec<u8>>,
    promised: Vec<(SectionKind, u64)>,
}

/// Decodes a recorded connection's migration messages, skipping the daemons' frames that precede them.
fn frames(file: &str, mut each: impl FnMut(Message<'_>)) {
    let bytes = std::fs::read(fixture("peers").join(file)).expect("it is there");
    let mut rest = &bytes[..];
    while !rest.starts_with(&MAGIC) {
        let (length, behind) = rest.split_first_chunk().expect("a daemon's frame");
        rest = &behind[u32::from_be_bytes(*length) as usize..];
    }
    while let Some((header, behind)) = rest.split_first_chunk::<HEADER_LEN>() {
        let header = Header::decode(header).expect("a header");
        let (payload, behind) = behind.split_at(header.payload_len());
        each(header.open(payload).expect("a message"));
        rest = behind;
    }
}

fn sent(file: &str) -> Sent {
    let mut sent = Sent::default();
    frames(file, |message| {
        sent.kinds.push(message.kind());
        match message {
            Message::Offer(offer) => {
                sent.claim = Some(offer.claim);
                sent.offers.push(rmp_serde::from_slice(&offer.process).expect("an offer"));
            }
            Message::Layout(data) => sent.layouts.push(rmp_serde::from_slice(data).expect("a layout")),
            Message::Section { kind: SectionKind::Preview, data } => {
                sent.previews.push(rmp_serde::from_slice(data).expect("a preview"));
            }
            Message::Section { kind: SectionKind::NetPreview, data } => {
                let precopied: NetPreview = codec::from_slice(data).expect("a preview of sockets");
                assert!(!precopied.is_empty());
                sent.precopied.add(precopied);
            }
            Message::Section { kind, data } => sent.sections.entry(kind).or_default().extend_from_slice(data),
            Message::ResidualEnd(end) => sent.promised = end.sections,
            _ => {}
        }
    });
    for (kind, length) in &sent.promised {
        assert_eq!(sent.sections.get(kind).map_or(0, Vec::len) as u64, *length, "{kind:?}");
    }
    sent
}

#[test]
fn the_images_of_a_migration() {
    let mut sent = sent("11-B-A.asked");
    let claim = sent.claim.as_ref().expect("an offer");
    assert_eq!((claim.epoch, claim.source.as_str(), claim.target.as_str()), (1, "B", "A"));
    assert_eq!(sent.promised.len(), 4);
    let offer = &sent.offers[0];
    assert_eq!(offer.processes.len(), 2, "{offer:?}");
    assert!(sent.layouts.iter().all(|layout| layout.processes.len() == 2), "{:?}", sent.layouts);
    let slots: Vec<_> = sent.previews.iter().flat_map(|preview| &preview.slots).collect();
    assert!(slots.iter().any(|(number, key)| *number == 9 && matches!(key, ExternalKey::Socket(_))), "{slots:?}");

    let image: TreeImage = codec::from_slice(&sent.sections[&SectionKind::Tree]).expect("a tree");
    let [server, child] = &image.processes[..] else { panic!("{:?}", image.processes) };
    assert_eq!((server.process, &server.name[..], &child.name[..]), (image.root, &b"server"[..], &b"child"[..]));
    assert_eq!(child.parent, server.process);
    let ProcessState::Alive(live) = &server.state else { panic!("{:?}", server.state) };
    assert_eq!(live.threads.len(), 1);
    let descriptors = &image.descriptors;
    let table = descriptors.tables.iter().find(|table| table.processes == [server.process]).expect("its table");
    let open = |number: i32| -> &OpenFile {
        let slot = table.slots.iter().find(|slot| slot.number == number).expect("it is open");
        &descriptors.files[slot.file as usize]
    };
    let Kind::Pipe(end) = &open(3).kind else { panic!("{:?}", open(3)) };
    assert_eq!(descriptors.pipes[end.pipe as usize].data, [&b"in the pipe"[..]]);
    let Kind::Unix(socket) = &open(6).kind else { panic!("{:?}", open(6)) };
    assert_eq!(descriptors.sockets[*socket as usize].queue.len(), 1);
    assert_matches!(open(7).kind, Kind::Event { count: 7, semaphore: false }, "{:?}", open(7));
    let Kind::Socket(datagrams) = &open(8).kind else { panic!("{:?}", open(8)) };
    assert_eq!(datagrams.queue.len(), 1, "{datagrams:?}");
    assert_matches!(open(9).kind, Kind::External(ExternalKey::Socket(_)), "{:?}", open(9));
    assert_matches!(&open(10).kind, Kind::Epoll { watches } if watches.len() == 2, "{:?}", open(10));

    let mut net: NetImage = codec::from_slice(&sent.sections[&SectionKind::Net]).expect("the sockets");
    std::mem::take(&mut sent.precopied).complete(&mut net).expect("the preview has the idle socket");
    let stack = *net.stack.expect("the image includes the sockets");
    assert_eq!(stack.counts(), (3, 0, 0));
    let addresses = ADDRESSES.map(|address| address.parse().expect("an address")).to_vec();
    let now = StackInstant::from_millis(5);
    let stack = Stack::thaw(stack, now, Config { addresses, foreign: true, ..Config::default() }).expect("it thaws");
    let mut states: Vec<_> =
        stack.sockets().map(|id| (stack.status(id).state, stack.tcp_info(now, id).bytes_received)).collect();
    states.sort_by_key(|(state, received)| (state.linux_number(), *received));
    assert_eq!(states, [(State::Established, 6), (State::Established, 9), (State::Listen, 0)]);
}

/// A migration that leaves the sockets on the home node.
#[test]
fn the_images_of_a_migration_without_sockets() {
    let sent = sent("15-A-B.asked");
    let net: NetImage = codec::from_slice(&sent.sections[&SectionKind::Net]).expect("the sockets");
    assert!(net.stack.is_none() && net.away.is_some());
}

#[test]
fn the_targets_responses_in_a_migration() {
    let mut said = Vec::new();
    frames("11-B-A.answered", |message| {
        match &message {
            Message::Hello(hello) => assert_eq!((hello.node.as_str(), hello.common_protocol()), ("A", Some(3))),
            Message::Committed(committed) => {
                assert!(committed.epoch == 2 && !committed.steps.is_empty(), "{committed:?}")
            }
            _ => {}
        }
        said.push(format!("{:?}", message.kind()));
    });
    assert_eq!(said, ["Hello", "Accept", "RoundAck", "Prepared", "Committed"]);
}
