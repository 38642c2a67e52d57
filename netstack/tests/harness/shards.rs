//! Shards of an [`Actor`](super::actor::Actor)'s stack, driven as several threads would drive them.

use std::collections::BTreeMap;

use netstack::{Instant, SocketId, Stack, State};

use super::actor::{Done, Op, apply};

/// The shards, and the shard and ID of each delegated connection.
#[derive(Default)]
pub struct Shards {
    stacks: Vec<Stack>,
    delegated: BTreeMap<SocketId, (usize, SocketId)>,
    /// The number of packets so far. They reach the main stack and the shards in turn, so most are diverted.
    packets: usize,
    /// The number of packets that were diverted to a shard.
    pub diverted: u64,
}

impl Shards {
    /// Delegates a connection to the shard with this index, or reclaims it if it is delegated.
    pub fn toggle(&mut self, main: &mut Stack, now: Instant, id: SocketId, index: usize) {
        if self.delegated.contains_key(&id) {
            self.reclaim(main, now, id);
        } else if let Some(connection) = main.delegate(id) {
            self.stacks.resize_with(self.stacks.len().max(index + 1), || main.new_shard());
            self.delegated.insert(id, (index, self.stacks[index].adopt(now, connection)));
        }
    }

    /// Reclaims all connections and drops the shards, which must have nothing left.
    pub fn dissolve(&mut self, main: &mut Stack, now: Instant) {
        while let Some(&id) = self.delegated.keys().next() {
            self.reclaim(main, now, id);
        }
        for shard in self.stacks.drain(..) {
            assert_eq!((shard.sockets().count(), shard.connection_count(), shard.poll_timeout()), (0, 0, None));
        }
    }

    /// The stack that has a socket's connection, and its ID there.
    pub fn locate<'a>(&'a self, main: &'a Stack, id: SocketId) -> (&'a Stack, SocketId) {
        self.delegated.get(&id).map_or((main, id), |&(index, id)| (&self.stacks[index], id))
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        self.stacks.iter().filter_map(Stack::poll_timeout).min()
    }

    /// Applies `op` to the stack that it concerns, and collects the packets of all stacks.
    pub fn apply(&mut self, main: &mut Stack, now: Instant, op: &Op) -> Done {
        if self.stacks.is_empty() {
            return apply(main, now, op);
        }
        if let Op::Shutdown(id, _) | Op::Close(id) | Op::Abort(id) | Op::Set(id, _) = op {
            self.reclaim(main, now, *id);
        }
        self.packets += usize::from(matches!(op, Op::Packet { .. }));
        let place = |id| self.delegated.get(id).copied();
        let in_shard = match op {
            Op::Send(id, data) => place(id).map(|(index, id)| (index, Op::Send(id, data.clone()))),
            Op::Receive(id, most) => place(id).map(|(index, id)| (index, Op::Receive(id, *most))),
            Op::Packet { .. } => {
                (self.packets % (self.stacks.len() + 1)).checked_sub(1).map(|index| (index, op.clone()))
            }
            _ => None,
        };
        let mut done = match in_shard {
            Some((index, op)) => apply(&mut self.stacks[index], now, &op),
            None => apply(main, now, op),
        };
        for shard in &mut self.stacks {
            while let Some(packet) = shard.poll_diverted() {
                main.handle_diverted(now, packet);
            }
        }
        while let Some(packet) = main.poll_diverted() {
            let (index, _) = self.delegated[&packet.owner().expect("the main stack diverts only to an owner")];
            self.stacks[index].handle_diverted(now, packet);
            self.diverted += 1;
        }
        for shard in &mut self.stacks {
            done.packets.extend(apply(shard, now, if matches!(op, Op::Timeout) { op } else { &Op::Poll }).packets);
        }
        let has_ended = |(index, id): &(usize, SocketId)| self.stacks[*index].status(*id).state != State::Established;
        let ended: Vec<SocketId> =
            self.delegated.iter().filter(|(_, place)| has_ended(place)).map(|it| *it.0).collect();
        ended.into_iter().for_each(|id| self.reclaim(main, now, id));
        done.packets.extend(apply(main, now, &Op::Poll).packets);
        done
    }

    fn reclaim(&mut self, main: &mut Stack, now: Instant, id: SocketId) {
        if let Some((index, adopted)) = self.delegated.remove(&id) {
            main.reclaim(now, id, self.stacks[index].release(adopted).expect("the shard has the connection"));
        }
    }
}
