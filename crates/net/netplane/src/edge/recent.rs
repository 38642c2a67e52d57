//! A bounded map whose unused entries expire.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use netstack::Instant;

/// By default, an entry lives at least this long after its last use. A gateway forgets an idle UDP flow after two minutes.
const GENERATION: Duration = Duration::from_secs(180);
/// A generation also ends when it has this many entries.
const GENERATION_ENTRIES: usize = 8192;

/// Two generations of entries. Using an entry moves it into the current one, and a new generation drops the older.
#[derive(Debug)]
pub(super) struct Recent<K, V> {
    current: HashMap<K, V>,
    previous: HashMap<K, V>,
    since: Instant,
    generation: Duration,
}

impl<K: Copy + Eq + Hash, V: Copy> Recent<K, V> {
    pub(super) fn new(entries: Vec<(K, V)>, now: Instant) -> Self {
        // They are not in the current generation, so that they expire even if the job migrates every few minutes.
        Recent { current: HashMap::new(), previous: entries.into_iter().collect(), since: now, generation: GENERATION }
    }

    /// Makes entries live at least this long after their last use, and at most twice as long.
    pub(super) fn lasting(self, generation: Duration) -> Self {
        Recent { generation, ..self }
    }

    /// Looks an entry up, and keeps it alive.
    pub(super) fn get(&mut self, key: K, now: Instant) -> Option<V> {
        self.expire(now);
        if let Some(value) = self.current.get(&key) {
            return Some(*value);
        }
        let value = *self.previous.get(&key)?;
        self.insert(key, value, now);
        Some(value)
    }

    pub(super) fn insert(&mut self, key: K, value: V, now: Instant) {
        self.expire(now);
        self.previous.remove(&key);
        self.current.insert(key, value);
    }

    pub(super) fn remove(&mut self, key: K) {
        self.previous.remove(&key);
        self.current.remove(&key);
    }

    /// The entries that haven't expired.
    pub(super) fn entries(&mut self, now: Instant) -> Vec<(K, V)> {
        self.expire(now);
        self.current.iter().chain(&self.previous).map(|(key, value)| (*key, *value)).collect()
    }

    fn expire(&mut self, now: Instant) {
        let age = now.since(self.since);
        if age >= self.generation || self.current.len() >= GENERATION_ENTRIES {
            self.previous = std::mem::take(&mut self.current);
            self.since = now;
        }
        if age >= self.generation * 2 {
            self.previous.clear();
        }
    }
}
