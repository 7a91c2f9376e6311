//! An index of recent entries by stream, and of the filtered reads that wait for new ones. Mirrors
//! `RecentStreams` in `storage_units/storage/recent_streams.py` and `streams_in` in `corfu/formats/filters.py`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::link::frame::{Fields, Request};
use crate::shared::Shared;
use crate::unit::index::OffsetIndex;
use crate::unit::postings::PostingBuffer;
use crate::unit::terms::{filter_terms, has_term};

/// The index key for entries whose summary does not list their streams.
const UNLISTED: u64 = 1 << 32;

/// The index key for all entries that belong to any stream.
const EVERY: u64 = UNLISTED + 1;

/// When the index is full, one in this many entries is evicted.
const FORGET_SHARE: usize = 64;

/// The most open offsets whose streams are kept. Beyond that, all are forgotten.
const TOKENS_MAX: usize = 4096;

pub(super) const ENTRY_HEAD_BYTES: usize = 20;
pub(super) const SUMMARY_BYTES: usize = 12;
pub(super) const RUN_BYTES: usize = 8;
pub(super) const RUNS_MAX: usize = 64;

/// Records up to this total size are never omitted from an entry.
const KEPT_BYTES_MAX: usize = 1024;

/// The codec byte that marks an entry whose records were omitted.
const LEFT_OUT: u8 = 255;

/// A selection of streams and hash slots.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The stream ids. An empty list matches any stream.
    pub streams: Vec<u32>,
    /// One bit for each group of 16 adjacent hash slots.
    pub slots: u64,
    /// The streams whose entries are needed in full; None if all are.
    pub whole: Option<Vec<u32>>,
    /// Whether a reply may list an open offset that matches, and continue after it.
    pub lists_open: bool,
    /// The hashes of the wanted record keys of `streams`. An empty list matches any record.
    pub keys: Vec<u64>,
    /// The encoded `RecordChoice` of a reader that accepts partial entries, or empty.
    pub choice: Vec<u8>,
}

impl Filter {
    /// Returns true if an entry may have a wanted record: `PostingIndex.passes` in Python.
    pub fn passes(&self, entry: &[u8]) -> bool {
        Self::of_entry(entry).map_or(self.slots != 0, |own| {
            let any_stream = self.streams.is_empty() || own.streams.is_empty();
            self.slots & own.slots != 0
                && (any_stream || own.streams.iter().any(|stream| self.streams.contains(stream)))
                && (self.keys.is_empty() || has_term(entry, &filter_terms(self)))
        })
    }

    /// Returns the entry without its records if the reader needs only its head. See `head_of` in
    /// `corfu/formats/entry.py`.
    pub fn strip_if_unneeded(&self, entry: &[u8]) -> Option<Vec<u8>> {
        let whole = self.whole.as_ref()?;
        let streams = Self::of_entry(entry)?.streams;
        let at = ENTRY_HEAD_BYTES + usize::from(Fields(&entry[4..]).u16());
        let (head, rest) = entry.split_at_checked(at)?;
        let needed = streams.is_empty() || streams.iter().any(|stream| whole.contains(stream));
        if needed || rest.len() <= KEPT_BYTES_MAX {
            return None;
        }
        let expanded = if head[1] == 0 { rest.len() as u32 } else { Fields(rest).u32() };
        Some([&[head[0], LEFT_OUT], &head[2..], &expanded.to_be_bytes()].concat())
    }

    /// Returns the streams and slots in an entry's summary, or None if it cannot be decoded.
    pub(super) fn of_entry(entry: &[u8]) -> Option<Self> {
        let (head, rest) = entry.split_at_checked(ENTRY_HEAD_BYTES)?;
        if head[0] != 1 || rest.is_empty() {
            return None;
        }
        let headers = &rest[..rest.len().min(Fields(&head[4..]).u16().into())];
        if headers.is_empty() {
            return Some(Self { streams: Vec::new(), slots: 0, ..Filter::default() });
        }
        let mut summary_fields = Fields(headers.get(..SUMMARY_BYTES)?);
        let (form, count) = (summary_fields.u8(), usize::from(summary_fields.u8()));
        let (length, slots) = (usize::from(summary_fields.u16()), summary_fields.u64());
        let runs_end = SUMMARY_BYTES + RUN_BYTES * count;
        if form != 1 || count > RUNS_MAX || !(runs_end..headers.len()).contains(&length) {
            return None;
        }
        let runs = headers[SUMMARY_BYTES..runs_end].chunks_exact(RUN_BYTES).map(|run| {
            let mut run = Fields(run);
            let (stream, records) = (run.u32(), run.u32());
            (records > 0).then_some(stream)
        });
        Some(Self { streams: runs.collect::<Option<_>>()?, slots, ..Filter::default() })
    }

