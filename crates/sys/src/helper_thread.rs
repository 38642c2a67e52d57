//! Work in a thread of its own, for what a thread changes of itself, such as its namespaces.

use std::io;
use std::thread;

/// Runs something in a new thread of this name, and waits for it.
///
/// # Errors
/// Those of `work`, and when there can't be another thread.
pub fn run<T: Send>(name: &str, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let mut work = Some(work);
    let mut result = None;
    wait_for(name, &mut || result = work.take().map(|work| work()))?;
    result.unwrap_or_else(|| Err(io::Error::other(format!("the thread {name:?} did nothing"))))
}

/// Not compiled for each kind of work: threads are long.
fn wait_for(name: &str, work: &mut (dyn FnMut() + Send)) -> io::Result<()> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name.into()).spawn_scoped(scope, work)?;
        thread.join().map_err(|_| io::Error::other(format!("the thread {name:?} ended early")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_and_its_failure_come_back() {
        let other = run("t", || Ok(nix::unistd::gettid())).unwrap();
        assert_ne!(other, nix::unistd::gettid());
        assert_eq!(run::<()>("t", || Err(io::ErrorKind::NotFound.into())).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(run::<()>("t", || panic!("as a test")).unwrap_err().to_string().contains("ended early"));
    }
}
