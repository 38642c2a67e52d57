//! A client that writes without interruption, and remembers every write that was acknowledged.

use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::clients::Client;

/// Leaves the CPUs to the migration.
const WRITE_INTERVAL: Duration = Duration::from_millis(2);
/// Writes between two calls of [`Client::reorganize`].
const REORGANIZE_INTERVAL: u64 = 100;

/// The expected content of a database.
#[derive(Default)]
pub struct Ledger {
    /// For each key, the number of its latest acknowledged write.
    latest: Vec<u64>,
    /// How many writes were acknowledged.
    pub writes: u64,
}

impl Ledger {
    /// Compares every key. The write after the last acknowledged one may have been committed too.
    pub fn check(&mut self, client: &mut dyn Client) -> Result<()> {
        let key = self.next_key();
        if client.get(key)? == value(self.writes) {
            self.record(key);
        }
        (0..self.keys()).try_for_each(|key| self.compare(client, key))?;
        let count = client.count()?;
        ensure!(count == self.latest.len(), "{count} keys instead of {}", self.latest.len());
        client.check()
    }

    /// One write, which is read back together with an older one.
    fn step(&mut self, client: &mut dyn Client) -> Result<()> {
        let key = self.next_key();
        client.put(key, &value(self.writes))?;
        self.record(key);
        self.compare(client, key)?;
        self.compare(client, scatter(!self.writes) % self.keys())?;
        if self.writes.is_multiple_of(REORGANIZE_INTERVAL) { client.reorganize() } else { Ok(()) }
    }

    fn keys(&self) -> u64 {
        self.latest.len() as u64
    }

    /// Every other write replaces an old value, so that files change in the middle as well as at the end.
    fn next_key(&self) -> u64 {
        if self.writes.is_multiple_of(2) { self.keys() } else { scatter(self.writes) % self.keys() }
    }

    fn record(&mut self, key: u64) {
        match self.latest.get_mut(index(key)) {
            Some(latest) => *latest = self.writes,
            None => self.latest.push(self.writes),
        }
        self.writes += 1;
    }

    fn compare(&self, client: &mut dyn Client, key: u64) -> Result<()> {
        let (found, write) = (client.get(key)?, self.latest[index(key)]);
        ensure!(found == value(write), "key {key} has {found:?} instead of write {write} of {}", self.writes);
        Ok(())
    }
}

/// A thread that writes.
pub struct Writer {
    socket: TcpStream,
    is_stopped: Arc<AtomicBool>,
    steps: Arc<AtomicU64>,
    thread: Option<JoinHandle<(Ledger, Result<()>)>>,
}

impl Writer {
    /// `socket` is the client's.
    pub fn start(mut client: Box<dyn Client>, socket: TcpStream, mut ledger: Ledger) -> Writer {
        let (is_stopped, steps) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let shared = (Arc::clone(&is_stopped), Arc::clone(&steps));
        let thread = std::thread::spawn(move || {
            let mut result = Ok(());
            while result.is_ok() && !shared.0.load(Ordering::Relaxed) {
                result = ledger.step(&mut *client);
                shared.1.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(WRITE_INTERVAL);
            }
            (ledger, result)
        });
        Writer { socket, is_stopped, steps, thread: Some(thread) }
    }

    /// Waits for so many more writes. The socket's timeout limits the wait.
    pub fn wait_for(&mut self, writes: u64) -> Result<()> {
        let goal = self.steps.load(Ordering::Relaxed) + writes;
        while self.steps.load(Ordering::Relaxed) < goal {
            if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
                return thread.join().expect("the writer doesn't panic").1;
            }
            std::thread::sleep(WRITE_INTERVAL);
        }
        Ok(())
    }

    /// Stops after the current write.
    pub fn stop(mut self) -> Result<Ledger> {
        let (ledger, result) = self.join();
        result.map(|()| ledger)
    }

    /// Stops without a response to the current request, because the server is gone.
    pub fn abandon(mut self) -> Ledger {
        // This fails only if the connection has been reset.
        let _ = self.socket.shutdown(Shutdown::Both);
        self.join().0
    }

    fn join(&mut self) -> (Ledger, Result<()>) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.take().expect("the writer hasn't failed").join().expect("the writer doesn't panic")
    }
}

fn index(key: u64) -> usize {
    usize::try_from(key).expect("a 64-bit machine")
}

fn scatter(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
}

/// Up to a kilobyte that names its write.
fn value(write: u64) -> String {
    format!("w{write:07}").repeat(1 + index(scatter(write) % 128))
}
