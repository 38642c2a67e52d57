//! Writes to a database, and remembers every write that was acknowledged.

use anyhow::{Result, ensure};

use super::clients::Client;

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
    pub fn step(&mut self, client: &mut dyn Client) -> Result<()> {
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
