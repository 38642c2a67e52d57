//! Runs code in a temporary thread, so that changes to per-thread state such as namespaces don't affect the caller.

use std::io;
use std::thread;

/// Runs `work` in a new thread with this name, and waits for it.
///
/// # Errors
/// The error of `work`; also fails if the thread can't be created or panics.
pub fn run<T: Send>(name: &str, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let mut work = Some(work);
    let mut result = None;
    wait_for(name, &mut || result = work.take().map(|work| work()))?;
    result.unwrap_or_else(|| Err(io::Error::other(format!("the thread {name:?} did nothing"))))
}

/// Takes `dyn FnMut` so that the large thread-spawning code exists once, not once per closure type.
fn wait_for(name: &str, work: &mut (dyn FnMut() + Send)) -> io::Result<()> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name.into()).spawn_scoped(scope, work)?;
        thread.join().map_err(|_| io::Error::other(format!("the thread {name:?} panicked")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_and_panics_are_returned() {
        let other = run("t", || Ok(nix::unistd::gettid())).unwrap();
        assert_ne!(other, nix::unistd::gettid());
        assert_eq!(run::<()>("t", || Err(io::ErrorKind::NotFound.into())).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(run::<()>("t", || panic!("as a test")).unwrap_err().to_string().contains("panicked"));
    }
}
