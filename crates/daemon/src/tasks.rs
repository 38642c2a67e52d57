//! Tasks in the background.
//!
//! The runtime's code is compiled anew for each type of task, which would be a fifth of the daemon's. So it gets them all as one type.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;

use tokio::task::{JoinError, JoinHandle, JoinSet};

type Task<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type Outcome = Box<dyn Any + Send>;

/// Runs a task beside all others.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(Box::pin(task) as Task<()>)
}

/// Begins work that blocks, on another thread.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let work: Box<dyn FnOnce() -> Outcome + Send> = Box::new(|| Box::new(work()));
    let running = tokio::task::spawn_blocking(work);
    async { running.await.map(unpack) }
}

/// A [`JoinSet`]: tasks that run together, and end when it is dropped.
pub(crate) struct Group<T>(JoinSet<Outcome>, PhantomData<T>);

impl<T: Send + 'static> Group<T> {
    pub(crate) fn new() -> Self {
        Self(JoinSet::new(), PhantomData)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn spawn(&mut self, task: impl Future<Output = T> + Send + 'static) {
        self.0.spawn(Box::pin(async { Box::new(task.await) as Outcome }) as Task<Outcome>);
    }

    /// Waits for the next one that ends.
    pub(crate) async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.0.join_next().await?.map(unpack))
    }

    /// What all return, in the order in which they end.
    pub(crate) async fn join_all(self) -> Vec<T> {
        self.0.join_all().await.into_iter().map(unpack).collect()
    }
}

fn unpack<T: 'static>(outcome: Outcome) -> T {
    *outcome.downcast().expect("it was packed as this type")
}
