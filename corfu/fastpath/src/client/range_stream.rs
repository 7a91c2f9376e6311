//! Reads a range of one segment from the tail units of its chains: rule `backlog-is-streamed`.
//!
//! Each completed Read causes the next one, so the Reads act as the stream's credit. Nothing is
//! sent twice. After a hole or any unusual reply the stream stops, and Python continues.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

use crate::link::data_messages::{PART_BYTES_MAX, Read};
use crate::link::frame::{Head, Request};
use crate::link::outbox::Outbox;
use crate::unit::reads::{ENTRY_OVERHEAD_BYTES, LISTED_MAX};

/// Most Reads in flight. They fit in the part of a unit's queue that Python's link leaves free.
const STREAM_READS_MAX: usize = 12;

/// What a stream needs to know about the value of an offset.
pub trait StreamedValue {
    /// Returns the offset.
    fn offset(&self) -> u64;

    /// Returns the entry's length, or None unless this is junk or an intact, stored entry.
    fn length(&self) -> Option<usize>;
}

/// The sizes of a stream; see `StreamLimits` in `corfu/client/reads/read_ahead.py`.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct Limits {
    pub reply_bytes: usize,
    pub ahead_bytes: usize,
    pub window_bytes: usize,
    pub offset_bytes: usize,
}

/// A Read whose reply is incomplete.
#[derive(Debug)]
struct PendingRead {
    range: Range<u64>,
    expected_bytes: usize,
    received: u64,
    received_bytes: usize,
}

/// The state of one stream.
#[derive(Debug)]
pub struct RangeStream<V> {
    /// The highest trim mark of any reply.
    pub trim_mark: u64,
    /// True if no further value will become ready.
    is_stopped: bool,
    epoch: u64,
    tails: Vec<SocketAddr>,
    limits: Limits,
    /// The mean size of each chain's values. A chain that a producer does not use has only junk.
    offset_bytes: Vec<usize>,
    next_request: Request,
    /// The offsets that are not ready yet.
    remaining: Range<u64>,
    /// The ends of the ranges to request, by first offset. Each concerns that offset's chain.
    unrequested: BTreeMap<u64, u64>,
    reads: BTreeMap<Request, PendingRead>,
    /// The values that follow a missing one.
    early: BTreeMap<u64, V>,
    early_bytes: usize,
    ready: Vec<V>,
    ready_bytes: usize,
}

fn size_of_value(value: &impl StreamedValue) -> usize {
    ENTRY_OVERHEAD_BYTES + value.length().expect("only final values are kept")
}

impl<V: StreamedValue> RangeStream<V> {
    /// Creates a stream. It may use one request id for each offset, from `first` on.
    pub fn new(
        first: Request,
        epoch: u64,
        tails: Vec<SocketAddr>,
        range: Range<u64>,
        limits: Limits,
    ) -> Self {
        assert!(!tails.is_empty() && !range.is_empty() && limits.offset_bytes > 0);
        Self {
            trim_mark: 0,
            is_stopped: false,
            epoch,
            unrequested: range.clone().take(tails.len()).map(|start| (start, range.end)).collect(),
            offset_bytes: vec![limits.offset_bytes; tails.len()],
            tails,
            limits,
            next_request: first,
            remaining: range,
            reads: BTreeMap::new(),
            early: BTreeMap::new(),
            early_bytes: 0,
            ready: Vec::new(),
            ready_bytes: 0,
        }
    }

    /// Returns true if a whole window of values is ready, or the stream has stopped.
    pub fn is_ready(&self) -> bool {
        let offset_bytes = self.offset_bytes.iter().max().expect("there is a chain");
        let is_full = self.ready_bytes + offset_bytes > self.limits.window_bytes;
        self.is_stopped || is_full && !self.ready.is_empty()
    }

    /// Removes and returns the next values, up to one window. Call `send_reads` afterwards.
    pub fn take(&mut self) -> Vec<V> {
        let (mut count, mut size) = (0, 0);
        while count < self.ready.len() && size < self.limits.window_bytes.max(1) {
            size += size_of_value(&self.ready[count]);
            count += 1;
        }
        self.ready_bytes -= size;
        self.ready.drain(..count).collect()
    }

    /// Returns true if the stream has stopped, and all its values were taken.
    pub fn has_ended(&self) -> bool {
        self.is_stopped && self.ready.is_empty()
    }

