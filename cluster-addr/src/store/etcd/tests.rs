//! Retries, keep-alives and cancellation, tested against in-memory HTTP/2 servers with a paused clock.

use std::assert_matches;
use std::sync::Mutex;

use bytes::Bytes;
use h2::server::SendResponse;
use hyper::{HeaderMap, Response};
use prost::Message;
use tokio::io::DuplexStream;
use tokio::sync::Notify;

use super::messages::{ResponseHeader, TxnResponse, WatchResponse};
use super::*;

/// The behaviour of a mock member.
#[derive(Debug, Clone, Copy)]
enum Behavior {
    RefuseConnection,
    HangConnecting,
    /// Succeeds, but takes longer to connect than a call waits.
    ConnectSlowly,
    /// Closes the connection after it has received a request.
    Disconnect,
    /// Receives requests and never responds.
    Ignore,
    /// Responds with this error message to requests that need a leader.
    Reject(&'static str),
    Succeed,
    /// Succeeds, but stops all I/O once it has confirmed a watch.
    HangAfterWatch,
}

/// Mock members; the port of a member's address is its index plus one.
#[derive(Clone)]
struct Members {
    behaviors: Vec<Behavior>,
    /// The index of the member and the gRPC method of each request received.
    received: Arc<Mutex<Vec<(usize, String)>>>,
    watch_cancelled: Arc<Notify>,
}

impl Members {
    async fn start(behaviors: &[Behavior]) -> (Self, Etcd) {
        let members = Self { behaviors: behaviors.to_vec(), received: Arc::default(), watch_cancelled: Arc::default() };
        let addresses = (1..).take(behaviors.len()).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let etcd = Etcd::connect_through(EtcdLocation::of_nodes(addresses), Arc::new(members.clone())).await.unwrap();
        (members, etcd)
    }

    /// The members that received a call of this method, in order.
    fn receivers_of(&self, method: &str) -> Vec<usize> {
        self.received.lock().unwrap().iter().filter(|(_, name)| name == method).map(|(index, _)| *index).collect()
    }

    async fn serve(self, index: usize, stream: DuplexStream) {
        let mut connection = h2::server::handshake(stream).await.unwrap();
        let mut ignored = Vec::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            let needs_leader = request.headers().contains_key("hasleader");
            let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
            self.received.lock().unwrap().push((index, method.clone()));
            match self.behaviors[index] {
                Behavior::Disconnect => return,
                Behavior::Ignore => ignored.push((request, respond)),
                Behavior::Reject(message) if needs_leader => {
                    let response = Response::builder().header("grpc-status", "14").header("grpc-message", message);
                    respond.send_response(response.body(()).unwrap(), true).unwrap();
                }
                behavior if method == "Watch" => {
                    let created = WatchResponse { created: true, ..WatchResponse::default() };
                    let mut stream = send(&mut respond, &created);
                    let cancelled = Arc::clone(&self.watch_cancelled);
                    tokio::spawn(async move {
                        let _request = request;
                        let _ = std::future::poll_fn(|context| stream.poll_reset(context)).await;
                        cancelled.notify_one();
                    });
                    if matches!(behavior, Behavior::HangAfterWatch) {
                        // Drive the connection long enough to flush the confirmation.
                        let _ = tokio::time::timeout(Duration::from_millis(1), connection.accept()).await;
                        std::future::pending::<()>().await;
                    }
                }
                _ => {
                    // Without `succeeded`, these bytes are also a valid empty `RangeResponse`.
                    let header = ResponseHeader { revision: 7 };
                    let response = TxnResponse { header, succeeded: method == "Txn", responses: Vec::new() };
                    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), "0".parse().unwrap())]);
                    send(&mut respond, &response).send_trailers(trailers).unwrap();
                }
            }
        }
    }
}

impl Dial for Members {
    fn dial(&self, node: SocketAddr) -> Dialling<'_> {
        Box::pin(async move {
            let index = usize::from(node.port()) - 1;
            match self.behaviors[index] {
                Behavior::RefuseConnection => Err(io::ErrorKind::ConnectionRefused.into()),
                Behavior::HangConnecting => std::future::pending().await,
                behavior => {
                    if matches!(behavior, Behavior::ConnectSlowly) {
                        tokio::time::sleep(Duration::from_millis(2500)).await;
                    }
                    let (client, server) = tokio::io::duplex(1 << 16);
                    tokio::spawn(self.clone().serve(index, server));
                    Ok(Box::new(client) as Box<dyn Link>)
                }
            }
        })
    }
}

