//! The queue of calls, and their packing into entries. Mirrors `corfu/client/appends/packing.py` and
//! `encode_entry` in `corfu/formats/entry.py`.
//!
//! `C` identifies the caller that waits for a call's result.

use std::collections::{BTreeMap, VecDeque};
use std::iter::once;

use bytes::Bytes;

use crate::labels::{Label, Labels, Stream, frame_bytes, slot_of};
use crate::link::frame::Fields;
use crate::link::gather::{Piece, SHARED_BYTES_MIN};
use crate::link::token_messages::Condition;
use crate::prefetch;
use crate::token_streams::{TokenStreams, streams_of_entry};

/// Size of an entry's fixed header.
pub const ENTRY_HEAD_BYTES: usize = 20;

const HEADERS_BYTES_MAX: usize = u16::MAX as usize;
const LENGTH_BYTES: usize = 4;
const FORMAT_VERSION: u8 = 1;

/// A submitted record may share the deadline of a call that expires up to this much earlier.
const SHARED_DEADLINE_S: f64 = 0.05;

/// Maps the local number of a stream to its id and shape, or to None while the id is unknown.
pub type Streams<'a> = &'a mut dyn FnMut(u32) -> Option<Stream>;

/// The space that some records need in an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntrySize {
    packed: usize,
    label_bytes: usize,
    count: usize,
    runs: usize,
    columns: u8,
    /// The stream of the last record.
    stream: u32,
}

impl EntrySize {
    /// Returns the size with one more record.
    #[inline]
    pub fn with(self, record: &[u8], label: Option<&Label<'_>>) -> Self {
        let (stream, columns, bytes) =
            label.map_or((0, 0, 0), |label| (label.stream, label.columns(), label.bytes()));
        let runs = usize::from(stream != self.stream || self.count == 0);
        let packed = LENGTH_BYTES + record.len() + bytes;
        self.join(Self { packed, label_bytes: bytes, count: 1, runs, columns, stream })
    }

    /// Returns true if the records fit in an entry of `bytes_max`, and their labels in its headers.
    #[inline]
    pub fn fits(self, bytes_max: usize) -> bool {
        let frame = frame_bytes(self.columns, self.count, self.runs);
        ENTRY_HEAD_BYTES + self.packed + frame <= bytes_max
            && self.label_bytes + frame <= HEADERS_BYTES_MAX
    }

    /// Returns an upper bound of the size of an entry with these records.
    pub fn entry_bytes(self) -> usize {
        ENTRY_HEAD_BYTES + self.packed + frame_bytes(self.columns, self.count, self.runs)
    }

    #[inline]
    fn join(self, other: Self) -> Self {
        Self {
            packed: self.packed + other.packed,
            label_bytes: self.label_bytes + other.label_bytes,
            count: self.count + other.count,
            runs: self.runs + other.runs,
            columns: self.columns | other.columns,
            stream: other.stream,
        }
    }

    /// Returns the stream of the records, or None if they have none or several.
    fn only_stream(self) -> Option<u32> {
        (self.runs == 1 && self.stream != 0).then_some(self.stream)
    }
}

/// Records in the layout of an entry: all lengths, then all data.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Records {
    lengths: Vec<u8>,
    /// The data that precedes `data` and is never copied. Each piece holds whole records.
    shared: Vec<Bytes>,
    data: Vec<u8>,
    /// The labels up to the last record that belongs to a stream.
    labels: Labels,
    size: EntrySize,
}

impl Records {
    /// Returns the placeholder for `packed` bytes of records that stay in Python. Its call keeps
    /// their place in the queue, and is handed over when it reaches the front.
    pub fn placeholder(packed: usize) -> Self {
        Self { size: EntrySize { packed, ..EntrySize::default() }, ..Self::default() }
    }

    /// Returns one record, without copying it.
    pub fn shared(record: Bytes, label: Option<&Label<'_>>) -> Self {
        assert!(!record.is_empty());
        let mut records = Self::default();
        records.push_fields(record.len(), label, records.size.with(&record, label));
        Self { shared: vec![record], ..records }
    }

