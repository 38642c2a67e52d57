//! Starts and supervises tasks, and paces their retries.

use std::pin::Pin;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::Instrument;

/// Makes an `async fn` return a `Pin<Box<dyn Future + Send>>`.
///
/// The body of a plain `async fn`, with everything that it awaits, is compiled in each crate that awaits it. A boxed
/// one that isn't generic is compiled once, in its own crate. Its body is an `async move` block, so an argument that
/// the body doesn't use is dropped before the future runs.
pub use async_recursion::async_recursion as boxed;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);

/// As [`tokio::spawn`]. The future is boxed, because tokio compiles its task machinery again for each type of future.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
    tokio::spawn(future)
}

/// Runs work that may block for long, while another thread takes over the other tasks. They include the heartbeats and
/// the connections between etcd's members, so the store would lose its leader if all workers were blocked.
pub fn block<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The tasks that the daemon can't do without. If one panics the daemon exits, so that its service manager restarts it.
#[derive(Debug, Default)]
pub struct Supervisor {
    /// The name of the task that has died.
    dead: watch::Sender<Option<&'static str>>,
}

impl Supervisor {
    /// Starts a task. Its name is its span in the debug log.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        let future: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(future);
        self.supervise(name, spawn(future.instrument(tracing::debug_span!("task", name))));
    }

    /// Starts a task that must last as long as the daemon, and so can't return.
    pub fn spawn_loop(&self, name: &'static str, future: impl Future<Output = !> + Send + 'static) {
        self.spawn(name, async { match future.await {} });
    }

    /// Waits for a task to die, and returns its name.
    #[boxed]
    pub async fn death(&self) -> &'static str {
        let mut dead = self.dead.subscribe();
        dead.wait_for(Option::is_some).await.ok().and_then(|name| *name).expect("`self` has the sender")
    }

    fn supervise(&self, name: &'static str, task: JoinHandle<()>) {
        let dead = self.dead.clone();
        spawn(async move {
            if task.await.is_err_and(|error| error.is_panic()) {
                dead.send_replace(Some(name));
            }
        });
    }
}

/// The delays between the attempts of a request to the store or to another node.
#[derive(Debug, Default)]
pub struct Backoff(Duration);

impl Backoff {
    /// Waits for twice as long as the last time, up to a limit.
    #[boxed]
    pub async fn wait(&mut self) {
        self.0 = (self.0 * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        tokio::time::sleep(self.0).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_one_blocks() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let blocked = spawn(async move {
            spawn(async move { sender.send(()) });
            block(|| receiver.recv_timeout(Duration::from_secs(60)))
        });
        assert_eq!(blocked.await.unwrap(), Ok(()));
    }

    #[tokio::test]
    async fn only_a_task_that_panics_is_reported() {
        let tasks = Supervisor::default();
        tasks.spawn("finished", async {});
        tasks.spawn("broken", async {
            tokio::task::yield_now().await;
            panic!("on purpose");
        });
        assert_eq!(tasks.death().await, "broken");
    }
}
