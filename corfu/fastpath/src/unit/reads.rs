//! Answers to Reads at a tail unit: the plain case of `storage_units/reads.py`.
//!
//! What is not in memory, damaged, lost or trimmed is Python's, and so is an answer of which a part
//! would not leave in one burst.

use std::net::SocketAddr;

use crate::entry::ENTRY_BYTES_MAX;
use crate::link::data_messages::{BURST_BYTES_MAX, ENTRIES, OFFSET_MAX, Read};
use crate::link::frame::{Head, Request};
use crate::link::outbox::Outbox;
use crate::planted::planted;
use crate::unit::chain_position::ChainPosition;
use crate::unit::index::{DATA, JUNK, OffsetIndex, STATE_MASK, TENTATIVE};
use crate::unit::recent::{Memory, StoredEntry};
use crate::unit::recent_streams::Filter;
use crate::unit::store::{self, Store};

/// What one listed offset takes in a reply beside its entry, and a little more.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Most offsets listed in one reply.
const LISTED_MAX: usize = 1024;

/// Among recent entries a filtered Read looks at so many times the usual number of offsets.
const RECENT_REACH: u64 = 16;

/// What one part of an answer takes, beside its head.
const PART_BYTES_MAX: usize = BURST_BYTES_MAX - 256;

/// The end, the trim mark and the count of an Entries.
pub const HEAD_BYTES: usize = 20;

/// One of its rows: offset, state, id, digest and length.
pub const ROW_BYTES: usize = 37;

/// One offset in a reply; without an entry it is junk.
#[derive(Clone, Debug)]
struct Listed {
    offset: u64,
    stored: Option<StoredEntry>,
}

impl Listed {
    fn size(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.stored.as_ref().map_or(0, |stored| stored.entry.len())
    }
}

fn as_needed(stored: &StoredEntry, only: Option<&Filter>) -> StoredEntry {
    let head = only.and_then(|only| only.head_of(&stored.entry));
    head.map_or_else(|| stored.clone(), |head| store::stored(stored.name.entry_id, &head))
}

/// Tells whether a Read is answered part by part, as values come.
pub fn follows(read: &Read) -> bool {
    read.wait_ms > 0 && read.bytes_max as usize > PART_BYTES_MAX
}

/// What one reply will list: offsets in order, and where it ends.
#[derive(Debug)]
pub struct Found {
    /// Where the reply ends.
    pub end: u64,
    durable: bool,
    listed: Vec<Listed>,
}

impl Found {
    /// Chooses what a reply lists: as much as fits, from the start of the range; none if one of the
    /// offsets is not plain.
    pub fn find(
        store: &Store,
        chain_position: &ChainPosition,
        read: &Read,
        offsets_max: u64,
    ) -> Option<Self> {
        if read.offset < chain_position.readable_from && !planted("shown-below-a-mark") {
            return None;
        }
        let done = store.tail.with(|tail| tail.commits_done);
        let durable = chain_position.other_commit < done as i64;
        store.index.with(|index| {
            // Above this nothing is held or in doubt: all is EMPTY.
            let horizon = read.end.min(index.end.max(chain_position.closed_until));
            let first = chain_position.first(read.offset);
            let scan_end = first.saturating_add(chain_position.step.saturating_mul(offsets_max));
            let end = if scan_end < horizon { scan_end } else { read.end };
            let mut found = Self { end, durable, listed: Vec::new() };
            let offsets = (first..scan_end.min(horizon)).step_by(chain_position.step as usize);
            let bytes_max = ENTRY_BYTES_MAX.min(read.bytes_max as usize);
            store.memory.with(|memory| {
                found.list(index, memory, chain_position, offsets, bytes_max, None)
            })?;
            Some(found)
        })
    }

    /// The same for a filtered Read among recent entries: rule `filter-stops-at-empty`. A wanted
    /// entry behind a hole is Python's to tell of.
    pub fn filter(
        store: &Store,
        chain_position: &ChainPosition,
        read: &Read,
        only: &Filter,
        offsets_max: u64,
    ) -> Option<Self> {
        let start = chain_position.first(read.offset);
        if read.offset < chain_position.readable_from
            || start < store.streams.with(|streams| streams.start)
        {
            return None;
        }
        let state = |offset: &u64| store.cell(*offset) & STATE_MASK;
        let wanted = |from, to| store.streams.with(|all| all.matching(only, from, to, LISTED_MAX));
        let reach = chain_position.step.saturating_mul(offsets_max).saturating_mul(RECENT_REACH);
        let stop = read.end.min(start.saturating_add(reach));
        let end =
            store.index.with(|index| index.stored_until(start, stop, chain_position.step as usize));
        let at_empty = matches!(state(&end), 0 | TENTATIVE) && end >= chain_position.closed_until;
        let offsets = wanted(start, end);
        let eligible = (end == read.end || at_empty)
            && offsets.len() < LISTED_MAX
            && offsets.iter().all(|at| chain_position.first(*at) == *at && state(at) == DATA);
        let follower_waits = offsets.is_empty() && read.end == OFFSET_MAX;
        if !eligible || follower_waits && wanted(end, read.end).iter().any(|at| state(at) == DATA) {
            return None;
        }
        let durable =
            chain_position.other_commit < store.tail.with(|tail| tail.commits_done) as i64;
        let mut found = Self { end, durable, listed: Vec::new() };
        let bytes_max = ENTRY_BYTES_MAX.min(read.bytes_max as usize);
        store.index.with(|index| {
            store.memory.with(|memory| {
                found.list(
                    index,
                    memory,
                    chain_position,
                    offsets.into_iter(),
                    bytes_max,
                    Some(only),
                )
            })
        })?;
        Some(found)
    }

