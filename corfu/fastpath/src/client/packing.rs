//! The queue of calls, and their packing into entries. Mirrors `corfu/client/packing.py` and
//! `encode_entry` in `corfu/entry.py`.
//!
//! `C` identifies the caller that waits for a call's result.

use std::collections::{BTreeMap, VecDeque};

use crate::labels::{Label, Labels, frame_bytes, slot_of};
use crate::link::frame::Fields;

/// Size of an entry's fixed header.
pub const ENTRY_HEAD_BYTES: usize = 20;

const LENGTH_BYTES: usize = 4;
const FORMAT_VERSION: u8 = 1;

/// A submitted record may share the deadline of a call that expires up to this much earlier.
const SHARED_DEADLINE_S: f64 = 0.05;

/// Number of recent calls that a submitted record searches for one of its own stream.
const LOOK_BACK_CALLS: usize = 16;

/// The space that some records need in an entry. Entries on the fast path are too small to exceed
/// the size limit of entry headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntrySize {
    packed: usize,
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
        self.join(Self { packed, count: 1, runs, columns, stream })
    }

    /// Returns an upper bound for the size of an entry with these records.
    pub fn entry_bytes(self) -> usize {
        ENTRY_HEAD_BYTES + self.packed + frame_bytes(self.columns, self.count, self.runs)
    }

    fn join(self, other: Self) -> Self {
        Self {
            packed: self.packed + other.packed,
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
    data: Vec<u8>,
    /// The labels up to the last record that belongs to a stream.
    labels: Labels,
    size: EntrySize,
}

impl Records {
    /// Appends a record. It has a label if it belongs to a stream.
    pub fn push(&mut self, record: &[u8], label: Option<&Label<'_>>) {
        self.push_counted(record, label, self.size.with(record, label));
    }

    #[inline]
    fn push_counted(&mut self, record: &[u8], label: Option<&Label<'_>>, size: EntrySize) {
        if let Some(label) = label {
            self.labels.fill(self.count());
            self.labels.push(label);
        }
        self.size = size;
        self.lengths.extend_from_slice(&(record.len() as u32).to_be_bytes());
        self.data.extend_from_slice(record);
    }

    /// Returns the number of records.
    pub fn count(&self) -> usize {
        self.size.count
    }

    /// Returns the total size of the records' data.
    pub fn bytes(&self) -> usize {
        self.data.len()
    }

    /// Returns the space that the records need in an entry, including keys and headers.
    pub fn packed(&self) -> usize {
        self.size.packed
    }

    /// Iterates over the records in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let (mut lengths, mut rest) = (Fields(&self.lengths), &self.data[..]);
        (0..self.count()).map(move |_| {
            let (record, after) = rest.split_at(lengths.u32() as usize);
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
    /// The calls that it contains, in order.
    pub calls: Vec<Packed<C>>,
    /// The fixed header (format, record count, timestamp), followed by the entry headers.
    pub head: Vec<u8>,
    /// The records of all calls.
    pub records: Records,
}

impl<C> Entry<C> {
    /// Packs one or more calls into an entry.
    pub fn new(calls: Vec<Call<C>>, id: [u8; 16], timestamp_us: u64) -> Self {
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
        if records.size.columns != 0 {
            head.reserve(records.size.entry_bytes() - records.lengths.len() - records.bytes());
            records.labels.fill(records.count());
            records.labels.encode(
                records.size.columns,
                slot_of(&id),
                timestamp_us as i64,
                &mut head,
            );
            let length = u16::try_from(head.len() - ENTRY_HEAD_BYTES).expect("at most one burst");
            head[4..6].copy_from_slice(&length.to_be_bytes());
        }
        Self { id, calls: packed, head, records }
    }

    /// Wraps an entry that is already encoded. `places` are its record boundaries, as returned by
    /// `entry::records`.
    pub fn ready(body: &[u8], places: &[u32], id: [u8; 16], caller: C, deadline: f64) -> Self {
        let count = places.len() - 1;
        let (front, data) = body.split_at(places[0] as usize);
        let (head, lengths) = front.split_at(front.len() - LENGTH_BYTES * count);
        let size = EntrySize { packed: lengths.len() + data.len(), count, ..EntrySize::default() };
        let records =
            Records { lengths: lengths.into(), data: data.into(), labels: Labels::default(), size };
        Self { id, calls: vec![Packed { caller, deadline, count }], head: head.into(), records }
    }

    /// Returns the earliest deadline of the entry's calls.
    pub fn deadline(&self) -> f64 {
        self.calls.iter().map(|call| call.deadline).fold(f64::INFINITY, f64::min)
    }

    /// Returns the encoded entry in three parts.
    pub fn parts(&self) -> [&[u8]; 3] {
        [&self.head, &self.records.lengths, &self.records.data]
    }

    /// Returns the size of the encoded entry.
    pub fn size(&self) -> usize {
        self.head.len() + self.records.lengths.len() + self.records.bytes()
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
}

impl<C> Queue<C> {
    /// Creates an empty queue. If `ordered` is true, no call overtakes another.
    pub fn new(ordered: bool) -> Self {
        Self { calls: VecDeque::new(), packed: 0, deadline: f64::INFINITY, ordered, sorted: 0 }
    }

    /// Returns the space that the queued records need in entries.
    pub fn packed(&self) -> usize {
        self.packed
    }

    /// Returns the number of queued calls.
    pub fn calls(&self) -> usize {
        self.calls.len()
    }

    /// Returns true if nothing is queued.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Returns when to call `is_due` next; infinity if the queue is empty.
    pub fn deadline(&self) -> f64 {
        if self.calls.is_empty() { f64::INFINITY } else { self.deadline }
    }

    /// Returns true if a queued call has expired.
    pub fn is_due(&mut self, now: f64) -> bool {
        if self.deadline() > now {
            return false;
        }
        // The bound may come from a call that is no longer queued.
        let deadlines = self.calls.iter().map(|call| call.deadline);
        self.deadline = deadlines.fold(f64::INFINITY, f64::min);
        self.deadline <= now
    }

    /// Appends a call to the queue.
    pub fn put(&mut self, mut call: Call<C>) {
        if call.collecting
            && let Some(last) = self.calls.back()
        {
            // The new call will grow to about the same size, and reserving avoids repeated copies.
            call.records.reserve_as(&last.records);
        }
        self.packed += call.records.packed();
        self.deadline = self.deadline().min(call.deadline);
        self.calls.push_back(call);
    }

    /// Adds a record to a collecting call. Returns that call's caller and the record's index in it,
    /// or None if no call can accept the record.
    ///
    /// The candidate is the last call that the record may not overtake. It must have room, nearly
    /// the same deadline and, if calls may be reordered, the same stream.
    #[inline]
    pub fn submit(
        &mut self,
        record: &[u8],
        label: Option<&Label<'_>>,
        deadline: f64,
        bytes_target: usize,
    ) -> Option<(&C, usize)> {
        let reach = if self.sorts(bytes_target) { LOOK_BACK_CALLS } else { 1 };
        let call = match label {
            Some(label) if !self.ordered => (self.calls.iter_mut().rev().take(reach))
                .take_while(|call| call.records.size.only_stream().is_some())
                .find(|call| call.records.size.stream == label.stream),
            _ => self.calls.back_mut(),
        }?;
        let (before, after) = (call.records.size, call.records.size.with(record, label));
        let accepts = call.collecting
            && (before.columns != 0) == label.is_some()
            && (0.0..=SHARED_DEADLINE_S).contains(&(deadline - call.deadline))
            && after.entry_bytes() <= bytes_target;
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
    }

    /// Removes and returns the calls of the next entry, in order.
    ///
    /// It takes whole calls up to `bytes_target`. A larger call gets an entry of its own.
    pub fn take(&mut self, bytes_target: usize) -> Vec<Call<C>> {
        let mut taken = Vec::new();
        let mut size = EntrySize::default();
        while let Some(next) = self.calls.front().map(|call| call.records.size) {
            if next.columns != 0 && self.sorted == 0 && self.sorts(bytes_target) {
                self.sort();
            }
            size = size.join(next);
            if !taken.is_empty() && size.entry_bytes() > bytes_target {
                break;
            }
            taken.extend(self.pop());
        }
        taken
    }

    /// Removes and returns all calls, in order.
    pub fn take_all(&mut self) -> VecDeque<Call<C>> {
        (self.packed, self.sorted) = (0, 0);
        std::mem::take(&mut self.calls)
    }

    /// Removes and returns the first call whose caller `matches` accepts.
    pub fn withdraw(&mut self, matches: impl Fn(&C) -> bool) -> Option<Call<C>> {
        let place = self.calls.iter().position(|call| matches(&call.caller))?;
        let call = self.calls.remove(place)?;
        self.sorted -= usize::from(place < self.sorted);
        self.packed -= call.records.packed();
        Some(call)
    }

    fn pop(&mut self) -> Option<Call<C>> {
        let call = self.calls.pop_front()?;
        self.sorted = self.sorted.saturating_sub(1);
        self.packed -= call.records.packed();
        Some(call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    fn callers(calls: &[Call<char>]) -> String {
        calls.iter().map(|call| call.caller).collect()
    }

    #[test]
    fn entry_has_head_then_lengths_then_records() {
        let entry = Entry::new(vec![call('a', &[b"one", b""]), call('b', &[b"two"])], [7; 16], 258);
        let expected = [
            &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 1, 2][..],
            &[0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 3],
            b"onetwo",
        ];
        assert_eq!(entry.parts().concat(), expected.concat());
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
        let taken: Vec<_> = std::iter::from_fn(|| Some(queue.take(100)))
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
        assert_eq!(queue.submit(b"1", None, 9.0, 100), Some((&'a', 0)));
        assert_eq!(queue.submit(b"2", None, 9.04, 100), Some((&'a', 1)));
        assert_eq!(queue.submit(b"sooner", None, 8.9, 100), None);
        assert_eq!(queue.submit(b"much later", None, 9.1, 100), None);
        assert_eq!(queue.submit(&[0; 67], None, 9.0, 100), None);
        assert_eq!(queue.submit(&[0; 66], None, 9.0, 100), Some((&'a', 2)));
        assert_eq!(queue.packed(), 3 * 4 + 1 + 1 + 66);
        queue.put(call('b', &[b"3"]));
        assert_eq!(queue.submit(b"4", None, 9.0, 1000), None);
    }

    #[test]
    fn withdrawn_call_leaves_the_others_in_order() {
        let mut queue = queue(['a', 'b', 'c'].map(|name| call(name, &[b"12"])));
        assert_eq!(queue.withdraw(|caller| *caller == 'b'), Some(call('b', &[b"12"])));
        assert_eq!(queue.withdraw(|caller| *caller == 'b'), None);
        assert_eq!(queue.packed(), 12);
        assert_eq!(callers(&queue.take(100)), "ac");
    }
}
