//! Pre-copy and freeze of the sockets, for either engine.

use netstack::SocketId;
use sys::net::kernel_tcp::Record;

use super::Pump;
use crate::SocketKey;
use crate::bridge::Copied;
use crate::error::NetError;
use crate::freeze::Freeze;
use crate::image::NetImage;
use crate::image::preview::{NetPreview, Recipient};
use crate::queues::QueueBatch;

/// The state of an outgoing migration. A freeze consumes it, and resuming discards it.
#[derive(Default)]
pub(super) struct Departure {
    pub freeze: Freeze,
    /// The sockets that the current round of [`Pump::copy_queues`] has yet to visit.
    in_stack: Vec<SocketId>,
    in_kernel: Vec<Record>,
}

impl Pump {
    pub(super) fn precopy(&mut self, keys: &[SocketKey], first_for: Option<Recipient>) -> NetPreview {
        if first_for.is_some() {
            self.departure = Departure::default();
        }
        let now = self.clock.now();
        if let (Some(kernel), Some(stack)) = (&mut self.kernel, self.bridge.stack.as_here()) {
            first_for.into_iter().for_each(|recipient| kernel.begin_precopy(recipient, stack));
            return kernel.precopy(keys, stack, now);
        }
        if first_for.is_some() {
            self.bridge.reset_precopied();
        }
        let (stack, sockets) = self.bridge.precopy(keys);
        NetPreview { stack, sockets, clock: self.bridge.stack.as_here().map(|stack| stack.own_time(now)) }
    }

    pub(super) fn copy_queues(&mut self) -> QueueBatch {
        self.recall_connections();
        let Departure { freeze, in_stack, in_kernel } = &mut self.departure;
        if in_stack.is_empty() && in_kernel.is_empty() {
            match &self.kernel {
                Some(kernel) => *in_kernel = kernel.changed_connections(),
                None => *in_stack = self.bridge.changed_sockets(),
            }
        }
        let ledger = freeze.ledger.get_or_insert_default();
        while !ledger.is_batch_full() {
            match (&self.kernel, in_kernel.pop(), in_stack.pop()) {
                (Some(kernel), Some(record), _) => kernel.copy_queues(&record, ledger),
                (.., Some(id)) => self.bridge.copy_queues(id, ledger, &mut Copied::default()),
                _ => break,
            }
            ledger.batch.connections += 1;
        }
        if in_stack.is_empty() && in_kernel.is_empty() {
            ledger.end_round();
        }
        std::mem::take(&mut ledger.batch)
    }

    pub(super) fn freeze(&mut self, stays: bool, changed_only: bool) -> Result<NetImage, NetError> {
        let now = self.clock.now();
        self.bridge.set_now(now);
        self.note_all().map_err(NetError::io("read the events of the sockets"))?;
        let mut freeze = std::mem::take(&mut self.departure).freeze;
        freeze.changed_only = changed_only && !stays;
        freeze.ledger.take_if(|_| !freeze.changed_only);
        let (mut bridge, copied) = self.bridge.freeze(&mut freeze)?;
        let resolver = self.freeze_resolver(now);
        let edge = self.edge.freeze(now);
        let threads = self.workers.freeze();
        let stack = match (&mut self.kernel, self.bridge.stack.as_here()) {
            (Some(kernel), Some(stack)) => {
                let image = kernel.freeze(&mut freeze, stack, &mut bridge, self.clock.now());
                Some(Box::new(image.map_err(NetError::io("dump the kernel sockets"))?))
            }
            (None, Some(stack)) if !stays => {
                let image = stack.omitting(&copied.in_stack, |stack| freeze.image_of(stack, now));
                Some(Box::new(image.map_err(NetError::io("freeze the sockets"))?))
            }
            _ => None,
        };
        let remote = if stack.is_none() { Some(self.bridge.stack.remote_image(&self.bridge.ids())?) } else { None };
        let packets = self.bridge.stack.as_home().map(|(home, _)| home.recent_packets()).unwrap_or_default();
        let inner = self.bridge.stack.freeze_inner(now);
        freeze.check_time().map_err(NetError::io("freeze the sockets"))?;
        bridge.queue_updates = freeze.ledger.map(|ledger| ledger.batch.into_updates()).unwrap_or_default();
        Ok(NetImage {
            stack,
            away: remote,
            inner,
            bridge,
            resolver,
            edge,
            threads,
            recordings: self.captures.freeze(),
            packets,
        })
    }
}