    /// Returns true if this is the result of `placeholder`.
    pub fn is_placeholder(&self) -> bool {
        self.count() == 0
    }

    /// Returns the space that the records need in an entry.
    pub fn size(&self) -> EntrySize {
        self.size
    }

    /// Returns the stream of the last record, or 0 if it has none.
    pub fn last_stream(&self) -> u32 {
        self.size.stream
    }

    /// Returns a copy without the records at `indexes`, which are sorted.
    pub fn without(&self, indexes: &[usize]) -> Self {
        let mut kept = Self::default();
        for (index, (record, label)) in self.labelled().enumerate() {
            if indexes.binary_search(&index).is_err() {
                kept.push(record, (label.stream != 0).then_some(&label));
            }
        }
        kept
    }

    /// Returns true if the records can be packed: they are here, and their streams have ids.
    fn is_ready(&self, streams: Streams<'_>) -> bool {
        match self.size.runs {
            0 => false,
            1 => streams(self.size.stream).is_some(),
            _ => self.labels.streams().all(|stream| streams(stream).is_some()),
        }
    }

    /// Appends a record. It has a label if it belongs to a stream.
    pub fn push(&mut self, record: &[u8], label: Option<&Label<'_>>) {
        self.push_counted(record, label, self.size.with(record, label));
    }

    #[inline]
    fn push_counted(&mut self, record: &[u8], label: Option<&Label<'_>>, size: EntrySize) {
        self.push_fields(record.len(), label, size);
        self.data.extend_from_slice(record);
        prefetch::after(&self.data[self.data.len() - record.len()..]);
    }

    #[inline]
    fn push_fields(&mut self, length: usize, label: Option<&Label<'_>>, size: EntrySize) {
        if let Some(label) = label {
            self.labels.fill(self.count());
            self.labels.push(label);
        }
        self.size = size;
        self.lengths.extend_from_slice(&(length as u32).to_be_bytes());
    }

    fn share_data(&mut self) {
        if !self.data.is_empty() {
            self.shared.push(std::mem::take(&mut self.data).into());
        }
    }

    /// Returns the number of records.
    pub fn count(&self) -> usize {
        self.size.count
    }

    /// Returns the total size of the records' data.
    pub fn bytes(&self) -> usize {
        self.pieces().map(|piece| piece.len()).sum()
    }

    fn pieces(&self) -> impl Iterator<Item = Piece<'_>> {
        self.shared.iter().map(Piece::from).chain([self.data[..].into()])
    }

    /// Returns the space that the records need in an entry, including keys and headers.
    pub fn packed(&self) -> usize {
        self.size.packed
    }

    /// Iterates over the records in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let (mut lengths, mut rest) = (Fields(&self.lengths), &[][..]);
        let mut pieces = self.shared.iter().map(|piece| &piece[..]);
        (0..self.count()).map(move |_| {
            let length = lengths.u32() as usize;
            if length > 0 && rest.is_empty() {
                rest = pieces.next().unwrap_or(&self.data);
            }
            let (record, after) = rest.split_at(length);
            rest = after;
            record
        })
    }

    /// Iterates over the records with their labels.
    pub fn labelled(&self) -> impl Iterator<Item = (&[u8], Label<'_>)> {
        self.iter().zip(self.labels.iter().chain(std::iter::repeat(Label::default())))
    }

    fn reserve_as(&mut self, others: &Records) {
        self.lengths.reserve(others.lengths.len());
        self.data.reserve(others.data.len());
        self.labels.reserve_as(&others.labels);
    }

    fn extend(&mut self, others: &Records) {
        if others.size.columns != 0 {
            self.labels.fill(self.count());
            self.labels.extend(&others.labels);
        }
        self.size = self.size.join(others.size);
        self.lengths.extend_from_slice(&others.lengths);
        if !others.shared.is_empty() {
            self.share_data();
            self.shared.extend_from_slice(&others.shared);
        }
        self.data.extend_from_slice(&others.data);
    }
}