    fn entry_keys(&self) -> impl Iterator<Item = u64> {
        let unlisted = self.streams.is_empty().then_some(UNLISTED);
        self.streams.iter().copied().map(u64::from).chain(unlisted).chain([EVERY])
    }

    fn reader_keys(&self) -> impl Iterator<Item = u64> {
        let last = if self.streams.is_empty() { EVERY } else { UNLISTED };
        self.streams.iter().copied().map(u64::from).chain([last])
    }
}

/// Finds the entries that match a filter, and the reads that match an entry, without a scan.
///
/// It records what was stored, but not later changes: an entry may be tentative, damaged or gone.
///
/// The index consists of sorted queues, because entries arrive almost in order. Trees would
/// allocate for each entry, and those small blocks would fragment the heap of the entry cache.
#[derive(Debug, Default)]
pub struct RecentStreams {
    /// The index is complete at and above this offset.
    pub start: u64,
    /// The buffer of the stream index, which also receives each entry.
    pub postings: Option<Shared<PostingBuffer>>,
    keys_max: usize,
    /// Pairs of offset and slots.
    entries: VecDeque<(u64, u64)>,
    /// Pairs of offset and index key.
    keys: VecDeque<(u64, u64)>,
    /// The offsets of each index key.
    offsets: BTreeMap<u64, VecDeque<u64>>,
    watches: BTreeMap<Request, (Filter, Option<u64>)>,
    by_key: BTreeMap<(u64, Request), u64>,
    by_offset: BTreeSet<(u64, Request)>,
    woken: BTreeSet<Request>,
    /// The streams that the tokens of open offsets name.
    tokens: BTreeMap<u64, Vec<u32>>,
}

impl RecentStreams {
    /// Creates an index that will be given all entries from `start` on.
    pub fn new(start: u64, keys_max: usize) -> Self {
        Self { start, keys_max, ..Self::default() }
    }

    /// Indexes an entry that is being stored. The lowest offsets are evicted first.
    pub fn put(&mut self, offset: u64, entry: &[u8]) {
        if let Some(postings) = &self.postings {
            postings.with(|postings| postings.put(offset, entry));
        }
        let anything = Filter { streams: Vec::new(), slots: u64::MAX, ..Filter::default() };
        let summary = Filter::of_entry(entry).unwrap_or(anything);
        if summary.slots == 0 || offset < self.start {
            return;
        }
        // An entry that replaces another is found under both, since false positives are harmless.
        let place = self.place_of(offset);
        match self.entries.get_mut(place) {
            Some((at, slots)) if *at == offset => *slots |= summary.slots,
            _ => self.entries.insert(place, (offset, summary.slots)),
        }
        for key in summary.entry_keys() {
            if insert_sorted(&mut self.keys, (offset, key)) {
                insert_sorted(self.offsets.entry(key).or_default(), offset);
            }
        }
        while self.keys.len() > self.keys_max {
            self.forget_oldest();
        }
    }

    /// Returns the first `most` offsets in `[start, end)` whose entries match a filter.
    pub fn matching(&self, only: &Filter, start: u64, end: u64, most: usize) -> Vec<u64> {
        let mut found = BTreeSet::new();
        for offsets in only.reader_keys().filter_map(|key| self.offsets.get(&key)) {
            let later = offsets.range(offsets.partition_point(|at| *at < start)..).copied();
            let inside = later.take_while(|at| *at < end);
            found.extend(inside.filter(|at| self.slots_of(*at) & only.slots != 0).take(most));
        }
        found.into_iter().take(most).collect()
    }

    /// Records the streams that the token of an open offset names.
    pub fn put_token(&mut self, offset: u64, streams: Vec<u32>) {
        if self.tokens.len() >= TOKENS_MAX {
            self.tokens.clear();
        }
        self.tokens.insert(offset, streams);
    }

    /// Returns the streams of an offset's token, if they are known.
    pub fn token_streams(&self, offset: u64) -> Option<&Vec<u32>> {
        self.tokens.get(&offset)
    }

    /// Forgets the tokens of the offsets below `end`.
    pub fn forget_tokens_below(&mut self, end: u64) {
        self.tokens = self.tokens.split_off(&end);
    }

