//! Durability notices that arrived before their entries. The Python fallback is in
//! `storage_units/storage/confirmations.py`.

use crate::unit::ordered_map::OrderedMap;

/// Maximum number of notices. The oldest is evicted first.
const EARLY_NOTICES_MAX: usize = 4096;

/// The ids of entries that are durable upstream but have not arrived here yet, by offset.
#[derive(Debug, Default)]
pub struct EarlyNotices(OrderedMap<[u8; 16]>);

impl EarlyNotices {
    /// Records that this entry is durable upstream.
    pub fn put(&mut self, offset: u64, entry_id: [u8; 16]) {
        self.0.set(offset, entry_id);
        if self.0.len() > EARLY_NOTICES_MAX {
            self.0.remove_first();
        }
    }

    /// Returns true if there is a notice for this entry.
    pub fn has(&self, offset: u64, entry_id: &[u8; 16]) -> bool {
        self.0.get(offset) == Some(entry_id)
    }

    /// Removes the notice for this entry. Returns true if there was one.
    pub fn take(&mut self, offset: u64, entry_id: &[u8; 16]) -> bool {
        let found = self.has(offset, entry_id);
        if found {
            self.0.remove(offset);
        }
        found
    }

    /// Removes all notices.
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