fn send(respond: &mut SendResponse<Bytes>, message: &impl Message) -> h2::SendStream<Bytes> {
    let body = message.encode_to_vec();
    let frame = [&[0], &u32::try_from(body.len()).unwrap().to_be_bytes()[..], &body].concat();
    let mut stream = respond.send_response(Response::new(()), false).unwrap();
    stream.send_data(frame.into(), false).unwrap();
    stream
}

async fn write(etcd: &Etcd) -> Result<Outcome, StoreError> {
    etcd.transact(&Transaction::default().put("key", vec![1])).await
}

const AMBIGUOUS: [Behavior; 3] =
    [Behavior::Disconnect, Behavior::Ignore, Behavior::Reject("etcdserver: request timed out")];

#[tokio::test(start_paused = true)]
async fn write_that_may_have_been_applied_is_not_resent() {
    for behavior in AMBIGUOUS {
        let (members, etcd) = Members::start(&[behavior, Behavior::Succeed]).await;
        let result = write(&etcd).await;
        assert_matches!(result, Err(StoreError::Unknown(_)), "{behavior:?}: {result:?}");
        tokio::time::sleep(TOTAL_TIMEOUT).await;
        assert_eq!(members.receivers_of("Txn"), [0], "{behavior:?}");
        assert_eq!(write(&etcd).await, Ok(Outcome::Done(7)), "the next write goes to the other member");
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_was_not_applied_fails_over() {
    let no_leader = Behavior::Reject("etcdserver: no leader");
    let behaviors = [Behavior::RefuseConnection, Behavior::HangConnecting, no_leader, Behavior::Succeed];
    let (members, etcd) = Members::start(&behaviors).await;
    assert_eq!(write(&etcd).await, Ok(Outcome::Done(7)));
    assert_eq!(members.receivers_of("Txn"), [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn write_without_a_connection_is_unreachable_not_unknown() {
    let (_, etcd) = Members::start(&[Behavior::RefuseConnection, Behavior::HangConnecting]).await;
    assert_matches!(write(&etcd).await, Err(StoreError::Unreachable(_)));
}

#[tokio::test(start_paused = true)]
async fn slow_connection_serves_a_later_attempt() {
    let (members, etcd) = Members::start(&[Behavior::ConnectSlowly]).await;
    assert_eq!(write(&etcd).await, Ok(Outcome::Done(7)));
    assert_eq!(members.receivers_of("Txn"), [0]);
}

#[tokio::test(start_paused = true)]
async fn read_fails_over_after_any_failure() {
    for behavior in AMBIGUOUS {
        let (members, etcd) = Members::start(&[behavior, Behavior::Succeed]).await;
        assert_eq!(etcd.get("key").await, Ok(None), "{behavior:?}");
        assert_eq!(members.receivers_of("Range"), [0, 1], "{behavior:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn serializable_read_needs_no_leader() {
    let (_, etcd) = Members::start(&[Behavior::Reject("etcdserver: no leader")]).await;
    assert_matches!(etcd.list("").await, Err(StoreError::Unreachable(_)));
    assert!(etcd.list_serializable("").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn watch_from_a_future_revision_makes_the_caller_list_again() {
    let restored = Behavior::Reject("etcdserver: mvcc: required revision is a future revision");
    let (members, etcd) = Members::start(&[Behavior::HangAfterWatch, restored]).await;
    assert_eq!(etcd.watch("", 9).await.unwrap().next().await, None);
    assert_eq!(members.receivers_of("Watch"), [0]);
    let (_, etcd) = Members::start(&[restored]).await;
    assert_eq!(etcd.watch("", 9).await.unwrap_err(), StoreError::Compacted(9));
}

#[tokio::test(start_paused = true)]
async fn closed_connection_is_reopened() {
    let (members, etcd) = Members::start(&[Behavior::Disconnect]).await;
    for _ in 0..2 {
        assert_matches!(write(&etcd).await, Err(StoreError::Unknown(_)));
    }
    assert_eq!(members.receivers_of("Txn"), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_watch_cancels_its_call() {
    let (members, etcd) = Members::start(&[Behavior::Succeed]).await;
    let watch = etcd.watch("", 0).await.unwrap();
    let cancelled = || tokio::time::timeout(Duration::from_secs(60), members.watch_cancelled.notified());
    assert!(cancelled().await.is_err(), "an idle watch stays open");
    drop(watch);
    assert!(cancelled().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn keep_alive_moves_a_watch_off_a_hung_member() {
    let (members, etcd) = Members::start(&[Behavior::HangAfterWatch, Behavior::Succeed]).await;
    let _watch = etcd.watch("", 0).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(members.receivers_of("Watch"), [0, 1]);
}
