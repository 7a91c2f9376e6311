//! What a unit holds, as far as the plain case changes it: the same parts that
//! `storage_units/store.py` works on, by the same rules.
//!
//! Memory runs ahead of the disk: what is put here is durable only with a later commit.

use std::collections::BTreeSet;

use crate::shared::Shared;
use crate::unit::index::{DATA, OffsetIndex, Place, STATE_MASK, TENTATIVE, pack_cell};
use crate::unit::recent::{EntryName, Memory, StoredEntry};
use crate::unit::recent_streams::RecentStreams;
use crate::unit::tail::{self, JournalTail, Record, record_bytes};
use crate::unit::tentative::{ConfirmTo, TentativeEntry, Tentatives};

const KIND_DATA: u8 = 1;
const KIND_CONFIRMED: u8 = 10;
const FLAG_TENTATIVE: u8 = 1;

/// Offsets of one block of the index.
const BLOCK_OFFSETS: u64 = 8192;

/// Most records of confirmations that go with one commit; one is usual.
const CONFIRMED_RUNS_MAX: usize = 32;

/// What is known of an entry that is tentative from the first on.
#[derive(Clone, Copy, Debug)]
pub struct Unconfirmed {
    /// Who waits for the word that it is durable above.
    pub confirm_to: Option<ConfirmTo>,
    /// Its client has sent it here, and no unit above.
    pub offered: bool,
}

/// The parts, and what Python has yet to note of what was put into them.
pub struct Store {
    /// Where records are appended.
    pub tail: Shared<JournalTail>,
    /// Where they lie.
    pub index: Shared<OffsetIndex>,
    /// Recent entries.
    pub memory: Shared<Memory>,
    /// Entries that are not known to be durable above.
    pub tentative: Shared<Tentatives>,
    /// Where the recent entries of each stream are.
    pub streams: Shared<RecentStreams>,
    /// The least and the greatest offset at which something can be read now that could not.
    pub fresh: Option<(u64, u64)>,
    /// Journal files, and blocks of the index of which they have records.
    pub blocks: BTreeSet<(u64, u64)>,
}

impl Store {
    /// Works on these parts.
    pub fn new(
        tail: Shared<JournalTail>,
        index: Shared<OffsetIndex>,
        memory: Shared<Memory>,
        tentative: Shared<Tentatives>,
        streams: Shared<RecentStreams>,
    ) -> Self {
        Self { tail, index, memory, tentative, streams, fresh: None, blocks: BTreeSet::new() }
    }

    /// Tells whether Python has to look after somebody who waits for what was stored.
    pub fn has_fresh(&self) -> bool {
        self.fresh.is_some() || self.streams.with(|streams| streams.has_woken())
    }

    /// Returns what is known of an offset; 0: nothing.
    pub fn cell(&self, offset: u64) -> u64 {
        self.index.with(|index| index.get(offset))
    }

    /// Tells whether a record with such a body fits into the current journal file, and after it all
    /// confirmations that may go with it.
    pub fn has_room(&self, body_bytes: usize) -> bool {
        let confirmed = CONFIRMED_RUNS_MAX as u64 * record_bytes(0);
        self.tail.with(|tail| tail.fits(record_bytes(body_bytes) + confirmed))
    }

    /// Stores an entry at an offset that has none; returns the number of its commit. If it is tentative
    /// the offset stays EMPTY.
    pub fn put(
        &mut self,
        offset: u64,
        epoch: u64,
        stored: StoredEntry,
        tentative: Option<Unconfirmed>,
    ) -> u64 {
        let (state, flags) =
            if tentative.is_some() { (TENTATIVE, FLAG_TENTATIVE) } else { (DATA, 0) };
        let name = stored.name;
        let record = Record {
            kind: KIND_DATA,
            flags,
            offset,
            epoch,
            entry_id: name.entry_id,
            body: &stored.entry,
            body_digest: name.digest,
        };
        let (serial, position, commit) =
            self.tail.with(|tail| (tail.serial, tail.put(&record, false), tail.commits_begun));
        let place = Place { serial, position, length: record_bytes(stored.entry.len()) };
        self.index.with(|index| index.set(offset, pack_cell(state, place)));
        self.blocks.insert((serial, offset / BLOCK_OFFSETS));
        self.streams.with(|streams| streams.put(offset, &stored.entry));
        self.memory.with(|memory| memory.put(offset, stored, commit as i64, false));
        if let Some(Unconfirmed { confirm_to, offered }) = tentative {
            let commit = commit as i64;
            let entry = TentativeEntry { name, epoch, serial, commit, confirm_to, offered };
            self.tentative.with(|table| table.add(offset, entry));
        } else {
            self.mark_fresh(offset);
        }
        self.record_confirmed(epoch);
        commit
    }

    /// Notes what has become durable; returns how many commits are done.
    pub fn sync_commit_count(&self) -> u64 {
        let done = self.tail.with(|tail| tail.commits_done);
        self.memory.with(|memory| memory.committed(done as i64));
        done
    }

    /// Holds what was tentative: it is durable at every unit above.
    pub fn confirm(&mut self, offset: u64) -> Option<TentativeEntry> {
        let entry = self.tentative.with(|table| table.confirm(offset))?;
        self.index.with(|index| {
            let cell = index.get(offset);
            index.set(offset, cell & !STATE_MASK | DATA)
        });
        self.mark_fresh(offset);
        Some(entry)
    }

    /// Lets the journal say, once with each commit, which entries are tentative no more.
    fn record_confirmed(&self, epoch: u64) {
        self.tail.with(|tail| {
            self.tentative.with(|table| {
                let commit = tail.commits_begun as i64;
                if table.flushed_commit == commit || !table.unjournalled() {
                    return;
                }
                table.flushed_commit = commit;
                for (start, end, step) in table.take_confirmed(CONFIRMED_RUNS_MAX) {
                    let mut run = [0; 16];
                    run[..8].copy_from_slice(&end.to_le_bytes());
                    run[8..].copy_from_slice(&step.to_le_bytes());
                    let record = Record {
                        kind: KIND_CONFIRMED,
                        flags: 0,
                        offset: start,
                        epoch,
                        entry_id: run,
                        body: &[],
                        body_digest: tail::body_digest(&[]),
                    };
                    tail.put(&record, false);
                }
            });
        });
    }

    fn mark_fresh(&mut self, offset: u64) {
        let (low, high) = self.fresh.unwrap_or((offset, offset));
        self.fresh = Some((low.min(offset), high.max(offset)));
    }
}

/// Returns an entry and what it is known by.
pub fn stored(entry_id: [u8; 16], entry: &[u8]) -> StoredEntry {
    let name = EntryName { entry_id, digest: tail::body_digest(entry), length: entry.len() as u64 };
    StoredEntry { name, entry: entry.into() }
}
