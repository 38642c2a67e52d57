//! The subreaper: a temporary copy of init from which a new version of the job descends during an upgrade.
//!
//! Orphans of the new version become its children instead of init's, so the versions can be told apart even if they
//! daemonize. It reaps only on request, and exits when the owner closes its socket. Init then inherits its children.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use checkpoint_model::exit_status::{ExitStatus, Root};
use sys::process::{self, activation};
use sys::{Pid, libc};

use super::protocol::{Filters, Spawn, SubreaperReply, SubreaperRequest};
use crate::attachments::{self, Attachments};
use crate::framing::send;

/// Starts the subreaper, which serves this socket.
pub(super) fn start(socket: OwnedFd) -> io::Result<Pid> {
    let socket = File::from(socket);
    activation::fork(move || i32::from(serve(&socket).is_err()))
}

fn serve(socket: &File) -> io::Result<()> {
    activation::become_subreaper()?;
    let (mut root, mut filters) = (None, Filters::default());
    while let Ok((request, attachments)) = attachments::receive(socket) {
        let reply = match request {
            SubreaperRequest::Spawn(spawn, descriptors) => {
                let started = launch(*spawn, &mut filters, &descriptors, attachments).map(Pid::as_raw);
                root = started.as_ref().ok().copied().map(Root::Runs).or(root);
                SubreaperReply::Spawned(started.map_err(|error| error.raw_os_error().unwrap_or(libc::EINVAL)))
            }
            SubreaperRequest::Reap => {
                let has_children = reap(&mut root)?;
                SubreaperReply::Reaped { root, has_children }
            }
        };
        send(socket, &reply)?;
    }
    Ok(())
}

fn launch(spawn: Spawn, filters: &mut Filters, descriptors: &[i32], mut attachments: Attachments) -> io::Result<Pid> {
    let (options, placement) = (spawn.options(filters), spawn.placement.clone());
    let (launch, identity) = spawn.into_launch(&mut attachments)?;
    let further: Vec<OwnedFd> =
        descriptors.iter().map(|&number| attachments.take(number)).collect::<io::Result<_>>()?;
    placement.apply(&mut attachments, (launch, options), |launch, options| {
        if further.is_empty() {
            launch.spawn(identity, options)
        } else {
            launch.start_activated(identity, options, further)
        }
    })
}

/// Reaps all exited children, and returns whether there are others.
fn reap(root: &mut Option<Root>) -> io::Result<bool> {
    loop {
        match process::reap_any() {
            Ok(Some((pid, status))) if *root == Some(Root::Runs(pid.as_raw())) => {
                *root = Some(Root::Ended(ExitStatus::of(status)));
            }
            Ok(Some(_)) => {}
            Ok(None) => return Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::ECHILD) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
}
