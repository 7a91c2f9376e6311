//! Replies to Reads whose entries may be in the journal files: the fast path of `Selector` in
//! `storage_units/handlers/selection.py`.
//!
//! Extents that are not in the page cache are read by Python's scheduler and its disk thread.
//! Anything unusual, such as a damaged record, yields None, and Python serves the Read instead.

use bytes::Bytes;

use super::index::{DATA, JUNK, Place, STATE_MASK, TENTATIVE, cell_place};
use super::partial_reads::reduce;
use super::reads::{
    ENTRY_OVERHEAD_BYTES, Found, HOLE_ROWS_MAX, LISTED_MAX, Listed, Part, as_needed,
};
use super::recent::{EntryName, StoredEntry};
use super::recent_streams::Filter;
use super::store::Store;
use super::tail::{RECORD_HEADER_BYTES, Record};
use crate::link::data_messages::Read;

/// A gap of up to this size between two records is read too: that is cheaper than two reads.
const GAP_BYTES_MAX: u64 = 32 << 10;

/// A reply ends once its extents have this many bytes, including their gaps.
const READ_BYTES_MAX: u64 = 4 << 20;

/// Most bytes in one extent. It exceeds the largest record.
const EXTENT_BYTES_MAX: u64 = 2 << 20;

/// Most extents of one reply; each costs the event loop a call to the disk thread.
const EXTENTS_MAX: usize = 64;

/// Where the entry of a selected offset is.
#[derive(Debug)]
enum Source {
    Junk,
    /// What the filter needs of a cached entry.
    Cache(StoredEntry),
    /// The index of its extent.
    File(usize),
}

#[derive(Debug)]
struct Selected {
    offset: u64,
    cell: u64,
    source: Source,
}

/// Limits of a selection.
#[derive(Debug)]
pub struct Limits {
    /// Where the reply ends if everything fits.
    pub end: u64,
    /// Most bytes in the reply. The first entry is included even if it is larger.
    pub bytes_max: usize,
    /// An offset without a value is EMPTY at or above this offset; below, it may be damaged.
    pub empty_from: u64,
    /// The filter of a filtered Read.
    pub filter: Option<Filter>,
}

/// The offsets of one reply, and the file ranges that must be read for it.
#[derive(Debug)]
pub struct Selection {
    /// Where the reply ends.
    pub end: u64,
    /// Upper bound of the reply's bytes, before filtering.
    pub size: usize,
    /// False if a selected entry still waits for its commit.
    pub durable: bool,
    /// The ranges of journal files to read.
    pub extents: Vec<Place>,
    filter: Option<Filter>,
    selected: Vec<Selected>,
    /// The place of the last selected record that is in a file.
    previous: Option<Place>,
    /// The total length of the extents.
    read_bytes: u64,
}

/// Returns by how much the length of `previous` is too large, given a record that follows it.
///
/// A cell rounds a length up by as much as a quarter. Without this correction, a reply from files
/// would end before the range that a reader has sized to fit in it.
fn overestimate(previous: Place, next: Place) -> usize {
    let follows = previous.serial == next.serial && previous.position < next.position;
    let end = previous.position + previous.length;
    if follows { end.saturating_sub(next.position) as usize } else { 0 }
}

impl Selection {
    /// Selects as many of the offsets as fit in one reply.
    pub fn new(store: &Store, offsets: impl Iterator<Item = u64>, limits: Limits) -> Option<Self> {
        let Limits { end, bytes_max, empty_from, filter } = limits;
        let (extents, selected) = (Vec::new(), Vec::new());
        let mut selection = Self {
            end,
            size: 0,
            durable: true,
            extents,
            filter,
            selected,
            previous: None,
            read_bytes: 0,
        };
        store.index.with(|index| {
            store.memory.with(|memory| {
                for offset in offsets {
                    let cell = index.get(offset);
                    let cached = match cell & STATE_MASK {
                        // Rule `tentative-hidden`.
                        0 | TENTATIVE if offset >= empty_from => {
                            if selection.count() < HOLE_ROWS_MAX {
                                continue;
                            }
                            selection.end = offset;
                            break;
                        }
                        JUNK if selection.filter.is_some() => continue,
                        JUNK => None,
                        DATA => memory.entry(offset),
                        _ => return None,
                    };
                    if !selection.add(offset, cell, cached, bytes_max) {
                        selection.end = offset;
                        break;
                    }
                    selection.durable &= cached.is_none() || !memory.pending(offset);
                }
                Some(())
            })
        })?;
        Some(selection)
    }

