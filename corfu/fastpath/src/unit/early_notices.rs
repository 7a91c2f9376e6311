//! Notices that came before their entries. The twin of `storage_units/memory.py`.

use crate::unit::ordered_map::OrderedMap;

/// So many are kept; the oldest gives way.
const EARLY_NOTICES_MAX: usize = 4096;

/// Which entries are durable above, though they have yet to arrive.
#[derive(Debug, Default)]
pub struct EarlyNotices(OrderedMap<[u8; 16]>);

impl EarlyNotices {
    /// Notes that the entry of this id at an offset is durable above.
    pub fn put(&mut self, offset: u64, entry_id: [u8; 16]) {
        self.0.set(offset, entry_id);
        if self.0.len() > EARLY_NOTICES_MAX {
            self.0.remove_first();
        }
    }

    /// Tells whether the notice of an entry came before it.
    pub fn has(&self, offset: u64, entry_id: &[u8; 16]) -> bool {
        self.0.get(offset) == Some(entry_id)
    }

    /// Tells the same, once.
    pub fn take(&mut self, offset: u64, entry_id: &[u8; 16]) -> bool {
        let found = self.has(offset, entry_id);
        if found {
            self.0.remove(offset);
        }
        found
    }

    /// Forgets all of them.
    pub fn clear(&mut self) {
        self.0 = OrderedMap::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_counts_once_and_for_its_entry_alone() {
        let mut early_notices = EarlyNotices::default();
        early_notices.put(5, [1; 16]);
        assert!(!early_notices.take(5, &[2; 16]) && !early_notices.take(6, &[1; 16]));
        assert!(early_notices.take(5, &[1; 16]) && !early_notices.take(5, &[1; 16]));
    }

    #[test]
    fn oldest_notice_is_evicted() {
        let mut early_notices = EarlyNotices::default();
        for offset in 0..=EARLY_NOTICES_MAX as u64 {
            early_notices.put(offset, [1; 16]);
        }
        assert!(!early_notices.has(0, &[1; 16]) && early_notices.has(1, &[1; 16]));
    }
}
