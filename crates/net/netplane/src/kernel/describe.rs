//! Reports on the job's kernel sockets.

use std::net::SocketAddr;
use std::os::fd::AsFd;

use api::sockets::{SocketDescription, SocketKey, TcpDetail};
use netstack::State;
use sys::net::kernel_tcp::{Record, Role};

use super::descriptors::Descriptors;
use super::{KernelTcp, decode};
use crate::bridge::options::info;
use crate::bridge::state_name;
use crate::load::Traffic;

impl KernelTcp {
    /// The listeners and full connections.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> + use<> {
        let records =
            self.inspector.sockets().inspect_err(|error| tracing::warn!(%error, "can't list the job's TCP sockets"));
        records
            .into_iter()
            .flatten()
            .filter(|record| !matches!(decode::state(record), State::SynReceived | State::TimeWait))
    }

    /// The local port and the remote address of each connection.
    pub(crate) fn flows(&self) -> Vec<(u16, SocketAddr)> {
        self.records()
            .filter(|record| record.remote.port() != 0)
            .map(|record| (record.local.port(), record.remote))
            .collect()
    }

    pub(crate) fn traffic(&self) -> impl Iterator<Item = Traffic> + use<> {
        self.records().filter(|record| record.remote.port() != 0).map(|record| {
            let ((unread, written), at) = (decode::queued(&record), &record.variables);
            Traffic {
                flow: (record.local.port(), record.remote),
                queued_bytes: u64::from(unread) + u64::from(written),
                passed_bytes: at.bytes_acked + at.bytes_received,
            }
        })
    }

    /// The kernel's `CurrEstab`, which is cheaper than a listing.
    pub(crate) fn connection_count(&self) -> Option<usize> {
        let text = std::fs::read_to_string("/proc/thread-self/net/snmp").ok()?;
        let mut rows = text.lines().filter(|line| line.starts_with("Tcp:")).map(|line| line.split(' '));
        rows.next()?.zip(rows.next()?).find(|(name, _)| *name == "CurrEstab")?.1.parse().ok()
    }

    /// Whether all data has been acknowledged, and with `awaits_fins` each FIN.
    pub(crate) fn is_quiet(&self, awaits_fins: bool) -> bool {
        let is_closing =
            |record: &Record| matches!(decode::state(record), State::FinWait1 | State::Closing | State::LastAck);
        !self.records().any(|record| decode::queued(&record).1 > 0 || awaits_fins && is_closing(&record))
    }

    pub(crate) fn describe(&self) -> Vec<SocketDescription> {
        let descriptors = Descriptors::scan(&self.inspector, self.init).unwrap_or_default();
        let describe = |record: Record| {
            let (state, at) = (decode::state(&record), &record.variables);
            let inode = if let Role::Open(inode) = record.role { Some(inode) } else { None };
            let remote = (state != State::Listen).then_some(record.remote);
            let (received, written) =
                if state == State::Listen { (at.waiting, at.backlog) } else { decode::queued(&record) };
            let socket = remote.and(inode).and_then(|inode| descriptors.duplicate(inode));
            let info = socket.and_then(|fd| sys::socket::option(fd.as_fd(), libc::IPPROTO_TCP, libc::TCP_INFO).ok());
            SocketDescription {
                key: inode.map(SocketKey),
                inode,
                state: state_name(state).to_owned(),
                receive_queue: received as usize,
                send_queue: written as usize,
                tcp: info.map(|bytes| TcpDetail::from(&info::decode(&bytes))),
                ..SocketDescription::closed(Some(record.local), remote)
            }
        };
        let mut sockets: Vec<_> = self.records().map(describe).collect();
        sockets.sort_by_key(|socket| (socket.key.is_none(), socket.remote.is_some(), socket.key));
        sockets
    }
}
