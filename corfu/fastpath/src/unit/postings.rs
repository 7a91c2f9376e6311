//! Buffering and sorting of the stream index's postings. Mirrors
//! `storage_units/storage/postings.py`.

use std::collections::VecDeque;
use std::collections::vec_deque::Iter;

use super::terms::entry_terms;

const OFFSET_BITS: u32 = 24;
const SPAN_MAX: u64 = 1 << OFFSET_BITS;
const OFFSET_MASK: u64 = SPAN_MAX - 1;

/// A full buffer drops one in this many of its offsets.
const EVICT_DIVISOR: u64 = 8;

/// The postings of the entries from `start` on.
#[derive(Debug)]
pub struct PostingBuffer {
    /// Entries below this offset are ignored.
    pub start: u64,
    end: u64,
    count: usize,
    count_max: usize,
    /// The postings by their first byte, so that a lookup scans few of them. Each queue is in offset
    /// order, and has only the low bits of the offsets.
    partitions: Box<[VecDeque<u64>; 256]>,
}

/// Returns the distance from `base` to the offset of a buffered posting.
fn distance(base: u64, posting: u64) -> u64 {
    posting.wrapping_sub(base) & OFFSET_MASK
}

fn partition_of(term: u64) -> usize {
    usize::from((term >> 32) as u8)
}

impl PostingBuffer {
    /// Creates a buffer for up to `count_max` postings.
    pub fn new(start: u64, count_max: usize) -> Self {
        let partitions = Box::new([const { VecDeque::new() }; 256]);
        Self { start, end: start, count: 0, count_max, partitions }
    }

    /// Adds the postings of an entry, and drops the lowest offsets if necessary.
    pub fn put(&mut self, offset: u64, entry: &[u8]) {
        if offset < self.start {
            return;
        }
        if offset - self.start >= SPAN_MAX {
            self.drop_below(offset - SPAN_MAX / 2);
        }
        self.end = self.end.max(offset + 1);
        let start = self.start;
        let is_earlier = |posting: &u64| distance(start, *posting) <= offset - start;
        entry_terms(entry, |term| {
            let posting = term << OFFSET_BITS | offset & OFFSET_MASK;
            let queue = &mut self.partitions[partition_of(term)];
            match queue.back() {
                Some(last) if *last == posting => return,
                Some(last) if !is_earlier(last) => {
                    let later = queue.iter().rev().take_while(|each| !is_earlier(each)).count();
                    queue.insert(queue.len() - later, posting);
                }
                _ => queue.push_back(posting),
            }
            self.count += 1;
        });
        while self.count > self.count_max {
            self.drop_below(self.start + 1 + (self.end - 1 - self.start) / EVICT_DIVISOR);
        }
    }

    /// Drops the postings below an offset, and raises `start` to it.
    pub fn drop_below(&mut self, offset: u64) {
        let start = self.start;
        if offset <= start {
            return;
        }
        for queue in self.partitions.iter_mut() {
            let count = queue.partition_point(|each| distance(start, *each) < offset - start);
            queue.drain(..count);
            self.count -= count;
            if queue.len() < queue.capacity() / 8 {
                queue.shrink_to(2 * queue.len());
            }
        }
        self.start = offset;
    }

    /// Returns the first `most` offsets in `[start, end)` that have one of the ascending terms.
    pub fn matching(&self, terms: &[u64], start: u64, end: u64, most: usize) -> Vec<u64> {
        let mut found = Vec::new();
        for offsets in self.offsets_by_partition(terms, start, end) {
            let mut previous = None;
            found.extend(offsets.filter(|at| previous.replace(*at) != Some(*at)).take(most));
        }
        found.sort_unstable();
        found.dedup();
        found.truncate(most);
        found
    }

    /// Returns the last offset in `[start, end)` that has one of the ascending terms.
    pub fn last(&self, terms: &[u64], start: u64, end: u64) -> Option<u64> {
        self.offsets_by_partition(terms, start, end).filter_map(|mut each| each.next_back()).max()
    }

