//! A map for what is slow to find out, but may be forgotten at any time.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::ops::Deref;

/// A hash map that is emptied when it has `MAX` entries and gets another one.
pub struct BoundedMap<K, V, const MAX: usize>(HashMap<K, V>);

impl<K, V, const MAX: usize> Default for BoundedMap<K, V, MAX> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K, V, const MAX: usize> Deref for BoundedMap<K, V, MAX> {
    type Target = HashMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K: Eq + Hash, V, const MAX: usize> BoundedMap<K, V, MAX> {
    fn make_room_for(&mut self, key: &K) {
        if self.0.len() >= MAX && !self.0.contains_key(key) {
            self.0.clear();
        }
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.make_room_for(&key);
        self.0.insert(key, value)
    }

    /// Adds a few entries that are needed together. They may exceed the limit, so that none displaces another.
    pub fn insert_all(&mut self, entries: impl IntoIterator<Item = (K, V)>) {
        if self.0.len() >= MAX {
            self.0.clear();
        }
        self.0.extend(entries);
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        self.make_room_for(&key);
        self.0.entry(key)
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.0.remove(key)
    }

    pub fn retain(&mut self, keep: impl FnMut(&K, &mut V) -> bool) {
        self.0.retain(keep);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_key_empties_a_full_map() {
        let mut map = BoundedMap::<u8, u8, 2>::default();
        map.insert(1, 10);
        map.insert(2, 20);
        assert_eq!(map.insert(2, 21), Some(20));
        assert_eq!(*map.entry(1).or_default(), 10);
        map.insert(3, 30);
        assert_eq!(*map, HashMap::from([(3, 30)]));
    }

    #[test]
    fn entries_that_come_together_stay_together() {
        let mut map = BoundedMap::<u8, u8, 2>::default();
        map.insert(1, 10);
        map.insert_all([(2, 20), (3, 30)]);
        assert_eq!(map.len(), 3);
        map.insert_all([(4, 40), (5, 50)]);
        assert_eq!(*map, HashMap::from([(4, 40), (5, 50)]));
    }
}