/// Records that were submitted together and must stay together in one entry.
#[derive(Debug, PartialEq)]
pub struct Call<C> {
    /// The caller that waits for the result.
    pub caller: C,
    /// When the call times out.
    pub deadline: f64,
    /// True if further submitted records may join this call while it is queued.
    pub collecting: bool,
    /// The records.
    pub records: Records,
}

/// A call whose records have been packed into an entry.
#[derive(Debug, PartialEq)]
pub struct Packed<C> {
    /// The caller that waits for the result.
    pub caller: C,
    /// When the call times out.
    pub deadline: f64,
    /// The number of the entry's records that belong to this call.
    pub count: usize,
}

/// A complete entry. No record is ever added: rule `complete-before-token`.
#[derive(Debug, PartialEq)]
pub struct Entry<C> {
    /// The unique entry id.
    pub id: [u8; 16],
    /// Its number in the order of the queue's entries; 0 if it has bypassed the queue.
    pub serial: u64,
    /// The calls that it contains, in order.
    pub calls: Vec<Packed<C>>,
    /// The total size of the records' data, before compression.
    pub record_bytes: usize,
    /// The records of all calls; none if the entry came from `ready`.
    pub records: Records,
    /// What the leader must check for the entry's token, if anything.
    pub condition: Option<Condition<Vec<u8>>>,
    /// The streams that its token must name.
    pub streams: TokenStreams,
    encoding: Encoding,
}

/// The bytes of an entry.
#[derive(Debug, PartialEq)]
enum Encoding {
    /// The fixed header and the entry headers, which the entry's `records` follow.
    Head(Vec<u8>),
    /// All bytes.
    Whole(Bytes),
}

impl<C> Entry<C> {
    /// Packs the result of `Queue::take` into an entry.
    pub fn new(calls: Vec<Call<C>>, id: [u8; 16], timestamp_us: u64, streams: Streams<'_>) -> Self {
        let mut packed = Vec::with_capacity(calls.len());
        let mut records = Records::default();
        for call in calls {
            let count = call.records.count();
            packed.push(Packed { caller: call.caller, deadline: call.deadline, count });
            if records.count() == 0 {
                records = call.records;
            } else {
                records.extend(&call.records);
            }
        }
        assert!(records.count() > 0);
        let mut head = vec![0; ENTRY_HEAD_BYTES];
        head[0] = FORMAT_VERSION;
        head[8..12].copy_from_slice(&(records.count() as u32).to_be_bytes());
        head[12..].copy_from_slice(&timestamp_us.to_be_bytes());
        let EntrySize { columns, count, runs, label_bytes, .. } = records.size;
        if columns != 0 {
            head.reserve(label_bytes + frame_bytes(columns, count, runs));
            records.labels.fill(count);
            let known = |stream| streams(stream).expect("`take` has found the stream's id");
            records.labels.encode(columns, slot_of(&id), timestamp_us as i64, known, &mut head);
            let length = u16::try_from(head.len() - ENTRY_HEAD_BYTES).expect("the labels fit");
            head[4..6].copy_from_slice(&length.to_be_bytes());
        }
        let record_bytes = records.bytes();
        if records.data.len() >= SHARED_BYTES_MIN {
            records.share_data();
        }
        Self {
            id,
            serial: 0,
            calls: packed,
            record_bytes,
            records,
            condition: None,
            streams: streams_of_entry(&head),
            encoding: Encoding::Head(head),
        }
    }

    /// Wraps an entry that is already encoded, as the only `call`.
    pub fn ready(body: Bytes, id: [u8; 16], call: Packed<C>, record_bytes: usize) -> Self {
        let streams = streams_of_entry(&body);
        let (records, encoding) = (Records::default(), Encoding::Whole(body));
        let calls = vec![call];
        Self { id, serial: 0, calls, record_bytes, records, condition: None, streams, encoding }
    }

    /// Replaces the entry's bytes with their compressed form. It must not have been sent, because
    /// one id must never have two digests.
    pub fn set_compressed(&mut self, body: Bytes) {
        self.encoding = Encoding::Whole(body);
    }

