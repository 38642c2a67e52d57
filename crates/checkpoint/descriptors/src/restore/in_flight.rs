//! Restores fds that were in flight over Unix sockets.

use std::collections::{BTreeSet, HashMap};

use checkpoint_model::error::{Error, Result};
use checkpoint_sandbox::enter;

use super::{Externals, Restorer, tables};
use crate::kinds::unix;

/// Fills the Unix socket queues that carry fds, once the files that they refer to exist.
pub(super) fn finish_sockets(restorer: &mut Restorer, externals: &mut Externals<'_>) -> Result<()> {
    let Some(unfinished) = restorer.unfinished_sockets.take() else { return Ok(()) };
    let messages = restorer.image.sockets.iter().flat_map(|socket| &socket.queue);
    let needed: BTreeSet<u32> = messages.flat_map(|message| message.files.iter().copied()).collect();
    let mut in_flight = unix::restore::InFlight::new();
    for file in needed {
        in_flight.insert(file, tables::fetch(restorer, file as usize, externals)?);
    }
    let scratches = std::mem::take(&mut restorer.scratches);
    let (images, init) = (&restorer.image.sockets, restorer.init);
    let pids: HashMap<u32, i32> = restorer.processes.iter().map(|known| (known.process, known.pid.as_raw())).collect();
    let pid_of = |process: u32| pids.get(&process).copied();
    let scratches = enter::enter(init, || unix::restore::finish(images, &pid_of, unfinished, scratches, &in_flight));
    restorer.scratches = scratches.map_err(|error| Error::system("filling the job's Unix sockets", error))?;
    Ok(())
}
