//! A unit's cache of recent entries and of entry names. The Python fallback is in
//! `storage_units/storage/entry_cache.py`.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::unit::ordered_map::{OffsetMap, OrderedMap};

/// Overhead charged for each cached entry. It matches the real overhead in Python.
const CACHED_OVERHEAD_BYTES: u64 = 400;

/// The identity of an entry. Entries with the same id and digest are the same entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryName {
    /// The entry id; all zeros for junk.
    pub entry_id: [u8; 16],
    /// The digest of the entry's bytes.
    pub digest: u64,
    /// The entry's size in bytes.
    pub length: u64,
}

/// An entry and its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEntry {
    /// The entry's identity.
    pub name: EntryName,
    /// The encoded entry.
    pub entry: Bytes,
}

/// Caches recent entries up to a byte limit, all names at or above `closed_until`, and some older
/// names.
///
/// An uncommitted entry is never evicted, regardless of the limit, because it cannot be read from
/// anywhere else.
#[derive(Debug)]
pub struct EntryCache {
    /// The total size of the entries that wait for their commit.
    pub uncommitted_bytes: u64,
    names: OffsetMap<EntryName>,
    loaded: OrderedMap<EntryName>,
    loaded_max: usize,
    /// The cached entries, each with the commit that it waits for.
    cache: OrderedMap<(i64, StoredEntry)>,
    cache_bytes: u64,
    cache_bytes_max: u64,
    /// The uncommitted bytes of each commit.
    commits: VecDeque<(i64, u64)>,
    done: i64,
}

impl EntryCache {
    /// Creates a cache with the names that recovery found.
    pub fn new(
        names: impl IntoIterator<Item = (u64, EntryName)>,
        cache_bytes_max: u64,
        names_loaded_max: usize,
    ) -> Self {
        Self {
            uncommitted_bytes: 0,
            names: names.into_iter().collect(),
            loaded: OrderedMap::default(),
            loaded_max: names_loaded_max,
            cache: OrderedMap::default(),
            cache_bytes: 0,
            cache_bytes_max,
            commits: VecDeque::new(),
            done: 0,
        }
    }

    /// Adds an entry that is durable once more than `commit` commits are done. `closed` means that
    /// it is below `closed_until`, so its name need not be kept.
    pub fn put(&mut self, offset: u64, stored: StoredEntry, commit: i64, closed: bool) {
        let size = stored.entry.len() as u64;
        // A rebuild can replace an entry, and the old entry's name must not reappear.
        self.loaded.remove(offset);
        if !closed {
            self.names.insert(offset, stored.name);
        }
        match self.commits.back_mut() {
            Some(last) if last.0 == commit => last.1 += size,
            _ => self.commits.push_back((commit, size)),
        }
        self.uncommitted_bytes += size;
        self.cache_bytes += cached_bytes(&stored);
        if let Some((_, before)) = self.cache.push(offset, (commit, stored)) {
            self.cache_bytes -= cached_bytes(&before);
        }
        self.evict();
    }

    /// Changes the byte limit.
    pub fn resize(&mut self, cache_bytes_max: u64) {
        self.cache_bytes_max = cache_bytes_max;
        self.evict();
    }

    /// Records that `done` commits are durable.
    pub fn committed(&mut self, done: i64) {
        self.done = done;
        while let Some((commit, size)) = self.commits.front().copied() {
            if commit >= done {
                break;
            }
            self.commits.pop_front();
            self.uncommitted_bytes -= size;
        }
        self.evict();
    }

    /// Returns true if the entry at this offset is waiting for its commit.
    pub fn pending(&self, offset: u64) -> bool {
        self.cache.get(offset).is_some_and(|(commit, _)| *commit >= self.done)
    }

    /// Returns the entry at an offset if it is cached.
    pub fn entry(&self, offset: u64) -> Option<&StoredEntry> {
        self.cache.get(offset).map(|(_, stored)| stored)
    }

    /// Returns the name of the entry at an offset if it is cached.
    pub fn name(&self, offset: u64) -> Option<EntryName> {
        let known = self.names.get(&offset);
        let known = known.or_else(|| self.entry(offset).map(|stored| &stored.name));
        known.or_else(|| self.loaded.get(offset)).copied()
    }

    /// Caches the name of an old entry, evicting the oldest such name if necessary.
    pub fn remember(&mut self, offset: u64, name: EntryName) {
        self.loaded.set(offset, name);
        if self.loaded.len() > self.loaded_max {
            self.loaded.remove_first();
        }
    }

    /// Drops the name of an entry that turned out to be damaged.
    pub fn forget_name(&mut self, offset: u64) {
        self.names.remove(&offset);
        self.loaded.remove(offset);
    }

    /// Drops the names in `[start, end)` after `closed_until` has advanced from `start` to `end`.
    pub fn closed(&mut self, start: u64, end: u64) {
        if end - start > self.names.len() as u64 {
            self.names.retain(|offset, _| *offset >= end);
        } else {
            for offset in start..end {
                self.names.remove(&offset);
            }
        }
    }

    fn evict(&mut self) {
        while self.cache_bytes > self.cache_bytes_max {
            let done = self.done;
            match self.cache.remove_first_if(|(commit, _)| *commit < done) {
                Some((_, stored)) => self.cache_bytes -= cached_bytes(&stored),
                None => break,
            }
        }
    }
}

fn cached_bytes(stored: &StoredEntry) -> u64 {
    stored.entry.len() as u64 + CACHED_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(number: u8, length: usize) -> StoredEntry {
        let name = EntryName { entry_id: [number; 16], digest: 7, length: length as u64 };
        StoredEntry { name, entry: vec![number; length].into() }
    }

    #[test]
    fn entry_is_evicted_only_after_its_commit() {
        let mut memory = EntryCache::new([], 1000, 10);
        for offset in 0..3 {
            memory.put(offset, stored(offset as u8, 600), offset as i64, false);
        }
        assert_eq!(memory.uncommitted_bytes, 1800);
        assert!((0..3).all(|offset| memory.pending(offset) && memory.entry(offset).is_some()));
        memory.committed(2);
        assert_eq!(memory.uncommitted_bytes, 600);
        assert!(memory.entry(1).is_none() && memory.entry(2).is_some());
        assert_eq!(memory.name(1), Some(stored(1, 600).name));
    }

    #[test]
    fn name_below_closed_until_goes_with_its_entry() {
        let mut memory = EntryCache::new([(0, stored(9, 5).name)], 500, 10);
        memory.put(1, stored(1, 5), 0, true);
        memory.closed(0, 1);
        assert_eq!((memory.name(0), memory.name(1)), (None, Some(stored(1, 5).name)));
        memory.committed(1);
        memory.put(2, stored(2, 100), 1, false);
        assert_eq!(memory.name(1), None);
    }

    #[test]
    fn names_that_were_read_are_kept_up_to_a_bound() {
        let mut memory = EntryCache::new([], 0, 2);
        for offset in 0..3 {
            memory.remember(offset, stored(offset as u8, 1).name);
        }
        memory.forget_name(2);
        assert!(memory.name(0).is_none() && memory.name(1).is_some() && memory.name(2).is_none());
    }
}
