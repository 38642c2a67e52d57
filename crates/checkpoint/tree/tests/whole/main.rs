//! Tests that start, dump and restore real processes. They need root.

mod copied_files;
mod credentials;
mod disks;
mod early_pairs;
mod exits;
mod files;
mod forks;
mod inbox;
mod inventory;
mod limits;
mod mounts;
mod node;
mod node_sockets;
mod overlay;
mod partial_syscalls;
mod post_copy;
mod processes;
mod sandbox;
mod seccomp;
mod servers;
mod sessions;
mod shared;
mod socket_names;
mod support;
mod terminals;
mod timers;
mod tmpfs;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some("init") {
        return checkpoint::init::main();
    }
    let mut arguments = Arguments::from_args();
    if !arguments.list {
        // The labs of other tests unmount their disks. A job's nested namespace would keep one, which is an obstacle.
        sys::namespaces::unshare(sys::namespaces::Namespaces::MOUNT).expect("the tests run as root");
        node::shell("mount --make-rprivate /").expect("mount is installed");
    }
    // Every test runs several processes, so more parallelism only distorts timing on a small machine.
    arguments.test_threads.get_or_insert(2);
    let all = [
        sandbox::trials(),
        mounts::trials(),
        node_sockets::trials(),
        socket_names::trials(),
        tmpfs::trials(),
        processes::trials(),
        servers::trials(),
        shared::trials(),
        early_pairs::trials(),
        inbox::trials(),
        exits::trials(),
        files::trials(),
        inventory::trials(),
        copied_files::trials(),
        seccomp::trials(),
        forks::trials(),
        post_copy::trials(),
        credentials::trials(),
        limits::trials(),
        overlay::trials(),
        timers::trials(),
        sessions::trials(),
        terminals::trials(),
        partial_syscalls::trials(),
    ];
    let trials: Vec<Trial> = all.into_iter().flatten().collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}
