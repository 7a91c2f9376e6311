//! Maps keyed by offset: an unordered one, and one that keeps insertion order.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

/// A hash map keyed by offset. Nothing may depend on its iteration order.
pub type OffsetMap<V> = HashMap<u64, V, BuildHasherDefault<OffsetHasher>>;

/// A fast hasher that spreads closely spaced offsets over all bits.
#[derive(Default)]
pub struct OffsetHasher(u64);

impl Hasher for OffsetHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("offsets are hashed as numbers");
    }

    fn write_u64(&mut self, offset: u64) {
        let wide = u128::from(offset) * 0x9E37_79B9_7F4A_7C15;
        self.0 = wide as u64 ^ (wide >> 64) as u64;
    }
}

/// A map keyed by offset that keeps insertion order, like Python's `OrderedDict`.
#[derive(Debug)]
pub struct OrderedMap<V> {
    /// The values, each with its insertion number.
    values: OffsetMap<(u64, V)>,
    /// Pairs of insertion number and offset, ascending. Pairs of removed items may linger.
    order: VecDeque<(u64, u64)>,
    next: u64,
}

impl<V> Default for OrderedMap<V> {
    fn default() -> Self {
        Self { values: OffsetMap::default(), order: VecDeque::new(), next: 0 }
    }
}

impl<V> OrderedMap<V> {
    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns true if the map is empty.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the value at an offset.
    pub fn get(&self, offset: u64) -> Option<&V> {
        self.values.get(&offset).map(|(_, value)| value)
    }

    /// Sets a value. A new offset goes to the end, and an existing one keeps its place.
    pub fn set(&mut self, offset: u64, value: V) {
        if let Some(known) = self.values.get_mut(&offset) {
            known.1 = value;
            return;
        }
        self.values.insert(offset, (self.next, value));
        self.order.push_back((self.next, offset));
        self.next += 1;
    }

    /// Sets a value and moves its offset to the end. Returns the previous value.
    pub fn push(&mut self, offset: u64, value: V) -> Option<V> {
        let before = self.values.insert(offset, (self.next, value));
        self.order.push_back((self.next, offset));
        self.next += 1;
        self.compact();
        before.map(|(_, value)| value)
    }

    /// Removes the value at an offset.
    pub fn remove(&mut self, offset: u64) -> Option<V> {
        let (_, value) = self.values.remove(&offset)?;
        self.compact();
        Some(value)
    }

    /// Removes the oldest item.
    pub fn remove_first(&mut self) -> Option<V> {
        self.remove_first_if(|_| true)
    }

    /// Removes the oldest item if `wanted` accepts it.
    pub fn remove_first_if(&mut self, wanted: impl FnOnce(&V) -> bool) -> Option<V> {
        while let Some(place) = self.order.front() {
            match self.values.entry(place.1) {
                Entry::Occupied(first) if first.get().0 == place.0 => {
                    if !wanted(&first.get().1) {
                        return None;
                    }
                    self.order.pop_front();
                    return Some(first.remove().1);
                }
                _ => self.order.pop_front(),
            };
        }
        None
    }

    /// Drops the pairs of removed items once they are the majority.
    fn compact(&mut self) {
        if self.order.len() > 2 * self.values.len() + 64 {
            let values = &self.values;
            self.order.retain(|place| is_current(values, *place));
        }
    }

    /// Iterates over the items in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &V)> {
        let here = self.order.iter().filter(|place| is_current(&self.values, **place));
        here.map(|(_, offset)| (*offset, &self.values[offset].1))
    }
}

fn is_current<V>(values: &OffsetMap<(u64, V)>, (number, offset): (u64, u64)) -> bool {
    values.get(&offset).is_some_and(|value| value.0 == number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_keeps_insertion_order() {
        let mut map = OrderedMap::default();
        for offset in [5, 3, 9, 3] {
            map.set(offset, offset);
        }
        assert_eq!((map.remove(5), map.push(3, 30)), (Some(5), Some(3)));
        map.set(5, 50);
        assert_eq!(map.iter().collect::<Vec<_>>(), [(9, &9), (3, &30), (5, &50)]);
        assert_eq!(map.remove_first_if(|first| *first == 3), None);
        assert_eq!(map.remove_first_if(|first| *first == 9), Some(9));
        assert_eq!(map.remove_first_if(|_| true), Some(30));
    }

    #[test]
    fn removed_keys_do_not_accumulate() {
        let mut map = OrderedMap::default();
        map.set(1, ());
        for _ in 0..1000 {
            map.set(2, ());
            map.remove(2);
        }
        assert!(map.order.len() < 100);
        assert_eq!((map.len(), map.iter().next()), (1, Some((1, &()))));
    }
}
