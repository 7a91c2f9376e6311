//! Replies to reads at a tail unit: the common case of `storage_units/handlers/reads.py`.
//!
//! Python handles offsets that need the disk, or are damaged, lost or trimmed.

use std::net::SocketAddr;

use crate::entry::ENTRY_BYTES_MAX;
use crate::link::data_messages::{ENTRIES, OFFSET_MAX, PART_BYTES_MAX, Read};
use crate::link::entry_digests::{HEAD_BYTES, ROW_BYTES};
use crate::link::frame::{Head, Request};
use crate::link::gather::Piece;
use crate::link::outbox::Outbox;
use crate::planted::planted;
use crate::unit::chain_position::ChainPosition;
use crate::unit::index::{DATA, JUNK, OffsetIndex, STATE_MASK, TENTATIVE};
use crate::unit::page_cache::ReadableFiles;
use crate::unit::partial_reads::{has_no_records, reduce};
use crate::unit::recent::{EntryCache, StoredEntry};
use crate::unit::recent_streams::Filter;
use crate::unit::selection::{Limits, Selection};
use crate::unit::store::{self, Store};

/// An upper bound for the bytes that a listed offset adds to a reply, beyond its entry.
pub const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Maximum number of offsets listed in one reply.
pub const LISTED_MAX: usize = 1024;

/// A reply that lists this many offsets ends at the next hole: rule `holes-in-first-fragment`.
pub const HOLE_ROWS_MAX: usize = 16;

/// Among recent entries, a filtered read may scan this multiple of the usual number of offsets.
const RECENT_REACH: u64 = 16;

/// A parked `ReadPartial` is answered after this many entries without a chosen record.
const UNREPORTED_MAX: usize = 64;

/// What a push costs beyond its entries: about the memory of a datagram in the reader's socket.
const PUSH_OVERHEAD_BYTES: usize = 2048;

/// A Read is a scan if it starts more than this many offsets of the chain below the local tail.
const SCAN_OFFSETS_MIN: u64 = 64;

/// One offset in a reply. It is junk if it has no entry.
#[derive(Clone, Debug)]
pub struct Listed {
    /// The offset.
    pub offset: u64,
    /// Its entry.
    pub stored: Option<StoredEntry>,
}

impl Listed {
    /// Returns an upper bound for the bytes that this adds to a reply.
    pub fn size(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.stored.as_ref().map_or(0, |stored| stored.entry.len())
    }
}

/// Returns an entry, without the records that the filter does not need.
pub fn as_needed(whole: StoredEntry, only: Option<&Filter>) -> StoredEntry {
    match only.and_then(|only| only.strip_if_unneeded(&whole.entry)) {
        Some(needed) => store::stored(whole.name.entry_id, needed.into()),
        None => whole,
    }
}

/// Returns true if a read is answered incrementally, as values arrive.
pub fn follows(read: &Read) -> bool {
    read.wait_ms > 0 && read.bytes_max as usize > PART_BYTES_MAX
}

/// Returns true if a Read belongs to a reader that is catching up: `_is_scan` in Python.
pub fn is_scan(store: &Store, chain_position: &ChainPosition, read: &Read) -> bool {
    let behind = store.index.with(|index| index.end).saturating_sub(read.offset);
    read.end - read.offset > 1 && behind > SCAN_OFFSETS_MIN * chain_position.step
}

/// The values selected for one reply, in offset order.
#[derive(Debug)]
pub struct Found {
    /// The end of the range that the reply covers.
    pub end: u64,
    durable: bool,
    listed: Vec<Listed>,
    reducing_us: usize,
}

impl Found {
    /// Selects as many values as fit, from the start of the read's range. Returns None if any of
    /// the offsets needs Python. Entries that are not cached are looked for in `files`.
    pub fn find(
        store: &Store,
        chain_position: &ChainPosition,
        read: &Read,
        offsets_max: u64,
        files: Option<&mut ReadableFiles>,
    ) -> Option<Self> {
        if read.offset < chain_position.readable_from && !planted("shown-below-a-mark") {
            return None;
        }
        let done = store.tail.with(|tail| tail.commits_done);
        let durable = chain_position.other_commit < done as i64;
        // Above this nothing is stored or in doubt, so every offset is EMPTY.
        let stored_end = store.index.with(|index| index.end);
        let horizon = read.end.min(stored_end.max(chain_position.closed_until));
        let first = chain_position.first(read.offset);
        let scan_end = first.saturating_add(chain_position.step.saturating_mul(offsets_max));
        let end = if scan_end < horizon { scan_end } else { read.end };
        let mut found = Self { end, durable, listed: Vec::new(), reducing_us: 0 };
        let offsets = (first..scan_end.min(horizon)).step_by(chain_position.step as usize);
        let bytes_max = ENTRY_BYTES_MAX.min(read.bytes_max as usize);
        let cached = store.index.with(|index| {
            store.memory.with(|memory| {
                found.list(index, memory, chain_position, offsets.clone(), bytes_max, None)
            })
        });
        if cached.is_some() {
            return Some(found);
        }
        let files = files.filter(|files| !files.open.is_empty())?;
        let limits =
            Limits { end, bytes_max, empty_from: chain_position.closed_until, filter: None };
        let selection = Selection::new(store, offsets, limits)?;
        Some(Self {
            end: selection.end,
            durable: durable && selection.durable,
            listed: selection.listed(store, &files.read(&selection.extents)?)?,
            reducing_us: 0,
        })
    }

