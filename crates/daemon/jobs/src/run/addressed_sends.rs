//! Tells the user when a job fails because it passes an address to a send on a TCP socket.
//!
//! Linux ignores that address, but a socket pair of the user-space engine returns EISCONN. A seccomp filter can't see the
//! address in a message, so the shim could emulate such sends only by trapping all. The node has one tracepoint for all
//! jobs, because each adds a few instructions to every send.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api::{Event, TcpEngine};
use daemon_node::node::registry::LocalJob;
use daemon_node::task::boxed;
use sys::net::failed_sends::FailedSends;
use sys::proc::{Proc, Task};

use crate::context::JobContext;

const INTERVAL: Duration = Duration::from_secs(1);

/// Reports each shim's first such send.
#[boxed]
pub async fn watch(node: Arc<JobContext>) -> ! {
    let (mut sends, mut reported) = (None, HashSet::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut jobs = node.jobs.all();
        jobs.retain(|job| job.tcp_engine() == TcpEngine::User && !job.handle.status().has_exited);
        if jobs.is_empty() {
            (sends, reported) = (None, HashSet::new());
            continue;
        }
        let attach = || {
            FailedSends::watch(sys::libc::EISCONN)
                .inspect_err(|error| tracing::info!(%error, "can't watch for sends that need --tcp kernel"))
        };
        let senders = sends.get_or_insert_with(attach).as_ref().map(FailedSends::take).unwrap_or_default();
        let lines = senders.into_iter().map(ancestors).filter(|line| line.is_disjoint(&reported));
        let suspects = HashSet::<u32>::from_iter(lines.flatten());
        if suspects.is_empty() {
            continue;
        }
        for job in jobs {
            if job.shim().status().await.is_ok_and(|it| suspects.contains(&it.shim_pid) && reported.insert(it.shim_pid))
            {
                report(&node, &job).await;
            }
        }
    }
}

fn ancestors(process: u32) -> HashSet<u32> {
    let parent = |process: &u32| Proc::own().stat(Task::Process(*process)).ok().map(|stat| stat.parent);
    std::iter::successors(parent(&process), parent).collect()
}

async fn report(node: &JobContext, job: &LocalJob) {
    let name = &job.file.spec.name;
    let notice = format!(
        "a send of job {name} on node {} has failed with EISCONN, because it names an address, which only the kernel's \
         TCP accepts. Run the job with --tcp kernel, or switch it: migd move {name} best --tcp kernel",
        node.name
    );
    tracing::warn!("{notice}");
    node.events.emit(Event::of_job("needs_kernel_tcp", &node.name, name, job.id().as_str()));
    // The daemon's log and the event have the notice too.
    let _ = job.shim().add_notice(notice).await;
}