    /// Returns true if a request is a Read in flight.
    pub fn awaits(&self, request: &Request) -> bool {
        self.reads.contains_key(request)
    }

    /// Requests the lowest missing offsets, as far as the limits allow.
    pub fn send_reads(&mut self, out: &mut Outbox) {
        while let Some((&start, &end)) = self.unrequested.first_key_value()
            && self.may_request(start)
        {
            let chain = (start % self.stride()) as usize;
            let (reply_bytes, offset_bytes) = (self.limits.reply_bytes, self.offset_bytes[chain]);
            let count = (reply_bytes / offset_bytes).clamp(1, LISTED_MAX);
            let stop = end.min(start + count as u64 * self.stride());
            self.unrequested.remove(&start);
            if stop < end {
                self.unrequested.insert(stop, end);
            }
            let (request, epoch, bytes_max) = (self.next_request, self.epoch, reply_bytes as u32);
            self.next_request.sequence += 1;
            let tail = self.tails[chain];
            Read { request, epoch, offset: start, end: stop, bytes_max, wait_ms: 0 }
                .send(tail, out);
            let (range, expected_bytes) = (start..stop, count * offset_bytes);
            self.reads.insert(
                request,
                PendingRead { range, expected_bytes, received: 0, received_bytes: 0 },
            );
        }
    }

    /// Handles a part of an awaited reply. Call `send_reads` afterwards.
    pub fn on_part(&mut self, head: &Head, end: u64, trim_mark: u64, values: Vec<V>) {
        let mut read = self.reads.remove(&head.request).expect("the reply is awaited");
        let (start, stride) = (head.offset, self.stride());
        let is_usual = head.epoch == self.epoch
            && [trim_mark, read.range.start, start, end, read.range.end].is_sorted()
            && read.range.start < end
            && (start - read.range.start).is_multiple_of(stride)
            && values.iter().map(V::offset).eq((start..end).step_by(stride as usize))
            && values.iter().all(|value| value.length().is_some());
        if !is_usual {
            self.is_stopped = true;
            return;
        }
        self.trim_mark = self.trim_mark.max(trim_mark);
        values.into_iter().for_each(|value| self.keep(value, &mut read));
        let is_last = start == end || self.limits.reply_bytes <= PART_BYTES_MAX;
        let rest = read.range.start + (end - read.range.start).next_multiple_of(stride);
        if is_last && rest < read.range.end {
            self.unrequested.insert(rest, std::mem::replace(&mut read.range.end, rest));
        }
        if read.range.start + read.received * stride < read.range.end {
            self.reads.insert(head.request, read);
        } else {
            let mean = read.received_bytes / read.received as usize;
            let estimate = &mut self.offset_bytes[(start % stride) as usize];
            *estimate = (3 * *estimate + mean).div_ceil(4);
        }
    }

    fn stride(&self) -> u64 {
        self.tails.len() as u64
    }

    fn may_request(&self, start: u64) -> bool {
        let Limits { ahead_bytes, window_bytes, .. } = self.limits;
        let in_flight: usize = self.reads.values().map(|read| read.expected_bytes).sum();
        // Long entries are transfers, and those of one unit share a window that fits the buffer.
        let are_transfers = matches!(self.offset_bytes[..], [size] if size > PART_BYTES_MAX);
        let has_room = self.reads.len() < STREAM_READS_MAX
            && (in_flight < ahead_bytes || are_transfers && self.reads.len() == 1)
            && in_flight + self.early_bytes + self.ready_bytes < ahead_bytes + window_bytes;
        // Later values must not use up the room for the one that they wait for.
        has_room && !self.is_stopped || start == self.remaining.start && !self.is_ready()
    }

    fn keep(&mut self, value: V, read: &mut PendingRead) {
        if value.offset() < self.remaining.start || self.early.contains_key(&value.offset()) {
            return;
        }
        read.received += 1;
        read.received_bytes += size_of_value(&value);
        self.early_bytes += size_of_value(&value);
        self.early.insert(value.offset(), value);
        while let Some(next) = self.early.remove(&self.remaining.start) {
            self.remaining.start += 1;
            self.early_bytes -= size_of_value(&next);
            self.ready_bytes += size_of_value(&next);
            self.ready.push(next);
        }
        self.is_stopped |= self.remaining.is_empty();
    }
}
