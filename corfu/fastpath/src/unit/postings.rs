//! Buffering and sorting of the stream index's postings. Mirrors
//! `storage_units/storage/postings.py`.

use std::collections::VecDeque;
use std::collections::vec_deque::Iter;

use super::index::{DAMAGED, DATA, OffsetIndex, STATE_MASK};
use super::terms::entry_terms;
use super::totals::{Count, count_entry, encode_totals};
use crate::shared::Shared;

const OFFSET_BITS: u32 = 24;
const SPAN_MAX: u64 = 1 << OFFSET_BITS;
const OFFSET_MASK: u64 = SPAN_MAX - 1;

/// A full buffer drops one in this many of its offsets.
const EVICT_DIVISOR: u64 = 8;

/// The most pairs of entry and stream that a buffer counts.
const COUNTS_MAX: usize = 1 << 20;

/// Three for the terms of streams, and 32 for those of keys. More would cause more cache misses.
const PARTITIONS: usize = 35;

/// The lowest and highest first byte of some postings. They are bounds of partitions.
pub type Section = (u8, u8);

/// The postings of the entries from `start` on.
#[derive(Debug)]
pub struct PostingBuffer {
    /// Entries below this offset are ignored.
    pub start: u64,
    end: u64,
    count: usize,
    count_max: usize,
    /// The postings by their highest bits, so that a lookup scans few of them. Each queue is in offset
    /// order, and has only the low bits of the offsets.
    partitions: Box<[VecDeque<u64>; PARTITIONS]>,
    /// Reused memory for the terms of one entry.
    terms: Vec<u64>,
    /// The counts of each entry, in offset order.
    counts: VecDeque<(u64, Count)>,
    /// Reused memory for the counts of one entry.
    entry_counts: Vec<Count>,
}

/// Returns the distance from `base` to the offset of a buffered posting.
fn distance(base: u64, posting: u64) -> u64 {
    posting.wrapping_sub(base) & OFFSET_MASK
}

fn posting(term: u64, offset: u64) -> u64 {
    term << OFFSET_BITS | offset & OFFSET_MASK
}

fn partition_of(term: u64) -> usize {
    let first = usize::from((term >> 32) as u8);
    if first < 128 { first.min(2) } else { 3 + (first - 128) / 4 }
}

impl PostingBuffer {
    /// Creates a buffer for up to `count_max` postings.
    pub fn new(start: u64, count_max: usize) -> Self {
        let partitions = Box::new([const { VecDeque::new() }; PARTITIONS]);
        Self {
            start,
            end: start,
            count: 0,
            count_max,
            partitions,
            terms: Vec::new(),
            counts: VecDeque::new(),
            entry_counts: Vec::new(),
        }
    }

    /// Adds the postings of an entry, and drops the lowest offsets if necessary.
    pub fn put(&mut self, offset: u64, entry: &[u8]) {
        if offset < self.start {
            return;
        }
        if offset - self.start >= SPAN_MAX {
            self.drop_below(offset - SPAN_MAX / 2);
        }
        self.put_counts(offset, entry);
        let mut terms = std::mem::take(&mut self.terms);
        entry_terms(entry, |term| terms.push(term));
        terms.dedup();
        self.count += terms.len();
        if offset < self.end {
            self.insert(offset, &terms);
        } else {
            self.end = offset + 1;
            for term in &terms {
                self.partitions[partition_of(*term)].push_back(posting(*term, offset));
            }
        }
        terms.clear();
        self.terms = terms;
        while self.count > self.count_max || self.counts.len() > COUNTS_MAX {
            self.drop_below(self.start + 1 + (self.end - 1 - self.start) / EVICT_DIVISOR);
        }
    }

    /// Stores the counts of an entry, instead of those of an earlier entry at its offset.
    fn put_counts(&mut self, offset: u64, entry: &[u8]) {
        count_entry(entry, &mut self.entry_counts);
        let mut later = VecDeque::new();
        if offset < self.end {
            later = self.counts.split_off(self.counts_below(offset + 1));
            self.counts.truncate(self.counts_below(offset));
        }
        self.counts.extend(self.entry_counts.iter().map(|count| (offset, *count)));
        self.counts.append(&mut later);
    }

    fn counts_below(&self, offset: u64) -> usize {
        self.counts.partition_point(|each| each.0 < offset)
    }

    /// Returns the counts of every `step`-th offset in `[start, end)`.
    pub fn counts(&self, start: u64, end: u64, step: u64) -> Vec<(u64, Count)> {
        let within = self.counts.range(self.counts_below(start)..self.counts_below(end.max(start)));
        within.filter(|(at, _)| (at - start).is_multiple_of(step)).copied().collect()
    }

