//! A stack driven by operations that are data, so that they can be recorded and replayed on another stack.

use std::net::SocketAddr;
use std::rc::Rc;

use netstack::{Checksum, Instant, Reuse, RxPacket, Shutdown, SocketError, SocketId, Stack, Status, TcpOption};

use super::shards::Shards;

/// An input to a stack.
#[derive(Clone, Debug)]
pub enum Op {
    Packet {
        bytes: Rc<[u8]>,
        verify: bool,
        gso: Option<u16>,
    },
    Timeout,
    Open,
    Bind(SocketId, SocketAddr),
    Listen(SocketId, u32),
    Connect(SocketId, SocketAddr),
    Accept(SocketId),
    Send(SocketId, Rc<[u8]>),
    Receive(SocketId, usize),
    Shutdown(SocketId, Shutdown),
    Close(SocketId),
    Abort(SocketId),
    Set(SocketId, TcpOption),
    /// No input; only collects the stack's pending output.
    Poll,
}

/// The return value of a socket call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Returned {
    Nothing,
    Socket(Option<SocketId>),
    Sent(Result<usize, SocketError>),
    Received(Result<Vec<u8>, SocketError>),
    Result(Result<(), SocketError>),
}

/// A packet that the stack sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    pub bytes: Vec<u8>,
    pub gso: Option<u16>,
}

/// All outputs of an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Done {
    pub returned: Returned,
    pub packets: Vec<Packet>,
    pub changed: Vec<(SocketId, Status)>,
}

/// More packets than this from one operation indicate an endless loop.
const PACKETS_MAX: usize = 200_000;

/// Applies `op` and collects all resulting output.
pub fn apply(stack: &mut Stack, now: Instant, op: &Op) -> Done {
    let returned = perform(stack, now, op);
    let mut packets = Vec::new();
    while let Some(packet) = stack.poll_transmit(now) {
        packets.push(Packet { bytes: packet.to_vec(), gso: packet.gso.map(|gso| gso.size) });
        assert!(packets.len() < PACKETS_MAX, "the stack sends packets endlessly");
    }
    let mut changed = Vec::new();
    while let Some(id) = stack.poll_changed() {
        changed.push((id, stack.status(id)));
    }
    Done { returned, packets, changed }
}

fn perform(stack: &mut Stack, now: Instant, op: &Op) -> Returned {
    match op {
        Op::Packet { bytes, verify, gso } => {
            let checksum = if *verify { Checksum::Verify } else { Checksum::Verified };
            stack.handle_packet(now, RxPacket { data: bytes, checksum, gso_size: *gso });
            Returned::Nothing
        }
        Op::Timeout => {
            stack.handle_timeout(now);
            Returned::Nothing
        }
        Op::Open => Returned::Socket(Some(stack.tcp_open())),
        Op::Bind(id, address) => Returned::Result(stack.tcp_bind(*id, *address, Reuse { address: true, port: false })),
        Op::Listen(id, backlog) => Returned::Result(stack.tcp_listen(now, *id, *backlog)),
        Op::Connect(id, remote) => Returned::Result(stack.tcp_connect(now, *id, *remote)),
        Op::Accept(id) => Returned::Socket(stack.tcp_accept(now, *id)),
        Op::Send(id, data) => Returned::Sent(stack.tcp_send_with(now, *id, |[first, second]| {
            let head = data.len().min(first.len());
            first[..head].copy_from_slice(&data[..head]);
            let tail = (data.len() - head).min(second.len());
            second[..tail].copy_from_slice(&data[head..head + tail]);
            head + tail
        })),
        Op::Receive(id, most) => {
            let mut bytes = Vec::new();
            let result = stack.tcp_recv_with(now, *id, |[first, second]| {
                let head = first.len().min(*most);
                bytes.extend_from_slice(&first[..head]);
                bytes.extend_from_slice(&second[..second.len().min(*most - head)]);
                bytes.len()
            });
            Returned::Received(result.map(|_| bytes))
        }
        Op::Shutdown(id, how) => Returned::Result(stack.tcp_shutdown(now, *id, *how)),
        Op::Close(id) => {
            stack.tcp_close(now, *id);
            Returned::Nothing
        }
        Op::Abort(id) => {
            stack.tcp_abort(now, *id);
            Returned::Nothing
        }
        Op::Set(id, option) => Returned::Result(stack.tcp_set(now, *id, *option)),
        Op::Poll => Returned::Nothing,
    }
}

/// All inputs to one stack, with their outputs.
pub type Trace = Vec<(Instant, Op, Done)>;

/// A stack with its trace.
pub struct Actor {
    pub stack: Stack,
    pub shards: Shards,
    pub trace: Option<Trace>,
}

impl Actor {
    pub fn new(stack: Stack, record: bool) -> Actor {
        Actor { stack, shards: Shards::default(), trace: record.then(Vec::new) }
    }

    pub fn status(&self, id: SocketId) -> Status {
        let (stack, id) = self.shards.locate(&self.stack, id);
        stack.status(id)
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        self.stack.poll_timeout().into_iter().chain(self.shards.poll_timeout()).min()
    }

    pub fn apply(&mut self, now: Instant, op: Op) -> Done {
        let done = self.shards.apply(&mut self.stack, now, &op);
        if let Some(trace) = &mut self.trace {
            trace.push((now, op, done.clone()));
        }
        done
    }
}
