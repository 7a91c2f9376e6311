//! Maps keyed by offset: a plain one, and one that knows in which order its keys came.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

/// Offset -> value. Nothing may depend on the order in which it is gone through.
pub type OffsetMap<V> = HashMap<u64, V, BuildHasherDefault<OffsetHasher>>;

/// Spreads offsets, which mostly lie a few apart, over all bits.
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

/// Offset -> value, and which came first. The twin of an `OrderedDict`.
#[derive(Debug)]
pub struct OrderedMap<V> {
    /// Each with the number under which it stands in the map.
    values: OffsetMap<(u64, V)>,
    /// Ascending numbers; some may be of what was removed.
    order: VecDeque<(u64, u64)>,
    next: u64,
}

impl<V> Default for OrderedMap<V> {
    fn default() -> Self {
        Self { values: OffsetMap::default(), order: VecDeque::new(), next: 0 }
    }
}

impl<V> OrderedMap<V> {
    /// Returns how many there are.
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Tells whether there is none.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the value at an offset.
    pub fn get(&self, offset: u64) -> Option<&V> {
        self.values.get(&offset).map(|(_, value)| value)
    }

    /// Sets a value; a new offset goes to the end of the row, one that is there stays in its place.
    pub fn set(&mut self, offset: u64, value: V) {
        if let Some(known) = self.values.get_mut(&offset) {
            known.1 = value;
            return;
        }
        self.values.insert(offset, (self.next, value));
        self.order.push_back((self.next, offset));
        self.next += 1;
    }

    /// Sets a value and puts its offset at the end of the row; returns what was there.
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

    /// Removes what came first.
    pub fn remove_first(&mut self) -> Option<V> {
        self.remove_first_if(|_| true)
    }

    /// Removes what came first, if that is wanted of it.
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

    /// Forgets the places of what was removed, once they are the most.
    fn compact(&mut self) {
        if self.order.len() > 2 * self.values.len() + 64 {
            let values = &self.values;
            self.order.retain(|place| is_current(values, *place));
        }
    }

    /// Returns all of it, in the order in which the offsets came.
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