    /// Returns the earliest deadline of the entry's calls.
    pub fn deadline(&self) -> f64 {
        self.calls.iter().map(|call| call.deadline).fold(f64::INFINITY, f64::min)
    }

    /// Returns the pieces of the encoded entry, with the owners of those that need not be copied.
    pub fn pieces(&self) -> impl Iterator<Item = Piece<'_>> {
        let (first, records) = match &self.encoding {
            Encoding::Head(head) => (Piece::from(&head[..]), Some(&self.records)),
            Encoding::Whole(body) => (Piece::from(body), None),
        };
        let rest =
            records.into_iter().flat_map(|it| once(it.lengths[..].into()).chain(it.pieces()));
        once(first).chain(rest)
    }

    /// Returns the size of the encoded entry.
    pub fn size(&self) -> usize {
        self.pieces().map(|piece| piece.len()).sum()
    }
}

/// The calls that are not in an entry yet, in order.
///
/// While more than one entry's worth is queued, a call of one stream may overtake calls of other
/// streams. It never overtakes a call of its own stream, of no stream or of several streams.
#[derive(Debug)]
pub struct Queue<C> {
    calls: VecDeque<Call<C>>,
    packed: usize,
    /// A lower bound for the deadlines of all calls.
    deadline: f64,
    ordered: bool,
    /// The number of leading calls that are already sorted. Each call is sorted only once, so none
    /// can be overtaken forever.
    sorted: usize,
    /// The number of calls that have left the front. A call's place is this plus its index.
    popped: usize,
    /// For each stream, the place of its last call, if a record may overtake all calls after that.
    last_places: BTreeMap<u32, usize>,
    /// The size of the call that `take` returned last.
    taken_bytes: usize,
}

impl<C> Queue<C> {
    /// Creates an empty queue. If `ordered` is true, no call overtakes another.
    pub fn new(ordered: bool) -> Self {
        Self {
            calls: VecDeque::new(),
            packed: 0,
            deadline: f64::INFINITY,
            ordered,
            sorted: 0,
            popped: 0,
            last_places: BTreeMap::new(),
            taken_bytes: 0,
        }
    }

    /// Returns the space that the queued records need in entries.
    pub fn packed(&self) -> usize {
        self.packed
    }

    /// Returns the space that the first call needs in an entry, or 0 if there is none.
    pub fn first_packed(&self) -> usize {
        self.calls.front().map_or(0, |call| call.records.packed())
    }

    /// Returns the size of an entry that holds only the last call, or 0 if there is none.
    #[inline]
    pub fn last_entry_bytes(&self) -> usize {
        self.calls.back().map_or(0, |call| call.records.size.entry_bytes())
    }

    /// Returns the number of queued calls.
    pub fn calls(&self) -> usize {
        self.calls.len()
    }

    /// Returns the callers of the queued calls.
    pub fn callers(&self) -> impl Iterator<Item = &C> {
        self.calls.iter().map(|call| &call.caller)
    }

    /// Returns true if nothing is queued.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Returns when to call `take_expired` next; infinity if the queue is empty.
    pub fn deadline(&self) -> f64 {
        if self.calls.is_empty() { f64::INFINITY } else { self.deadline }
    }

    /// Removes and returns the calls up to the last one that has expired, in order.
    pub fn take_expired(&mut self, now: f64) -> Vec<Call<C>> {
        if self.deadline() > now {
            return Vec::new();
        }
        let last = self.calls.iter().rposition(|call| call.deadline <= now);
        let taken = (0..last.map_or(0, |last| last + 1)).filter_map(|_| self.pop()).collect();
        // The bound may come from a call that is no longer queued.
        self.deadline = self.calls.iter().map(|call| call.deadline).fold(f64::INFINITY, f64::min);
        taken
    }

    /// Removes and returns the first call if it is a placeholder.
    pub fn take_placeholder(&mut self) -> Option<Call<C>> {
        if self.calls.front()?.records.is_placeholder() { self.pop() } else { None }
    }