    /// Returns the number of selected offsets.
    pub fn count(&self) -> usize {
        self.selected.len()
    }

    /// Adds an offset; returns false if the reply is full.
    fn add(&mut self, offset: u64, cell: u64, cached: Option<&StoredEntry>, most: usize) -> bool {
        let is_junk = cell & STATE_MASK == JUNK;
        let place = cell_place(cell);
        let cached = cached.map(|stored| as_needed(stored.clone(), self.filter.as_ref()));
        let length = match &cached {
            // `reduce` applies the limit to what is left of a cached entry.
            Some(_) if self.filter.as_ref().is_some_and(|only| !only.choice.is_empty()) => 0,
            Some(stored) => stored.entry.len(),
            None if is_junk => 0,
            None => place.length as usize - RECORD_HEADER_BYTES,
        };
        let previous = self.previous.filter(|_| cached.is_none() && !is_junk);
        let excess = previous.map_or(0, |previous| overestimate(previous, place));
        let size = self.size + ENTRY_OVERHEAD_BYTES + length - excess;
        if !self.selected.is_empty() && (size > most || self.selected.len() == LISTED_MAX) {
            return false;
        }
        let source = match cached {
            Some(stored) => Source::Cache(stored),
            None if is_junk => Source::Junk,
            None => match self.extent_for(place) {
                Some(extent) => Source::File(extent),
                None => return false,
            },
        };
        self.size = size;
        if matches!(source, Source::File(_)) {
            self.previous = Some(place);
        }
        self.selected.push(Selected { offset, cell, source });
        true
    }

    /// Extends a nearby extent to cover a record, or adds one; None if there are too many.
    fn extent_for(&mut self, record: Place) -> Option<usize> {
        if self.read_bytes >= READ_BYTES_MAX {
            return None;
        }
        for (number, extent) in self.extents.iter_mut().enumerate().rev() {
            let position = extent.position.min(record.position);
            let end = (extent.position + extent.length).max(record.position + record.length);
            let most = EXTENT_BYTES_MAX.min(extent.length + record.length + GAP_BYTES_MAX);
            if extent.serial == record.serial && end - position <= most {
                self.read_bytes += end - position - extent.length;
                (extent.position, extent.length) = (position, end - position);
                return Some(number);
            }
        }
        (self.extents.len() < EXTENTS_MAX).then(|| {
            self.read_bytes += record.length;
            self.extents.push(record);
            self.extents.len() - 1
        })
    }

    /// Returns the parts of the reply, given the bytes of each extent and the seed of its file.
    ///
    /// Returns None if a record fails a digest, or an offset has changed since it was selected.
    pub fn parts(&self, store: &Store, read: &Read, files: &[(Bytes, u64)]) -> Option<Vec<Part>> {
        let (mut listed, mut end) = (self.listed(store, files)?, self.end);
        if let Some(only) = &self.filter {
            reduce(store, read, only, &mut listed, &mut end);
        }
        Some(Found::split(listed, read, end))
    }

    /// Like `parts`, but returns the values.
    pub fn listed(&self, store: &Store, files: &[(Bytes, u64)]) -> Option<Vec<Listed>> {
        let unchanged = store
            .index
            .with(|index| self.selected.iter().all(|each| index.get(each.offset) == each.cell));
        if !unchanged || files.len() != self.extents.len() {
            return None;
        }
        let only = self.filter.as_ref();
        let passes = |entry: &[u8]| only.is_none_or(|only| only.passes(entry));
        let mut listed = Vec::with_capacity(self.selected.len());
        for Selected { offset, cell, source } in &self.selected {
            let stored = match source {
                Source::Junk => None,
                Source::Cache(stored) if passes(&stored.entry) => Some(stored.clone()),
                Source::Cache(_) => continue,
                Source::File(extent) => {
                    let (position, (file, seed)) = (cell_place(*cell).position, &files[*extent]);
                    let at = (position - self.extents[*extent].position) as usize;
                    let record = Record::parse(file.get(at..)?, *seed, position)?;
                    if record.offset != *offset {
                        return None;
                    }
                    if !passes(&record.body) {
                        continue;
                    }
                    let Record { entry_id, body_digest: digest, body, .. } = record;
                    let name = EntryName { entry_id, digest, length: body.len() as u64 };
                    Some(as_needed(StoredEntry { name, entry: file.slice_ref(&body) }, only))
                }
            };
            listed.push(Listed { offset: *offset, stored });
        }
        Some(listed)
    }
}
