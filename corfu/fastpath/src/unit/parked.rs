//! Parked reads: long polls that a tail unit holds until it has a value to return. The Python
//! fallback is in `storage_units/memory.py`.

use std::net::SocketAddr;

use crate::link::data_messages::Read;
use crate::link::frame::Request;

/// A read that is waiting for values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ParkedRead {
    /// The request.
    pub read: Read,
    /// The reader's address.
    pub sender: SocketAddr,
    /// When the wait expires.
    pub until: f64,
    /// True if part of the reply has been sent and the read is waiting for more values.
    pub answered: bool,
}

/// The result of waking a parked read.
pub enum Woken {
    /// The read keeps waiting.
    Waits,
    /// The read was answered completely.
    Answered,
    /// The read was answered in part, and this remainder keeps waiting.
    Continues(ParkedRead),
}

impl ParkedRead {
    fn waits_for(&self, start: u64, end: u64) -> bool {
        self.read.offset < end && start < self.read.end
    }
}

/// The parked reads, in arrival order.
#[derive(Debug, Default)]
pub struct ParkedReads {
    /// A lower bound for all expiry times. It may belong to a read that was already answered,
    /// because one needless wake-up costs less than resetting a timer after every reply.
    pub deadline: Option<f64>,
    reads: Vec<ParkedRead>,
}

impl ParkedReads {
    /// Returns the number of parked reads.
    pub fn len(&self) -> usize {
        self.reads.len()
    }

    /// Returns true if no read is parked.
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Parks a read that is not parked yet.
    pub fn put(&mut self, parked: ParkedRead) {
        self.reads.push(parked);
        self.deadline = earlier(self.deadline, parked.until);
    }

    /// Removes a read, if it is parked, because it was answered or retransmitted.
    pub fn drop(&mut self, request: &Request) {
        self.reads.retain(|parked| parked.read.request != *request);
    }

    /// Returns the parked read with this request id, if any.
    pub fn get(&self, request: &Request) -> Option<ParkedRead> {
        self.reads.iter().find(|parked| parked.read.request == *request).copied()
    }

    /// Returns the reads whose ranges overlap `[start, end)`.
    pub fn overlapping(&self, start: u64, end: u64) -> impl Iterator<Item = &ParkedRead> {
        self.reads.iter().filter(move |parked| parked.waits_for(start, end))
    }

    /// Calls `answer` for each read that overlaps `[start, end)`, and removes the answered ones.
    pub fn wake(&mut self, start: u64, end: u64, mut answer: impl FnMut(&ParkedRead) -> Woken) {
        let mut rest = Vec::new();
        self.reads.retain(|parked| {
            let woken = if parked.waits_for(start, end) { answer(parked) } else { Woken::Waits };
            if let Woken::Continues(next) = woken {
                rest.push(next);
                return false;
            }
            matches!(woken, Woken::Waits)
        });
        rest.into_iter().for_each(|parked| self.put(parked));
    }

    /// Removes and returns the expired reads.
    pub fn take_due(&mut self, now: f64) -> Vec<ParkedRead> {
        if self.deadline.is_none_or(|deadline| now < deadline) {
            return Vec::new();
        }
        let (due, left) = self.reads.iter().partition(|parked| parked.until <= now);
        self.reads = left;
        self.deadline = self.reads.iter().map(|parked| parked.until).fold(None, earlier);
        due
    }

    /// Removes and returns all reads.
    pub fn take_all(&mut self) -> Vec<ParkedRead> {
        self.deadline = None;
        std::mem::take(&mut self.reads)
    }
}

fn earlier(deadline: Option<f64>, until: f64) -> Option<f64> {
    Some(deadline.map_or(until, |deadline| deadline.min(until)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parked(sequence: u64, (offset, end): (u64, u64), until: f64) -> ParkedRead {
        let request = Request { client: [1; 16], sequence };
        let read = Read { request, epoch: 1, offset, end, bytes_max: 1, wait_ms: 1 };
        let sender = "10.0.9.1:5000".parse().unwrap();
        ParkedRead { read, sender, until, answered: false }
    }

    fn table() -> ParkedReads {
        let mut table = ParkedReads::default();
        for one in [parked(1, (0, 5), 2.0), parked(2, (5, 9), 1.0), parked(3, (2, 9), 3.0)] {
            table.put(one);
        }
        table
    }

    #[test]
    fn reads_that_overlap_new_values_are_woken() {
        let mut table = table();
        let mut seen = Vec::new();
        table.wake(4, 5, |parked| {
            seen.push(parked.read.request.sequence);
            if parked.until == 3.0 { Woken::Answered } else { Woken::Waits }
        });
        assert_eq!((seen, table.len()), (vec![1, 3], 2));
        assert_eq!(table.overlapping(0, 9).count(), 2);
    }

    #[test]
    fn partly_answered_reads_move_to_the_back() {
        let mut table = table();
        table.wake(4, 5, |parked| Woken::Continues(ParkedRead { answered: true, ..*parked }));
        let order = |table: &ParkedReads| -> Vec<_> {
            table
                .reads
                .iter()
                .map(|parked| (parked.read.request.sequence, parked.answered))
                .collect()
        };
        assert_eq!(order(&table), [(2, false), (1, true), (3, true)]);
    }

    #[test]
    fn expired_reads_are_removed() {
        let mut table = table();
        table.drop(&parked(2, (0, 0), 0.0).read.request);
        assert_eq!((table.take_due(0.9), table.deadline), (vec![], Some(1.0)));
        assert_eq!((table.take_due(1.0), table.deadline), (vec![], Some(2.0)));
        assert_eq!(table.take_due(2.5), [parked(1, (0, 5), 2.0)]);
        assert_eq!((table.take_all().len(), table.deadline, table.is_empty()), (1, None, true));
    }
}