    fn list(
        &mut self,
        index: &OffsetIndex,
        memory: &Memory,
        chain_position: &ChainPosition,
        offsets: impl Iterator<Item = u64>,
        bytes_max: usize,
        only: Option<&Filter>,
    ) -> Option<()> {
        let mut total = 0;
        for offset in offsets {
            let stored = match index.get(offset) & STATE_MASK {
                // Rule `tentative-hidden`.
                0 | TENTATIVE if offset >= chain_position.closed_until => continue,
                DATA => Some(as_needed(memory.entry(offset)?, only)),
                JUNK => None,
                _ => return None,
            };
            let pending = stored.is_some() && memory.pending(offset);
            let listed = Listed { offset, stored };
            total += listed.size();
            if !self.listed.is_empty() && (total > bytes_max || self.listed.len() == LISTED_MAX) {
                self.end = offset;
                break;
            }
            self.durable &= !pending || planted("shown-before-the-commit");
            self.listed.push(listed);
        }
        Some(())
    }

    /// Returns what of a Read stays held once it got this, the answer to the part of it that was
    /// `asked` for; none if that ends it. One that follows is answered as values come.
    pub fn rest(&mut self, read: &Read, asked: &mut Read) -> Option<Read> {
        let size: usize = self.listed.iter().map(Listed::size).sum();
        let left = ENTRY_BYTES_MAX.min(read.bytes_max as usize).saturating_sub(size);
        let up_to = self.listed.last().map_or(read.end, |listed| listed.offset + 1);
        let continues = follows(read) && self.end == asked.end && up_to < read.end;
        if continues && left > PART_BYTES_MAX {
            (self.end, asked.end) = (up_to, up_to);
            return Some(Read { bytes_max: left as u32, ..*read });
        }
        asked.end = read.end;
        None
    }

    /// Tells whether nothing is there.
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }

    /// Returns the answer, in one message or in parts; none if one of them is no burst.
    ///
    /// Parts follow each other without gap. The last one reaches the end that was asked for; an
    /// answer that stops before says so by one more part, without length.
    pub fn replies(self, read: &Read, client: SocketAddr, trim_mark: u64) -> Option<Replies> {
        let in_parts = read.bytes_max as usize > PART_BYTES_MAX;
        let mut parts = vec![Part { start: read.offset, end: self.end, listed: Vec::new() }];
        let mut size = 0;
        for listed in self.listed {
            size += listed.size();
            let last = parts.last_mut().expect("the first one");
            if in_parts && !last.listed.is_empty() && size > PART_BYTES_MAX {
                last.end = listed.offset;
                size = listed.size();
                parts.push(Part { start: listed.offset, end: self.end, listed: vec![listed] });
            } else {
                last.listed.push(listed);
            }
        }
        if in_parts && read.offset < self.end && self.end < read.end {
            parts.push(Part { start: self.end, end: self.end, listed: Vec::new() });
        }
        let bursts = parts.iter().all(|part| part.size() <= BURST_BYTES_MAX);
        let (request, epoch, durable) = (read.request, read.epoch, self.durable);
        bursts.then_some(Replies { durable, client, request, epoch, trim_mark, parts })
    }
}

/// What a range holds, on its way to who asked.
#[derive(Clone, Debug)]
pub struct Replies {
    /// Nothing that it tells waits for a commit.
    pub durable: bool,
    client: SocketAddr,
    request: Request,
    epoch: u64,
    trim_mark: u64,
    parts: Vec<Part>,
}

#[derive(Clone, Debug)]
struct Part {
    start: u64,
    end: u64,
    listed: Vec<Listed>,
}

impl Part {
    fn size(&self) -> usize {
        let entry = |listed: &Listed| listed.stored.as_ref().map_or(0, |stored| stored.entry.len());
        HEAD_BYTES + self.listed.iter().map(|listed| ROW_BYTES + entry(listed)).sum::<usize>()
    }
}

impl Replies {
    /// Tells whether who asked may get it now.
    pub fn may_send(&self, now: f64, out: &Outbox) -> bool {
        // A parked Read gets any number of answers that list something, however short each is.
        let lists_nothing = self.parts.iter().all(|part| part.listed.is_empty());
        (lists_nothing && self.parts.len() <= 1) || out.proven.has(self.client, now)
    }

    /// Sends all parts.
    pub fn send(&self, out: &mut Outbox) {
        let (request, epoch) = (self.request, self.epoch);
        for part in &self.parts {
            let mut rows = Vec::with_capacity(HEAD_BYTES + part.listed.len() * ROW_BYTES);
            rows.extend_from_slice(&part.end.to_be_bytes());
            rows.extend_from_slice(&self.trim_mark.to_be_bytes());
            rows.extend_from_slice(&(part.listed.len() as u32).to_be_bytes());
            for listed in &part.listed {
                let name = listed.stored.as_ref().map(|stored| stored.name).unwrap_or_default();
                let state = if listed.stored.is_some() { DATA } else { JUNK };
                rows.extend_from_slice(&listed.offset.to_be_bytes());
                rows.push(state as u8);
                rows.extend_from_slice(&name.entry_id);
                rows.extend_from_slice(&name.digest.to_be_bytes());
                rows.extend_from_slice(&(name.length as u32).to_be_bytes());
            }
            let entries = part.listed.iter().filter_map(|listed| listed.stored.as_ref());
            let mut body: Vec<&[u8]> = vec![&rows];
            body.extend(entries.map(|stored| &stored.entry[..]));
            let head =
                Head { kind: ENTRIES, request, epoch, offset: part.start, ..Head::default() };
            out.send(self.client, &head, &body);
        }
    }
}
