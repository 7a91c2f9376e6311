//! Maps keyed by offset: a plain one, and one that knows in which order its keys came.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

/// Offset -> value. Nothing may depend on the order in which it is gone through.
pub type Offsets<V> = HashMap<u64, V, BuildHasherDefault<Fold>>;

/// Spreads offsets, which mostly lie a few apart, over all bits.
#[derive(Default)]
pub struct Fold(u64);

impl Hasher for Fold {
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
pub struct Row<V> {
    /// Each with the number under which it stands in the row.
    values: Offsets<(u64, V)>,
    /// Ascending numbers; some may be of what was removed.
    row: VecDeque<(u64, u64)>,
    next: u64,
}

impl<V> Default for Row<V> {
    fn default() -> Self {
        Self { values: Offsets::default(), row: VecDeque::new(), next: 0 }
    }
}

impl<V> Row<V> {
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
        self.row.push_back((self.next, offset));
        self.next += 1;
    }

    /// Sets a value and puts its offset at the end of the row; returns what was there.
    pub fn push(&mut self, offset: u64, value: V) -> Option<V> {
        let before = self.values.insert(offset, (self.next, value));
        self.row.push_back((self.next, offset));
        self.next += 1;
        self.tidy();
        before.map(|(_, value)| value)
    }

    /// Removes the value at an offset.
    pub fn remove(&mut self, offset: u64) -> Option<V> {
        let (_, value) = self.values.remove(&offset)?;
        self.tidy();
        Some(value)
    }

    /// Removes what came first.
    pub fn remove_first(&mut self) -> Option<V> {
        self.remove_first_if(|_| true)
    }

    /// Removes what came first, if that is wanted of it.
    pub fn remove_first_if(&mut self, wanted: impl FnOnce(&V) -> bool) -> Option<V> {
        while let Some(place) = self.row.front() {
            match self.values.entry(place.1) {
                Entry::Occupied(first) if first.get().0 == place.0 => {
                    if !wanted(&first.get().1) {
                        return None;
                    }
                    self.row.pop_front();
                    return Some(first.remove().1);
                }
                _ => self.row.pop_front(),
            };
        }
        None
    }

    /// Forgets the places of what was removed, once they are the most.
    fn tidy(&mut self) {
        if self.row.len() > 2 * self.values.len() + 64 {
            let values = &self.values;
            self.row.retain(|place| stands(values, *place));
        }
    }

    /// Returns all of it, in the order in which the offsets came.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &V)> {
        let here = self.row.iter().filter(|place| stands(&self.values, **place));
        here.map(|(_, offset)| (*offset, &self.values[offset].1))
    }
}

fn stands<V>(values: &Offsets<(u64, V)>, (number, offset): (u64, u64)) -> bool {
    values.get(&offset).is_some_and(|value| value.0 == number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keeps_the_order_in_which_offsets_came() {
        let mut row = Row::default();
        for offset in [5, 3, 9, 3] {
            row.set(offset, offset);
        }
        assert_eq!((row.remove(5), row.push(3, 30)), (Some(5), Some(3)));
        row.set(5, 50);
        assert_eq!(row.iter().collect::<Vec<_>>(), [(9, &9), (3, &30), (5, &50)]);
        assert_eq!(row.remove_first_if(|first| *first == 3), None);
        assert_eq!(row.remove_first_if(|first| *first == 9), Some(9));
        assert_eq!(row.remove_first_if(|_| true), Some(30));
    }

    #[test]
    fn row_does_not_grow_with_what_was_removed() {
        let mut row = Row::default();
        row.set(1, ());
        for _ in 0..1000 {
            row.set(2, ());
            row.remove(2);
        }
        assert!(row.row.len() < 100);
        assert_eq!((row.len(), row.iter().next()), (1, Some((1, &()))));
    }
}