    /// Appends a call to the queue.
    pub fn put(&mut self, mut call: Call<C>) {
        if call.collecting {
            // It will grow to about the previous call's size, and reserving avoids repeated copies.
            match self.calls.back() {
                Some(last) => call.records.reserve_as(&last.records),
                None => call.records.data.reserve(self.taken_bytes),
            }
        }
        self.packed += call.records.packed();
        self.deadline = self.deadline().min(call.deadline);
        match call.records.size.only_stream() {
            Some(stream) => drop(self.last_places.insert(stream, self.popped + self.calls.len())),
            None => self.last_places.clear(),
        }
        self.calls.push_back(call);
    }

    /// Adds a record to a collecting call. Returns that call's caller and the record's index in it,
    /// or None if no call can accept the record.
    ///
    /// The candidate is the last call that the record may not overtake. It must have room, nearly
    /// the same deadline and, if calls may be reordered, the same stream. So must it if the record's
    /// stream has no id yet (`has_id`): a stream that cannot be created fails whole calls.
    #[inline]
    pub fn submit(
        &mut self,
        record: &[u8],
        label: Option<&Label<'_>>,
        has_id: bool,
        deadline: f64,
        bytes_target: usize,
    ) -> Option<(&C, usize)> {
        let mut index = self.calls.len().checked_sub(1)?;
        if let Some(label) = label.filter(|_| !(self.ordered && has_id))
            && self.calls[index].records.size.only_stream() != Some(label.stream)
        {
            let place = self.last_places.get(&label.stream).filter(|_| self.sorts(bytes_target))?;
            index = place.checked_sub(self.popped)?;
        }
        let call = &mut self.calls[index];
        let (before, after) = (call.records.size, call.records.size.with(record, label));
        let accepts = call.collecting
            && (before.columns != 0) == label.is_some()
            && (0.0..=SHARED_DEADLINE_S).contains(&(deadline - call.deadline))
            && after.fits(bytes_target);
        if !accepts {
            return None;
        }
        self.packed += after.packed - before.packed;
        call.records.push_counted(record, label, after);
        Some((&call.caller, before.count))
    }

    fn sorts(&self, bytes_target: usize) -> bool {
        !self.ordered && self.packed > bytes_target
    }

    /// Groups the calls of each stream at the position of the stream's first call.
    fn sort(&mut self) {
        let calls = self.calls.make_contiguous();
        for segment in calls.split_mut(|call| call.records.size.only_stream().is_none()) {
            let mut firsts = BTreeMap::new();
            for (place, call) in segment.iter().enumerate() {
                firsts.entry(call.records.size.stream).or_insert(place);
            }
            segment.sort_by_cached_key(|call| firsts[&call.records.size.stream]);
        }
        self.sorted = calls.len();
        self.last_places.clear();
    }

    /// Removes and returns the calls of the next entry, in order.
    ///
    /// It takes whole calls up to `bytes_target`. A larger call gets an entry of its own. It stops
    /// at a placeholder and at a call whose stream has no id, so the result may be empty.
    pub fn take(&mut self, bytes_target: usize, streams: Streams<'_>) -> Vec<Call<C>> {
        let mut taken = Vec::new();
        let mut size = EntrySize::default();
        while let Some(next) = self.calls.front().filter(|call| call.records.is_ready(streams)) {
            let next = next.records.size;
            if next.columns != 0 && self.sorted == 0 && self.sorts(bytes_target) {
                self.sort();
            }
            size = size.join(next);
            if !taken.is_empty() && !size.fits(bytes_target) {
                break;
            }
            self.taken_bytes = next.packed.min(bytes_target);
            taken.extend(self.pop());
        }
        taken
    }

    /// Removes and returns all calls, in order.
    pub fn take_all(&mut self) -> VecDeque<Call<C>> {
        (self.packed, self.sorted) = (0, 0);
        self.last_places.clear();
        std::mem::take(&mut self.calls)
    }

