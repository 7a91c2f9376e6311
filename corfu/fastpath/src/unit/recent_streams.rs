//! Where the recent entries of each stream are, and who waits for the next one. The twin of
//! `RecentStreams` in `storage_units/memory.py`, and of `streams_in` in `corfu/filters.py`.

use std::collections::{BTreeMap, BTreeSet};

use crate::link::frame::{Fields, Request};

/// The key of entries that do not tell their streams.
const UNLISTED: u64 = 1 << 32;

/// The key of all entries of streams.
const EVERY: u64 = UNLISTED + 1;

/// When there are too many, one in so many is forgotten.
const FORGET_SHARE: usize = 64;

const ENTRY_HEAD_BYTES: usize = 20;
const SUMMARY_BYTES: usize = 12;
const RUN_BYTES: usize = 8;
const RUNS_MAX: usize = 64;

/// So few bytes of records are never left out.
const KEPT_BYTES_MAX: usize = 1024;

/// Stands for the codec in an entry without its records.
const LEFT_OUT: u8 = 255;

/// Streams and slots.
#[derive(Clone, Debug)]
pub struct Filter {
    /// None at all stand for any stream.
    pub streams: Vec<u32>,
    /// A bit for each 16 neighbouring slots.
    pub slots: u64,
    /// Only entries of these streams are needed whole; none: all are.
    pub whole: Option<Vec<u32>>,
}

impl Filter {
    /// Returns the head of an entry, if that will do: `head_of` in `corfu/entry.py`.
    pub fn head_of(&self, entry: &[u8]) -> Option<Vec<u8>> {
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

    /// Returns what an entry says of its records; none if that cannot be read.
    fn of_entry(entry: &[u8]) -> Option<Self> {
        let (head, rest) = entry.split_at_checked(ENTRY_HEAD_BYTES)?;
        if head[0] != 1 || rest.is_empty() {
            return None;
        }
        let headers = &rest[..rest.len().min(Fields(&head[4..]).u16().into())];
        if headers.is_empty() {
            return Some(Self { streams: Vec::new(), slots: 0, whole: None });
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
        Some(Self { streams: runs.collect::<Option<_>>()?, slots, whole: None })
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

/// Finds what a filter passes, and whom an entry concerns, without a look at the others.
///
/// It knows what was stored, not what became of it: an entry may be tentative, damaged or gone.
#[derive(Debug, Default)]
pub struct RecentStreams {
    /// It knows every entry of a stream at or above this offset.
    pub start: u64,
    keys_max: usize,
    /// Keys and slots, by offset.
    entries: BTreeMap<u64, (Vec<u64>, u64)>,
    /// Key and offset.
    offsets: BTreeSet<(u64, u64)>,
    watches: BTreeMap<Request, (Filter, Option<u64>)>,
    by_key: BTreeMap<(u64, Request), u64>,
    by_offset: BTreeSet<(u64, Request)>,
    woken: BTreeSet<Request>,
}

impl RecentStreams {
    /// Makes one that is told of all entries from an offset on.
    pub fn new(start: u64, keys_max: usize) -> Self {
        Self { start, keys_max, ..Self::default() }
    }

    /// Notes an entry that is being stored; those at the lowest offsets give way.
    pub fn put(&mut self, offset: u64, entry: &[u8]) {
        let anything = Filter { streams: Vec::new(), slots: u64::MAX, whole: None };
        let summary = Filter::of_entry(entry).unwrap_or(anything);
        if summary.slots == 0 || offset < self.start {
            return;
        }
        // One that takes another's place is found as both: too much does no harm.
        let (keys, slots) = self.entries.entry(offset).or_default();
        *slots |= summary.slots;
        keys.extend(summary.entry_keys().filter(|key| self.offsets.insert((*key, offset))));
        while self.offsets.len() > self.keys_max {
            self.forget_oldest();
        }
    }

    /// Returns the first `most` offsets in `[start, end)` whose entries pass a filter.
    pub fn matching(&self, only: &Filter, start: u64, end: u64, most: usize) -> Vec<u64> {
        let mut found = BTreeSet::new();
        for key in only.reader_keys() {
            let under = self.offsets.range((key, start)..(key, end.max(start))).map(|each| each.1);
            found.extend(under.filter(|at| self.entries[at].1 & only.slots != 0).take(most));
        }
        found.into_iter().take(most).collect()
    }

    /// Has a request woken by entries that pass a filter, and by any value at `offset`.
    pub fn watch(&mut self, request: Request, only: Filter, offset: Option<u64>) {
        self.unwatch(request);
        self.by_key.extend(only.reader_keys().map(|key| ((key, request), only.slots)));
        self.by_offset.extend(offset.map(|offset| (offset, request)));
        self.watches.insert(request, (only, offset));
    }

    /// Forgets a request, if it is here.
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

    /// Wakes the requests that values in `[start, end)` concern.
    pub fn wake(&mut self, start: u64, end: u64) {
        if self.watches.is_empty() || end <= start {
            return;
        }
        let least = Request::default();
        self.woken.extend(self.by_offset.range((start, least)..(end, least)).map(|each| each.1));
        for (_, (keys, slots)) in self.entries.range(start..end) {
            for &key in keys {
                let readers = self.by_key.range((key, least)..(key + 1, least));
                let concerned = readers.filter(|(_, wanted)| *wanted & slots != 0);
                self.woken.extend(concerned.map(|((_, request), _)| *request));
            }
        }
    }

    /// Returns what a request waits for, if it is here.
    pub fn filter_of(&self, request: &Request) -> Option<Filter> {
        self.watches.get(request).map(|(only, _)| only.clone())
    }

    /// Returns the requests that are woken, and leaves them so.
    pub fn woken(&self) -> Vec<Request> {
        self.woken.iter().copied().collect()
    }

    /// Tells whether `take_woken` has any.
    pub fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Returns the requests that were woken since the last call, ascending.
    pub fn take_woken(&mut self) -> Vec<Request> {
        std::mem::take(&mut self.woken).into_iter().collect()
    }

    fn forget_oldest(&mut self) {
        for _ in 0..=self.entries.len() / FORGET_SHARE {
            let (offset, (keys, _)) =
                self.entries.pop_first().expect("an overfull table is not empty");
            self.start = offset + 1;
            for key in keys {
                self.offsets.remove(&(key, offset));
            }
        }
    }
}