    /// Rule `pass-only-named`: returns true if an offset's token cannot match a filter.
    pub fn may_pass(&self, only: &Filter, offset: u64) -> bool {
        let is_wanted = |stream| only.streams.is_empty() || only.streams.contains(stream);
        self.tokens.get(&offset).is_some_and(|streams| !streams.iter().any(is_wanted))
    }

    /// Like `OffsetIndex::stored_until`, but continues after the offsets that a filter may pass.
    pub fn passable_until(
        &self,
        index: &OffsetIndex,
        only: &Filter,
        start: u64,
        end: u64,
        step: usize,
    ) -> u64 {
        let mut at = index.stored_until(start, end, step);
        while at < end && self.may_pass(only, at) {
            at = index.stored_until(at + step as u64, end, step);
        }
        at
    }

    /// Registers a request to be woken by entries that match a filter, and by any value at
    /// `offset`.
    pub fn watch(&mut self, request: Request, only: Filter, offset: Option<u64>) {
        self.unwatch(request);
        self.by_key.extend(only.reader_keys().map(|key| ((key, request), only.slots)));
        self.by_offset.extend(offset.map(|offset| (offset, request)));
        self.watches.insert(request, (only, offset));
    }

    /// Unregisters a request, if it is registered.
    pub fn unwatch(&mut self, request: Request) {
        let Some((only, offset)) = self.watches.remove(&request) else { return };
        self.woken.remove(&request);
        for key in only.reader_keys() {
            self.by_key.remove(&(key, request));
        }
        if let Some(offset) = offset {
            self.by_offset.remove(&(offset, request));
        }
    }

    /// Wakes the requests that match values in `[start, end)`.
    pub fn wake(&mut self, start: u64, end: u64) {
        if self.watches.is_empty() || end <= start {
            return;
        }
        let least = Request::default();
        self.woken.extend(self.by_offset.range((start, least)..(end, least)).map(|each| each.1));
        let later = self.keys.range(self.keys.partition_point(|each| each.0 < start)..);
        for &(offset, key) in later.take_while(|each| each.0 < end) {
            let slots = self.slots_of(offset);
            let readers = self.by_key.range((key, least)..(key + 1, least));
            for ((_, request), wanted) in readers {
                if wanted & slots != 0 && self.may_have_key(&self.watches[request].0, offset) {
                    self.woken.insert(*request);
                }
            }
        }
    }

    fn may_have_key(&self, only: &Filter, offset: u64) -> bool {
        let Some(postings) = self.postings.as_ref().filter(|_| !only.keys.is_empty()) else {
            return true;
        };
        let terms = filter_terms(only);
        postings.with(|all| offset < all.start || all.last(&terms, offset, offset + 1).is_some())
    }

    /// Returns the filter of a registered request.
    pub fn filter_of(&self, request: &Request) -> Option<Filter> {
        self.watches.get(request).map(|(only, _)| only.clone())
    }

    /// Returns the requests that were woken since the last call, ascending.
    pub fn take_woken(&mut self) -> Vec<Request> {
        std::mem::take(&mut self.woken).into_iter().collect()
    }

    fn place_of(&self, offset: u64) -> usize {
        self.entries.partition_point(|each| each.0 < offset)
    }

    /// Returns the slots of an offset that is in the index.
    fn slots_of(&self, offset: u64) -> u64 {
        self.entries[self.place_of(offset)].1
    }

    fn forget_oldest(&mut self) {
        let last = self.entries.len() / FORGET_SHARE;
        self.start = self.entries[last].0 + 1;
        self.entries.drain(..=last);
        let count = self.keys.partition_point(|each| each.0 < self.start);
        for (_, key) in self.keys.drain(..count) {
            let offsets = self.offsets.get_mut(&key).expect("an indexed key has offsets");
            offsets.pop_front();
            if offsets.is_empty() {
                self.offsets.remove(&key);
            } else if offsets.len() < offsets.capacity() / 4 {
                offsets.shrink_to(2 * offsets.len());
            }
        }
    }
}

/// Inserts an item into a sorted queue. Returns false if it is there already.
fn insert_sorted<T: Ord>(queue: &mut VecDeque<T>, item: T) -> bool {
    if queue.back().is_none_or(|last| *last < item) {
        queue.push_back(item);
        return true;
    }
    queue.binary_search(&item).map_err(|place| queue.insert(place, item)).is_err()
}
