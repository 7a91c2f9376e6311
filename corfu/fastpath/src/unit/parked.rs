//! Parked reads: long polls that a tail unit holds until it has a value to return. The Python
//! fallback is in `storage_units/storage/parked_reads.py`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::link::data_messages::Read;
use crate::link::frame::Request;

/// A read that is waiting for values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ParkedRead {
    /// The request.
    pub read: Read,
    /// Its sender.
    pub sender: SocketAddr,
    /// When it expires.
    pub until: f64,
    /// A part of its reply was sent, and it is parked for the next one.
    pub answered: bool,
    /// It is a filtered read that stays parked after a push.
    pub pushes: bool,
}

impl ParkedRead {
    /// Creates a read that has not been answered, and that asks for no pushes.
    pub fn new(read: Read, sender: SocketAddr, until: f64) -> Self {
        Self { read, sender, until, answered: false, pushes: false }
    }
}

/// A Read that was woken, and the range `[start, end)` of its new values, which may be empty.
pub type Woken = (ParkedRead, u64, u64);

#[derive(Debug)]
struct Slot {
    parked: ParkedRead,
    /// Its key in `woken`, and the range of its new values.
    woken: Option<(u64, u64, u64)>,
}

/// The parked Reads in order of arrival, and the queue of those that were woken.
///
/// Waking only marks a Read, so that the replies can be spread over several event-loop turns.
#[derive(Debug, Default)]
pub struct ParkedReads {
    /// No Read expires before this time. It may belong to a Read that was answered meanwhile: one
    /// needless timer costs less than moving the timer after each reply.
    pub deadline: Option<f64>,
    slots: BTreeMap<u64, Slot>,
    keys: BTreeMap<Request, u64>,
    woken: WakeQueue,
    next_key: u64,
}

/// Keys of the woken slots, in the order in which they were woken.
#[derive(Debug, Default)]
struct WakeQueue {
    keys: BTreeMap<u64, u64>,
    next: u64,
}

impl WakeQueue {
    fn add(&mut self, key: u64, slot: &mut Slot, start: u64, end: u64) {
        slot.woken = Some(match slot.woken {
            None => {
                self.next += 1;
                self.keys.insert(self.next, key);
                (self.next, start, end)
            }
            Some(woken) if start == end => woken,
            Some((turn, low, high)) if low == high => (turn, start, end),
            Some((turn, low, high)) => (turn, low.min(start), high.max(end)),
        });
    }
}

impl ParkedReads {
    /// Returns the number of parked Reads.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns true if no Read is parked.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Parks a Read, replacing one with the same request id.
    pub fn put(&mut self, parked: ParkedRead) {
        self.drop(&parked.read.request);
        self.next_key += 1;
        self.keys.insert(parked.read.request, self.next_key);
        self.slots.insert(self.next_key, Slot { parked, woken: None });
        self.deadline = Some(self.deadline.map_or(parked.until, |at| at.min(parked.until)));
    }

    /// Removes a Read, if it is parked.
    pub fn drop(&mut self, request: &Request) {
        let slot = self.keys.remove(request).and_then(|key| self.slots.remove(&key));
        if let Some((turn, ..)) = slot.and_then(|slot| slot.woken) {
            self.woken.keys.remove(&turn);
        }
    }

    /// Wakes the Reads that wait for offsets in `[start, end)`.
    pub fn wake(&mut self, start: u64, end: u64) {
        for (key, slot) in &mut self.slots {
            if slot.parked.read.offset < end && start < slot.parked.read.end {
                self.woken.add(*key, slot, start, end);
            }
        }
    }

    /// Wakes those of these Reads that are parked.
    pub fn wake_requests(&mut self, requests: &[Request]) {
        for key in requests.iter().filter_map(|request| self.keys.get(request)) {
            self.woken.add(*key, self.slots.get_mut(key).expect("each key has a slot"), 0, 0);
        }
    }

    /// Wakes the Reads that are due at `now`, and expires those that start below `below`.
    ///
    /// Returns the number of the latter.
    pub fn expire(&mut self, now: f64, below: u64) -> usize {
        let mut expired = 0;
        self.deadline = None;
        for (key, slot) in &mut self.slots {
            let until = slot.parked.until;
            let is_below = slot.parked.read.offset < below;
            if until <= now || is_below {
                slot.parked.until = until.min(now);
                self.woken.add(*key, slot, 0, 0);
                expired += usize::from(is_below);
            } else {
                self.deadline = Some(self.deadline.map_or(until, |at| at.min(until)));
            }
        }
        expired
    }

    /// Returns true if a Read was woken and has not been served.
    pub fn has_woken(&self) -> bool {
        !self.woken.keys.is_empty()
    }

    /// Returns the Read that was woken first. It stays woken until `put`, `drop` or `sleep`.
    pub fn first_woken(&self) -> Option<Woken> {
        let slot = &self.slots[self.woken.keys.values().next()?];
        slot.woken.map(|(_, start, end)| (slot.parked, start, end))
    }

    /// Lets the Read that was woken first continue to wait.
    pub fn sleep(&mut self) {
        if let Some((_, key)) = self.woken.keys.pop_first() {
            self.slots.get_mut(&key).expect("each key has a slot").woken = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parked(sequence: u64, (offset, end): (u64, u64), until: f64) -> ParkedRead {
        let request = Request { client: [1; 16], sequence };
        let read = Read { request, epoch: 1, offset, end, bytes_max: 1, wait_ms: 1 };
        let sender = "10.0.9.1:5000".parse().unwrap();
        ParkedRead::new(read, sender, until)
    }

    fn three_reads() -> ParkedReads {
        let mut reads = ParkedReads::default();
        for one in [parked(1, (0, 5), 2.0), parked(2, (5, 9), 1.0), parked(3, (2, 9), 3.0)] {
            reads.put(one);
        }
        reads
    }

    fn take_woken(reads: &mut ParkedReads) -> Vec<(u64, u64, u64)> {
        let next = || {
            let (parked, start, end) = reads.first_woken()?;
            reads.sleep();
            Some((parked.read.request.sequence, start, end))
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn woken_reads_collect_the_range_of_their_new_values() {
        let mut reads = three_reads();
        reads.wake(4, 5);
        reads.wake(7, 8);
        assert_eq!(take_woken(&mut reads), [(1, 4, 5), (3, 4, 8), (2, 7, 8)]);
        assert_eq!((reads.len(), reads.has_woken()), (3, false));
    }

    #[test]
    fn read_that_was_served_is_woken_after_those_that_were_not() {
        let mut reads = three_reads();
        reads.wake(4, 5);
        reads.put(parked(1, (0, 5), 2.0));
        reads.wake(3, 4);
        assert_eq!(take_woken(&mut reads), [(3, 3, 5), (1, 3, 4)]);
    }

    #[test]
    fn reads_expire_by_time_and_by_offset() {
        let mut reads = three_reads();
        reads.drop(&parked(2, (0, 0), 0.0).read.request);
        assert_eq!((reads.expire(1.0, 0), reads.deadline), (0, Some(2.0)));
        assert_eq!((reads.expire(2.5, 0), reads.deadline), (0, Some(3.0)));
        assert_eq!((reads.expire(2.5, 3), reads.deadline), (2, None));
        assert_eq!(take_woken(&mut reads), [(1, 0, 0), (3, 0, 0)]);
    }
}
