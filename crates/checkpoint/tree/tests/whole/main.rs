//! Tests that start, dump and restore real processes. They need root.

mod files;
mod memory;
mod processes;
mod sandbox;
mod sockets;
mod support;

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
        support::node::shell("mount --make-rprivate /").expect("mount is installed");
    }
    // Every test runs several processes, so more parallelism only distorts timing on a small machine.
    arguments.test_threads.get_or_insert(2);
    let all = [
        sandbox::trials(),
        sandbox::mounts::trials(),
        sockets::node_sockets::trials(),
        sockets::socket_names::trials(),
        files::tmpfs::trials(),
        processes::trials(),
        processes::servers::trials(),
        processes::shared::trials(),
        sockets::early_pairs::trials(),
        sandbox::inbox::trials(),
        processes::exits::trials(),
        files::trials(),
        files::inventory::trials(),
        files::copied_files::trials(),
        processes::seccomp::trials(),
        memory::forks::trials(),
        memory::post_copy::trials(),
        processes::credentials::trials(),
        processes::limits::trials(),
        files::overlay::trials(),
        processes::timers::trials(),
        processes::sessions::trials(),
        processes::terminals::trials(),
        processes::partial_syscalls::trials(),
    ];
    let trials: Vec<Trial> = all.into_iter().flatten().collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}
