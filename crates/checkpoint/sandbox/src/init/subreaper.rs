//! The subreaper: a temporary copy of init from which a new version of the job descends during an upgrade.
//!
//! Orphans of the new version become its children instead of init's, so the versions can be told apart even if they
//! daemonize. It reaps only on request, and exits when the owner closes its socket. Init then inherits its children.

use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;

use checkpoint_model::exit_status::{ExitStatus, Root};
use sys::process::{self, activation};
use sys::{Pid, libc};

use super::protocol::{Filters, Spawn, SubreaperReply, SubreaperRequest, receive, send};

/// Starts the subreaper, which serves the socket that has this number in the owner.
pub(super) fn start(owner: BorrowedFd<'_>, socket: i32) -> io::Result<Pid> {
    let socket = File::from(process::pidfd_getfd(owner, socket)?);
    activation::fork(move || i32::from(serve(owner, &socket).is_err()))
}

fn serve(owner: BorrowedFd<'_>, socket: &File) -> io::Result<()> {
    activation::become_subreaper()?;
    let (mut root, mut filters) = (None, Filters::default());
    while let Ok(request) = receive(socket) {
        let reply = match request {
            SubreaperRequest::Spawn(spawn, descriptors) => {
                let started = launch(owner, *spawn, &mut filters, &descriptors).map(Pid::as_raw);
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

fn launch(owner: BorrowedFd<'_>, spawn: Spawn, filters: &mut Filters, descriptors: &[i32]) -> io::Result<Pid> {
    let (options, placement) = (spawn.options(filters), spawn.placement.clone());
    let (launch, identity) = spawn.fetch(owner)?;
    if descriptors.is_empty() {
        return placement.apply(owner, (launch, options), |launch, options| launch.spawn(identity, options));
    }
    let fetched = descriptors.iter().map(|&number| process::pidfd_getfd(owner, number));
    let fetched = fetched.collect::<io::Result<_>>()?;
    placement.apply(owner, (launch, options), |launch, options| launch.start_activated(identity, options, fetched))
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