    /// Selects the values for a filtered read among recent entries: rule `filter-stops-at-empty`.
    /// Returns None if Python is needed, for example to report a matching entry after a hole.
    pub fn filter(
        store: &Store,
        chain_position: &ChainPosition,
        read: &Read,
        only: &Filter,
        offsets_max: u64,
    ) -> Option<Self> {
        let start = chain_position.first(read.offset);
        if read.offset < chain_position.readable_from
            || !only.keys.is_empty()
            || start < store.streams.with(|streams| streams.start)
        {
            return None;
        }
        let state = |offset: &u64| store.cell(*offset) & STATE_MASK;
        let wanted = |from, to| store.streams.with(|all| all.matching(only, from, to, LISTED_MAX));
        let reach = chain_position.step.saturating_mul(offsets_max).saturating_mul(RECENT_REACH);
        let stop = read.end.min(start.saturating_add(reach));
        let step = chain_position.step as usize;
        let end = store.index.with(|index| {
            store.streams.with(|all| all.passable_until(index, only, start, stop, step))
        });
        let at_empty = matches!(state(&end), 0 | TENTATIVE) && end >= chain_position.closed_until;
        let offsets = wanted(start, end);
        let eligible = (end == read.end || at_empty)
            && offsets.len() < LISTED_MAX
            && offsets.iter().all(|at| chain_position.first(*at) == *at && state(at) == DATA);
        // Python asks the leader for the streams of the open offset, or lists it.
        let is_blocked = || {
            read.end < OFFSET_MAX
                || wanted(end, read.end).iter().any(|at| state(at) == DATA)
                || only.lists_open && store.streams.with(|all| all.token_streams(end).is_some())
        };
        if !eligible || offsets.is_empty() && end < read.end && is_blocked() {
            return None;
        }
        let durable =
            chain_position.other_commit < store.tail.with(|tail| tail.commits_done) as i64;
        let mut found = Self { end, durable, listed: Vec::new(), reducing_us: 0 };
        let is_partial = !only.choice.is_empty();
        let bytes_max =
            if is_partial { usize::MAX } else { ENTRY_BYTES_MAX.min(read.bytes_max as usize) };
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
        if is_partial {
            let spent_us = || store.reducer.with(|reducer| reducer.spent_us);
            let (count, before_us) = (found.listed.len(), spent_us());
            reduce(store, read, only, &mut found.listed, &mut found.end);
            found.reducing_us = spent_us() - before_us;
            let has_nothing = found.end == end && found.listed.iter().any(has_no_records);
            if has_nothing && count < UNREPORTED_MAX && !is_blocked() {
                found.listed.clear();
            }
        }
        Some(found)
    }

