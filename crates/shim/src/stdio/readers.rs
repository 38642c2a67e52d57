//! The positions of the clients in the foreground, which must not lose output to a rotation of the log.
//!
//! Output that was sent may still be lost with a daemon or a connection. So a client that sends receipts counts as
//! being at its latest one, and keeps that position for [`ReaderId::TIMEOUT`] after its connection has broken or the job
//! has migrated. Any other client counts as being at the output sent to it, and only while it is connected.

use std::collections::BTreeMap;
use std::time::Instant;

use api::ReaderId;

/// Identifies a connection. Later ones have higher numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

/// See the module documentation.
#[derive(Debug, Default)]
pub struct Readers {
    /// The offset of each connection, with its client if that sends receipts.
    connected: BTreeMap<ConnectionId, (Option<ReaderId>, u64)>,
    /// The offset of each client without a connection, and the time at which it expires.
    absent: BTreeMap<ReaderId, (u64, Instant)>,
    latest: ConnectionId,
}

impl Readers {
    /// The oldest offset that a reader still needs.
    pub fn oldest(&self) -> Option<u64> {
        let absent = self.absent.values().map(|(offset, _)| *offset);
        self.connected.values().map(|(_, offset)| *offset).chain(absent).min()
    }

    /// Adds a client that has yet to connect.
    pub fn expect(&mut self, reader: ReaderId, offset: u64, now: Instant) {
        self.absent.insert(reader, (offset, now + ReaderId::TIMEOUT));
    }

    /// Adds a connection.
    pub fn connect(&mut self, offset: u64) -> ConnectionId {
        self.latest.0 += 1;
        self.connected.insert(self.latest, (None, offset));
        self.latest
    }

    /// Notes that the output before `offset` was sent.
    pub fn note_sent(&mut self, connection: ConnectionId, offset: u64) {
        if let Some((None, position)) = self.connected.get_mut(&connection) {
            *position = offset;
        }
    }

    /// Notes a receipt. It replaces the client's earlier connections, whose peer may have died unnoticed.
    pub fn note_receipt(&mut self, connection: ConnectionId, reader: ReaderId, offset: u64) {
        let Some(entry) = self.connected.get_mut(&connection) else { return };
        *entry = (Some(reader), offset);
        self.connected.retain(|other, (known, _)| *other >= connection || *known != Some(reader));
        self.absent.remove(&reader);
    }

    /// Removes a connection, and expects its client back.
    pub fn disconnect(&mut self, connection: ConnectionId, now: Instant) {
        if let Some((Some(reader), offset)) = self.connected.remove(&connection) {
            self.expect(reader, offset, now);
        }
    }

    /// Removes a connection together with its client.
    pub fn detach(&mut self, connection: ConnectionId) {
        self.connected.remove(&connection);
    }

    /// Removes the clients that have stayed away for too long. Returns when the next one expires.
    pub fn expire(&mut self, now: Instant) -> Option<Instant> {
        self.absent.retain(|_, (_, until)| *until > now);
        self.absent.values().map(|(_, until)| *until).min()
    }

    /// The clients that the job's next node must expect, with their offsets.
    pub fn save(&self) -> Vec<(ReaderId, u64)> {
        let connected = self.connected.values().filter_map(|(reader, offset)| Some(((*reader)?, *offset)));
        self.absent.iter().map(|(reader, (offset, _))| (*reader, *offset)).chain(connected).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_outlasts_its_connection_until_the_timeout() {
        let (mut readers, now) = (Readers::default(), Instant::now());
        let connection = readers.connect(0);
        readers.note_sent(connection, 50);
        assert_eq!(readers.oldest(), Some(50));
        readers.note_receipt(connection, ReaderId(7), 10);
        readers.note_sent(connection, 90);
        readers.disconnect(connection, now);
        assert_eq!((readers.oldest(), readers.save()), (Some(10), vec![(ReaderId(7), 10)]));
        assert_eq!(readers.expire(now), Some(now + ReaderId::TIMEOUT));
        assert_eq!((readers.expire(now + ReaderId::TIMEOUT), readers.oldest()), (None, None));
    }

    #[test]
    fn a_client_that_returns_replaces_its_former_connection() {
        let (mut readers, now) = (Readers::default(), Instant::now());
        readers.expect(ReaderId(7), 0, now);
        let (former, current) = (readers.connect(10), readers.connect(20));
        readers.note_receipt(former, ReaderId(7), 10);
        readers.note_receipt(current, ReaderId(7), 20);
        readers.note_receipt(former, ReaderId(7), 11);
        readers.disconnect(former, now);
        assert_eq!(readers.oldest(), Some(20));
        readers.detach(current);
        readers.disconnect(current, now);
        assert_eq!(readers.oldest(), None);
    }
}
