//! Tentative entries: those stored here but not known to be durable at every upstream unit. The
//! Python fallback in `storage_units/storage/tentative.py` explains the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::link::frame::Request;
use crate::unit::recent::EntryName;

/// The recipient of the confirmation when an entry stops being tentative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmTo {
    /// The id of the request that delivered the entry.
    pub request: Request,
    /// The client's address.
    pub client: SocketAddr,
    /// The next unit of the chain, which gets the confirmation. If it is None, the client does.
    pub next: Option<SocketAddr>,
}

/// A tentative entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TentativeEntry {
    /// The entry's identity.
    pub name: EntryName,
    /// The epoch in which it was stored.
    pub epoch: u64,
    /// The serial number of the journal file that holds its record.
    pub serial: u64,
    /// The record is durable once more commits than this are done.
    pub commit: i64,
    /// The recipient from the latest `Forward` of the entry; None after a seal or a restart.
    pub confirm_to: Option<ConfirmTo>,
    /// True if only the client has sent the entry, and the upstream unit has not forwarded it.
    pub offered: bool,
}

/// The tentative entries, and the confirmed offsets that the journal still marks as tentative.
#[derive(Debug)]
pub struct TentativeEntries {
    /// The commit that holds the latest confirmation records.
    pub flushed_commit: i64,
    entries: BTreeMap<u64, TentativeEntry>,
    serials: BTreeMap<u64, u64>,
    confirmed: BTreeSet<u64>,
}

impl TentativeEntries {
    /// Creates the table with the entries that recovery found.
    pub fn new(recovered: impl IntoIterator<Item = (u64, TentativeEntry)>) -> Self {
        let mut table = Self {
            flushed_commit: -1,
            entries: BTreeMap::new(),
            serials: BTreeMap::new(),
            confirmed: BTreeSet::new(),
        };
        for (offset, entry) in recovered {
            table.add(offset, entry);
        }
        table
    }

    /// Returns the tentative entry at an offset.
    pub fn get(&self, offset: u64) -> Option<&TentativeEntry> {
        self.entries.get(&offset)
    }

    /// Returns true if the journal file holds the record of a tentative entry.
    pub fn has_entries_in(&self, serial: u64) -> bool {
        self.serials.contains_key(&serial)
    }

    /// Adds an entry at an offset that has none.
    pub fn add(&mut self, offset: u64, entry: TentativeEntry) {
        assert!(self.entries.insert(offset, entry).is_none());
        *self.serials.entry(entry.serial).or_default() += 1;
    }

    /// Sets the recipient for an entry that the upstream unit has forwarded, for the first time or
    /// again. Any previous recipient has retried or is gone.
    pub fn wait(&mut self, offset: u64, confirm_to: ConfirmTo) {
        let entry = self.entries.get_mut(&offset).expect("the offset is tentative");
        (entry.confirm_to, entry.offered) = (Some(confirm_to), false);
    }

    /// Removes the entry at an offset, if any, because it was replaced or is no longer needed.
    pub fn drop(&mut self, offset: u64) -> Option<TentativeEntry> {
        let entry = self.entries.remove(&offset)?;
        let left = self.serials.get_mut(&entry.serial).expect("each was counted");
        *left -= 1;
        if *left == 0 {
            self.serials.remove(&entry.serial);
        }
        Some(entry)
    }

    /// Removes an entry that is durable upstream, and remembers to journal its confirmation.
    pub fn confirm(&mut self, offset: u64) -> Option<TentativeEntry> {
        let entry = self.drop(offset)?;
        self.confirmed.insert(offset);
        Some(entry)
    }

    /// Returns the offsets of all tentative entries, ascending.
    pub fn offsets(&self) -> impl Iterator<Item = u64> {
        self.entries.keys().copied()
    }

    /// Returns the tentative offsets in `[start, end)`, ascending.
    pub fn in_range(&self, start: u64, end: u64) -> impl Iterator<Item = u64> {
        self.entries.range(start..end.max(start)).map(|(offset, _)| *offset)
    }

    /// Clears all recipients at the end of an epoch. The entries stay.
    pub fn end_waiting(&mut self) {
        for entry in self.entries.values_mut() {
            entry.confirm_to = None;
        }
    }

    /// Returns true if some confirmations are not in the journal yet.
    pub fn unjournalled(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Removes the unjournalled confirmations as up to `runs_max` runs of (start, end, step). Every
    /// offset of a run is confirmed.
    pub fn take_confirmed(&mut self, runs_max: usize) -> Vec<(u64, u64, u64)> {
        let mut found = Vec::new();
        while found.len() < runs_max {
            let Some(start) = self.confirmed.pop_first() else { break };
            let step = self.confirmed.first().map_or(1, |next| next - start);
            let mut last = start;
            while self.confirmed.first() == Some(&(last + step)) {
                self.confirmed.pop_first();
                last += step;
            }
            found.push((start, last + 1, step));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(serial: u64) -> TentativeEntry {
        let name = EntryName { entry_id: [1; 16], digest: 2, length: 3 };
        TentativeEntry { name, epoch: 1, serial, commit: 0, confirm_to: None, offered: false }
    }

    #[test]
    fn file_holds_one_until_the_last_is_dropped() {
        let mut table = TentativeEntries::new([(1, entry(7)), (2, entry(7))]);
        table.drop(1);
        assert!(table.has_entries_in(7) && table.drop(1).is_none());
        table.confirm(2);
        assert!(!table.has_entries_in(7) && table.unjournalled());
    }

    #[test]
    fn confirmed_offsets_are_joined_into_runs_with_a_step() {
        let offsets = [0, 1, 2, 10, 13, 16, 40];
        let mut table = TentativeEntries::new(offsets.map(|offset| (offset, entry(1))));
        for offset in offsets {
            table.confirm(offset);
        }
        assert_eq!(table.take_confirmed(2), [(0, 3, 1), (10, 17, 3)]);
        assert_eq!(table.take_confirmed(2), [(40, 41, 1)]);
        assert!(!table.unjournalled());
    }
}