    /// Returns an upper bound on the number of postings in `[start, end)`.
    pub fn count(&self, start: u64, end: u64) -> usize {
        self.partitions.iter().map(|queue| self.within(queue, start, end).len()).sum()
    }

    /// Returns the sorted postings in `[start, end)`, with offsets relative to `start`.
    pub fn encode(&self, start: u64, end: u64) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(8 * self.count(start, end));
        for queue in self.partitions.iter() {
            let relative = |each: &u64| each & !OFFSET_MASK | distance(start, *each);
            let postings: Vec<u64> = self.within(queue, start, end).map(relative).collect();
            append_sorted(&postings, &mut encoded);
        }
        encoded
    }

    fn offsets_by_partition(
        &self,
        terms: &[u64],
        start: u64,
        end: u64,
    ) -> impl Iterator<Item = impl DoubleEndedIterator<Item = u64>> {
        terms.chunk_by(|a, b| partition_of(*a) == partition_of(*b)).map(move |terms| {
            self.within(&self.partitions[partition_of(terms[0])], start, end)
                .filter(move |each| terms.binary_search(&(*each >> OFFSET_BITS)).is_ok())
                .map(move |each| self.start + distance(self.start, *each))
        })
    }

    fn within<'a>(&self, queue: &'a VecDeque<u64>, start: u64, end: u64) -> Iter<'a, u64> {
        let place =
            |at| queue.partition_point(|each| self.start + distance(self.start, *each) < at);
        queue.range(place(start)..place(end.max(start)))
    }
}

/// Adds each part's number to its postings, and returns those from `low` to `high`, sorted.
pub fn merge_postings(parts: &[(impl AsRef<[u8]>, u64)], low: u64, high: u64) -> Vec<u8> {
    let mut postings = Vec::with_capacity(parts.iter().map(|part| part.0.as_ref().len() / 8).sum());
    for (data, shift) in parts {
        let shifted = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes).wrapping_add(*shift);
        let all = data.as_ref().as_chunks().0;
        let all = &all[..all.partition_point(|each| shifted(each) <= high)];
        postings.extend(all[all.partition_point(|each| shifted(each) < low)..].iter().map(shifted));
    }
    let mut encoded = Vec::with_capacity(8 * postings.len());
    append_sorted(&postings, &mut encoded);
    encoded
}

/// The largest bucket that is left to the insertion sort.
const BUCKET_MAX: usize = 16;

/// Appends the distinct postings in ascending order.
///
/// Most terms are hashes, so a bucket sort leaves almost nothing to compare.
fn append_sorted(postings: &[u64], encoded: &mut Vec<u8>) {
    if postings.is_empty() {
        return;
    }
    let (low, high) =
        postings.iter().fold((u64::MAX, 0), |(low, high), each| (low.min(*each), high.max(*each)));
    let shift = ((high - low) | 1).ilog2().saturating_sub(postings.len().ilog2());
    let bucket = |posting: u64| ((posting - low) >> shift) as usize;
    let mut places = vec![0_u32; bucket(high) + 1];
    for posting in postings {
        places[bucket(*posting)] += 1;
    }
    let (mut total, mut large) = (0, Vec::new());
    for place in &mut places {
        let count = std::mem::replace(place, total as u32) as usize;
        if count > BUCKET_MAX {
            large.push(total..total + count);
        }
        total += count;
    }
    let mut sorted = vec![0; total];
    for posting in postings {
        let place = &mut places[bucket(*posting)];
        sorted[*place as usize] = *posting;
        *place += 1;
    }
    for range in large {
        sorted[range].sort_unstable();
    }
    for mut at in 1..total {
        while at > 0 && sorted[at - 1] > sorted[at] {
            sorted.swap(at - 1, at);
            at -= 1;
        }
    }
    sorted.dedup();
    encoded.extend(sorted.into_iter().flat_map(u64::to_le_bytes));
}
