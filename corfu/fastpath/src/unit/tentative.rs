//! Tentative entries: stored here, and not known to be durable at every unit above. The twin of
//! `storage_units/memory.py`, which says what that means.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::link::frame::Request;
use crate::unit::recent::EntryName;

/// Whom to tell when an entry is no longer tentative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmTo {
    /// The request that brought it.
    pub request: Request,
    /// Who asked.
    pub client: SocketAddr,
    /// The next unit of the chain, which is told; none: the client is.
    pub next: Option<SocketAddr>,
}

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TentativeEntry {
    /// Which entry.
    pub name: EntryName,
    /// The epoch that stored it.
    pub epoch: u64,
    /// The journal file that its record lies in.
    pub serial: u64,
    /// The record is durable once more commits than this are done.
    pub commit: i64,
    /// Of the last Forward that brought it; none after a seal or a restart.
    pub confirm_to: Option<ConfirmTo>,
    /// Only its client has brought it: the unit above has not said a word of it.
    pub offered: bool,
}

/// The book of them, and of those that are none any more but whose journal still says so.
#[derive(Debug)]
pub struct Tentatives {
    /// The commit that the last confirmations went with.
    pub flushed_commit: i64,
    entries: BTreeMap<u64, TentativeEntry>,
    serials: BTreeMap<u64, u64>,
    confirmed: BTreeSet<u64>,
}

impl Tentatives {
    /// Makes a book of those that a restart has found.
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

    /// Returns what is tentative at an offset.
    pub fn get(&self, offset: u64) -> Option<&TentativeEntry> {
        self.entries.get(&offset)
    }

    /// Tells whether a journal file holds the record of one of them.
    pub fn has_entries_in(&self, serial: u64) -> bool {
        self.serials.contains_key(&serial)
    }

    /// Takes one.
    pub fn add(&mut self, offset: u64, entry: TentativeEntry) {
        assert!(self.entries.insert(offset, entry).is_none());
        *self.serials.entry(entry.serial).or_default() += 1;
    }

    /// Notes whom to tell of one that the unit above has forwarded, again or now for the first time;
    /// whoever waited before has asked again, or is gone.
    pub fn wait(&mut self, offset: u64, confirm_to: ConfirmTo) {
        let entry = self.entries.get_mut(&offset).expect("the offset is tentative");
        (entry.confirm_to, entry.offered) = (Some(confirm_to), false);
    }

    /// Forgets one, if there is one: another value took its place, or it is not asked for.
    pub fn drop(&mut self, offset: u64) -> Option<TentativeEntry> {
        let entry = self.entries.remove(&offset)?;
        let left = self.serials.get_mut(&entry.serial).expect("each was counted");
        *left -= 1;
        if *left == 0 {
            self.serials.remove(&entry.serial);
        }
        Some(entry)
    }

    /// Takes one out that is durable above; the journal has yet to say so.
    pub fn confirm(&mut self, offset: u64) -> Option<TentativeEntry> {
        let entry = self.drop(offset)?;
        self.confirmed.insert(offset);
        Some(entry)
    }

    /// Returns the offsets of all of them, ascending.
    pub fn offsets(&self) -> impl Iterator<Item = u64> {
        self.entries.keys().copied()
    }

    /// Returns those in `[start, end)`, ascending.
    pub fn in_range(&self, start: u64, end: u64) -> impl Iterator<Item = u64> {
        self.entries.range(start..end.max(start)).map(|(offset, _)| *offset)
    }

    /// Forgets whom to tell: an epoch ends. The entries stay.
    pub fn end_waiting(&mut self) {
        for entry in self.entries.values_mut() {
            entry.confirm_to = None;
        }
    }

    /// Tells whether some are confirmed, and the journal does not say so.
    pub fn unjournalled(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Takes out up to so many (start, end, step) of what the journal has yet to say. Each stands
    /// for exactly its members.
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
        let mut table = Tentatives::new([(1, entry(7)), (2, entry(7))]);
        table.drop(1);
        assert!(table.has_entries_in(7) && table.drop(1).is_none());
        table.confirm(2);
        assert!(!table.has_entries_in(7) && table.unjournalled());
    }

    #[test]
    fn confirmed_offsets_are_joined_into_runs_with_a_step() {
        let offsets = [0, 1, 2, 10, 13, 16, 40];
        let mut table = Tentatives::new(offsets.map(|offset| (offset, entry(1))));
        for offset in offsets {
            table.confirm(offset);
        }
        assert_eq!(table.take_confirmed(2), [(0, 3, 1), (10, 17, 3)]);
        assert_eq!(table.take_confirmed(2), [(40, 41, 1)]);
        assert!(!table.unjournalled());
    }
}
