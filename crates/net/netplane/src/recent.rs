//! A bounded map whose unused entries expire.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use netstack::Instant;

/// By default, an entry lives at least this long after its last use. A gateway forgets an idle UDP flow after two minutes.
const GENERATION: Duration = Duration::from_secs(180);
/// By default, a generation also ends when it has this many entries.
const GENERATION_ENTRIES: usize = 8192;

/// Two generations of entries. Using an entry moves it into the current one, and a new generation drops the older.
#[derive(Debug)]
pub(crate) struct Recent<K, V> {
    current: HashMap<K, V>,
    previous: HashMap<K, V>,
    since: Instant,
    generation: Duration,
    generation_entries: usize,
}

impl<K: Copy + Eq + Hash, V: Copy> Recent<K, V> {
    pub(crate) fn new(entries: Vec<(K, V)>, now: Instant) -> Self {
        // They are not in the current generation, so that they expire even if the job migrates every few minutes.
        let (current, previous) = (HashMap::new(), entries.into_iter().collect());
        Recent { current, previous, since: now, generation: GENERATION, generation_entries: GENERATION_ENTRIES }
    }

    /// Keeps at least this many of the latest entries, and at most twice as many.
    pub(crate) fn holding(self, generation_entries: usize) -> Self {
        Recent { generation_entries, ..self }
    }

    /// Makes entries live at least this long after their last use, and at most twice as long.
    pub(crate) fn lasting(self, generation: Duration) -> Self {
        Recent { generation, ..self }
    }

    /// Looks an entry up, and keeps it alive.
    pub(crate) fn get(&mut self, key: K, now: Instant) -> Option<V> {
        self.expire(now);
        if let Some(value) = self.current.get(&key) {
            return Some(*value);
        }
        let value = *self.previous.get(&key)?;
        self.insert(key, value, now);
        Some(value)
    }

    pub(crate) fn insert(&mut self, key: K, value: V, now: Instant) {
        self.expire(now);
        self.previous.remove(&key);
        self.current.insert(key, value);
    }

    /// Changes the value of an entry, if it exists, without keeping it alive.
    pub(crate) fn replace(&mut self, key: K, value: V) {
        self.current.get_mut(&key).or(self.previous.get_mut(&key)).into_iter().for_each(|known| *known = value);
    }

    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        self.previous.remove(&key).or(self.current.remove(&key))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.current.is_empty() && self.previous.is_empty()
    }

    /// The entries that haven't expired.
    pub(crate) fn entries(&mut self, now: Instant) -> Vec<(K, V)> {
        self.expire(now);
        self.current.iter().chain(&self.previous).map(|(key, value)| (*key, *value)).collect()
    }

    fn expire(&mut self, now: Instant) {
        let age = now.since(self.since);
        if age >= self.generation || self.current.len() >= self.generation_entries {
            self.previous = std::mem::take(&mut self.current);
            self.since = now;
        }
        if age >= self.generation * 2 {
            self.previous.clear();
        }
    }
}