    /// Adds the postings of an entry that arrived after a later one.
    fn insert(&mut self, offset: u64, terms: &[u64]) {
        let (start, mut added) = (self.start, [0; PARTITIONS]);
        for term in terms {
            self.partitions[partition_of(*term)].push_back(posting(*term, offset));
            added[partition_of(*term)] += 1;
        }
        let is_later = |each: &&u64| start + distance(start, **each) > offset;
        let mut moved = Vec::new();
        for (queue, added) in self.partitions.iter_mut().zip(added).filter(|each| each.1 > 0) {
            let end = queue.len() - added;
            let later = queue.range(..end).rev().take_while(is_later).count();
            moved.extend(queue.drain(end - later..end));
            queue.extend(moved.drain(..));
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
        self.counts.drain(..self.counts_below(offset));
        if self.counts.len() < self.counts.capacity() / 8 {
            self.counts.shrink_to(2 * self.counts.len());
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

    /// Returns an upper bound on the number of a section's postings in `[start, end)`.
    pub fn count(&self, start: u64, end: u64, section: Section) -> usize {
        self.section(section).iter().map(|queue| self.within(queue, start, end).len()).sum()
    }

    fn section(&self, (low, high): Section) -> &[VecDeque<u64>] {
        &self.partitions[partition_of(u64::from(low) << 32)..=partition_of(u64::from(high) << 32)]
    }

    /// Returns a section's postings in `[start, end)` by partition, with offsets relative to `start`.
    pub fn copy(&self, start: u64, end: u64, section: Section) -> Vec<Vec<u64>> {
        let relative = |each: &u64| each & !OFFSET_MASK | distance(start, *each);
        let queues = self.section(section).iter();
        queues.map(|queue| self.within(queue, start, end).map(relative).collect()).collect()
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

/// Sorts and encodes the result of `PostingBuffer::copy`. Appends need not wait for this.
pub fn encode_postings(partitions: Vec<Vec<u64>>) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(8 * partitions.iter().map(Vec::len).sum::<usize>());
    for postings in partitions {
        append_sorted(postings, &mut encoded);
    }
    encoded
}

/// Returns the encoded totals of those of `PostingBuffer::counts` whose offsets hold an entry.
pub fn add_up(counts: Vec<(u64, Count)>, index: &Shared<OffsetIndex>) -> Vec<u8> {
    // Each lookup takes the lock again, so that no append waits for all of them.
    let has_entry = |at| {
        index.with(|it| it.is_paged_out(at) || matches!(it.get(at) & STATE_MASK, DATA | DAMAGED))
    };
    let own = counts.into_iter().filter(|(at, _)| has_entry(*at));
    encode_totals(own.map(|(at, count)| (count, at, at)).collect())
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
    append_sorted(postings, &mut encoded);
    encoded
}

/// The bits of each of the two digits of `radix_sort`.
const DIGIT_BITS: u32 = 10;
const DIGITS: usize = 1 << DIGIT_BITS;

/// Appends the distinct postings in ascending order.
fn append_sorted(mut postings: Vec<u64>, encoded: &mut Vec<u8>) {
    if postings.len() < DIGITS / 4 {
        postings.sort_unstable();
    } else if !postings.is_sorted() {
        radix_sort(&mut postings);
    }
    postings.dedup();
    let start = encoded.len();
    encoded.resize(start + 8 * postings.len(), 0);
    for (bytes, posting) in encoded[start..].as_chunks_mut().0.iter_mut().zip(postings) {
        *bytes = posting.to_le_bytes();
    }
}

/// Sorts postings by their two highest digits that differ, and then by comparison where those tie.
///
/// Most terms are hashes, and the offsets of a term arrive in order, so few comparisons remain.
fn radix_sort(postings: &mut [u64]) {
    let (low, high) =
        postings.iter().fold((u64::MAX, 0), |(low, high), each| (low.min(*each), high.max(*each)));
    let shift = (u64::BITS - (high - low).leading_zeros()).saturating_sub(2 * DIGIT_BITS);
    let prefix = |posting: u64| ((posting - low) >> shift) as usize;
    let mut scratch = vec![0; postings.len()];
    sort_by_digit(postings, &mut scratch, prefix);
    sort_by_digit(&scratch, postings, |posting| prefix(posting) >> DIGIT_BITS);
    for at in 1..postings.len() {
        if postings[at - 1] > postings[at] {
            let ties = |each: &&u64| prefix(**each) == prefix(postings[at]);
            let before = postings[..at].iter().rev().take_while(ties).count();
            let after = postings[at..].iter().take_while(ties).count();
            postings[at - before..at + after].sort_unstable();
        }
    }
}

/// A stable counting sort by the lowest digit of `key`.
fn sort_by_digit(from: &[u64], to: &mut [u64], key: impl Fn(u64) -> usize) {
    let (mut places, mut total) = ([0_u32; DIGITS], 0);
    for posting in from {
        places[key(*posting) % DIGITS] += 1;
    }
    for place in &mut places {
        total += std::mem::replace(place, total);
    }
    for posting in from {
        let place = &mut places[key(*posting) % DIGITS];
        to[*place as usize] = *posting;
        *place += 1;
    }
}