    fn list(
        &mut self,
        index: &OffsetIndex,
        memory: &EntryCache,
        chain_position: &ChainPosition,
        offsets: impl Iterator<Item = u64>,
        bytes_max: usize,
        only: Option<&Filter>,
    ) -> Option<()> {
        let mut total = 0;
        for offset in offsets {
            let stored = match index.get(offset) & STATE_MASK {
                // Rule `tentative-hidden`.
                0 | TENTATIVE if offset >= chain_position.closed_until => {
                    if self.listed.len() < HOLE_ROWS_MAX {
                        continue;
                    }
                    self.end = offset;
                    break;
                }
                DATA => Some(as_needed(memory.entry(offset)?.clone(), only)),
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

    /// Returns the remainder of `read` that stays parked after this reply, or None if the reply
    /// completes it. `searched` is the range that was searched; its end is adjusted for `replies`.
    pub fn rest(&mut self, read: &Read, searched: &mut Read) -> Option<Read> {
        let size: usize = self.listed.iter().map(Listed::size).sum();
        let left = ENTRY_BYTES_MAX.min(read.bytes_max as usize).saturating_sub(size);
        let up_to = self.listed.last().map_or(read.end, |listed| listed.offset + 1);
        let continues = follows(read) && self.end == searched.end && up_to < read.end;
        if continues && left > PART_BYTES_MAX {
            (self.end, searched.end) = (up_to, up_to);
            return Some(Read { bytes_max: left as u32, ..*read });
        }
        searched.end = read.end;
        None
    }

    /// Returns the remainder of a filtered read after this reply as a push, or None if the reply
    /// must end the read: rule `pushes-use-credit`.
    pub fn rest_after_push(&self, read: &Read) -> Option<Read> {
        let size: usize = self.listed.iter().map(Listed::size).sum();
        let credit = ENTRY_BYTES_MAX.min(read.bytes_max as usize);
        let left = credit.saturating_sub(size + PUSH_OVERHEAD_BYTES);
        let continues = !self.is_empty() && size <= PART_BYTES_MAX && left > PART_BYTES_MAX;
        continues.then_some(Read { offset: self.end, bytes_max: left as u32, ..*read })
    }

    /// Returns true if no value was selected.
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }

    /// Returns the estimated microseconds that it takes to send this reply.
    pub fn cost_us(&self) -> usize {
        let size: usize = self.listed.iter().map(Listed::size).sum();
        8 + self.reducing_us + self.listed.len() / 8 + size / 1024
    }

    /// Returns the reply, in one message or in parts.
    pub fn replies(self, read: &Read, client: SocketAddr, trim_mark: u64) -> Replies {
        let parts = Self::split(self.listed, read, self.end);
        let (request, epoch, durable) = (read.request, read.epoch, self.durable);
        Replies { durable, client, request, epoch, trim_mark, parts }
    }

    /// Splits a reply that ends at `end` into parts, if the Read allows more than one.
    ///
    /// Parts follow each other without a gap. The last one reaches the end of the Read; a reply
    /// that stops earlier indicates that by one more part, of length zero.
    pub fn split(all: Vec<Listed>, read: &Read, end: u64) -> Vec<Part> {
        let in_parts = read.bytes_max as usize > PART_BYTES_MAX;
        let mut parts = vec![Part { start: read.offset, end, listed: Vec::new() }];
        let mut size = 0;
        for listed in all {
            size += listed.size();
            let last = parts.last_mut().expect("the first one");
            if in_parts && !last.listed.is_empty() && size > PART_BYTES_MAX {
                last.end = listed.offset;
                size = listed.size();
                parts.push(Part { start: listed.offset, end, listed: vec![listed] });
            } else {
                last.listed.push(listed);
            }
        }
        if in_parts && read.offset < end && end < read.end {
            parts.push(Part { start: end, end, listed: Vec::new() });
        }
        parts
    }
}

/// The `Entries` messages that answer one read.
#[derive(Clone, Debug)]
pub struct Replies {
    /// True if none of the listed values is waiting for a commit.
    pub durable: bool,
    client: SocketAddr,
    request: Request,
    epoch: u64,
    trim_mark: u64,
    parts: Vec<Part>,
}

/// One Entries message of a reply.
#[derive(Clone, Debug)]
pub struct Part {
    /// Its first offset.
    pub start: u64,
    end: u64,
    listed: Vec<Listed>,
}

impl Part {
    /// Returns the size of the encoded body.
    pub fn size(&self) -> usize {
        let entry = |listed: &Listed| listed.stored.as_ref().map_or(0, |stored| stored.entry.len());
        HEAD_BYTES + self.listed.iter().map(|listed| ROW_BYTES + entry(listed)).sum::<usize>()
    }

    /// Calls `take` with the pieces of the encoded body.
    pub fn with_body<T>(&self, trim_mark: u64, take: impl FnOnce(&[Piece<'_>]) -> T) -> T {
        let mut rows = Vec::with_capacity(HEAD_BYTES + self.listed.len() * ROW_BYTES);
        rows.extend_from_slice(&self.end.to_be_bytes());
        rows.extend_from_slice(&trim_mark.to_be_bytes());
        rows.extend_from_slice(&(self.listed.len() as u32).to_be_bytes());
        for listed in &self.listed {
            let name = listed.stored.as_ref().map(|stored| stored.name).unwrap_or_default();
            let state = if listed.stored.is_some() { DATA } else { JUNK };
            rows.extend_from_slice(&listed.offset.to_be_bytes());
            rows.push(state as u8);
            rows.extend_from_slice(&name.entry_id);
            rows.extend_from_slice(&name.digest.to_be_bytes());
            rows.extend_from_slice(&(name.length as u32).to_be_bytes());
        }
        let entries = self.listed.iter().filter_map(|listed| listed.stored.as_ref());
        let mut body: Vec<Piece<'_>> = vec![rows[..].into()];
        body.extend(entries.map(|stored| Piece::from(&stored.entry)));
        take(&body)
    }

    /// Queues this part of the reply to a request of an epoch.
    pub fn send(&self, to: SocketAddr, of: (Request, u64), trim_mark: u64, out: &mut Outbox) {
        let (request, epoch) = of;
        let head = Head { kind: ENTRIES, request, epoch, offset: self.start, ..Head::default() };
        self.with_body(trim_mark, |body| out.send_part(to, &head, body));
    }
}

impl Replies {
    /// Returns true if the reader's address may receive this reply now.
    pub fn may_send(&self, now: f64, out: &Outbox) -> bool {
        // A parked read can get any number of non-empty replies, so even short ones need a proof.
        let lists_nothing = self.parts.iter().all(|part| part.listed.is_empty());
        (lists_nothing && self.parts.len() <= 1) || out.proven.has(self.client, now)
    }

    /// Sends all parts.
    pub fn send(&self, out: &mut Outbox) {
        for part in &self.parts {
            part.send(self.client, (self.request, self.epoch), self.trim_mark, out);
        }
    }
}
