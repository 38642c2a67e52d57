//! Uses the libraries of release 0.3.0 (commit 3acf429): listener takeover, shards, volumes and protocol extensions.

use std::assert_matches;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_addr::{
    AddressChoice, Cluster, ClusterStore, Embedded, JobId, NewJob, NodeRecord, Transfer, VolumeKind, VolumeRecord,
};
use handoff::frame::{HEADER_LEN, Header};
use handoff::source::Extension;
use netstack::{Config, Instant, Party, Reuse, Secrets, SocketError, SocketId, Stack, StackImage, State};

use super::Outcome;

pub fn main() -> Outcome {
    replace_a_listener()?;
    exchange_extensions()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(transfer_a_volume())
}

fn listen(stack: &mut Stack, now: Instant, address: SocketAddr, party: Party) -> Result<SocketId, SocketError> {
    let listener = stack.tcp_open();
    stack.set_party(listener, party);
    stack.tcp_bind(listener, address, Reuse::default())?;
    stack.tcp_listen(now, listener, 5)?;
    Ok(listener)
}

/// A held connection reaches the new listener, receives data in a shard, and keeps it in an image.
fn replace_a_listener() -> Outcome {
    let (now, address) = (Instant::from_millis(1000), SocketAddr::from(([10, 0, 0, 1], 80)));
    let config = Config { addresses: vec![address.ip()], ..Config::default() };
    let mut stack = Stack::new(config.clone(), Secrets([1; 32]), now);
    let old = listen(&mut stack, now, address, Party::Neutral)?;
    stack.begin_takeover(true);
    let client = stack.tcp_open();
    stack.tcp_connect(now, client, address)?;
    while stack.poll_transmit(now).is_some() {}
    assert_eq!((stack.status(client).state, stack.tcp_accept(now, old)), (State::Established, None));

    let new = listen(&mut stack, now, address, Party::New)?;
    assert_eq!(stack.listening(Party::New).collect::<Vec<_>>(), [address]);
    stack.switch_over();
    let server = stack.tcp_accept(now, new).ok_or("the new listener has no connection")?;
    assert_eq!((stack.party(old), stack.party(server)), (Party::Old, Party::New));
    stack.tcp_close(now, old);
    stack.end_takeover(now);

    let mut shard = stack.new_shard();
    let adopted = shard.adopt(now, stack.delegate(server).ok_or("the connection is not established")?);
    stack.tcp_send_unbounded(now, client, b"hello")?;
    while stack.poll_transmit(now).is_some() {}
    while let Some(packet) = stack.poll_diverted() {
        assert_eq!(packet.owner(), Some(server));
        shard.handle_diverted(now, packet);
    }
    stack.reclaim(now, server, shard.release(adopted).ok_or("the shard has no connection")?);

    let image: StackImage = codec::from_slice(&codec::to_vec(&stack.freeze(now))?)?;
    assert_eq!(Stack::thaw(image, now, config)?.status(server).readable, 5);
    Ok(())
}

fn exchange_extensions() -> Outcome {
    for extension in [Extension::Packet(b"packet"), Extension::TimeLimit(Duration::from_millis(200))] {
        let mut frame = Vec::new();
        handoff::encode(&extension.message(), &mut frame);
        let (header, payload) = frame.split_first_chunk::<HEADER_LEN>().ok_or("the frame has no header")?;
        assert_eq!(Extension::of(&Header::decode(header)?.open(payload)?), Some(extension));
    }
    Ok(())
}

async fn transfer_a_volume() -> Outcome {
    let files = tempfile::tempdir()?;
    let store: Arc<dyn ClusterStore> = Arc::new(Embedded::open_with_history(&files.path().join("store"), 100)?);
    let node =
        |name: &str, last| NodeRecord { name: name.into(), peer: ([10, 99, 0, last], 7070).into(), hops: vec![] };
    let a = Cluster::create(Arc::clone(&store), "cluster".into(), &["10.77.0.0/24".parse()?], node("a", 1)).await?;
    let b = Cluster::open(store, node("b", 2)).await?;
    assert_eq!(b.record().format_prefixes(), "10.77.0.0/24");

    let (id, command) = (JobId::from_entropy([1; 12]), vec!["old".into()]);
    let job =
        a.create_job(NewJob { id, name: "db".into(), command, started_ms: 1, wanted: AddressChoice::Any }).await?;
    let volume = VolumeRecord::new("0".repeat(32), VolumeKind::Directory { path: "/srv/db".into() }, "a".into(), 1);
    let before = a.put_volume(None, &volume).await?.ok_or("the volume exists")?;
    let transfer = b.transfer_with_volumes(&job.id, &job.owner, "b", None, Some(&job), &[volume]).await?;
    assert_matches!(transfer, Transfer::Won(_));
    let after = a.volumes().await?.pop().ok_or("the volume is gone")?;
    assert_eq!((after.record.directory(), after.record.is_current_on("b")), (Some("/srv/db"), true));
    assert_eq!((a.remove_volume(&before).await?, b.remove_volume(&after).await?), (false, true));

    b.redefine_job(&job.id, &["new".into()], None).await?;
    let job = a.jobs().await?.0.pop().ok_or("the job is gone")?;
    assert_eq!((job.address_node(), &*job.command[0]), ("b", "new"));
    assert_eq!(a.snapshot().await?.check(), []);
    Ok(())
}