    /// Removes and returns the first call whose caller `matches` accepts.
    pub fn withdraw(&mut self, matches: impl Fn(&C) -> bool) -> Option<Call<C>> {
        let place = self.calls.iter().position(|call| matches(&call.caller))?;
        let call = self.calls.remove(place)?;
        self.sorted -= usize::from(place < self.sorted);
        self.last_places.clear();
        self.packed -= call.records.packed();
        Some(call)
    }

    /// Removes the records at `indexes`, which are sorted, from the first call whose caller `matches`
    /// accepts. At least one record must remain. Returns false if there is no such call.
    pub fn remove_records(&mut self, matches: impl Fn(&C) -> bool, indexes: &[usize]) -> bool {
        let Some(call) = self.calls.iter_mut().find(|call| matches(&call.caller)) else {
            return false;
        };
        let kept = call.records.without(indexes);
        assert!(!kept.is_placeholder());
        self.packed = self.packed - call.records.packed() + kept.packed();
        call.records = kept;
        true
    }

    fn pop(&mut self) -> Option<Call<C>> {
        let call = self.calls.pop_front()?;
        self.sorted = self.sorted.saturating_sub(1);
        self.popped += 1;
        self.packed -= call.records.packed();
        Some(call)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Resolves every stream to an id equal to its local number.
    pub fn known(id: u32) -> Option<Stream> {
        Some(Stream { id, ..Stream::default() })
    }

    fn call(caller: char, records: &[&[u8]]) -> Call<char> {
        let mut packed = Records::default();
        records.iter().for_each(|record| packed.push(record, None));
        Call { caller, deadline: 9.0, collecting: false, records: packed }
    }

    fn queue(calls: impl IntoIterator<Item = Call<char>>) -> Queue<char> {
        let mut queue = Queue::new(false);
        calls.into_iter().for_each(|call| queue.put(call));
        queue
    }

    fn bytes_of(entry: &Entry<char>) -> Vec<u8> {
        entry.pieces().flat_map(|piece| piece.to_vec()).collect()
    }

    fn callers(calls: &[Call<char>]) -> String {
        calls.iter().map(|call| call.caller).collect()
    }

    #[test]
    fn long_entry_shares_its_data_and_keeps_its_records() {
        let (long, mut records) = (vec![7; SHARED_BYTES_MIN], Records::default());
        records.push(&long, None);
        records.push(b"x", None);
        let call = Call { caller: 'a', deadline: 1.0, collecting: false, records };
        let entry = Entry::new(vec![call], [1; 16], 0, &mut known);
        assert_eq!(entry.pieces().filter(|piece| piece.is_shared()).count(), 1);
        assert_eq!(entry.records.iter().collect::<Vec<_>>(), [&long[..], b"x"]);
    }

    #[test]
    fn long_records_among_others_are_packed_without_a_copy() {
        let long = [1, 2, 3].map(|byte| Bytes::from(vec![byte; SHARED_BYTES_MIN]));
        let shared = |record: &Bytes| Call {
            records: Records::shared(record.clone(), None),
            ..call('l', &[])
        };
        let short = || call('s', &[b"", b"one", b""]);
        let calls = vec![shared(&long[0]), shared(&long[1]), short(), shared(&long[2]), short()];
        let entry = Entry::new(calls, [1; 16], 0, &mut known);
        let expected = [&long[0][..], &long[1], b"", b"one", b"", &long[2], b"", b"one", b""];
        assert_eq!(entry.records.iter().collect::<Vec<_>>(), expected);
        let copied = Entry::new(vec![call('c', &expected)], [1; 16], 0, &mut known);
        assert_eq!(bytes_of(&entry), bytes_of(&copied));
        assert_eq!((entry.size(), entry.record_bytes), (copied.size(), copied.record_bytes));
        assert!(long.iter().all(|it| entry.pieces().any(|piece| piece.as_ptr() == it.as_ptr())));
    }

    #[test]
    fn entry_has_head_then_lengths_then_records() {
        let entry = Entry::new(
            vec![call('a', &[b"one", b""]), call('b', &[b"two"])],
            [7; 16],
            258,
            &mut known,
        );
        let expected = [
            &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 1, 2][..],
            &[0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 3],
            b"onetwo",
        ];
        assert_eq!(bytes_of(&entry), expected.concat());
        assert_eq!(entry.size(), expected.concat().len());
        assert_eq!(entry.records.iter().collect::<Vec<_>>(), [&b"one"[..], b"", b"two"]);
        assert_eq!(entry.calls.iter().map(|call| call.count).collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn whole_calls_go_together_up_to_the_target_and_a_larger_one_alone() {
        let big = [0; 500];
        let small = [0; 30];
        let calls = [("a", &small[..]), ("b", &small), ("c", &big), ("d", &small), ("e", &big)];
        let mut queue =
            queue(calls.map(|(name, record)| call(name.chars().next().unwrap(), &[record])));
        let all = queue.packed();
        let taken: Vec<_> = std::iter::from_fn(|| Some(queue.take(100, &mut known)))
            .take_while(|calls| !calls.is_empty())
            .map(|calls| callers(&calls))
            .collect();
        assert_eq!(taken, ["ab", "c", "d", "e"]);
        assert_eq!((all, queue.packed()), (5 * 4 + 3 * 30 + 2 * 500, 0));
    }

    #[test]
    fn only_the_last_call_collects_while_it_has_room_and_about_the_same_deadline() {
        let collecting = || Call { collecting: true, ..call('a', &[]) };
        let mut queue = queue([collecting()]);
        assert_eq!(queue.submit(b"1", None, true, 9.0, 100), Some((&'a', 0)));
        assert_eq!(queue.submit(b"2", None, true, 9.04, 100), Some((&'a', 1)));
        assert_eq!(queue.submit(b"sooner", None, true, 8.9, 100), None);
        assert_eq!(queue.submit(b"much later", None, true, 9.1, 100), None);
        assert_eq!(queue.submit(&[0; 67], None, true, 9.0, 100), None);
        assert_eq!(queue.submit(&[0; 66], None, true, 9.0, 100), Some((&'a', 2)));
        assert_eq!(queue.packed(), 3 * 4 + 1 + 1 + 66);
        queue.put(call('b', &[b"3"]));
        assert_eq!(queue.submit(b"4", None, true, 9.0, 1000), None);
    }

    #[test]
    fn call_whose_stream_has_no_id_blocks_the_queue() {
        let mut labelled = call('b', &[b"1"]);
        labelled.records.push(b"2", Some(&Label { stream: 4, ..Label::default() }));
        let mut queue = queue([call('a', &[b"0"]), labelled, call('c', &[b"3"])]);
        let mut others = |stream| known(stream).filter(|_| stream != 4);
        assert_eq!(callers(&queue.take(1000, &mut others)), "a");
        assert_eq!(callers(&queue.take(1000, &mut others)), "");
        assert_eq!(callers(&queue.take(1000, &mut known)), "bc");
    }

    #[test]
    fn expired_call_takes_only_earlier_calls_with_it() {
        let early = Call { deadline: 3.0, ..call('b', &[b"1"]) };
        let mut queue = queue([call('a', &[b"1"]), early, call('c', &[b"1"])]);
        assert_eq!(callers(&queue.take_expired(2.9)), "");
        assert_eq!(callers(&queue.take_expired(3.0)), "ab");
        assert_eq!((queue.calls(), queue.deadline()), (1, 9.0));
    }

    #[test]
    fn withdrawn_call_leaves_the_others_in_order() {
        let mut queue = queue(['a', 'b', 'c'].map(|name| call(name, &[b"12"])));
        assert_eq!(queue.withdraw(|caller| *caller == 'b'), Some(call('b', &[b"12"])));
        assert_eq!(queue.withdraw(|caller| *caller == 'b'), None);
        assert_eq!(queue.packed(), 12);
        assert_eq!(callers(&queue.take(100, &mut known)), "ac");
    }
}
